"""Encoding of journals and snapshots, and detection of torn writes (docs/internals/state.md).

Each append and compaction takes the next sequence number, and a journal is valid only if it follows
the existing snapshot. The checksum is BLAKE2b (1 GB/s in Python) rather than a CRC, so a torn write
passes once in 2**64 rather than 2**32. Corruption of the last group looks like a torn write.
"""

from __future__ import annotations

import struct
from _blake2 import blake2b  # hashlib would load OpenSSL into the helper processes.
from collections.abc import Sequence

from meshnet.errors import LocalProtocolError
from meshnet.ports import MAX_JOURNAL_RECORD_BYTES
from meshnet.values import Value

JOURNAL_MAGIC = b"meshjrnl"
SNAPSHOT_MAGIC = b"meshsnap"
VERSION = 1
LOCKED_VERSION = 2
"""The format of a locked peer's main journal, which releases that cannot enforce a roster refuse.

It differs only in the byte at `VERSION_OFFSET`, which is therefore replaced atomically. The
header's checksum is always that of format 1.
"""
VERSION_OFFSET = 11
MARKER_BYTES = 8
CHECKSUM_BYTES = 8

MAX_GROUP_BYTES = 2**30
"""Maximum size of one append or snapshot, far above the size of a mesh's state."""

_HEADER = struct.Struct(f">8sIQ{MARKER_BYTES}s")
_GROUP = struct.Struct(f">{MARKER_BYTES}sQI")
_LENGTH = struct.Struct(">I")

HEADER_BYTES = _HEADER.size + CHECKSUM_BYTES
GROUP_HEADER_BYTES = _GROUP.size + CHECKSUM_BYTES


class CorruptFileError(ValueError):
    """Raised for a corrupt journal or snapshot file. The message continues "FILE is ..."."""


class UnknownFormatError(CorruptFileError):
    """Raised for an intact file of another release, which must not be repaired."""


class FileHeader(Value):
    """The header of a journal or snapshot file.

    ``sequence`` is a snapshot's number, or that of the snapshot which a journal follows. ``marker``
    is random per file, so that peer-supplied data in a record cannot forge a group.
    """

    sequence: int
    marker: bytes


class Groups(Value):
    """A parsed journal or snapshot file: the records of its valid atomic appends, in order."""

    records: list[bytes]
    sequence: int
    """The sequence of the last valid group, or of the header if there is none."""
    end: int
    """The end offset of the last valid group. Anything after it is a torn write."""
    last: int
    """The start offset of the last valid group, or 0 if there is none."""


def pack_header(magic: bytes, header: FileHeader, version: int = VERSION) -> bytes:
    checksum = _checksum(_HEADER.pack(magic, VERSION, header.sequence, header.marker))
    return _HEADER.pack(magic, version, header.sequence, header.marker) + checksum


def parse_header(magic: bytes, data: bytes) -> FileHeader:
    """Parse a journal or snapshot header. Raises CorruptFileError, also for an unknown version."""
    if len(data) < HEADER_BYTES:
        raise CorruptFileError(f"damaged: {len(data)} bytes, but the header needs {HEADER_BYTES}")
    found, version, sequence, marker = _HEADER.unpack_from(data)
    if found != magic:
        raise CorruptFileError("damaged: invalid magic number")
    if version != VERSION and (magic, version) != (JOURNAL_MAGIC, LOCKED_VERSION):
        raise UnknownFormatError(
            f"in format {version}, which this version of meshnet does not support"
        )
    header = FileHeader(sequence, marker)
    if pack_header(magic, header, version) != data[:HEADER_BYTES]:
        raise CorruptFileError("damaged: header checksum mismatch")
    return header


def pack_group(marker: bytes, sequence: int, records: Sequence[bytes]) -> bytes:
    """Encode journal records as one atomic append. Raises LocalProtocolError beyond a limit."""
    return b"".join(pack_group_chunks(marker, sequence, records))


def pack_group_chunks(marker: bytes, sequence: int, records: Sequence[bytes]) -> list[bytes]:
    """Encode an atomic group of journal records as byte chunks, without copying the records."""
    chunks: list[bytes] = []
    for record in records:
        if len(record) > MAX_JOURNAL_RECORD_BYTES:
            raise LocalProtocolError(
                f"record of {len(record)} bytes exceeds the limit of {MAX_JOURNAL_RECORD_BYTES}"
            )
        chunks += (_LENGTH.pack(len(record)), record)
    size_bytes = sum(map(len, chunks))
    if size_bytes > MAX_GROUP_BYTES:
        raise LocalProtocolError(
            f"write of {size_bytes} bytes exceeds the limit of {MAX_GROUP_BYTES}"
        )
    header = _GROUP.pack(marker, sequence, size_bytes)
    return [header, _checksum(header, *chunks), *chunks]


def parse_snapshot(data: bytes) -> Groups:
    """Parse a journal's snapshot file, which is never torn. Raises CorruptFileError if invalid."""
    header = parse_header(SNAPSHOT_MAGIC, data)
    if (body := _read_body(data, HEADER_BYTES, header.marker, header.sequence)) is None:
        raise CorruptFileError("damaged: content checksum mismatch")
    end = HEADER_BYTES + GROUP_HEADER_BYTES + len(body)
    if end != len(data):
        raise CorruptFileError(f"damaged: {len(data) - end} trailing bytes")
    return Groups(_split(body), header.sequence, end, HEADER_BYTES)


def parse_journal(data: bytes) -> Groups:
    """Parse a journal's valid record groups (atomic appends), ignoring a torn write at its end.

    A group is written only after its predecessor is synced. An invalid group followed by a valid
    one was therefore acknowledged, and raises CorruptFileError. An invalid tail was not.
    """
    header, groups = parse_header(JOURNAL_MAGIC, data), parse_valid_prefix(data)
    offset = groups.end
    later = data.find(header.marker, offset)
    while later >= 0:
        if _read_body(data, later, header.marker, None) is not None:
            raise CorruptFileError(
                f"damaged at byte {offset}, with valid data again from byte {later}"
            )
        later = data.find(header.marker, later + 1)
    return groups


def parse_valid_prefix(data: bytes) -> Groups:
    """Parse a journal up to its first invalid group. Raises CorruptFileError for a bad header."""
    header = parse_header(JOURNAL_MAGIC, data)
    records: list[bytes] = []
    sequence, offset, last = header.sequence, HEADER_BYTES, 0
    while (body := _read_body(data, offset, header.marker, sequence + 1)) is not None:
        records += _split(body)
        sequence, last = sequence + 1, offset
        offset += GROUP_HEADER_BYTES + len(body)
    return Groups(records, sequence, offset, last)


def _read_body(data: bytes, offset: int, marker: bytes, sequence: int | None) -> bytes | None:
    """Return the body of the journal record group at ``offset``; None if invalid or misordered."""
    if offset + GROUP_HEADER_BYTES > len(data):
        return None
    found_marker, found_sequence, size = _GROUP.unpack_from(data, offset)
    start = offset + GROUP_HEADER_BYTES
    is_expected = found_marker == marker and sequence in (None, found_sequence)
    if not is_expected or start + size > len(data):
        return None
    body = data[start : start + size]
    packed = data[offset : offset + _GROUP.size]
    return body if _checksum(packed, body) == data[offset + _GROUP.size : start] else None


def _split(body: bytes) -> list[bytes]:
    records: list[bytes] = []
    offset = 0
    while offset < len(body):
        (size,) = _LENGTH.unpack_from(body, offset)
        offset += _LENGTH.size + size
        records.append(body[offset - size : offset])
    return records


def _checksum(header: bytes, *body: bytes) -> bytes:
    digest = blake2b(header, digest_size=CHECKSUM_BYTES)
    for chunk in body:
        digest.update(chunk)
    return digest.digest()
