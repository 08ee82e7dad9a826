"""Finds the bridge port of a MAC address, and reads the container end of that port's veth pair.

rtnetlink answers queries about a veth peer's namespace by its netns id. This needs CAP_NET_ADMIN
and Linux 4.20, whereas entering the namespace would need CAP_SYS_ADMIN.
"""

from __future__ import annotations

import errno
import socket
import struct
from ipaddress import ip_address

from meshnet.ids import Address
from meshnet.linux.links import find_link_by_index
from meshnet.linux.netlink import Flags, exchange, pack_attr, pack_u32, parse_attrs, parse_u32
from meshnet.values import Value

# linux/rtnetlink.h, linux/if_link.h, linux/if_addr.h, linux/neighbour.h
_RTM_GETLINK, _RTM_GETADDR, _RTM_GETNEIGH = 18, 22, 30
_IFLA_ADDRESS, _IFLA_MTU, _IFLA_LINK, _IFLA_LINK_NETNSID, _IFLA_TARGET_NETNSID = 1, 4, 5, 37, 46
_IFA_ADDRESS, _IFA_LOCAL, _IFA_TARGET_NETNSID = 1, 2, 10
_IFA_F_TENTATIVE_OR_FAILED = 0x40 | 0x08
_NDA_LLADDR, _NDA_MASTER = 2, 9

# family, device type, index, flags, which flags to change
_LINK = struct.Struct("=BxHiII")
# family, prefix length, flags, scope, index
_ADDRESS = struct.Struct("=BBBBI")
# family, device, state, flags, type
_NEIGHBOUR = struct.Struct("=BxxxiHBB")

# Limits the work that a container can cause by adding addresses.
MAX_ADDRESSES = 1024


class ContainerInterface(Value):
    """The configuration of a veth's container end. ``netns_id`` identifies the container."""

    netns_id: int
    mac: bytes
    addresses: frozenset[Address]
    mtu: int


def read_container_interface(port: int) -> ContainerInterface | None:
    """Read the peer of the veth with the index ``port``; None if it is in this namespace.

    Raises OSError, with E2BIG if the peer has more than `MAX_ADDRESSES` addresses.
    """
    outer = _query_link(port)
    if (netns_id := outer.get(_IFLA_LINK_NETNSID)) is None:
        return None
    index = parse_u32(outer.get(_IFLA_LINK, b""))
    inner = _query_link(index, pack_attr(_IFLA_TARGET_NETNSID, netns_id))
    query = _ADDRESS.pack(0, 0, 0, 0, index) + pack_attr(_IFA_TARGET_NETNSID, netns_id)
    addresses = set()
    for body in exchange(_RTM_GETADDR, Flags.DUMP, query, limit=MAX_ADDRESSES, strict=True):
        family, _prefix, flags, _scope, _index = _ADDRESS.unpack_from(body)
        if family in (socket.AF_INET, socket.AF_INET6) and not flags & _IFA_F_TENTATIVE_OR_FAILED:
            values = dict(parse_attrs(body[_ADDRESS.size :]))
            addresses.add(ip_address(values.get(_IFA_LOCAL) or values[_IFA_ADDRESS]))
    mac, mtu = inner.get(_IFLA_ADDRESS, b""), parse_u32(inner[_IFLA_MTU])
    return ContainerInterface(parse_u32(netns_id), mac, frozenset(addresses), mtu)


def _query_link(index: int, selector: bytes = b"") -> dict[int, bytes]:
    [body] = exchange(_RTM_GETLINK, Flags.ACK, _LINK.pack(0, 0, index, 0, 0) + selector)
    return dict(parse_attrs(body[_LINK.size :]))


def find_port_name(bridge: int, mac: bytes) -> str:
    """Return the name of the port on which a bridge has learned ``mac``, or "". Raises OSError."""
    port = find_link_by_index(index) if (index := find_port_index(bridge, mac)) else None
    return port.name if port is not None else ""


def find_port_index(bridge: int, mac: bytes) -> int:
    """Return the index of the port on which a bridge has learned ``mac``, or 0. Raises OSError."""
    query = _NEIGHBOUR.pack(socket.AF_BRIDGE, 0, 0, 0, 0)
    query += pack_attr(_NDA_LLADDR, mac) + pack_attr(_NDA_MASTER, pack_u32(bridge))
    try:
        [body] = exchange(_RTM_GETNEIGH, Flags.ACK, query)
    except OSError as error:
        # Linux before 5.0 cannot look up a single FDB entry.
        if error.errno in (errno.ENOENT, errno.EOPNOTSUPP):
            return 0
        raise
    return int(_NEIGHBOUR.unpack_from(body)[1])
