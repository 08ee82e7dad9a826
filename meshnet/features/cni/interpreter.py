"""Copies the running Python and meshnet into a directory that needs nothing else on its host.

    python, python._pth   the interpreter, isolated from the environment and from site-packages
    lib/                  glibc's loader, the shared libraries and all modules
    lib:/start            a script whose `#!` line runs the loader; see `build_shebang`

The copy holds all of meshnet, msgspec and the standard library, except for a few large modules, so
a late import cannot fail. The modules that the plugin usually imports are compiled, for speed.
"""

from __future__ import annotations

import hashlib
import marshal
import os
import re
import sys
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from importlib.machinery import SourceFileLoader
from importlib.util import MAGIC_NUMBER
from pathlib import Path

import msgspec

from meshnet._platform.files import sync_directory
from meshnet.errors import ConfigError
from meshnet.linux.interpreter import (
    list_extension_modules,
    list_files,
    list_libraries,
    list_standard_library,
    run_python,
)

_PACKAGE_DIR = Path(__file__).parents[2]
_MSGSPEC_DIR = Path(msgspec.__file__).parent
# Large extension modules that the plugin never imports.
_OMITTED = ("_codecs_", "_ssl.", "_hashlib.", "_zstd.")
_LIST_MODULE_FILES = """
import importlib, sys
sys.path[:0] = sys.argv[1:3]
for name in sys.argv[3:]:
    importlib.import_module(name)
print(*(getattr(module, "__file__", "") for module in sys.modules.values()), sep="\\n")
"""
_LOADER_NAME = re.compile(r"ld(-linux.*|64)\.so\.\d+")
_START = Path("lib:", "start")
# PEP 552: the magic number is followed by flags and two fields that only a source file would need.
_PYC_HEADER = MAGIC_NUMBER + bytes(12)
# A journalling file system commits concurrent fsync calls together.
_WRITER_THREADS = 16


def compute_copy_id() -> str:
    """Return a name that changes with meshnet's code, msgspec, Python or glibc. Raises OSError."""
    versions = f"{msgspec.__version__} {sys.version} {_read_libc_version()}"
    digest = hashlib.blake2b(versions.encode(), digest_size=5)
    for name, path in sorted(list_files(_PACKAGE_DIR, ".py")):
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
    extensions = [path for path in list_extension_modules() if not path.name.startswith(_OMITTED)]
    msgspec_objects = dict(list_files(_MSGSPEC_DIR, ".so"))
    libraries = list_libraries([*extensions, *msgspec_objects.values()])
    objects = {path.name: path for path in (*extensions, *libraries)} | msgspec_objects
    loader = next(filter(_LOADER_NAME.fullmatch, objects), None)
    if loader is None:
        raise ConfigError(f"cannot copy {sys.executable}: use a Python that is linked to glibc")
    files: dict[str, Path | bytes] = {
        "python": Path(sys.executable),
        "python._pth": b"lib\n",
        str(_START): os.fsencode(f"#!{final / 'lib' / loader} --library-path\n"),
        **{f"lib/{name}": path for name, path in objects.items()},
    }
    roots = _PACKAGE_DIR.parent, _MSGSPEC_DIR.parent
    compiled = run_python(sys.executable, "-c", _LIST_MODULE_FILES, *roots, *preloaded)
    packages = (*list_files(_PACKAGE_DIR, ".py"), *list_files(_MSGSPEC_DIR, ".py"))
    for name, path in (*list_standard_library(), *packages):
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
