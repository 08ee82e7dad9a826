"""Bundles: the frames for one peer that are ready together, sent by one system call.

The frames fill as few datagrams as possible, which are padded to one size, because UDP segmentation
offload requires that (wire.md section 5.17). TCP segments keep the partial checksum that the
sender's kernel left, so neither node reads their payload. The receiver locates that checksum from
the frame itself: with an offset chosen by the peer, the kernel would overwrite two arbitrary header
bytes after the firewall has inspected them.

UDP checksums are always completed, because some DHCP clients read raw frames and verify them.
"""

from __future__ import annotations

import functools
import re
import struct
from collections.abc import Sequence

from meshnet.wire.datagram import (
    HEADER_BYTES,
    PART_HEADER,
    PART_HEADER_BYTES,
    PartType,
)
from meshnet.wire.inplace_aead import SlotBuffer
from meshnet.wire.offload.runs import WORD_BYTES
from meshnet.wire.offload.segmentation import TCP_CHECKSUM_OFFSET
from meshnet.wire.offload.virtio import (
    GSO_NONE,
    NEEDS_CHECKSUM,
    VIRTIO_HEADER,
    VIRTIO_HEADER_BYTES,
    complete_packet,
)
from meshnet.wire.session import Session

_PAD = int(PartType.PAD)
_ETHERTYPE_OFFSET = VIRTIO_HEADER_BYTES + 12
# TCP without a VLAN tag, IPv4 options or IPv6 extension headers. The IP length must cover the TCP
# header, because the kernel trims a packet to it.
_SEGMENT = re.compile(
    rb"""
    .{12} (?:
        (\x08\x00\x45) . (?: [^\0]. | \0[\x28-\xff] )  # IPv4, with a length of at least 40,
        .. [\0\x40]\0 . \x06 .{30}                     # unfragmented, and TCP.
      | (\x86\xdd) .{4} (?: [^\0]. | \0[\x14-\xff] )   # IPv6, with a length of at least 20,
        \x06 .{53}                                     # and TCP.
    )""",
    re.DOTALL | re.VERBOSE,
)
_IPV4_HEADER, _IPV6_HEADER = (
    VIRTIO_HEADER.pack(NEEDS_CHECKSUM, GSO_NONE, 0, 0, tcp_offset, TCP_CHECKSUM_OFFSET)
    for tcp_offset in (34, 54)
)
SEGMENT_HEADERS = {_IPV4_HEADER: b"\x08\x00\x45", _IPV6_HEADER: b"\x86\xdd"}
"""The virtio header of a SEGMENT part's frame, and the bytes that follow its MAC addresses."""
# Padded datagrams have few distinct sizes, because both ends cache AEAD arguments for each size.
_SIZE_STEP_BYTES = 64
MAX_PADDING_RATIO = 0.25
"""The most padding in a bundle, relative to its frames. A system call replaces further padding."""
_BUFFER_BYTES = 65000


def find_segment_header(frame: bytes) -> bytes | None:
    """Return the virtio header for the frame of a SEGMENT part, or None if that is malformed."""
    if (match := _SEGMENT.match(frame)) is None:
        return None
    return _IPV4_HEADER if match.lastindex == 1 else _IPV6_HEADER


def is_segment(packet: bytes) -> bool:
    """Return True if a packet is for a SEGMENT part. This depends only on its `PREFIX_BYTES`."""
    ethertype = SEGMENT_HEADERS.get(packet[:VIRTIO_HEADER_BYTES])
    return ethertype is not None and packet.startswith(ethertype, _ETHERTYPE_OFFSET)


def complete_segment(frame: bytes) -> bytes | None:
    """Return the frame of a SEGMENT part with its checksum completed, or None if malformed."""
    header = find_segment_header(frame)
    return complete_packet(header + frame) if header is not None else None


class Bundle(list[bytes]):
    """Received frames for the local segment, as packets with their virtio headers."""

    __slots__ = ()

    def frames(self) -> list[bytes]:
        """Return the frames with complete checksums, for a device without offloads."""
        return list(map(complete_packet, self))


def fill_datagrams(parts: Sequence[bytes], capacity_bytes: int) -> list[bytes]:
    """Concatenate ``parts``, in order, into as few plaintexts of ``capacity_bytes`` as possible."""
    plaintexts, plaintext = [], b""
    for part in parts:
        if plaintext and len(plaintext) + len(part) > capacity_bytes:
            plaintexts.append(plaintext)
            plaintext = part
        else:
            plaintext += part
    plaintexts.append(plaintext)
    return plaintexts


def compute_bundle_capacity(room_bytes: int) -> int:
    """Return the largest plaintext that can be padded to an aligned size within ``room_bytes``."""
    return room_bytes // WORD_BYTES * WORD_BYTES - PART_HEADER_BYTES


class BundleBuffer(SlotBuffer):
    """The preallocated buffer in which the datagrams of a bundle are padded and encrypted."""

    def __init__(self) -> None:
        super().__init__(bytearray(_BUFFER_BYTES))

    def seal(
        self, session: Session, plaintexts: Sequence[bytes], capacity_bytes: int, *, clear: bool
    ) -> list[tuple[bytes, int]]:
        """Return bursts of datagrams, each with its datagram size.

        No plaintext may exceed ``capacity_bytes``, which is a result of `compute_bundle_capacity`.
        """
        sizes = list(map(len, plaintexts))
        size = max(sizes) + PART_HEADER_BYTES
        size = min(size + -size % _SIZE_STEP_BYTES, capacity_bytes + PART_HEADER_BYTES)
        overhead_bytes = HEADER_BYTES + (0 if clear else session.cipher.tag_bytes)
        stride, view, bursts, first = size + overhead_bytes, self.view, [], 0
        pack_datagram, pack_pad = _compile_datagram(size).pack_into, PART_HEADER.pack
        for end in _split_bursts(sizes, size, _BUFFER_BYTES // stride):
            header, counter = session.take_counters(end - first, clear=clear)
            offset, room = 0, size - PART_HEADER_BYTES
            for plaintext in plaintexts[first:end]:
                padded = plaintext + pack_pad(_PAD, room - len(plaintext))
                pack_datagram(view, offset, header, counter, padded)
                offset, counter = offset + stride, counter + 1
            last_bytes = sizes[end - 1]  # The last datagram is not padded.
            if not clear:
                key = session.send_key
                self.slots(stride).seal(session.cipher, key, size, end - first, last_bytes)
            bursts.append((view[: offset - size + last_bytes].tobytes(), stride))
            first = end
        return bursts


@functools.lru_cache(256)
def _compile_datagram(plaintext_bytes: int) -> struct.Struct:
    """Return the format of a header's first half, a counter, and a plaintext padded with zeros."""
    return struct.Struct(f">8sQ{plaintext_bytes}s")


def _split_bursts(sizes: Sequence[int], size: int, max_count: int) -> Sequence[int]:
    """Return the end index of each burst, in which all but the last size are padded to ``size``."""
    allowance = MAX_PADDING_RATIO * sum(sizes)
    ends, first = [], 0
    for end, plaintext_bytes in enumerate(sizes[:-1], 1):
        if size - plaintext_bytes > allowance or end - first == max_count:
            ends.append(first := end)
        else:
            allowance -= size - plaintext_bytes
    return [*ends, len(sizes)]
