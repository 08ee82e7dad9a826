"""Locates the IP packet in an Ethernet frame, and builds IP headers and checksums."""

from __future__ import annotations

import struct
from typing import NamedTuple

MAC_BYTES = 6
PROBE_MAC = bytes.fromhex("026d65736800")
"""The source of the probes with which a node tests its own host. No peer may send from it."""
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
IPV4_HEADER = struct.Struct(">BBHHHBBH4s4s")
"""RFC 791 section 3.1, without options."""
IPV6_HEADER = struct.Struct(">IHBB16s16s")
"""RFC 8200 section 3."""
_IPV4_CHECKSUM_OFFSET = 10


class PacketLocation(NamedTuple):
    """The location of an IP packet in a frame. With PPPoE, an outer header also has its length."""

    offset: int
    is_ipv6: bool
    is_in_ppp: bool


def find_packet(frame: bytes | memoryview) -> PacketLocation | None:
    """Locate the IP packet behind VLAN tags and PPPoE headers; return None if there is none."""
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


def build_ip_packet(
    source: bytes,
    destination: bytes,
    protocol: int,
    payload: bytes,
    *,
    ttl: int,
    tos: int = 0,
    options: bytes = b"",
) -> bytes:
    """Build an IPv4 or IPv6 packet, depending on the packed addresses. Only IPv4 has options."""
    if len(source) == 16:
        fields6 = 6 << 28 | tos << 20, len(payload), protocol, ttl
        return IPV6_HEADER.pack(*fields6, source, destination) + payload
    size = IPV4_HEADER.size + len(options)
    fields = 4 << 4 | size // 4, tos, size + len(payload), 0, 0, ttl, protocol, 0
    header = IPV4_HEADER.pack(*fields, source, destination) + options
    return insert_checksum(header, _IPV4_CHECKSUM_OFFSET) + payload


def build_pseudo_header(addresses: bytes, protocol: int, payload: bytes) -> bytes:
    """Build the pseudo-header of RFC 8200 section 8.1, whose sum is also right for IPv4."""
    return addresses + struct.pack(">II", len(payload), protocol)


def insert_checksum(data: bytes, offset: int, pseudo_header: bytes = b"") -> bytes:
    """Return ``data`` with its Internet checksum in place of the zero field at ``offset``."""
    return data[:offset] + internet_checksum(pseudo_header + data).to_bytes(2) + data[offset + 2 :]


def internet_checksum(data: bytes | bytearray) -> int:
    """Return the Internet checksum (RFC 1071) of ``data``."""
    return 0xFFFF - sum_words(data)


def sum_words(data: bytes | bytearray) -> int:
    """Return the ones' complement sum of the 16-bit words, which is zero only if all are zero.

    2**16 is 1 modulo 0xffff, so the sum is congruent to the data read as one integer. This takes
    one division in C instead of a loop (RFC 1071 section 2, with larger words).
    """
    number = int.from_bytes(data, "big") << (8 * (len(data) & 1))
    return (number - 1) % 0xFFFF + 1 if number else 0
