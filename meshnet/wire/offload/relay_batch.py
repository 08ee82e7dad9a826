"""Relay encapsulation for whole bursts of datagrams (wire.md section 5.6).

    16       19        35             51      52                                   4 bytes
    +--------+---------+--------------+-------+------------------------------------+-------+-----+
    | RELAY  | source  | destination  | hops  | DATA datagram, encrypted for the   | PAD   | tag |
    |        |         |              | left  | destination                        |       |     |
    +--------+---------+--------------+-------+------------------------------------+-------+-----+

The PAD part keeps full datagrams a multiple of 8 bytes long, like the inner datagrams. A relay can
therefore compare them as 64-bit words, change one byte in each, and re-encrypt them in place.
"""

from __future__ import annotations

from typing import NamedTuple

from meshnet.ids import PeerName
from meshnet.wire.datagram import (
    HEADER_BYTES,
    PART_HEADER,
    PART_HEADER_BYTES,
    RELAY_HEADER,
    DatagramType,
    PartType,
    pack_part,
)
from meshnet.wire.inplace_aead import SlotBuffer
from meshnet.wire.offload.runs import WORD_BYTES, pack_sequence
from meshnet.wire.offload.rx_buffer import Burst

PAD = pack_part(PartType.PAD, b"\0")
_HOPS_LEFT_OFFSET = HEADER_BYTES + PART_HEADER_BYTES + RELAY_HEADER.size - 1
INNER_OFFSET = _HOPS_LEFT_OFFSET + 1
RELAY_OVERHEAD_BYTES = INNER_OFFSET - HEADER_BYTES + len(PAD)
"""The number of plaintext bytes that relay encapsulation adds."""
# A super-frame with maximal headers takes 135,456 bytes in datagrams of the minimum size.
_BUFFER_BYTES = 3 * 65536
# The words shared by datagrams relayed to one peer: names, hops left and inner datagram type.
_COMMON_WORDS = range(HEADER_BYTES // WORD_BYTES, INNER_OFFSET // WORD_BYTES + 1)


class RelayedBatch(NamedTuple):
    """A burst of relayed datagrams with identical relay headers. The last may be shorter."""

    source: PeerName
    destination: PeerName
    hops_left: int
    datagram_count: int
    inner_bytes: int
    last_inner_bytes: int


def parse_relayed_batch(burst: Burst, tag_bytes: int) -> RelayedBatch | None:
    """Parse a decrypted datagram burst as a batch with one relay header, or return None."""
    view, step = burst.buffer.view, burst.datagram_bytes
    if view[HEADER_BYTES] != PartType.RELAY:
        return None
    inner_bytes = step - tag_bytes - len(PAD) - INNER_OFFSET
    missing_bytes = step - burst.last_bytes
    count = burst.datagram_count - (missing_bytes > 0)
    pad_offset = INNER_OFFSET + inner_bytes
    if inner_bytes - missing_bytes < HEADER_BYTES or view[INNER_OFFSET] != DatagramType.DATA:
        return None
    _, length = PART_HEADER.unpack_from(view, HEADER_BYTES)
    if length != RELAY_HEADER.size + inner_bytes:
        return None
    for offset, byte in enumerate(PAD, pad_offset):
        # Any other trailing part would be relayed as if this peer had written it.
        if bytes(view[offset : count * step : step]) != bytes((byte,)) * count:
            return None
    for word in _COMMON_WORDS:
        column = burst.get_word_column(word, 0, count).tobytes()
        if column != column[:WORD_BYTES] * count:
            return None
    if missing_bytes and not _last_datagram_matches(burst, inner_bytes - missing_bytes):
        return None
    offset = HEADER_BYTES + PART_HEADER_BYTES
    source, destination, hops_left = RELAY_HEADER.unpack_from(view, offset)
    return RelayedBatch(
        PeerName(source),
        PeerName(destination),
        hops_left,
        burst.datagram_count,
        inner_bytes,
        inner_bytes - missing_bytes,
    )


def _last_datagram_matches(burst: Burst, inner_bytes: int) -> bool:
    """Return True if a burst's short last datagram has the same relay header and inner type."""
    view, offset = burst.buffer.view, (burst.datagram_count - 1) * burst.datagram_bytes
    names_offset, end = HEADER_BYTES + PART_HEADER_BYTES, INNER_OFFSET + 1
    part = PART_HEADER.pack(PartType.RELAY, RELAY_HEADER.size + inner_bytes)
    pad_offset = offset + INNER_OFFSET + inner_bytes
    return (
        view[offset + HEADER_BYTES : offset + names_offset] == part
        and view[offset + names_offset : offset + end] == view[names_offset:end]
        and view[pad_offset : pad_offset + len(PAD)] == PAD
    )


def rewrite_headers(burst: Burst, header: bytes, first_counter: int, hops_left: int) -> None:
    """Rewrite relayed datagrams' outer headers and hop counts in place, before re-encryption."""
    step, count = burst.datagram_bytes, burst.datagram_count
    end = count * step
    burst.buffer.view[_HOPS_LEFT_OFFSET:end:step] = bytes((hops_left,)) * count
    words, word_step = burst.buffer.words, step // WORD_BYTES
    words[0 : count * word_step : word_step] = memoryview(header[:WORD_BYTES] * count).cast("Q")
    counters = memoryview(pack_sequence(first_counter, count)).cast("Q")
    words[1 : count * word_step : word_step] = counters


class EncapBuffer(SlotBuffer):
    """A preallocated buffer for encapsulating and encrypting datagram bursts for a relay."""

    def __init__(self) -> None:
        super().__init__(_BUFFER_BYTES)

    def put(
        self,
        data: memoryview,
        inner_bytes: int,
        relay_header: bytes,
        header: bytes,
        first_counter: int,
        tag_bytes: int,
    ) -> tuple[int, int]:
        """Copy each datagram in ``data`` into the buffer behind an outer and a relay header.

        All are ``inner_bytes`` long, except that the last may be shorter. Return the number of
        datagrams, and the number of bytes by which the last is shorter.
        """
        starts = range(0, len(data), inner_bytes)
        stride, tail = INNER_OFFSET + inner_bytes + len(PAD) + tag_bytes, PAD + bytes(tag_bytes)
        chunks: list[bytes | memoryview] = []
        for offset in starts:
            inner = data[offset : offset + inner_bytes]
            part = PART_HEADER.pack(PartType.RELAY, RELAY_HEADER.size + len(inner))
            chunks += (header, part, relay_header, inner, tail)
        missing_bytes = -len(data) % inner_bytes
        count = len(starts)
        self.view[: count * stride - missing_bytes] = b"".join(chunks)
        step = stride // WORD_BYTES
        counters = memoryview(pack_sequence(first_counter, count)).cast("Q")
        self.words[1 : count * step : step] = counters
        return count, missing_bytes
