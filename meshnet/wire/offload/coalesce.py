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

import struct
from collections.abc import Iterator
from itertools import groupby
from typing import NamedTuple

from meshnet.wire.offload.segmentation import (
    TCP_CHECKSUM_OFFSET,
    UDP,
    UDP_CHECKSUM_OFFSET,
    complete_checksum,
    verify_transport_checksum,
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
# All headers up to the UDP checksum, except the IPv4 identification and header checksum.
_IPV4_FLOW_FIELDS = struct.Struct("18s2x4s2x14s")
# The IP length limit, with a margin.
_MAX_COALESCED_BYTES = 65000
# Coalescing fewer frames does not pay off.
_MIN_COALESCED_FRAMES = 3


class SingleFrame(NamedTuple):
    """One Ethernet frame as read from the TAP device, without segmentation offload.

    ``checksum_offset`` locates a partial checksum over the data from ``start`` on, or is 0 if none.
    """

    data: bytes
    start: int
    checksum_offset: int

    @property
    def is_tcp(self) -> bool:
        """True if the frame is a TCP segment whose checksum the kernel left partial."""
        return self.checksum_offset == self.start + TCP_CHECKSUM_OFFSET

    def with_checksum(self) -> bytes:
        """Return the Ethernet frame with its partial transport checksum completed."""
        if not self.checksum_offset:
            return self.data
        frame = bytearray(self.data)
        complete_checksum(frame, self.start, self.checksum_offset)
        return bytes(frame)


def group_frames(frames: list[SingleFrame]) -> Iterator[tuple[bool, list[SingleFrame]]]:
    """Group frames in order, yielding (True, group) if a group can form a GSO super-frame."""
    if len(frames) < _MIN_COALESCED_FRAMES or all(frame.is_tcp for frame in frames):
        yield False, frames
        return
    singles: list[SingleFrame] = []
    for _, group in groupby(frames, _get_flow_key):
        members = list(group)
        if not (
            len(members) >= _MIN_COALESCED_FRAMES
            and _is_coalescible(members[0])
            and (members[0].checksum_offset or all(map(_has_valid_checksum, members)))
        ):
            singles += members
            continue
        if singles:
            yield False, singles
            singles = []
        max_frames = _MAX_COALESCED_BYTES // len(members[0].data)
        for offset in range(0, len(members), max_frames):
            yield True, members[offset : offset + max_frames]
    if singles:
        yield False, singles


def _get_flow_key(frame: SingleFrame) -> tuple[object, ...]:
    """Return a key that a UDP flow's frames share, and that determines `_is_coalescible`."""
    data, _, checksum_offset = frame
    size = len(data)
    if size >= _IPV4_FLOW_FIELDS.size and data[_ETHERTYPE_OFFSET] == _IPV4[0]:
        return size, checksum_offset, _IPV4_FLOW_FIELDS.unpack_from(data)
    return size, checksum_offset, data[: _IPV6_UDP_OFFSET + UDP_CHECKSUM_OFFSET]


def _is_coalescible(frame: SingleFrame) -> bool:
    """Return True if a UDP datagram fills the frame, and any partial checksum is its own.

    Ethernet padding and UDP options (RFC 9868) are not payload, so they rule out coalescing.
    """
    data = frame.data
    if data.startswith(_IPV4, _ETHERTYPE_OFFSET):
        udp_offset, protocol_offset = _IPV4_UDP_OFFSET, _IPV4_PROTOCOL_OFFSET
        if not data.startswith(_DONT_FRAGMENT, _FRAGMENT_OFFSET):
            return False  # An IP fragment does not contain a complete datagram.
    elif data.startswith(_IPV6, _ETHERTYPE_OFFSET):
        udp_offset, protocol_offset = _IPV6_UDP_OFFSET, _IPV6_PROTOCOL_OFFSET
    else:
        return False
    length_offset, checksum_offset = udp_offset + _LENGTH_OFFSET, udp_offset + UDP_CHECKSUM_OFFSET
    return (
        len(data) >= checksum_offset + len(_NO_CHECKSUM)
        and data[protocol_offset] == UDP
        and frame.checksum_offset in (0, checksum_offset)
        and udp_offset + int.from_bytes(data[length_offset:checksum_offset]) == len(data)
    )


def _has_valid_checksum(frame: SingleFrame) -> bool:
    """Return True if a datagram has a valid checksum. Verifying is cheaper than not batching."""
    data = frame.data
    udp_offset, addresses_bytes = _IPV4_UDP_OFFSET, _IPV4_ADDRESSES_BYTES
    if data.startswith(_IPV6, _ETHERTYPE_OFFSET):
        udp_offset, addresses_bytes = _IPV6_UDP_OFFSET, _IPV6_ADDRESSES_BYTES
    has_checksum = not data.startswith(_NO_CHECKSUM, udp_offset + UDP_CHECKSUM_OFFSET)
    return has_checksum and verify_transport_checksum(data, udp_offset, addresses_bytes, UDP)
