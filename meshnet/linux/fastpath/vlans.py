"""Reads and copies the VLAN membership of ports on a VLAN-filtering bridge (IEEE 802.1Q)."""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterable, Iterator

from meshnet.linux.netlink import (
    NLA_F_NESTED,
    Flags,
    exchange,
    pack_attr,
    pack_u32,
    parse_attrs,
    request,
)
from meshnet.values import Value

# linux/rtnetlink.h, linux/if_link.h, linux/if_bridge.h
_RTM_DELLINK = 17
_RTM_GETLINK = 18
_RTM_SETLINK = 19
_IFLA_LINKINFO = 18
_IFLA_AF_SPEC = 26
_IFLA_EXT_MASK = 29
_IFLA_INFO_DATA = 2
_IFLA_BR_VLAN_FILTERING = 7
_IFLA_BRIDGE_VLAN_INFO = 2
_WITH_VLANS = 1 << 2
"""RTEXT_FILTER_BRVLAN_COMPRESSED: consecutive VLANs are reported as one range."""
_PVID, _RANGE_BEGIN, _RANGE_END = 1 << 1, 1 << 3, 1 << 4
"""Entry flags: the VLAN is the port's PVID, or starts or ends a range."""
_MIN_VLAN, _MAX_VLAN = 1, 4094

# family, device type, index, flags, which flags to change
_LINK = struct.Struct("=BxHiII")
# flags, VLAN
_ENTRY = struct.Struct("=HH")


class Vlans(Value):
    """The raw VLAN entries of a bridge and of one of its ports."""

    is_filtering: bool
    bridge_entries: tuple[bytes, ...]
    """The VLANs of the bridge device itself, in which the host takes part."""
    port_entries: tuple[bytes, ...]

    @property
    def pvid(self) -> int:
        """The VLAN of the port's untagged frames, or 0 if the port drops them."""
        entries = map(_ENTRY.unpack, self.port_entries)
        return next((vlan for flags, vlan in entries if flags & _PVID), 0)

    @property
    def excludes_host(self) -> bool:
        """True if untagged frames that enter the port cannot reach the host itself."""
        return self.is_filtering and self.pvid not in _expand_ranges(self.bridge_entries)


def read_vlans(bridge: int, port: int) -> Vlans:
    """Read the VLAN membership of a bridge and a port, by interface index. Raises OSError."""
    entries: dict[int, tuple[bytes, ...]] = {}
    query = _LINK.pack(socket.AF_BRIDGE, 0, 0, 0, 0)
    query += pack_attr(_IFLA_EXT_MASK, pack_u32(_WITH_VLANS))
    for body in exchange(_RTM_GETLINK, Flags.DUMP, query):
        index = _LINK.unpack_from(body)[2]
        if index in (bridge, port):
            found = dict(parse_attrs(body[_LINK.size :])).get(_IFLA_AF_SPEC, b"")
            entries[index] = tuple(
                value for kind, value in parse_attrs(found) if kind == _IFLA_BRIDGE_VLAN_INFO
            )
    return Vlans(_has_vlan_filtering(bridge), entries.get(bridge, ()), entries.get(port, ()))


def _has_vlan_filtering(bridge: int) -> bool:
    [body] = exchange(_RTM_GETLINK, Flags.ACK, _LINK.pack(0, 0, bridge, 0, 0))
    info = dict(parse_attrs(dict(parse_attrs(body[_LINK.size :])).get(_IFLA_LINKINFO, b"")))
    return any(dict(parse_attrs(info.get(_IFLA_INFO_DATA, b""))).get(_IFLA_BR_VLAN_FILTERING, b""))


def copy_vlans(port: int, vlans: Vlans) -> None:
    """Give ``port`` exactly the port VLANs that ``vlans`` lists. Raises OSError."""
    if not (vlans.is_filtering or vlans.port_entries):
        return  # The kernel may not support bridge VLANs at all.
    everything = (_ENTRY.pack(_RANGE_BEGIN, _MIN_VLAN), _ENTRY.pack(_RANGE_END, _MAX_VLAN))
    for command, entries in ((_RTM_DELLINK, everything), (_RTM_SETLINK, vlans.port_entries)):
        if entries:
            attrs = b"".join(pack_attr(_IFLA_BRIDGE_VLAN_INFO, entry) for entry in entries)
            header = _LINK.pack(socket.AF_BRIDGE, 0, port, 0, 0)
            request(command, Flags.ACK, header + pack_attr(_IFLA_AF_SPEC | NLA_F_NESTED, attrs))


def _expand_ranges(entries: Iterable[bytes]) -> Iterator[int]:
    first = 0
    for flags, vlan in map(_ENTRY.unpack, entries):
        if flags & _RANGE_BEGIN:
            first = vlan
        else:
            yield from range(first if flags & _RANGE_END else vlan, vlan + 1)
