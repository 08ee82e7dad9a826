"""The plaintext of a train: TCP packets as the TAP device passes them (wire.md section 5.18).

Neither node segments a super-frame, or reads its payload. `bundles` describes the attack that the
validation of the peer's virtio header prevents.
"""

from __future__ import annotations

import functools
import re
import struct
import sys
from collections.abc import Sequence
from itertools import accumulate, pairwise
from typing import NamedTuple

from meshnet.wire.offload.run_reader import SegmentRun
from meshnet.wire.offload.runs import MIN_SEGMENT_BYTES
from meshnet.wire.offload.segmentation import read_layout
from meshnet.wire.offload.virtio import (
    GSO_TYPE_OFFSET,
    VIRTIO_HEADER,
    VIRTIO_HEADER_BYTES,
    complete_packet,
)

IS_SUPPORTED = sys.byteorder == "little"
"""A virtio header is in the host's byte order, and a train passes it unchanged."""
SIZE_BYTES = 2
"""The length of the count, and of each size."""
_MIN_TCP_HEADER_BYTES = 20
_MAX_PACKET_BYTES = 65535

# The frames of `bundles.match_segment`, behind a virtio header that names their TCP checksum.
match_packet = re.compile(
    rb"""
      (\x01 [\0\x01] .{4} \x22\0\x10\0 .{12} \x08\x00\x45)  # IPv4, with a length of at least 40,
      . (?: [^\0]. | \0[\x28-\xff] ) .. [\0\x40]\0          # unfragmented,
      . \x06 .{22} (.) .{7}                                 # and TCP.
    | (\x01 [\0\x04] .{4} \x36\0\x10\0 .{12} \x86\xdd)      # IPv6, with a length of at least 20,
      [\x60-\x6f] .{3} (?: [^\0]. | \0[\x14-\xff] )
      \x06 .{45} (.) .{7}                                   # and TCP.
    """,
    re.DOTALL | re.VERBOSE,
).match
"""Matches a packet that a train may carry. The groups determine its addresses and its `Shape`."""
PacketKey = tuple[bytes | None, ...]
"""The groups of a `match_packet`."""


class Shape(NamedTuple):
    """The valid sizes of the packets with one `PacketKey`, and how they divide into frames.

    A packet has one frame, and another for every ``segment_bytes`` beyond ``min_bytes``.
    """

    min_bytes: int
    max_bytes: int
    segment_bytes: int
    headers_bytes: int


NO_SHAPE = Shape(1, 0, 1, 0)
"""The shape that no packet has."""


def read_shape(key: PacketKey, max_frame_bytes: int) -> Shape:
    """Return the shape of a key's packets, or `NO_SHAPE` if their frames are invalid."""
    prefix, data_offset = filter(None, key)
    _, gso_type, _, segment_bytes, tcp_offset, _ = VIRTIO_HEADER.unpack_from(prefix)
    if not gso_type:
        return Shape(0, VIRTIO_HEADER_BYTES + max_frame_bytes, _MAX_PACKET_BYTES, 0)
    tcp_bytes = data_offset[0] >> 4 << 2
    headers_bytes = tcp_offset + tcp_bytes
    fits = MIN_SEGMENT_BYTES <= segment_bytes <= max_frame_bytes - headers_bytes
    if not fits or tcp_bytes < _MIN_TCP_HEADER_BYTES:
        return NO_SHAPE
    min_bytes = VIRTIO_HEADER_BYTES + headers_bytes + 1
    return Shape(min_bytes, _MAX_PACKET_BYTES, segment_bytes, headers_bytes)


@functools.lru_cache(256)
def _compile_sizes(count: int) -> struct.Struct:
    return struct.Struct(f"<{1 + count}H")


def pack_packets(packets: Sequence[bytes]) -> bytes:
    """Return the plaintext of a train."""
    return b"".join((_compile_sizes(len(packets)).pack(len(packets), *map(len, packets)), *packets))


def read_sizes(memory: bytes | bytearray, size_bytes: int) -> tuple[int, ...] | None:
    """Return the sizes of the packets in a plaintext, or None unless they fill it exactly."""
    count = int.from_bytes(memory[:SIZE_BYTES], "little")
    if (start := SIZE_BYTES * (1 + count)) > size_bytes:
        return None
    sizes = _compile_sizes(count).unpack_from(memory)[1:]
    return sizes if start + sum(sizes) == size_bytes else None


def parse_packets(plaintext: bytes) -> list[bytes] | None:
    """Return the unvalidated packets of a train, or None if their sizes are invalid."""
    if (sizes := read_sizes(plaintext, len(plaintext))) is None:
        return None
    bounds = accumulate(sizes, initial=SIZE_BYTES * (1 + len(sizes)))
    return [plaintext[start:end] for start, end in pairwise(bounds)]


def read_segments(packet: bytes) -> SegmentRun | None:
    """Return the segments of a super-frame that `match_packet` accepts, or None if it has none."""
    segment_bytes, frame = VIRTIO_HEADER.unpack_from(packet)[3], packet[VIRTIO_HEADER_BYTES:]
    layout = read_layout(frame)
    if layout is None or layout.payload_offset == len(frame) or segment_bytes < MIN_SEGMENT_BYTES:
        return None
    payload = memoryview(frame)[layout.payload_offset :]
    headers = frame[: layout.payload_offset]
    return SegmentRun(headers, layout, [payload], len(payload), segment_bytes)


def split_packet(packet: bytes) -> bytes | SegmentRun:
    """Return a valid packet's segments if it is a super-frame, and otherwise its complete frame."""
    return (packet[GSO_TYPE_OFFSET] and read_segments(packet)) or complete_packet(packet)
