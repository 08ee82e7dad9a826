"""Locates the IP packet in an Ethernet frame, behind VLAN tags and PPPoE headers."""

from __future__ import annotations

import struct
from typing import NamedTuple

VIP_MAC = bytes.fromhex("026d65736801")
"""The MAC address of every service's VIP. No interface has it, and no peer floods frames to it."""

_ETHERTYPE_OFFSET = 12
_TYPE_BYTES = 2
# IEEE 802.1Q: customer and service tags; the third is an older form of the service tag.
_TAGS = (b"\x81\x00", b"\x88\xa8", b"\x91\x00")
_TAG_BYTES = 4
# More tags than this indicate an attempt to waste CPU time, not a real network.
_MAX_TAGS = 4
# RFC 2516 section 4: version, type, code and session ID, then the length of the payload, which
# starts with the PPP protocol field.
_ETHERTYPE_PPPOE = b"\x88\x64"
_PPPOE_HEADER_BYTES = 6
_PPPOE_LENGTH = struct.Struct(">H")
_HEADROOM_BYTES = 18
"""From wire.md section 5.4: space for the addresses, the EtherType and one VLAN tag."""
MIN_IPV6_MTU = 1280
"""RFC 8200 section 5: every IPv6 link must support this MTU."""
_IS_IPV6 = {b"\x08\x00": False, b"\x86\xdd": True}
_IS_IPV6_IN_PPP = {b"\x00\x21": False, b"\x00\x57": True}


class PacketLocation(NamedTuple):
    """The location of an IP packet in a frame. With PPPoE, an outer header also has its length."""

    offset: int
    is_ipv6: bool
    is_in_ppp: bool


def find_packet(frame: bytes | memoryview) -> PacketLocation | None:
    """Locate the IP packet in a frame. Return None if the frame does not carry IP."""
    offset = _ETHERTYPE_OFFSET + _TYPE_BYTES
    ethertype = bytes(frame[_ETHERTYPE_OFFSET:offset])
    for _ in range(_MAX_TAGS):
        if ethertype not in _TAGS:
            break
        offset += _TAG_BYTES
        ethertype = bytes(frame[offset - _TYPE_BYTES : offset])
    is_in_ppp = ethertype == _ETHERTYPE_PPPOE
    if is_in_ppp:
        offset += _PPPOE_HEADER_BYTES + _TYPE_BYTES
        ethertype = bytes(frame[offset - _TYPE_BYTES : offset])
    is_ipv6 = (_IS_IPV6_IN_PPP if is_in_ppp else _IS_IPV6).get(ethertype)
    return None if is_ipv6 is None else PacketLocation(offset, is_ipv6, is_in_ppp)


def compute_max_packet_bytes(overlay_mtu: int, offset: int) -> int:
    """Return the maximum size of an IP packet at this frame offset; extra headers reduce it."""
    return overlay_mtu - max(0, offset - _HEADROOM_BYTES)


def set_packet_bytes(headers: bytearray, location: PacketLocation, packet_bytes: int) -> None:
    """Update the PPPoE length field in ``headers``, if there is one, for a new packet size."""
    if location.is_in_ppp:
        size = _TYPE_BYTES + packet_bytes
        _PPPOE_LENGTH.pack_into(headers, location.offset - _TYPE_BYTES - _PPPOE_LENGTH.size, size)


def fits_min_ipv6_mtu(frame: bytes) -> bool:
    """Return True if the frame carries an IPv6 packet within the minimum IPv6 MTU.

    Such a packet must be forwarded whatever precedes it, as its sender cannot be told to send less.
    """
    location = find_packet(frame)
    return (
        location is not None and location.is_ipv6 and len(frame) - location.offset <= MIN_IPV6_MTU
    )
