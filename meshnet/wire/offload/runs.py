"""The RUN part, which splits a super-frame into self-contained datagrams (wire.md section 5.10).

A lost datagram loses only its own segments. If all datagrams had to arrive, TCP would drop to a few
Mbit/s at 1 % loss. ``pad`` aligns the datagrams, so that counters, indexes and segment numbers can
be written and compared across a burst by one strided operation on 64-bit words.
"""

from __future__ import annotations

import functools
import struct
from typing import NamedTuple

from meshnet.wire.datagram import HEADER_BYTES, PartType
from meshnet.wire.inplace_aead import SlotBuffer, create_slots

MAX_SUPER_FRAME_BYTES = 65536
"""The largest frame that the kernel passes, including headers (GSO_LEGACY_MAX_SIZE)."""
MAX_BATCHED_HEADERS_BYTES = 138
"""Ethernet, a VLAN tag, and IPv4 and TCP with maximal options. Longer headers are segmented."""
WORD_BYTES = 8
RUN_HEADER = struct.Struct(">BBHH")
"""Type, padding length, segment size, and number of the first segment."""
NUMBER_SHIFT = 16
"""The number of bits after the segment number when the RUN header is read as a 64-bit word."""
MAX_RUN_HEADER_BYTES = RUN_HEADER.size + WORD_BYTES - 1
"""The size of a RUN header with maximal padding."""
MIN_SEGMENT_BYTES = 8
"""From wire.md section 5.10. With shorter segments, one datagram could hold 1,000 frames."""
RUN_HEADER_OFFSET = HEADER_BYTES
HEADERS_OFFSET = HEADER_BYTES + RUN_HEADER.size
"""The offset of the padding, if any, which is followed by the frame headers."""


class DatagramLimits(NamedTuple):
    """The size of a path's datagrams, and the space in each that a RUN part cannot use."""

    datagram_bytes: int
    tag_bytes: int
    prefix_bytes: int = 0
    """The space before each datagram for a relay's hop header."""


class RunGeometry(NamedTuple):
    """How a GSO super-frame is divided into datagrams. It rarely changes within a flow."""

    headers_bytes: int
    segment_bytes: int
    segments: int
    """The number of segments per datagram."""
    tag_bytes: int
    prefix_bytes: int = 0

    @property
    def run_bytes(self) -> int:
        """The TCP/UDP payload bytes in each datagram of a GSO super-frame, except the last."""
        return self.segment_bytes * self.segments

    @property
    def pad_bytes(self) -> int:
        return -(HEADERS_OFFSET + self.headers_bytes + self.run_bytes + self.tag_bytes) % WORD_BYTES

    @property
    def payload_offset(self) -> int:
        return HEADERS_OFFSET + self.pad_bytes + self.headers_bytes

    @property
    def datagram_bytes(self) -> int:
        """The size of each datagram that carries a GSO super-frame, except the last."""
        return self.prefix_bytes + self.payload_offset + self.run_bytes + self.tag_bytes


def compute_geometry(headers_bytes: int, segment_bytes: int, limits: DatagramLimits) -> RunGeometry:
    """Fit as many segments as possible into a datagram, shrinking TCP segments if none fits."""
    datagram_bytes, tag_bytes, prefix_bytes = limits
    capacity_bytes = datagram_bytes - datagram_bytes % WORD_BYTES
    capacity_bytes -= prefix_bytes + HEADERS_OFFSET + headers_bytes + tag_bytes
    segment_bytes = min(segment_bytes, capacity_bytes)
    segments = capacity_bytes // segment_bytes
    return RunGeometry(headers_bytes, segment_bytes, segments, tag_bytes, prefix_bytes)


class DatagramViews:
    """Precomputed buffer views and in-place AEAD for the datagrams of a GSO super-frame."""

    def __init__(self, memory: bytearray, geometry: RunGeometry) -> None:
        self.geometry = geometry
        step = self.stride = geometry.datagram_bytes
        starts = range(0, -(-MAX_SUPER_FRAME_BYTES // geometry.run_bytes) * step, step)
        self.wire = SlotBuffer(memory)
        """The datagrams as they are sent, each including its prefix."""
        view = self.wire.view[geometry.prefix_bytes :]
        payload_offset, run_bytes = geometry.payload_offset, geometry.run_bytes
        self.headers = [
            view[offset + HEADERS_OFFSET : offset + payload_offset] for offset in starts
        ]
        """Views of each datagram's frame headers, including the padding before them."""
        self.payloads = [
            view[offset + payload_offset : offset + payload_offset + run_bytes] for offset in starts
        ]
        self.slots = create_slots(view, step)
        self.plaintext_bytes = step - geometry.prefix_bytes - HEADER_BYTES - geometry.tag_bytes
        """The plaintext size of every datagram except the last."""
        self._zeros = bytes(geometry.pad_bytes)
        words = view[: len(starts) * step].cast("Q")
        self._columns = [words[number :: step // WORD_BYTES] for number in range(3)]
        run_header = RUN_HEADER.pack(PartType.RUN, geometry.pad_bytes, geometry.segment_bytes, 0)
        first_word = int.from_bytes(run_header.ljust(WORD_BYTES, b"\0"), "big")
        run_words = pack_sequence(first_word, len(starts), geometry.segments << NUMBER_SHIFT)
        self._run_words = memoryview(run_words).cast("Q")

    def write(self, headers: bytes, count: int, header: bytes, first_counter: int) -> None:
        """Write the outer, segment-run and frame headers of ``count`` datagrams, not payloads."""
        kinds, counters, run_headers = self._columns
        kinds[:count] = memoryview(header[:WORD_BYTES] * count).cast("Q")
        counters[:count] = memoryview(pack_sequence(first_counter, count)).cast("Q")
        run_headers[:count] = self._run_words[:count]
        headers = self._zeros + headers
        for view in self.headers[:count]:
            view[:] = headers


def pack_sequence(first: int, count: int, step: int = 1) -> bytes:
    """Pack an arithmetic sequence of ``count`` big-endian 64-bit words.

    The sequence is computed as one integer in which no word overflows into the next. This takes a
    few operations on 400 bytes instead of one operation per word.
    """
    ones, numbers = _get_patterns(count)
    return (ones * first + numbers * step).to_bytes(WORD_BYTES * count, "big")


@functools.lru_cache(256)
def _get_patterns(count: int) -> tuple[int, int]:
    """Return the word sequences 1, 1, 1, ... and 0, 1, 2, ..., each packed into one integer."""
    words = [number.to_bytes(WORD_BYTES, "big") for number in range(max(2, count))]
    return int.from_bytes(words[1] * count, "big"), int.from_bytes(b"".join(words[:count]), "big")
