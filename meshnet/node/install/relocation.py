"""Edits the copies of a Python's ELF files, so that they load nothing from their former place.

The executable gets a DT_RPATH, which also applies to every shared object that has no search path of
its own (ld.so(8)). The shared objects therefore lose theirs. No edit changes the size of a file.
"""

from __future__ import annotations

import mmap
import os
import re
import stat
import struct
from pathlib import Path

from meshnet.errors import ConfigError

# elf(5), in the word size and byte order of this process. `P` is an address, an offset or a size.
_FILE_HEADER = struct.Struct(f"24x{2 * struct.calcsize('P')}xP10x2H")
_SECTION_HEADER = struct.Struct("2I4PI")
_DYNAMIC_ENTRY = struct.Struct("2P")
_SHT_DYNAMIC = 6
_DT_NULL, _DT_RPATH, _DT_DEBUG, _DT_RUNPATH = 0, 15, 21, 29

_SEARCH_PATH = b"$ORIGIN/../lib\0"
# The string table has no free space, so the path replaces the name of a weak symbol that only a
# profiler or libitm would define. The C runtime's start files put one into every executable.
_SPARE_STRING = re.compile(re.escape(_SEARCH_PATH) + rb"|__gmon_start__\0|_ITM_registerTMClone")
# Outside /usr and /etc, this prefix is that of a private build, such as conda's.
_OPENSSL_PREFIX = re.compile(rb'OPENSSLDIR: "(?!/usr/|/etc/)(/[^"\0]{3,}/)ssl"')
_OPENSSL_DIRECTORY = re.compile(rb'OPENSSLDIR: "([^"\0]+)"')
_REMEDY = "install meshnet with a Python that uv has downloaded"


def relocate(path: Path, *, is_executable: bool) -> None:
    """Make an ELF file use the libraries of its own tree. Raises OSError or ConfigError."""
    with path.open("r+b") as file, mmap.mmap(file.fileno(), 0) as image:
        dynamic, strings = _find_dynamic_section(image, path.name)
        old = list(_DYNAMIC_ENTRY.iter_unpack(image[dynamic]))
        new = [each for each in old if each[0] not in (_DT_NULL, _DT_RPATH, _DT_RUNPATH)]
        if is_executable:
            spare = _SPARE_STRING.search(image[strings])
            if spare is None:
                raise ConfigError(f"cannot copy {path.name}: no room for a search path; {_REMEDY}")
            image.seek(strings.start + spare.start())
            image.write(_SEARCH_PATH)
            new.append((_DT_RPATH, spare.start()))
        if len(new) == len(old):  # The final DT_NULL needs an entry, and only debuggers use this.
            new = [each for each in new if each[0] != _DT_DEBUG]
        new += [(_DT_NULL, 0)] * (len(old) - len(new))
        image[dynamic] = b"".join(_DYNAMIC_ENTRY.pack(*each) for each in new)
        if path.name.startswith("libcrypto"):
            image[:] = _replace_openssl_prefix(image[:])
            for directory in _OPENSSL_DIRECTORY.findall(image):
                check_owned_by_root(Path(os.fsdecode(directory)))


def check_owned_by_root(path: Path) -> None:
    """Raise ConfigError if a user could replace ``path``, from which the copy would load code."""
    for each in filter(Path.exists, (path, *path.parents)):
        status = each.stat()
        if status.st_uid != 0 or status.st_mode & stat.S_IWOTH:
            raise ConfigError(f"this Python needs {path}, which a user can change; {_REMEDY}")


def _replace_openssl_prefix(library: bytes) -> bytes:
    """Make a private OpenSSL trust the host's certificate authorities, and find no openssl.cnf.

    That file can load modules, and a user may own the former one. Slashes pad each path.
    """
    found = _OPENSSL_PREFIX.search(library)
    if found is None:
        return library
    prefix = found[1]
    library = library.replace(prefix + b"ssl/cert", b"/etc/".rjust(len(prefix), b"/") + b"ssl/cert")
    return library.replace(prefix, b"/" * len(prefix))


def _find_dynamic_section(image: mmap.mmap, name: str) -> tuple[slice, slice]:
    """Return the extents of the dynamic section and of its string table. Raises ConfigError."""
    table, header_bytes, count = _FILE_HEADER.unpack_from(image)
    headers = [_SECTION_HEADER.unpack_from(image, table + n * header_bytes) for n in range(count)]
    extents = [slice(start, start + size) for *_, start, size, _link in headers]
    for (_name, kind, *_, link), extent in zip(headers, extents, strict=True):
        if kind == _SHT_DYNAMIC:
            return extent, extents[link]
    raise ConfigError(f"cannot copy {name}: it has no dynamic section; {_REMEDY}")
