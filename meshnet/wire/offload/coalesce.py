"""Coalesces consecutive UDP frames from the TAP device into super-frames.

A program that sends UDP without segmentation offload produces one frame per datagram. Consecutive,
equally sized frames of a flow differ only in payload, so batching them saves most of their cost.

The receiving peer recomputes the checksums. This must neither repair an invalid checksum nor add
one to a datagram without any; Linux GRO has the same rule (udp4_gro_receive and
udp_gro_receive_segment in net/ipv4/udp_offload.c). A partial checksum must also be the datagram's
own: since Linux 6.17, a TAP device receives VXLAN and similar tunnels with the inner packet's
checksum partial (hw_enc_features, set by tun_net_init in drivers/net/tun.c).

All TCP ACKs are forwarded. ACK filtering (RFC 3449) would save 4 % of a stream's CPU time, but
would alter the hosts' traffic.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import groupby
from operator import itemgetter

from meshnet.wire.offload.segmentation import UDP, UDP_CHECKSUM_OFFSET, verify_transport_checksum
from meshnet.wire.offload.virtio import (
    NEEDS_CHECKSUM,
    PREFIX_BYTES,
    VIRTIO_HEADER,
    VIRTIO_HEADER_BYTES,
)

# Layout of an Ethernet frame with UDP over IP, without a VLAN tag or options. The headers of a
# flow's frames differ only in lengths, checksums and the IPv4 identification.
_IPV4 = b"\x08\x00\x45"
_IPV6 = b"\x86\xdd"
_ETHERTYPE_OFFSET = 12
# Offsets of the UDP header in the frame, and of the length field in that header.
_IPV4_UDP_OFFSET, _IPV6_UDP_OFFSET, _LENGTH_OFFSET = 34, 54, 4
_IPV4_PROTOCOL_OFFSET, _IPV6_PROTOCOL_OFFSET = 23, 20
_IPV4_ADDRESSES_BYTES, _IPV6_ADDRESSES_BYTES = 8, 32
_NO_CHECKSUM = b"\0\0"
_FRAGMENT_OFFSET = 20
_DONT_FRAGMENT = b"\x40\x00"
# The IP length limit, with a margin.
_MAX_COALESCED_BYTES = 65000
MAX_UDP_SEGMENTS = 64
"""The most datagrams in a super-frame that every kernel accepts (virtio_net_hdr_to_skb).

UDP_MAX_SEGMENTS (include/linux/udp.h) rose to 128 in Linux 6.9, so applications may send more.
"""
MIN_COALESCED_PACKETS = 3
"""Coalescing fewer packets does not pay off."""

_get_prefix = itemgetter(slice(PREFIX_BYTES))
# A packet's headers up to the UDP checksum, except the IPv4 identification and header checksum.
_get_ipv4_flow = itemgetter(slice(28), slice(30, 34), slice(36, 50))
_get_ipv6_flow = itemgetter(slice(70))


def group_packets(packets: list[bytes]) -> Iterator[tuple[bool, list[bytes]]]:
    """Group packets in order, yielding (True, group) if a group can form a GSO super-frame."""
    singles: list[bytes] = []
    for group in _split_flows(packets):
        if len(group) < MIN_COALESCED_PACKETS or not _are_coalescible(group):
            singles += group
            continue
        if singles:
            yield False, singles
            singles = []
        max_packets = min(MAX_UDP_SEGMENTS, _MAX_COALESCED_BYTES // len(group[0]))
        for offset in range(0, len(group), max_packets):
            yield True, group[offset : offset + max_packets]
    if singles:
        yield False, singles


def _split_flows(packets: list[bytes]) -> Iterator[list[bytes]]:
    """Yield the runs of packets that have the same size and, if they are UDP, the same headers."""
    for _, equal_sizes in groupby(packets, len):
        for prefix, neighbours in groupby(equal_sizes, _get_prefix):
            get_flow = _get_ipv4_flow if prefix.endswith(_IPV4) else _get_ipv6_flow
            for _, flow in groupby(neighbours, get_flow):
                yield list(flow)


def _are_coalescible(packets: list[bytes]) -> bool:
    """Return True if UDP datagrams fill a flow's frames, with valid or own partial checksums.

    Ethernet padding and UDP options (RFC 9868) are not payload, so they rule out coalescing.
    """
    flags, _, _, _, start, offset = VIRTIO_HEADER.unpack_from(packets[0])
    frame = packets[0][VIRTIO_HEADER_BYTES:]
    if frame.startswith(_IPV4, _ETHERTYPE_OFFSET):
        udp_offset, protocol_offset = _IPV4_UDP_OFFSET, _IPV4_PROTOCOL_OFFSET
        if not frame.startswith(_DONT_FRAGMENT, _FRAGMENT_OFFSET):
            return False  # An IP fragment does not contain a complete datagram.
    elif frame.startswith(_IPV6, _ETHERTYPE_OFFSET):
        udp_offset, protocol_offset = _IPV6_UDP_OFFSET, _IPV6_PROTOCOL_OFFSET
    else:
        return False
    length_offset, checksum_offset = udp_offset + _LENGTH_OFFSET, udp_offset + UDP_CHECKSUM_OFFSET
    if (
        len(frame) < checksum_offset + len(_NO_CHECKSUM)
        or frame[protocol_offset] != UDP
        or udp_offset + int.from_bytes(frame[length_offset:checksum_offset]) != len(frame)
    ):
        return False
    if flags & NEEDS_CHECKSUM:
        return bool(start + offset == checksum_offset)
    return all(_has_valid_checksum(each[VIRTIO_HEADER_BYTES:], udp_offset) for each in packets)


def _has_valid_checksum(frame: bytes, udp_offset: int) -> bool:
    """Return True if a datagram has a valid checksum. Verifying is cheaper than not batching."""
    is_ipv4 = udp_offset == _IPV4_UDP_OFFSET
    addresses_bytes = _IPV4_ADDRESSES_BYTES if is_ipv4 else _IPV6_ADDRESSES_BYTES
    has_checksum = not frame.startswith(_NO_CHECKSUM, udp_offset + UDP_CHECKSUM_OFFSET)
    return has_checksum and verify_transport_checksum(frame, udp_offset, addresses_bytes, UDP)
