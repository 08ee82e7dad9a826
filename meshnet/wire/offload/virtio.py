"""The virtio-net header that precedes each frame on a TAP device with offloads.

This is the legacy form of virtio 1.2 section 5.1.6 (linux/virtio_net.h): ten bytes in host byte
order. It describes the segmentation and checksum work that remains to be done. As in that
specification, a *packet* is a frame together with this header, as one read or write transfers it.
"""

from __future__ import annotations

import struct

from meshnet.wire.offload.segmentation import (
    CWR,
    TCP,
    TCP_FLAGS_OFFSET,
    Layout,
    complete_checksum,
)

# flags, gso_type, hdr_len, gso_size, csum_start, csum_offset
VIRTIO_HEADER = struct.Struct("=BBHHHH")
VIRTIO_HEADER_BYTES = VIRTIO_HEADER.size
NO_OFFLOAD_HEADER = bytes(VIRTIO_HEADER_BYTES)
"""The header for a complete frame that needs no offload."""
PREFIX_BYTES = VIRTIO_HEADER_BYTES + 15
"""The virtio header, both MAC addresses, the EtherType and the IP version and header length."""

NEEDS_CHECKSUM = 1
GSO_NONE = 0
GSO_UDP_L4 = 5
"""Before Linux 6.2, virtio_net_hdr_to_skb (include/linux/virtio_net.h) rejects this type."""
_GSO_TYPES = {(TCP, False): 1, (TCP, True): 4}
GSO_TYPE_OFFSET = 1
_GSO_ECN = 0x80
"""Only the first segment may carry CWR (RFC 3168)."""


def complete_packet(packet: bytes) -> bytes:
    """Return the frame of a packet that needs no segmentation, with a complete checksum."""
    flags, _, _, _, start, offset = VIRTIO_HEADER.unpack_from(packet)
    if not flags & NEEDS_CHECKSUM:
        return packet[VIRTIO_HEADER_BYTES:]
    frame = bytearray(packet[VIRTIO_HEADER_BYTES:])
    complete_checksum(frame, start, start + offset)
    return bytes(frame)


def build_virtio_header(
    headers: bytes | bytearray, layout: Layout, payload: int, segment: int
) -> bytes:
    """Build the virtio header for ``payload`` bytes to be split into ``segment``-byte segments."""
    gso_type = GSO_NONE
    if payload > segment:
        gso_type = _GSO_TYPES.get((layout.protocol, layout.is_ipv6), GSO_UDP_L4)
        if layout.protocol == TCP and headers[layout.transport_offset + TCP_FLAGS_OFFSET] & CWR:
            gso_type |= _GSO_ECN
    return VIRTIO_HEADER.pack(
        NEEDS_CHECKSUM,
        gso_type,
        layout.payload_offset,
        segment if gso_type else 0,
        layout.transport_offset,
        layout.checksum_offset - layout.transport_offset,
    )
