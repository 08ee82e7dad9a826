"""Lists the files of the running CPython, for the installers that copy it."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import sysconfig
from collections.abc import Collection, Iterator
from pathlib import Path

from meshnet.errors import ConfigError

STANDARD_LIBRARY = Path(sysconfig.get_path("stdlib"))

# Development tools, a distribution's hooks, and optional modules that link to large libraries.
_OMITTED = re.compile(
    r"idlelib|_?tkinter|turtle.*|ensurepip|pydoc.*|unittest|venv|sitecustomize|_test.*|_ctypes_test"
    r"|_?xx.*|_?sqlite3|_?curses.*|readline|_g?dbm|_bz2|_lzma|_uuid"
)
# `ctypes.util` exports `dllist` too, but it would load the compression libraries.
_LIST_SHARED_OBJECTS = """
import _ctypes, contextlib, sys
for path in sys.argv[1:]:
    with contextlib.suppress(OSError):  # An optional module may lack its library.
        _ctypes.dlopen(path)
print(*_ctypes.dllist(), sep="\\n")
"""
_TIMEOUT_S = 300.0


def list_files(package: Path, suffix: str = "") -> Iterator[tuple[str, Path]]:
    """Yield a package's files except bytecode, each with its path relative to the import root."""
    for parent, directories, names in package.walk():
        directories[:] = (name for name in directories if name != "__pycache__")
        prefix = parent.relative_to(package.parent)
        yield from ((f"{prefix}/{name}", parent / name) for name in names if name.endswith(suffix))


def list_standard_library() -> Iterator[tuple[str, Path]]:
    """Yield the standard library's source files, as `list_files` does."""
    for path in STANDARD_LIBRARY.iterdir():
        if _OMITTED.fullmatch(path.stem):
            continue
        if path.suffix == ".py" and path.is_file():
            yield path.name, path
        elif path.name in sys.stdlib_module_names:
            yield from list_files(path, ".py")


def list_extension_modules() -> Iterator[Path]:
    """Yield the standard library's extension modules."""
    for directory in (Path(each) for each in sys.path if each.endswith("lib-dynload")):
        for path in directory.glob("*.so"):
            if not _OMITTED.fullmatch(path.name.partition(".")[0]):
                yield path


def list_libraries(extensions: Collection[Path]) -> list[Path]:
    """Return the loader, and the libraries of Python and ``extensions``. Raises ConfigError."""
    names = run_python(sys.executable, "-S", "-c", _LIST_SHARED_OBJECTS, *extensions)
    paths = [Path(name) for name in names if name.startswith("/")]
    return [path for path in paths if path.parent.name != "lib-dynload" and path not in extensions]


def run_python(python: str | Path, *arguments: str | Path) -> list[str]:
    """Run an interpreter in isolated mode, and return its output's lines. Raises ConfigError."""
    try:
        output = subprocess.check_output([python, "-I", *arguments], timeout=_TIMEOUT_S)
    except OSError as error:
        reason = f"{error.strerror}; check that its file system is not mounted with noexec"
        raise ConfigError(f"cannot run {python}: {reason}") from error
    except subprocess.SubprocessError as error:
        raise ConfigError(f"cannot run {python}: see its error above") from error
    return os.fsdecode(output).splitlines()
