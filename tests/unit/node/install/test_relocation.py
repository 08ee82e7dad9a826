"""A relocated program loads the libraries of its own tree, however it was linked."""

import re
import shutil
import subprocess

import pytest

from meshnet.errors import ConfigError
from meshnet.node.install.bundle import relocate
from support.prerequisites import require

# These stand for the interpreter with its libpython, and for an extension module with its library.
PROGRAM = """
#include <dlfcn.h>
#include <stdio.h>
char *core(void);
int main(int count, char **arguments) {
    char *(*extension)(void) = dlsym(dlopen(arguments[1], RTLD_NOW), "extension");
    printf("%s %s", core(), extension());
}
"""
EXTENSION = "char *helper(void); char *extension(void) { return helper(); }"


def compile_c(source, output, *options, compiler="cc"):
    require("a C compiler", compiler, "--version")
    command = [compiler, "-fPIC", "-x", "c", "-", "-o", output, *options]
    subprocess.run(command, input=source, text=True, check=True)


def build_libraries(directory, text, compiler):
    for name in ("core", "helper"):
        source = f'char *{name}(void) {{ return "{text}"; }}'
        compile_c(source, directory / f"lib{name}.so", "-shared", compiler=compiler)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("compiler", "linking"),
    [
        pytest.param("cc", "--enable-new-dtags,-rpath,{lib}", id="pyenv on Debian"),
        pytest.param("cc", "--disable-new-dtags,-rpath,{lib}", id="pyenv on RHEL"),
        pytest.param("cc", "--disable-new-dtags,-rpath,$ORIGIN/../lib", id="conda-forge"),
        pytest.param("cc", "--as-needed", id="a distribution"),
        pytest.param("cc", "--spare-dynamic-tags=1", id="no spare entry"),
        pytest.param("musl-gcc", "--as-needed", id="musl"),
    ],
)
def test_copy_ignores_the_libraries_of_its_source(tmp_path, compiler, linking):
    source, copy = tmp_path / "source", tmp_path / "copy"
    for name in ("bin", "lib"):
        (source / name).mkdir(parents=True)
    build_libraries(source / "lib", "copied", compiler)
    options = (f"-L{source}/lib", "-Wl," + linking.format(lib=source / "lib"))
    compile_c(PROGRAM, source / "bin/program", *options, "-lcore", "-ldl", compiler=compiler)
    compile_c(
        EXTENSION, source / "lib/extension.so", *options, "-shared", "-lhelper", compiler=compiler
    )

    shutil.copytree(source, copy)
    for path in copy.glob("*/*"):
        relocate(path, is_executable=path.name == "program")
    build_libraries(source / "lib", "upgraded", compiler)
    output = subprocess.check_output([copy / "bin/program", copy / "lib/extension.so"], text=True)
    assert output == "copied copied"


@pytest.mark.slow
@pytest.mark.parametrize("options", [("-static", "-nostdlib"), ("-pie", "-nostdlib")])
def test_program_without_room_for_a_search_path_is_refused(tmp_path, options):
    compile_c("void _start(void) {}", tmp_path / "program", *options)
    with pytest.raises(ConfigError, match="program"):
        relocate(tmp_path / "program", is_executable=True)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("prefix", "directory", "certificates"),
    [
        ("/home/ann/conda", "/ssl", "/etc/ssl/certs"),
        ("/usr/lib", "/usr/lib/ssl", "/usr/lib/ssl/certs"),
    ],
)
def test_only_a_private_openssl_loses_its_directory(tmp_path, prefix, directory, certificates):
    library = tmp_path / "libcrypto.so.3"
    strings = f'"OPENSSLDIR: \\"{prefix}/ssl\\"", "<{prefix}/ssl>", "<{prefix}/ssl/certs>"'
    compile_c(f"char *strings[] = {{{strings}}};", library, "-shared")
    size = library.stat().st_size
    relocate(library, is_executable=False)
    paths = re.findall(rb"</+([a-z/]+)>\0", library.read_bytes())
    assert [f"/{path.decode()}" for path in paths] == [directory, certificates]
    assert library.stat().st_size == size


@pytest.mark.slow
def test_openssl_whose_directory_a_user_can_create_is_refused(tmp_path):
    library = tmp_path / "libcrypto.so.3"
    compile_c('char *text = "OPENSSLDIR: \\"/tmp/brew/etc/openssl@3\\"";', library, "-shared")
    with pytest.raises(ConfigError, match="openssl@3"):
        relocate(library, is_executable=False)
