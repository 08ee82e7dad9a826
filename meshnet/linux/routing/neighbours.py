"""Makes the kernel resolve addresses with ARP or neighbour discovery, and reads its tables."""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterable
from ipaddress import ip_address
from typing import NamedTuple

from meshnet.ids import Address
from meshnet.linux.netlink import (
    Flags,
    exchange,
    pack_attr,
    parse_attrs,
    parse_u32,
    read_first,
    request_batch,
)
from meshnet.linux.routing.rules import FAMILIES

# linux/rtnetlink.h, linux/neighbour.h
_RTM_NEWNEIGH = 28
_RTM_GETNEIGH = 30
_RTM_GETNEIGHTBL = 66
_NDA_DST = 1
_NDTA_THRESH3, _NDTA_STATS = 4, 7
_NTF_USE = 0x1
# NUD_REACHABLE, NUD_STALE, NUD_DELAY and NUD_PROBE: the neighbour has responded.
_RESOLVED_STATES = 0x02 | 0x04 | 0x08 | 0x10
# family, interface index, state, flags, type
_NEIGHBOUR = struct.Struct("=B3xiHBB")
# struct ndtmsg, which has only the family, and ndts_table_fulls in struct ndt_stats
_TABLE = struct.Struct("=B3x")
_TABLE_FULLS = struct.Struct("=80xQ")


class NeighbourTable(NamedTuple):
    """A neighbour table's gc_thresh3, and the number of entries that it refused since boot."""

    limit: int
    overflows: int


def read_neighbour_table(version: int) -> NeighbourTable:
    """Read the table of an IP version, which all network namespaces share. Raises OSError."""
    # /proc/net/stat and the sysctls exist only in the initial network namespace. The table's
    # message precedes one for each device (neightbl_dump_info in Linux's net/core/neighbour.c).
    body = read_first(_RTM_GETNEIGHTBL, _TABLE.pack(FAMILIES[version]))
    attrs = dict(parse_attrs(body[_TABLE.size :]))
    [overflows] = _TABLE_FULLS.unpack_from(attrs[_NDTA_STATS])
    return NeighbourTable(parse_u32(attrs[_NDTA_THRESH3]), overflows)


def solicit_neighbours(addresses: Iterable[Address], device: int) -> None:
    """Start resolving ``addresses`` on a device, regardless of their routes. Raises OSError."""
    bodies = [
        _NEIGHBOUR.pack(FAMILIES[address.version], device, 0, _NTF_USE, 0)
        + pack_attr(_NDA_DST, address.packed)
        for address in addresses
    ]
    # The kernel may reject a request while the device is down, when nothing can respond either.
    request_batch([(_RTM_NEWNEIGH, Flags.CREATE, body) for body in bodies])


def list_resolved_neighbours(device: int) -> set[Address]:
    """Return the addresses that the kernel has resolved on a device. Raises OSError."""
    found: set[Address] = set()
    for body in exchange(_RTM_GETNEIGH, Flags.DUMP, _NEIGHBOUR.pack(socket.AF_UNSPEC, 0, 0, 0, 0)):
        family, index, state, _, _ = _NEIGHBOUR.unpack_from(body)
        if index == device and state & _RESOLVED_STATES and family in FAMILIES.values():
            found.add(ip_address(dict(parse_attrs(body[_NEIGHBOUR.size :]))[_NDA_DST]))
    return found
