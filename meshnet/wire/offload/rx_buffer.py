"""The receive buffer, in which bursts of datagrams are decrypted and coalesced into super-frames.

With UDP_GRO the kernel returns up to 64 KiB of datagrams at once, all of one size except the last.
Datagrams that are read individually are laid out in the same way. Fields are compared across a
burst by one strided operation, and payloads are written to the device without copying.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from meshnet.ids import Endpoint
from meshnet.wire.ciphers import Cipher
from meshnet.wire.datagram import HEADER_BYTES, PartType
from meshnet.wire.inplace_aead import SlotBuffer
from meshnet.wire.offload.runs import (
    MIN_SEGMENT_BYTES,
    NUMBER_SHIFT,
    RUN_HEADER,
    RUN_HEADER_OFFSET,
    WORD_BYTES,
    pack_sequence,
)
from meshnet.wire.offload.segmentation import (
    MAX_HEADERS_BYTES,
    Layout,
    build_run_headers,
    read_layout,
    read_payload_length,
    segment_frames,
    segment_partial_frames,
)
from meshnet.wire.offload.virtio import build_virtio_header

MAX_BURST_BYTES = 65535
"""The maximum size of one read, and of a burst assembled from individual datagrams."""
_MAX_COUNTER = 2**64 - 1
_MAX_IP_BYTES = 65535
# Number of datagram sizes and layouts whose views are cached.
_MAX_CACHED_SIZES = 64


class SegmentRun(NamedTuple):
    """Consecutive TCP/UDP segments of a GSO super-frame: shared headers, and payload views."""

    headers: bytes
    layout: Layout
    payload: Sequence[memoryview]
    payload_bytes: int
    segment_bytes: int

    @property
    def frame_count(self) -> int:
        return -(-self.payload_bytes // self.segment_bytes)

    @property
    def frame_bytes(self) -> int:
        """The total size of the Ethernet frames that this run of TCP/UDP segments yields."""
        return self.frame_count * len(self.headers) + self.payload_bytes

    @property
    def max_frame_bytes(self) -> int:
        return len(self.headers) + min(self.segment_bytes, self.payload_bytes)

    def iovecs(self) -> list[bytes | memoryview]:
        """Return the buffers for one vectored TAP write of these segments as a GSO packet."""
        vnet_header = build_virtio_header(
            self.headers, self.layout, self.payload_bytes, self.segment_bytes
        )
        return [vnet_header + self.headers, *self.payload]

    def iovecs_per_frame(self) -> Iterator[Sequence[bytes | memoryview]]:
        """Yield the buffers for one vectored write per segment to a TAP device with offloads."""
        payload, layout = b"".join(self.payload), self.layout
        vnet_header = build_virtio_header(self.headers, layout, 0, self.segment_bytes)
        for headers, segment in segment_partial_frames(
            self.headers, layout, payload, self.segment_bytes
        ):
            yield vnet_header + headers, segment

    def frames(self) -> list[bytes]:
        """Build a complete frame per TCP/UDP segment, for a TAP device without offloads."""
        payload = b"".join(self.payload)
        return list(segment_frames(self.headers, self.layout, payload, self.segment_bytes))


class _RunHeaders(NamedTuple):
    headers: bytes
    layout: Layout
    segment_bytes: int
    first: int


def read_run(plaintext: bytes) -> SegmentRun | None:
    """Parse one datagram's run of TCP/UDP segments (RUN part). Return None if malformed."""
    view = memoryview(plaintext)
    if (found := _read_run_headers(view)) is None:
        return None
    run_headers, payload_offset = found
    return _build_run(run_headers, [view[payload_offset:]], len(plaintext) - payload_offset)


def _read_run_headers(plaintext: memoryview) -> tuple[_RunHeaders, int] | None:
    """Parse the headers of a run of segments; return them and the payload offset, or None."""
    if len(plaintext) < RUN_HEADER.size:
        return None
    _, pad_bytes, segment_bytes, first = RUN_HEADER.unpack_from(plaintext)
    headers_offset = RUN_HEADER.size + pad_bytes
    layout = read_layout(plaintext[headers_offset : headers_offset + MAX_HEADERS_BYTES])
    if layout is None or segment_bytes < MIN_SEGMENT_BYTES:
        return None
    payload_offset = headers_offset + layout.payload_offset
    return _RunHeaders(
        bytes(plaintext[headers_offset:payload_offset]), layout, segment_bytes, first
    ), payload_offset


def _build_run(
    run_headers: _RunHeaders, payload: Sequence[memoryview], payload_bytes: int
) -> SegmentRun | None:
    """Build a run of TCP/UDP segments, adjusting the GSO headers to describe only those."""
    headers, layout, segment_bytes, first = run_headers
    if payload_bytes <= 0:
        return None
    total_bytes, first_offset = read_payload_length(headers, layout), first * segment_bytes
    if first or payload_bytes != total_bytes:
        is_last = first_offset + payload_bytes >= total_bytes
        headers = bytes(
            build_run_headers(
                headers,
                layout,
                payload_bytes,
                first=first,
                first_offset=first_offset,
                is_last=is_last,
            )
        )
    return SegmentRun(headers, layout, payload, payload_bytes, segment_bytes)


class RxBuffer(SlotBuffer):
    """The preallocated receive buffer of one UDP socket."""

    def __init__(self) -> None:
        # A maximum-size read must fit wherever it starts.
        super().__init__(2 * (MAX_BURST_BYTES + 1))
        self._payloads: dict[tuple[int, int, int], list[memoryview]] = {}

    def payloads(
        self, datagram_bytes: int, payload_offset: int, run_bytes: int
    ) -> list[memoryview]:
        """Return a receive-buffer view of each datagram's payload, for this size and layout."""
        key = (datagram_bytes, payload_offset, run_bytes)
        if (views := self._payloads.get(key)) is None:
            if len(self._payloads) >= _MAX_CACHED_SIZES:
                self._payloads.clear()
            starts = range(payload_offset, len(self.view) - run_bytes, datagram_bytes)
            views = self._payloads[key] = [
                self.view[offset : offset + run_bytes] for offset in starts
            ]
        return views


class Burst:
    """Contiguous datagrams from one source in a receive buffer, valid until the next read.

    All are ``datagram_bytes`` long, except that the last may be shorter.
    """

    __slots__ = ("buffer", "datagram_bytes", "datagram_count", "last_bytes", "size_bytes", "source")

    def __init__(
        self, buffer: RxBuffer, size_bytes: int, datagram_bytes: int, source: Endpoint
    ) -> None:
        self.buffer = buffer
        self.size_bytes = size_bytes
        self.datagram_bytes = datagram_bytes
        self.source = source
        self.datagram_count = -(-size_bytes // datagram_bytes)
        self.last_bytes = size_bytes - (self.datagram_count - 1) * datagram_bytes

    def datagrams(self) -> list[tuple[bytes, Endpoint]]:
        """Return a copy of each datagram in the received burst, with the source address."""
        view, step = self.buffer.view[: self.size_bytes], self.datagram_bytes
        starts = range(0, self.size_bytes, step)
        return [(bytes(view[offset : offset + step]), self.source) for offset in starts]

    @property
    def is_uniform(self) -> bool:
        """True if a burst's datagrams share a type and session, and so can be batch-processed."""
        if self.datagram_bytes % WORD_BYTES or self.last_bytes < HEADER_BYTES:
            return False
        first = bytes(self.buffer.view[:WORD_BYTES])
        return self.get_word_column(0).tobytes() == first * self.datagram_count

    @property
    def first_counter(self) -> int | None:
        """The first nonce counter of a one-session datagram burst if consecutive, else None."""
        count, step, words = (
            self.datagram_count,
            self.datagram_bytes // WORD_BYTES,
            self.buffer.words,
        )
        last = (count - 1) * step
        if (
            self.datagram_bytes % WORD_BYTES
            or self.last_bytes < HEADER_BYTES
            # A datagram of another session in between would break the counter sequence.
            or words[last] != words[0]
        ):
            return None
        found = words[1 : last + 2 : step].tobytes()
        first = int.from_bytes(found[:WORD_BYTES], "big")
        is_consecutive = first <= _MAX_COUNTER - count and found == pack_sequence(first, count)
        return first if is_consecutive else None

    def open(self, cipher: Cipher, key: bytes) -> Sequence[int]:
        """Decrypt the datagram burst in place; return the indexes that failed authentication."""
        overhead_bytes = HEADER_BYTES + cipher.tag_bytes
        return self.buffer.slots(self.datagram_bytes).open(
            cipher,
            key,
            self.datagram_bytes - overhead_bytes,
            self.datagram_count,
            self.last_bytes - overhead_bytes,
        )

    def plaintext(self, number: int, tag_bytes: int) -> bytes:
        """Return a copy of the plaintext of one decrypted datagram."""
        start = number * self.datagram_bytes
        end = min(start + self.datagram_bytes, self.size_bytes) - tag_bytes
        return bytes(self.buffer.view[start + HEADER_BYTES : end])

    def plaintexts(self, tag_bytes: int) -> list[bytes]:
        """Return a copy of the plaintext of every decrypted datagram."""
        data, step = bytes(self.buffer.view[: self.size_bytes - tag_bytes]), self.datagram_bytes
        size = step - HEADER_BYTES - tag_bytes
        return [data[start : start + size] for start in range(HEADER_BYTES, len(data) + 1, step)]

    def iter_counter_ranges(self, without: Sequence[int]) -> Iterator[tuple[int, int, int]]:
        """Yield (index, count, counter) per datagram range with consecutive nonce counters.

        The datagrams whose indexes are in ``without`` are skipped.
        """
        count = self.datagram_count
        words = self.get_word_column(1).tobytes()
        first = int.from_bytes(words[:WORD_BYTES], "big")
        if not without and first <= _MAX_COUNTER - count and words == pack_sequence(first, count):
            yield 0, count, first
            return
        found = struct.unpack(f">{count}Q", words)
        skipped, start = frozenset(without), 0
        for number in range(1, count + 1):
            if number == count or number in skipped or found[number] != found[number - 1] + 1:
                if start not in skipped:
                    yield start, number - start, found[start]
                start = number
            elif start in skipped:
                start = number

    def iter_runs(
        self, number: int, count: int, tag_bytes: int
    ) -> Iterator[SegmentRun | bytes | None]:
        """Yield the contents of decrypted datagrams, coalescing consecutive TCP/UDP segments.

        Other datagrams are yielded as their plaintext, and a malformed run of segments as None.
        """
        end = number + count
        while number < end:
            if self.buffer.view[number * self.datagram_bytes + RUN_HEADER_OFFSET] != PartType.RUN:
                yield self.plaintext(number, tag_bytes)
                number += 1
                continue
            run, coalesced = self._read_run_from(number, end, tag_bytes)
            yield run
            number += coalesced

    def _read_run_from(
        self, number: int, range_end: int, tag_bytes: int
    ) -> tuple[SegmentRun | None, int]:
        """Return the run of TCP/UDP segments from datagram ``number``, and its datagram count."""
        step = self.datagram_bytes
        start = number * step
        end = min(start + step, self.size_bytes) - tag_bytes
        found = _read_run_headers(self.buffer.view[start + RUN_HEADER_OFFSET : end])
        if found is None:
            return None, 1
        run_headers, payload_offset = found
        payload_offset += RUN_HEADER_OFFSET
        run_bytes = step - tag_bytes - payload_offset
        if run_bytes <= 0:
            return None, 1
        missing_bytes = step - self.last_bytes
        if missing_bytes >= run_bytes and range_end == self.datagram_count:
            # The last datagram ends before its payload offset, so it cannot be coalesced.
            range_end -= 1
            if number == range_end:
                return None, 1
        coalesced = self._count_contiguous(number, range_end, run_bytes, run_headers.segment_bytes)
        # Enforce the IP length limit on the super-frame, whatever the sender claims.
        coalesced = min(coalesced, (_MAX_IP_BYTES - run_headers.layout.payload_offset) // run_bytes)
        payload = self.buffer.payloads(step, payload_offset, run_bytes)[number : number + coalesced]
        if number + coalesced < self.datagram_count:
            missing_bytes = 0
        elif missing_bytes:
            payload[-1] = payload[-1][:-missing_bytes]
        return _build_run(run_headers, payload, coalesced * run_bytes - missing_bytes), coalesced

    def _count_contiguous(self, number: int, end: int, run_bytes: int, segment_bytes: int) -> int:
        """Count the datagrams from ``number`` on that carry contiguous TCP/UDP segments."""
        if run_bytes % segment_bytes:
            return 1
        words = self.get_word_column(2, number, end).tobytes()
        step = run_bytes // segment_bytes << NUMBER_SHIFT
        expected = pack_sequence(int.from_bytes(words[:WORD_BYTES], "big"), end - number, step)
        if words == expected:
            return end - number
        differs = (words[offset] != expected[offset] for offset in range(len(words)))
        return next(offset for offset, other in enumerate(differs) if other) // WORD_BYTES

    def get_word_column(self, offset: int, first: int = 0, end: int | None = None) -> memoryview:
        """Return a strided view of one 64-bit word in each datagram from ``first`` to ``end``."""
        step = self.datagram_bytes // WORD_BYTES
        last = (self.datagram_count if end is None else end) - 1
        return self.buffer.words[offset + first * step : offset + last * step + 1 : step]
