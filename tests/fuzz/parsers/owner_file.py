"""Any owner file yields a public key or raises StateError, and never unlocks the host.

The first byte selects what the rest is: nothing, the whole file, or its record.
"""

import tempfile
from collections.abc import Iterator
from pathlib import Path

from meshnet.errors import StateError
from meshnet.store.journal_format import SNAPSHOT_MAGIC, FileHeader, pack_group, pack_header
from meshnet.store.owner import OWNER_FILE, read_owner
from support.rosters import OWNER

COVERS = ("meshnet.store.owner:read_owner", "meshnet.store.record_file:parse_record_file")

_ABSENT, _FILE, _RECORD = b"\0", b"\1", b"\2"


def _pack_file(*records: bytes) -> bytes:
    header = FileHeader(1, b"a marker")
    return pack_header(SNAPSHOT_MAGIC, header) + pack_group(header.marker, 1, records)


def check(data: bytes) -> None:
    kind, rest = data[:1], data[1:]
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory, OWNER_FILE)
        if kind != _ABSENT:
            path.parent.mkdir()
            path.write_bytes(_pack_file(rest) if kind == _RECORD else rest)
        try:
            owner = read_owner(Path(directory))
        except StateError as error:
            assert "\n" not in str(error)
            assert path.exists(), "the next start would find no owner"
            return
    assert owner is None if kind == _ABSENT else len(owner) == len(OWNER)
    assert kind != _RECORD or owner == rest


def seeds() -> Iterator[bytes]:
    whole = _pack_file(OWNER)
    yield from (_ABSENT, _RECORD, _RECORD + OWNER, _RECORD + OWNER[1:])
    for content in (whole, whole[:-1], whole + b"\0", b"", _pack_file(), _pack_file(OWNER, OWNER)):
        yield _FILE + content
