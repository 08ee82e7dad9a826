"""Fragmentation and reassembly of plaintexts that exceed the path MTU (wire.md section 5.11).

Unlike an IP fragment, each fragment is authenticated, so only the session's peer can add one.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator

from meshnet.wire.cursor import MalformedError
from meshnet.wire.datagram import PART_HEADER_BYTES, PartType, pack_part

# From wire.md section 5.11: plaintext ID, fragment offset, total length.
FRAGMENT_HEADER = struct.Struct(">HHH")
OVERHEAD_BYTES = PART_HEADER_BYTES + FRAGMENT_HEADER.size
# Per-session limits from wire.md section 5.11. A plaintext that exceeds either has lost a fragment,
# and is discarded before its ID is reused.
MAX_INCOMPLETE = 16
REASSEMBLY_TIMEOUT_S = 1.0
MAX_FRAGMENTS = 256
"""Fragments per plaintext: more than the largest plaintext needs at the minimum MTU."""
_ALIGNMENT_BYTES = 8


def fragment_plaintext(plaintext: bytes, number: int, max_part_bytes: int) -> Iterator[bytes]:
    """Split a datagram plaintext into fragments (PIECE parts) that each fit the given size."""
    step = max_part_bytes - OVERHEAD_BYTES
    for offset in range(0, len(plaintext), step):
        header = FRAGMENT_HEADER.pack(number & 0xFFFF, offset, len(plaintext))
        yield pack_part(PartType.PIECE, header + plaintext[offset : offset + step])


def fragment_evenly(plaintext: bytes, number: int, max_part_bytes: int) -> Iterator[bytes]:
    """Pad and split a plaintext into fragments of one aligned size, which can form a burst."""
    max_step = max_part_bytes - max_part_bytes % _ALIGNMENT_BYTES - OVERHEAD_BYTES
    min_bytes = len(plaintext) + PART_HEADER_BYTES
    count = -(-min_bytes // max_step)
    step = -(-min_bytes // count)
    step += -(step + OVERHEAD_BYTES) % _ALIGNMENT_BYTES
    padded = plaintext + pack_part(PartType.PAD, bytes(count * step - min_bytes))
    return fragment_plaintext(padded, number, step + OVERHEAD_BYTES)


class _PartialPlaintext:
    __slots__ = ("fragments", "missing_bytes", "size_bytes", "started_at")

    def __init__(self, size_bytes: int, started_at: float) -> None:
        self.size_bytes = self.missing_bytes = size_bytes
        self.started_at = started_at
        self.fragments: dict[int, bytes] = {}


class FragmentReassembler:
    """Reassembles a session's datagram fragments. ``discarded`` counts incomplete plaintexts."""

    def __init__(self) -> None:
        self._incomplete: dict[int, _PartialPlaintext] = {}
        self.discarded = 0

    def add(self, body: bytes, now: float) -> bytes | None:
        """Add a datagram fragment; return the plaintext once complete. Raises MalformedError."""
        if len(body) <= FRAGMENT_HEADER.size:
            raise MalformedError("empty fragment")
        number, offset, size_bytes = FRAGMENT_HEADER.unpack_from(body)
        fragment = body[FRAGMENT_HEADER.size :]
        self._discard_expired(now)
        partial = self._incomplete.get(number)
        if partial is None or partial.size_bytes != size_bytes:
            self.discarded += self._incomplete.pop(number, None) is not None
            partial = self._incomplete[number] = _PartialPlaintext(size_bytes, now)
            if len(self._incomplete) > MAX_INCOMPLETE:
                self._discard_oldest()
        overlaps = offset in partial.fragments or len(fragment) > partial.missing_bytes
        if overlaps or len(partial.fragments) == MAX_FRAGMENTS:
            del self._incomplete[number]
            raise MalformedError("overlapping fragments")
        partial.fragments[offset] = fragment
        partial.missing_bytes -= len(fragment)
        if partial.missing_bytes:
            return None
        del self._incomplete[number]
        plaintext = b""
        for start, each in sorted(partial.fragments.items()):
            if start != len(plaintext):
                raise MalformedError("overlapping fragments")
            plaintext += each
        return plaintext

    def _discard_expired(self, now: float) -> None:
        while (
            self._incomplete
            and now >= next(iter(self._incomplete.values())).started_at + REASSEMBLY_TIMEOUT_S
        ):
            self._discard_oldest()

    def _discard_oldest(self) -> None:
        del self._incomplete[next(iter(self._incomplete))]
        self.discarded += 1
