"""The payload of one write to an observed-remove set or map, which stays packed in memory.

A put is the value of an `OrMap`'s entry (wire.md section 6.9): a u64 Lamport counter, a key with a
u8 length, and the value. A record of three objects would take twice the memory, and most of the
time that loading a map takes.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence

from meshnet.crdt.base import MAX_COUNTER, MAX_VALUE_BYTES
from meshnet.wire.cursor import MalformedError, is_clean

type Put = bytes

LAMPORT_BYTES = 8
_KEY_AT = LAMPORT_BYTES + 1
_pack_header = struct.Struct(">QB").pack


def pack_put(key: str, lamport: int, value: bytes) -> Put:
    """Encode a put whose key and value the caller has validated."""
    raw_key = key.encode()
    return _pack_header(lamport, len(raw_key)) + raw_key + value


def get_lamport(put: Put) -> int:
    return int.from_bytes(put[:LAMPORT_BYTES])


def get_key(put: Put) -> str:
    return put[_KEY_AT : _KEY_AT + put[LAMPORT_BYTES]].decode()


def get_value(put: Put) -> bytes:
    return put[_KEY_AT + put[LAMPORT_BYTES] :]


def replace_lamport(put: Put, lamport: int) -> Put:
    return lamport.to_bytes(LAMPORT_BYTES) + put[LAMPORT_BYTES:]


def rank_put(put: Put) -> tuple[str, int, bytes]:
    """Return the order that resolves two puts with the same dot (equivocation)."""
    return get_key(put), get_lamport(put), get_value(put)


def parse_keys(puts: Sequence[Put], max_value_bytes: int = MAX_VALUE_BYTES) -> list[str]:
    """Return the keys of received puts. Raises MalformedError if any put is invalid."""
    try:
        sizes = [len(put) - put[LAMPORT_BYTES] for put in puts]
        keys = [put[_KEY_AT : _KEY_AT + put[LAMPORT_BYTES]].decode() for put in puts]
    except IndexError:
        raise MalformedError("put is truncated") from None
    except UnicodeDecodeError:
        raise MalformedError("key is not UTF-8") from None
    if min(sizes) < _KEY_AT or max(sizes) > _KEY_AT + max_value_bytes:
        raise MalformedError("put is truncated or too long")
    # The counter comes first and is big-endian, so it orders the puts.
    if get_lamport(min(puts)) == 0 or get_lamport(max(puts)) == MAX_COUNTER:
        raise MalformedError("Lamport counter is out of range")
    if not is_clean("".join(keys)):
        raise MalformedError("key contains control characters")
    return keys
