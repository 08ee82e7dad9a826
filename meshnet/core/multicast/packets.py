"""Classifies multicast frames, parses IGMP and MLD messages, and builds queries.

A group is its packed IP address. Frames with a VLAN tag are never recognised, and so are flooded:
a node cannot query VLANs that it does not know of.
"""

from __future__ import annotations

import enum
import struct
from ipaddress import IPv4Address, IPv6Address
from typing import NamedTuple

from meshnet.core.switch.announce import IPV4_BYTES, NEXT_HEADER_ICMPV6
from meshnet.core.switch.ethernet import BROADCAST, ETHERTYPE_IPV6, HEADER_BYTES, MIN_PAYLOAD_BYTES
from meshnet.wire.cursor import Cursor, MalformedError
from meshnet.wire.packets import (
    build_ip_packet,
    build_pseudo_header,
    insert_checksum,
    internet_checksum,
)

QUERIER_MAC = bytes.fromhex("026d65736802")
"""The source of every node's own queries, a locally administered address."""
MAX_RESPONSE_MS = 300
"""The Maximum Response Delay of those queries. It is short, because a starting node waits."""

_ETHERTYPE_IPV4 = b"\x08\x00"
_IPV6_BYTES = 16
# RFC 1112 section 6.4, RFC 2464 section 7
_IPV4_MAC_PREFIX, _IPV6_MAC_PREFIX = b"\x01\x00\x5e", b"\x33\x33"
# Positions in an untagged frame.
_ETHERTYPE, _IPV4_DESTINATION, _IPV6_DESTINATION = slice(12, 14), slice(30, 34), slice(38, 54)
_IPV4_LENGTH, _IPV6_LENGTH, _IPV6_ADDRESSES = slice(16, 18), slice(18, 20), slice(22, 54)
_IPV4_PROTOCOL, _IPV6_NEXT_HEADER, _IPV6_PAYLOAD = 23, 20, 54
_HOP_BY_HOP, _IGMP, _PIM = 0, 2, 103
_PIM_HELLO = b"\x20"

# Members of 224.0.0.0/24 need not report (RFC 4541 section 2.1.2), and ff02::/120 has the same
# protocols. Every IPv6 address has a solicited-node group, too many to replicate.
_FIRST_SNOOPED_IPV4, _END_OF_IPV4_GROUPS = b"\xe0\x00\x01", b"\xf0"
_FLOODED_IPV6 = (IPv6Address("ff02::").packed[:15], IPv6Address("ff02::1:ff00:0").packed[:13])
_LINK_LOCAL_SCOPE = 2

# Group record types (RFC 3376 section 4.2.12, RFC 3810 section 5.2.12).
_IS_INCLUDE, _IS_EXCLUDE, _TO_INCLUDE, _TO_EXCLUDE, _ALLOW, _BLOCK = range(1, 7)


class Kind(enum.Enum):
    """The role of a multicast control message."""

    QUERY = enum.auto()
    ROUTER = enum.auto()
    """A PIM Hello, a DVMRP message or a Multicast Router Advertisement (RFC 4286)."""
    OLD_REPORT = enum.auto()
    """An IGMPv1, IGMPv2 or MLDv1 report, which suppresses the reports of those who receive it."""
    LEAVE = enum.auto()
    CURRENT_STATE = enum.auto()
    """An IGMPv3 or MLDv2 report that responds to a query."""
    STATE_CHANGE = enum.auto()


_IGMP_QUERY, _MLD_QUERY = 0x11, 130
_IGMPV1_REPORT = 0x12
_IGMP_KINDS = {
    _IGMP_QUERY: Kind.QUERY,
    _IGMPV1_REPORT: Kind.OLD_REPORT,
    0x13: Kind.ROUTER,
    0x16: Kind.OLD_REPORT,
    0x17: Kind.LEAVE,
    0x22: Kind.CURRENT_STATE,
    0x30: Kind.ROUTER,
}
_MLD_KINDS = {
    _MLD_QUERY: Kind.QUERY,
    131: Kind.OLD_REPORT,
    132: Kind.LEAVE,
    143: Kind.CURRENT_STATE,
    151: Kind.ROUTER,
}


class ControlMessage(NamedTuple):
    """A control message, with the groups that its sender has joined or may have left."""

    kind: Kind
    joined: tuple[bytes, ...] = ()
    left: tuple[bytes, ...] = ()
    is_igmpv1: bool = False


def is_snooped(group: bytes) -> bool:
    """Return True if a packed IP address is a group whose traffic goes only to subscribers."""
    if len(group) == IPV4_BYTES:
        return _FIRST_SNOOPED_IPV4 <= group < _END_OF_IPV4_GROUPS
    return (
        len(group) == _IPV6_BYTES
        and group.startswith(b"\xff")
        and group[1] & 0x0F >= _LINK_LOCAL_SCOPE
        and not group.startswith(_FLOODED_IPV6)
    )


def find_group(frame: bytes) -> bytes | None:
    """Return the snooped group to which a data frame is addressed, or None for any other frame."""
    if frame.startswith(_IPV4_MAC_PREFIX) and frame[_ETHERTYPE] == _ETHERTYPE_IPV4:
        group = frame[_IPV4_DESTINATION]
        return group if is_snooped(group) and frame[_IPV4_PROTOCOL] != _IGMP else None
    if frame.startswith(_IPV6_MAC_PREFIX) and frame[_ETHERTYPE] == ETHERTYPE_IPV6:
        group = frame[_IPV6_DESTINATION]
        is_data = len(group) == _IPV6_BYTES and frame[_IPV6_NEXT_HEADER] != _HOP_BY_HOP
        return group if is_data and is_snooped(group) else None
    return None


def parse_control(frame: bytes) -> ControlMessage | None:
    """Parse a multicast control message. Return None if the frame has none, or an invalid one."""
    ethertype = frame[_ETHERTYPE]
    try:
        if ethertype == _ETHERTYPE_IPV4 and len(frame) > _IPV4_PROTOCOL:
            return _parse_ipv4(frame)
        if ethertype == ETHERTYPE_IPV6 and len(frame) > _IPV6_PAYLOAD + 1:
            return _parse_ipv6(frame)
    except MalformedError:
        pass
    return None


def _parse_ipv4(frame: bytes) -> ControlMessage | None:
    protocol, start = frame[_IPV4_PROTOCOL], HEADER_BYTES + 4 * (frame[HEADER_BYTES] & 0x0F)
    body = frame[start : HEADER_BYTES + int.from_bytes(frame[_IPV4_LENGTH])]
    if protocol == _PIM and body.startswith(_PIM_HELLO):
        return ControlMessage(Kind.ROUTER)
    if protocol != _IGMP or internet_checksum(body):
        return None
    return _parse_body(body, _IGMP_KINDS, IPV4_BYTES)


def _parse_ipv6(frame: bytes) -> ControlMessage | None:
    protocol, start = frame[_IPV6_NEXT_HEADER], _IPV6_PAYLOAD
    if protocol == _PIM and frame.startswith(_PIM_HELLO, start):
        return ControlMessage(Kind.ROUTER)
    # Every MLD message has a Router Alert option (RFC 3810 section 5).
    if protocol != _HOP_BY_HOP or frame[start] != NEXT_HEADER_ICMPV6:
        return None
    body = frame[start + 8 * (frame[start + 1] + 1) : start + int.from_bytes(frame[_IPV6_LENGTH])]
    pseudo_header = build_pseudo_header(frame[_IPV6_ADDRESSES], NEXT_HEADER_ICMPV6, body)
    if internet_checksum(pseudo_header + body):
        return None
    return _parse_body(body, _MLD_KINDS, _IPV6_BYTES)


def _parse_body(body: bytes, kinds: dict[int, Kind], address_bytes: int) -> ControlMessage | None:
    cursor = Cursor(body)
    kind = kinds.get(cursor.read_bytes(4)[0])
    if kind is Kind.CURRENT_STATE:
        return _read_records(cursor, address_bytes)
    if kind not in (Kind.OLD_REPORT, Kind.LEAVE):
        return ControlMessage(kind) if kind is not None else None
    if address_bytes == _IPV6_BYTES:
        cursor.read_u32()  # Maximum Response Delay, Reserved
    groups = (cursor.read_bytes(address_bytes),)
    if kind is Kind.LEAVE:
        return ControlMessage(Kind.LEAVE, left=groups)
    return ControlMessage(Kind.OLD_REPORT, joined=groups, is_igmpv1=body[0] == _IGMPV1_REPORT)


def _read_records(cursor: Cursor, address_bytes: int) -> ControlMessage:
    """Read an IGMPv3 or MLDv2 report. Interest in any source counts as a join of the group."""
    kind, joined, left = Kind.CURRENT_STATE, [], []
    cursor.read_u16()  # Reserved
    for _ in range(cursor.read_u16()):
        record_type, aux_words, sources = cursor.read_u8(), cursor.read_u8(), cursor.read_u16()
        group = cursor.read_bytes(address_bytes)
        cursor.read_bytes(sources * address_bytes + 4 * aux_words)
        if record_type not in (_IS_INCLUDE, _IS_EXCLUDE):
            kind = Kind.STATE_CHANGE
        if record_type == _BLOCK or (record_type in (_IS_INCLUDE, _TO_INCLUDE) and not sources):
            left.append(group)
        elif _IS_INCLUDE <= record_type <= _ALLOW:
            joined.append(group)
    return ControlMessage(kind, tuple(joined), tuple(left))


def build_queries() -> tuple[bytes, bytes]:
    """Build an IGMPv3 and an MLDv2 General Query that affect no querier election.

    Routers ignore the source 0.0.0.0 (RFC 4541 section 2.1.1). MLD requires a link-local source,
    and the highest one loses every election. A snooping Linux bridge would elect either sender, but
    does not inspect frames to the broadcast MAC address, which hosts nevertheless accept.
    """
    # Hosts adopt the querier's robustness and interval, so announce the protocols' defaults.
    defaults = struct.pack(">BBH", 2, 125, 0)
    igmp = insert_checksum(struct.pack(">BB6x", _IGMP_QUERY, MAX_RESPONSE_MS // 100) + defaults, 2)
    all_hosts, router_alert = IPv4Address("224.0.0.1").packed, b"\x94\x04\0\0"
    ipv4 = build_ip_packet(bytes(4), all_hosts, _IGMP, igmp, ttl=1, tos=0xC0, options=router_alert)

    addresses = IPv6Address("fe80::ffff:ffff:ffff:ffff").packed, IPv6Address("ff02::1").packed
    mld = struct.pack(">B3xH18x", _MLD_QUERY, MAX_RESPONSE_MS) + defaults
    mld = insert_checksum(mld, 2, build_pseudo_header(b"".join(addresses), NEXT_HEADER_ICMPV6, mld))
    payload = bytes((NEXT_HEADER_ICMPV6, 0, 5, 2, 0, 0, 1, 0)) + mld  # Router Alert, PadN
    ipv6 = build_ip_packet(*addresses, _HOP_BY_HOP, payload, ttl=1)

    macs, ipv4 = BROADCAST + QUERIER_MAC, ipv4.ljust(MIN_PAYLOAD_BYTES, b"\0")
    return macs + _ETHERTYPE_IPV4 + ipv4, macs + ETHERTYPE_IPV6 + ipv6
