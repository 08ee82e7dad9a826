"""Reads RUN parts, and coalesces consecutive ones into super-frames (wire.md section 5.10).

Loss, interleaved streams and the size of a read all cut super-frames, so any range of one must be
cheap. Header prediction avoids parsing: nearly all runs of a flow have the layout of the previous
one, which a single comparison confirms. Payloads stay in the receive buffer.
"""

from __future__ import annotations

import functools
import struct
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from meshnet.wire.datagram import PartType
from meshnet.wire.offload.runs import (
    MIN_SEGMENT_BYTES,
    NUMBER_SHIFT,
    RUN_HEADER,
    RUN_HEADER_OFFSET,
    WORD_BYTES,
    pack_sequence,
)
from meshnet.wire.offload.rx_buffer import Burst
from meshnet.wire.offload.segmentation import (
    MAX_HEADERS_BYTES,
    TCP,
    TCP_LENGTH_OFFSET,
    Layout,
    build_run_headers,
    read_layout,
    read_payload_length,
    segment_frames,
    segment_partial_frames,
)
from meshnet.wire.offload.virtio import build_virtio_header

_RUN = int(PartType.RUN)
_MAX_IP_BYTES = 65535
_MACS_BYTES, _IPV6_HEADER_BYTES = 12, 40
_NUMBER = struct.Struct(">4xH")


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


class _Shape(NamedTuple):
    """The layout of a RUN part. The offsets are relative to its start."""

    layout: Layout
    headers_offset: int
    payload_offset: int
    segment_bytes: int


def read_run(plaintext: bytes) -> SegmentRun | None:
    """Parse one datagram's run of TCP/UDP segments (RUN part). Return None if malformed."""
    view = memoryview(plaintext)
    if (shape := _read_shape(view)) is None or len(view) == shape.payload_offset:
        return None
    payload = view[shape.payload_offset :]
    return _build_run(view, 0, shape, [payload], len(payload))


def _read_shape(plaintext: memoryview) -> _Shape | None:
    """Parse the headers of a RUN part. Return None if they are malformed."""
    if len(plaintext) < RUN_HEADER.size:
        return None
    _, pad_bytes, segment_bytes, _ = RUN_HEADER.unpack_from(plaintext)
    offset = RUN_HEADER.size + pad_bytes
    layout = read_layout(plaintext[offset : offset + MAX_HEADERS_BYTES])
    if layout is None or segment_bytes < MIN_SEGMENT_BYTES:
        return None
    return _Shape(layout, offset, offset + layout.payload_offset, segment_bytes)


def _build_run(
    view: memoryview, start: int, shape: _Shape, payload: Sequence[memoryview], payload_bytes: int
) -> SegmentRun:
    """Build the run whose RUN part is at ``start``, with headers that describe only its payload."""
    layout, headers_offset, payload_offset, segment_bytes = shape
    headers = bytes(view[start + headers_offset : start + payload_offset])
    (first,), total_bytes = _NUMBER.unpack_from(view, start), read_payload_length(headers, layout)
    if first or payload_bytes != total_bytes:
        offset = first * segment_bytes
        is_last = offset + payload_bytes >= total_bytes
        headers = bytes(
            build_run_headers(
                headers, layout, payload_bytes, first=first, first_offset=offset, is_last=is_last
            )
        )
    return SegmentRun(headers, layout, payload, payload_bytes, segment_bytes)


@functools.lru_cache(64)
def _compile_signature(layout: Layout, headers_offset: int) -> struct.Struct:
    """Return a format that reads every byte of a RUN part on which its `_Shape` depends."""
    ip_offset, transport_offset = layout.ip_offset, layout.transport_offset
    # The RUN header without its number; then the EtherType, any VLAN tag and the IP header length.
    fields = f"4s{headers_offset - 4 + _MACS_BYTES}x{ip_offset - _MACS_BYTES + 1}s"
    # IPv4: the fragment fields, TTL and protocol. IPv6: the next header, and any extensions.
    fields += "5x4s"
    gap_bytes = transport_offset - ip_offset - 10
    if layout.is_ipv6:
        fields += f"30x{transport_offset - ip_offset - _IPV6_HEADER_BYTES}s"
        gap_bytes = 0
    if layout.protocol == TCP:
        fields += f"{gap_bytes + TCP_LENGTH_OFFSET}xB"
    return struct.Struct(fields)


class RunReader:
    """Reads the decrypted bursts of one flow, which share a buffer, datagram size and trailer."""

    def __init__(self, trailer_bytes: int) -> None:
        self._trailer_bytes = trailer_bytes
        self._shape: _Shape | None = None
        self._signature_format = _NUMBER
        self._signature: tuple[object, ...] = ()

    def read(
        self, burst: Burst, number: int, count: int
    ) -> Iterator[SegmentRun | list[bytes] | None]:
        """Yield the contents of datagrams with consecutive counters, coalescing their segments.

        Other datagrams are yielded as lists of plaintexts, and a malformed run as None.
        """
        view, step, end = burst.buffer.view, burst.datagram_bytes, number + count
        while number < end:
            start = number * step + RUN_HEADER_OFFSET
            if view[start] == _RUN:
                run = self._read_run(burst, number, end)
                yield run
                number += len(run.payload) if run is not None else 1
                continue
            others = burst.buffer.read_column(start, end * step, step).find(_RUN)
            stop = end if others < 0 else number + others
            yield burst.plaintexts(number, stop, self._trailer_bytes)
            number = stop

    def _read_run(self, burst: Burst, number: int, end: int) -> SegmentRun | None:
        """Return the run of segments that starts at datagram ``number`` and ends by ``end``."""
        buffer, step, total = burst.buffer, burst.datagram_bytes, burst.datagram_count
        start, shape = number * step + RUN_HEADER_OFFSET, self._shape
        if (
            shape is None
            or self._signature_format.unpack_from(buffer.view, start) != self._signature
        ):
            stop = min((number + 1) * step, burst.size_bytes) - self._trailer_bytes
            if (shape := _read_shape(buffer.view[start:stop])) is None:
                return None
            self._shape = shape
            self._signature_format = _compile_signature(shape.layout, shape.headers_offset)
            self._signature = self._signature_format.unpack_from(buffer.view, start)
        payload_offset = RUN_HEADER_OFFSET + shape.payload_offset
        run_bytes, missing_bytes = (
            step - self._trailer_bytes - payload_offset,
            step - burst.last_bytes,
        )
        if missing_bytes >= run_bytes and end == total:
            end -= 1  # The last datagram ends before its payload offset.
        if run_bytes <= 0 or number == end:
            return None
        # Enforce the IP length limit on the super-frame, whatever the sender claims.
        end = min(end, number + (_MAX_IP_BYTES - shape.layout.payload_offset) // run_bytes)
        end = number + _count_contiguous(burst, number, end, run_bytes, shape.segment_bytes)
        payload = buffer.payloads(step, payload_offset, run_bytes)[number:end]
        payload_bytes = (end - number) * run_bytes
        if missing_bytes and end == total:
            payload[-1], payload_bytes = payload[-1][:-missing_bytes], payload_bytes - missing_bytes
        return _build_run(buffer.view, start, shape, payload, payload_bytes)


def _count_contiguous(
    burst: Burst, number: int, end: int, run_bytes: int, segment_bytes: int
) -> int:
    """Count the datagrams from ``number`` on that carry contiguous TCP/UDP segments."""
    count = end - number
    if count == 1 or run_bytes % segment_bytes:
        return 1
    words = burst.get_word_column(RUN_HEADER_OFFSET // WORD_BYTES, number, end).tobytes()
    step = run_bytes // segment_bytes << NUMBER_SHIFT
    expected = pack_sequence(int.from_bytes(words[:WORD_BYTES], "big"), count, step)
    if words == expected:
        return count
    # The most significant differing bit belongs to the first datagram that does not continue.
    difference = int.from_bytes(words, "big") ^ int.from_bytes(expected, "big")
    return count - 1 - (difference.bit_length() - 1) // (8 * WORD_BYTES)
