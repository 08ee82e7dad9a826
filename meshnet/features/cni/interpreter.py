"""Copies the running Python and meshnet into a directory that needs nothing else on its host.

    python, python._pth   the interpreter, isolated from the environment and from site-packages
    lib/                  glibc's loader, the shared libraries and all modules
    lib:/start            a script whose `#!` line runs the loader; see `build_shebang`

The copy holds all of meshnet and of the standard library, except for a few large modules, so a
late import cannot fail. The modules that the plugin usually imports are compiled, for speed.
"""

from __future__ import annotations

import hashlib
import marshal
import os
import re
import subprocess
import sys
import sysconfig
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from importlib.machinery import SourceFileLoader
from importlib.util import MAGIC_NUMBER
from pathlib import Path

from meshnet._platform.files import sync_directory
from meshnet.errors import ConfigError

_PACKAGE_DIR = Path(__file__).parents[2]
# Development tools, and optional extension modules that link to large libraries.
_OMITTED = re.compile(
    r"test|idlelib|tkinter|turtle.*|lib2to3|distutils|ensurepip|pydoc.*|unittest|venv|sqlite3"
    r"|_test.*|_ctypes_test|_?xx.*|_codecs_.*|_ssl|_hashlib|_sqlite3|_tkinter|_curses.*|readline"
    r"|_g?dbm|_bz2|_lzma|_zstd|_uuid|_crypt|nis"
)
_LIST_MODULE_FILES = """
import sys, {modules}
print(*(getattr(module, "__file__", "") for module in sys.modules.values()), sep="\\n")
"""
# ldd(1) prints "NAME => PATH (ADDRESS)", or "PATH (ADDRESS)" for the loader and for preloads.
_TRACED_OBJECT = re.compile(r"^\t(?:(\S+) => )?(/.*) \(0x\w+\)$", re.MULTILINE)
_LOADER_NAME = re.compile(r"ld(-linux.*|64)\.so\.\d+")
_START = Path("lib:", "start")
# PEP 552: the magic number is followed by flags and two fields that only a source file would need.
_PYC_HEADER = MAGIC_NUMBER + bytes(12)
# A journalling file system commits concurrent fsync calls together.
_WRITER_THREADS = 16
_TIMEOUT_S = 60.0


def compute_copy_id() -> str:
    """Return a name that changes with meshnet's code, Python or glibc. Raises OSError."""
    digest = hashlib.blake2b(f"{sys.version} {_read_libc_version()}".encode(), digest_size=5)
    for name, path in sorted(_list_sources(_PACKAGE_DIR)):
        digest.update(name.encode() + b"\0" + path.read_bytes())
    return digest.hexdigest()


def build_shebang(copy: Path) -> str:
    """Return the `#!` line of a script that runs in the interpreter at ``copy``.

    The command is ``LOADER --library-path COPY/lib COPY/python SCRIPT``, but a `#!` line passes
    only one argument. The line therefore names a second script, whose own line is
    ``#!LOADER --library-path``. The kernel appends that script's path, ``COPY/lib:/start``, which
    the loader reads as a list of two directories.
    """
    return f"#!{copy / _START} {copy / 'python'}"


def write_copy(directory: Path, final: Path, preloaded: Sequence[str]) -> None:
    """Durably write a copy into ``directory``, which works once it is renamed to ``final``.

    The modules ``preloaded`` and their imports are compiled. Raises OSError or ConfigError.
    """
    extensions = dict(_list_extension_modules())
    libraries = _trace_libraries(list(extensions.values()))
    loader = next(filter(_LOADER_NAME.fullmatch, libraries), None)
    if loader is None:
        raise ConfigError(f"cannot copy {sys.executable}: use a Python that is linked to glibc")
    files: dict[str, Path | bytes] = {
        "python": Path(sys.executable),
        "python._pth": b"lib\n",
        str(_START): os.fsencode(f"#!{final / 'lib' / loader} --library-path\n"),
        **{f"lib/{name}": path for name, path in (extensions | libraries).items()},
    }
    compiled = _find_imported_files(preloaded)
    for name, path in (*_list_standard_library(), *_list_sources(_PACKAGE_DIR)):
        if str(path) in compiled:
            code = SourceFileLoader(name, str(path)).get_code(name)
            files[f"lib/{name}c"] = _PYC_HEADER + marshal.dumps(code)
        else:
            files[f"lib/{name}"] = path
    _write_tree(directory, files)


def _read_libc_version() -> str:
    try:
        return os.confstr("CS_GNU_LIBC_VERSION") or ""
    except ValueError, OSError:  # `write_copy` rejects other C libraries.
        return ""


def _list_sources(package: Path) -> Iterator[tuple[str, Path]]:
    """Yield each source file of a package, with its path relative to the import root."""
    for parent, directories, names in os.walk(package):
        directories[:] = (name for name in directories if name != "__pycache__")
        prefix = os.path.relpath(parent, package.parent)
        yield from ((f"{prefix}/{n}", Path(parent, n)) for n in names if n.endswith(".py"))


def _list_standard_library() -> Iterator[tuple[str, Path]]:
    for path in Path(sysconfig.get_path("stdlib")).iterdir():
        if _OMITTED.fullmatch(path.stem):
            continue
        if path.suffix == ".py" and path.is_file():
            yield path.name, path
        elif path.name in sys.stdlib_module_names:
            yield from _list_sources(path)


def _list_extension_modules() -> Iterator[tuple[str, Path]]:
    for directory in (Path(each) for each in sys.path if each.endswith("lib-dynload")):
        for path in directory.glob("*.so"):
            if not _OMITTED.fullmatch(path.name.partition(".")[0]):
                yield path.name, path


def _trace_libraries(extensions: Sequence[Path]) -> dict[str, Path]:
    """Return the shared objects that Python and ``extensions`` load, by name, as ldd(1) does."""
    trace = {"LD_TRACE_LOADED_OBJECTS": "1", "LD_PRELOAD": ":".join(map(str, extensions))}
    found = _TRACED_OBJECT.findall(_run_python("", trace))
    return {Path(name or path).name: Path(path) for name, path in found}


def _find_imported_files(modules: Sequence[str]) -> set[str]:
    code = _LIST_MODULE_FILES.format(modules=", ".join(modules))
    return set(_run_python(code, {}).splitlines())


def _run_python(code: str, variables: Mapping[str, str]) -> str:
    command, environment = [sys.executable, "-P", "-c", code], {**os.environ, **variables}
    try:
        return os.fsdecode(subprocess.check_output(command, env=environment, timeout=_TIMEOUT_S))
    except subprocess.SubprocessError as error:
        raise ConfigError(f"cannot inspect {sys.executable}: see its error above") from error


def _write_tree(root: Path, files: Mapping[str, Path | bytes]) -> None:
    """Durably create ``files``, each from its content or from the file to copy."""

    def write(name: str) -> None:
        source = files[name]
        with (root / name).open("xb") as file:
            os.fchmod(file.fileno(), 0o644 if name.endswith((".py", ".pyc", "._pth")) else 0o755)
            file.write(source if isinstance(source, bytes) else source.read_bytes())
            file.flush()
            os.fsync(file.fileno())

    parents = {Path(name.rpartition("/")[0]) for name in files}
    directories = sorted({root / each for parent in parents for each in (parent, *parent.parents)})
    for directory in directories:
        directory.mkdir()
    with ThreadPoolExecutor(_WRITER_THREADS) as pool:
        list(pool.map(write, files))
        list(pool.map(sync_directory, directories))
