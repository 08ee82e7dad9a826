"""The files that the tier `portable` imports under wine run on the Python of tools/wine.sh.

That Python is older than the project's. Parsing these files would take seconds, so the tests scan
their formatted text, which also finds the imports of the programs that a test keeps in a string.
"""

import re
import subprocess
import sys
from functools import cache
from importlib.util import find_spec
from pathlib import Path

from portable.library_tests import FILES, PACKAGES
from support.tree import ROOT, module_name, relative, sources

VERSION = re.search(r"^version=3\.(\d+)$", (ROOT / "tools/wine.sh").read_text(), re.M)[1]
TEST_FILES = (*FILES, "tests/conftest.py", "tests/portable/test_portable_programs.py")
# test_portable_programs.py reaches these without an import statement at the start of a line.
ENTRY_MODULES = ("__main__", "node.__main__", "features.netavark.plugin", "ovs", "tap")
# Only a node calls the other packages' functions that import.
CALLED_DIRECTORIES = ("tests/", *(f"meshnet/{each}/" for each in PACKAGES))

# The indented or empty lines that follow a statement.
BODY = r"(?:\n .*|\n(?=\n))*"
IMPORT = re.compile(r"\n( *)(?:lazy )?(?:from ([\w.]+) )?import (\([^)]*|.*)")
TYPE_CHECKING_BLOCK = re.compile(rf"\nif TYPE_CHECKING:{BODY}")
# On another system, the rest of the guard's block does not run.
LINUX_GUARD = re.compile(r"\n( *)(?:require_linux|exit_unless_linux)\(.*(?:\n\1.*|\n(?=\n))*")


@cache
def read(path):
    return path.read_text()


@cache
def index_modules():
    paths = sources("meshnet", "tests")
    return {module_name(path).removeprefix("tests."): path for path in paths}


def scan_imports(text):
    """Yield the indentation and the dotted name of each imported module or member."""
    for indentation, module, names in IMPORT.findall(text):
        for name in re.findall(r"([\w.*]+)(?: as \w+)?", re.sub("#.*", "", names)):
            yield indentation, f"{module}.{name}" if module else name


@cache
def resolve(name):
    """Return the files that the import of a dotted name runs, also through an export table."""
    if not name:
        return set()
    package, _, member = name.rpartition(".")
    files = resolve(package) | {index_modules().get(name)}
    for export in list_exports(package):
        if export != name and member in ("*", export.rpartition(".")[2]):
            files |= resolve(export)
    return files - {None}


@cache
def list_exports(package):
    """Return the names that a package imports on first use; it declares them for type checkers."""
    path = index_modules().get(package)
    if path is None or path.name != "__init__.py" or "__getattr__" not in read(path):
        return []
    return [name for _, name in scan_imports("".join(TYPE_CHECKING_BLOCK.findall(read(path))))]


@cache
def find_imported_files():
    files = set()
    pending = {ROOT / each for each in TEST_FILES}
    pending.update(*(resolve(f"meshnet.{each}") for each in ENTRY_MODULES))
    while pending:
        files.add(path := pending.pop())
        name = relative(path)
        text = LINUX_GUARD.sub("", TYPE_CHECKING_BLOCK.sub("", read(path)))
        for indentation, imported in scan_imports(text):
            if not indentation or name.startswith(CALLED_DIRECTORIES):
                pending |= resolve(imported) - files
                if list_exports(imported):
                    for member in re.findall(rf"{imported.split('.')[-1]}\.(\w+)", text):
                        pending |= resolve(f"{imported}.{member}") - files
    return sorted(files)


def find_newer_names():
    """Return the modules and module members that typeshed declares only for the next Python."""
    stubs = Path(find_spec("mypy").origin).with_name("typeshed") / "stdlib"
    minor = int(VERSION) + 1
    names = set(re.findall(rf"^(\S+): 3\.{minor}-", read(stubs / "VERSIONS"), re.M))
    block = re.compile(rf"\nif sys.version_info >= \(3, {minor}\).*{BODY}")
    for path in (*stubs.glob("*.pyi"), *stubs.glob("*/__init__.pyi")):
        module = path.relative_to(stubs).parts[0].removesuffix(".pyi")
        if blocks := "".join(block.findall(read(path))):
            added = re.findall(r"\n    (?:def |class |(?=\w+(?::| =) ))(\w+)", blocks)
            older = re.findall(r"\w+", re.sub(rf"\nclass .*{BODY}", "", block.sub("", read(path))))
            names |= {f"{module}.{name}" for name in set(added).difference(older)}
    return names


def test_scan_follows_export_tables_functions_and_child_processes_up_to_linux_guards():
    files = set(map(relative, find_imported_files()))
    assert "meshnet/features/routes/library.py" in files
    assert "meshnet/features/dns/names.py" in files  # As an attribute of its package.
    assert "meshnet/store/journal_repair.py" in files
    assert "tests/support/journal_writer.py" in files
    assert "meshnet/node/run.py" not in files


def test_files_use_no_newer_syntax_or_builtin():
    options = "--isolated", "--no-cache", f"--target-version=py3{VERSION}", "--select=F821"
    command = sys.executable, "-m", "ruff", "check", *options, *find_imported_files()
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_files_use_no_newer_name_of_the_standard_library():
    newer = find_newer_names()
    assert {"math.integer", "re.prefixmatch", "typing.TypeForm"} <= newer
    modules = {name.partition(".")[0] for name in newer}
    for path in find_imported_files():
        used = {name for _, name in scan_imports(read(path))}
        for module in used & modules:
            used.update(re.findall(rf"{module}\.\w+", read(path)))
        assert not used & newer, relative(path)
