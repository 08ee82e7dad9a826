"""Bundles: the frames for one peer that are ready together, sent by one system call.

The datagrams are padded because UDP segmentation offload requires them to have one size (wire.md
section 5.17). Partial checksums spare both nodes from reading TCP payloads. If the peer could
choose the checksum's offset, the kernel would overwrite two arbitrary header bytes after the
firewall has inspected them.

UDP checksums are always completed, because some DHCP clients read raw frames and verify them.
"""

from __future__ import annotations

import functools
import re
from bisect import bisect_right
from collections.abc import Mapping, Sequence
from itertools import accumulate

from meshnet.wire.datagram import PART_HEADER, PART_HEADER_BYTES, PartType
from meshnet.wire.offload.runs import WORD_BYTES
from meshnet.wire.offload.segmentation import TCP_CHECKSUM_OFFSET
from meshnet.wire.offload.virtio import (
    GSO_NONE,
    NEEDS_CHECKSUM,
    VIRTIO_HEADER,
    VIRTIO_HEADER_BYTES,
    complete_packet,
)

Bundle = list[bytes]
"""Received frames for the local segment, as packets with their virtio headers."""

_PAD = int(PartType.PAD)
_ETHERTYPE_OFFSET = VIRTIO_HEADER_BYTES + 12
# TCP without a VLAN tag, IPv4 options or IPv6 extension headers. The IP length must cover the TCP
# header, because the kernel trims a packet to it.
match_segment = re.compile(
    rb"""
    .{12} (?:
        (\x08\x00\x45) . (?: [^\0]. | \0[\x28-\xff] )  # IPv4, with a length of at least 40,
        .. [\0\x40]\0 . \x06 .{30}                     # unfragmented, and TCP.
      | (\x86\xdd) .{4} (?: [^\0]. | \0[\x14-\xff] )   # IPv6, with a length of at least 20,
        \x06 .{53}                                     # and TCP.
    )""",
    re.DOTALL | re.VERBOSE,
).match
"""Matches the valid frame of a SEGMENT part."""
_IPV4_HEADER, _IPV6_HEADER = (
    VIRTIO_HEADER.pack(NEEDS_CHECKSUM, GSO_NONE, 0, 0, tcp_offset, TCP_CHECKSUM_OFFSET)
    for tcp_offset in (34, 54)
)
VIRTIO_HEADERS: Mapping[int | None, bytes] = {1: _IPV4_HEADER, 2: _IPV6_HEADER}
"""The virtio header of a frame, by the `lastindex` of its `match_segment`."""
SEGMENT_HEADERS = {_IPV4_HEADER: b"\x08\x00\x45", _IPV6_HEADER: b"\x86\xdd"}
"""The virtio header of a SEGMENT part's frame, and the bytes that follow its MAC addresses."""
# Padded datagrams have few distinct sizes, because a receiver caches AEAD arguments for each size.
_SIZE_STEP_BYTES = 64
MAX_PADDING_RATIO = 0.25
"""The most padding in a bundle, relative to its frames. A system call replaces further padding."""
# With their headers and tags, these plaintexts fit in one GSO send.
_MAX_BURST_BYTES = 61_000


def is_segment(packet: bytes) -> bool:
    """Return True if a packet is for a SEGMENT part. This depends only on its `PREFIX_BYTES`."""
    ethertype = SEGMENT_HEADERS.get(packet[:VIRTIO_HEADER_BYTES])
    return ethertype is not None and packet.startswith(ethertype, _ETHERTYPE_OFFSET)


def complete_segment(frame: bytes) -> bytes | None:
    """Return the frame of a SEGMENT part with its checksum completed, or None if malformed."""
    segment = match_segment(frame)
    return complete_packet(VIRTIO_HEADERS[segment.lastindex] + frame) if segment else None


@functools.lru_cache(128)
def list_part_headers(part_type: int, max_frame_bytes: int) -> list[bytes]:
    """Return the part headers for frames up to a size, indexed by the length of their packets."""
    sizes = range(-VIRTIO_HEADER_BYTES, max_frame_bytes + 1)
    return [PART_HEADER.pack(part_type, max(size, 0)) for size in sizes]


def fill_datagrams(parts: Sequence[bytes], capacity_bytes: int) -> list[bytes]:
    """Concatenate ``parts``, in order, into as few plaintexts of ``capacity_bytes`` as possible."""
    data, ends = b"".join(parts), [*accumulate(map(len, parts))]
    plaintexts, start, count = [], 0, 0
    while count < len(ends):
        # A part that exceeds the capacity has a plaintext of its own.
        count = bisect_right(ends, start + capacity_bytes, count + 1)
        plaintexts.append(data[start : (start := ends[count - 1])])
    return plaintexts


def compute_bundle_capacity(room_bytes: int) -> int:
    """Return the largest plaintext that can be padded to an aligned size within ``room_bytes``."""
    return room_bytes // WORD_BYTES * WORD_BYTES - PART_HEADER_BYTES


def pad_to_bursts(plaintexts: Sequence[bytes], capacity_bytes: int) -> list[list[bytes]]:
    """Divide plaintexts into bursts, in which all but the last are padded to one size.

    No plaintext may exceed ``capacity_bytes``, which is a result of `compute_bundle_capacity`.
    """
    sizes = [*map(len, plaintexts)]
    size = max(sizes) + PART_HEADER_BYTES
    size = min(size + -size % _SIZE_STEP_BYTES, capacity_bytes + PART_HEADER_BYTES)
    burst_bytes = size * (count := len(sizes) - 1) + sizes[-1]
    if burst_bytes > (1 + MAX_PADDING_RATIO) * sum(sizes) or burst_bytes > _MAX_BURST_BYTES:
        # A short datagram needs no padding at the end of a burst.
        end = 1 + (sizes.index(min(sizes[:-1])) if burst_bytes <= _MAX_BURST_BYTES else count // 2)
        return [
            *pad_to_bursts(plaintexts[:end], capacity_bytes),
            *pad_to_bursts(plaintexts[end:], capacity_bytes),
        ]
    room, pack = size - PART_HEADER_BYTES, PART_HEADER.pack
    burst = [(each + pack(_PAD, room - len(each))).ljust(size, b"\0") for each in plaintexts[:-1]]
    burst.append(plaintexts[-1])
    return [burst]
