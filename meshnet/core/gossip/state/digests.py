"""The hashes of a Merkle tree, and the wire form of its entries (wire.md sections 6.2 and 6.3)."""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Iterable, Sequence

from meshnet.wire.crypto import HASH_BYTES
from meshnet.wire.cursor import MalformedError

Entry = tuple[bytes, bytes]
"""A key and its value."""

_BITS = {f"{number:x}": 1 << number for number in range(16)}
_U16 = struct.Struct(">H").pack
# Copying a hash object is faster than passing its parameters again.
_start_leaf, _start_key, _start_inner = (
    hashlib.blake2b(digest_size=HASH_BYTES, person=person).copy
    for person in (b"meshnet-leaf", b"meshnet-spot", b"meshnet-inner")
)


def compute_key_hash(key: bytes) -> str:
    """Return the hexadecimal hash of ``key``, which determines its position in the Merkle tree."""
    state = _start_key()
    state.update(key)
    return state.hexdigest()


def compute_leaf_digest(key: bytes, value: bytes) -> bytes:
    state = _start_leaf()
    state.update(_U16(len(key)) + key + value)
    return state.digest()


def compute_inner_digest(bitmap: int, digests: Iterable[bytes]) -> bytes:
    """Hash an inner Merkle node from its children's ``digests`` and their position ``bitmap``."""
    state = _start_inner()
    state.update(_U16(bitmap) + b"".join(digests))
    return state.digest()


def compute_subtree_digest(
    key_hashes: Sequence[str], leaves: Sequence[bytes], depth: int, start: int, end: int
) -> bytes:
    """Hash the inner node above a range of leaf digests with strictly ascending key hashes."""
    bitmap, digests = 0, []
    while start < end:
        digit, stop = key_hashes[start][depth], start + 1
        while stop < end and key_hashes[stop][depth] == digit:
            stop += 1
        bitmap |= _BITS[digit]
        if stop - start == 1:
            digests.append(leaves[start])
        else:
            digests.append(compute_subtree_digest(key_hashes, leaves, depth + 1, start, stop))
        start = stop
    return compute_inner_digest(bitmap, digests)


def pack_entries(entries: Iterable[Entry]) -> bytes:
    return b"".join([b"".join((_U16(len(k)), k, _U16(len(v)), v)) for k, v in entries])


def unpack_entries(packed: bytes) -> list[Entry]:
    """Invert `pack_entries`, or raise MalformedError. A `Cursor` would take four times as long."""
    entries, at, end = [], 0, len(packed)
    try:
        while at < end:
            key_at = at + 2
            key_end = key_at + (packed[at] << 8 | packed[at + 1])
            value_at = key_end + 2
            at = value_at + (packed[key_end] << 8 | packed[key_end + 1])
            entries.append((packed[key_at:key_end], packed[value_at:at]))
    except IndexError:
        raise MalformedError("an entry's length is truncated") from None
    if at > end:
        raise MalformedError("an entry's value is truncated")
    return entries
