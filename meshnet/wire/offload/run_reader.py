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
from meshnet.wire.offload.rx_buffer import Burst, Plaintexts, RxBuffer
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
    headers = view[start + headers_offset : start + payload_offset].tobytes()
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


class _Prediction(NamedTuple):
    """All that follows from the `_Shape` of the last RUN part, and the size of its datagram."""

    shape: _Shape
    signature_format: struct.Struct
    signature: tuple[object, ...]
    payloads: list[memoryview]
    """The payload of each datagram in the receive buffer."""
    run_bytes: int
    max_datagrams: int
    """The most datagrams that one run may span."""
    number_step: int
    """The difference between the first words of the RUN parts in consecutive datagrams."""


class RunReader:
    """Reads the decrypted bursts of one flow, which share a datagram size and a cipher."""

    def __init__(self, tag_bytes: int) -> None:
        self._tag_bytes = tag_bytes
        self._buffer: RxBuffer | None = None
        self._prediction: _Prediction | None = None

    def read(self, burst: Burst, number: int, count: int) -> list[SegmentRun | Plaintexts | None]:
        """Return the contents of datagrams with consecutive counters, coalescing their segments.

        Other datagrams are returned as `Plaintexts`, and a malformed run as None.
        """
        view, step, end = burst.buffer.view, burst.datagram_bytes, number + count
        items: list[SegmentRun | Plaintexts | None] = []
        while number < end:
            start = number * step + RUN_HEADER_OFFSET
            if view[start] == _RUN:
                items.append(run := self._read_run(burst, number, end, start))
                number += len(run.payload) if run is not None else 1
                continue
            others = burst.buffer.read_column(start, end * step, step).find(_RUN)
            stop = end if others < 0 else number + others
            items.append(burst.find_plaintexts(number, stop, self._tag_bytes))
            number = stop
        return items

    def _read_run(self, burst: Burst, number: int, end: int, start: int) -> SegmentRun | None:
        """Return the run from datagram ``number``, at ``start``, up to at most ``end``."""
        view, step, found = burst.buffer.view, burst.datagram_bytes, self._prediction
        if (
            found is None
            or burst.buffer is not self._buffer
            or found.signature_format.unpack_from(view, start) != found.signature
        ):
            if (found := self._predict(burst, start)) is None:
                return None
            self._prediction, self._buffer = found, burst.buffer
        shape, _, _, payloads, run_bytes, max_datagrams, number_step = found
        missing_bytes = step - burst.last_bytes
        # The last datagram may end before its payload offset.
        end = min(end, number + max_datagrams, burst.datagram_count - (missing_bytes >= run_bytes))
        if end - number > 1:
            words = burst.buffer.words[start // WORD_BYTES : end * step // WORD_BYTES]
            end = number + _count_contiguous(words[:: step // WORD_BYTES].tobytes(), number_step)
        elif end == number:
            return None
        payload, payload_bytes = payloads[number:end], (end - number) * run_bytes
        if missing_bytes and end == burst.datagram_count:
            payload[-1], payload_bytes = payload[-1][:-missing_bytes], payload_bytes - missing_bytes
        return _build_run(view, start, shape, payload, payload_bytes)

    def _predict(self, burst: Burst, start: int) -> _Prediction | None:
        """Parse the RUN part at ``start``. Return None if it is malformed."""
        view, step = burst.buffer.view, burst.datagram_bytes
        trailer_bytes = self._tag_bytes + burst.gap_bytes
        stop = min(start - RUN_HEADER_OFFSET + step, burst.size_bytes) - trailer_bytes
        if (shape := _read_shape(view[start:stop])) is None:
            return None
        payload_offset = RUN_HEADER_OFFSET + shape.payload_offset
        if (run_bytes := step - trailer_bytes - payload_offset) <= 0:
            return None
        segments, rest = divmod(run_bytes, shape.segment_bytes)
        signature_format = _compile_signature(shape.layout, shape.headers_offset)
        return _Prediction(
            shape,
            signature_format,
            signature_format.unpack_from(view, start),
            burst.buffer.get_fields(step, payload_offset, run_bytes),
            run_bytes,
            # Enforce the IP length limit on the super-frame, whatever the sender claims.
            1 if rest else (_MAX_IP_BYTES - shape.layout.payload_offset) // run_bytes,
            segments << NUMBER_SHIFT,
        )


def _count_contiguous(words: bytes, step: int) -> int:
    """Count the leading RUN headers whose segment numbers continue those of the first."""
    count = len(words) // WORD_BYTES
    expected = _pack_run_words(words[:WORD_BYTES], count, step)
    if words == expected:
        return count
    # The most significant differing bit belongs to the first datagram that does not continue.
    difference = int.from_bytes(words) ^ int.from_bytes(expected)
    return count - 1 - (difference.bit_length() - 1) // (8 * WORD_BYTES)


@functools.lru_cache(64)
def _pack_run_words(first: bytes, count: int, step: int) -> bytes:
    return pack_sequence(int.from_bytes(first), count, step)
