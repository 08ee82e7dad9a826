"""Queries, creates, changes and deletes network devices through rtnetlink."""

from __future__ import annotations

import errno
import ipaddress
import os
import socket
import struct
import sys
import zlib
from collections.abc import Collection, Iterable
from pathlib import Path

from meshnet.linux.netlink import (
    NLA_F_NESTED,
    Flags,
    exchange,
    pack_attr,
    pack_str,
    pack_u32,
    parse_attrs,
    parse_str,
    parse_u32,
)
from meshnet.values import Value

# linux/rtnetlink.h, linux/if_link.h, linux/if.h
_RTM_NEWLINK = 16
_RTM_DELLINK = 17
_RTM_GETLINK = 18
_RTM_SETLINK = 19
_IFLA_ADDRESS = 1
_IFLA_IFNAME = 3
_IFLA_MTU = 4
_IFLA_LINK = 5
_IFLA_MASTER = 10
_IFLA_OPERSTATE, _IF_OPER_DORMANT, _IF_OPER_UP = 16, 5, 6
_IFLA_LINKMODE = 17
_IFLA_LINKINFO = 18
_IFLA_IFALIAS = 20
_IFLA_AF_SPEC = 26
_IFLA_NET_NS_FD = 28
_IFLA_EXT_MASK = 29
_IFLA_CARRIER = 33
_IFLA_LINK_NETNSID = 37
_IFLA_GSO_MAX_SIZE = 41
_IFLA_EVENT = 44
_IFLA_EVENT_FEATURES = 2
_IFLA_INFO_KIND = 1
_IFLA_INFO_DATA = 2
_IFLA_INFO_SLAVE_KIND = 4
_IFLA_INFO_SLAVE_DATA = 5
_IFLA_BR_STP_STATE = 5
_IFLA_BR_MCAST_SNOOPING = 23
_IFLA_BR_NF_CALL = {4: 36, 6: 37}  # IFLA_BR_NF_CALL_IPTABLES, IFLA_BR_NF_CALL_IP6TABLES
_IFLA_INET6_ADDR_GEN_MODE = 8
_IFLA_PROTINFO = 12
_IFLA_VXLAN_ID = 1
_IFLA_VXLAN_LOCAL = 4
_IFLA_VXLAN_LEARNING = 7
_IFLA_VXLAN_PORT = 15
_IFLA_VXLAN_LOCAL6 = 17
_IFLA_VXLAN_UDP_CSUM = 18
_IFLA_VXLAN_COLLECT_METADATA = 25
_IFLA_VXLAN_DF = 29
_IFLA_VXLAN_PORT_RANGE = 10
_VXLAN_DF_SET = 1
_IFLA_BRPORT_MODE = 4
_IFLA_BRPORT_LEARNING = 8
_IFLA_BRPORT_UNICAST_FLOOD = 9
_IFLA_BRPORT_MULTICAST_ROUTER = 25
_MDB_RTR_TYPE_PERM = 2
_IFLA_BRPORT_MCAST_FLOOD = 27
_IFLA_BRPORT_BCAST_FLOOD = 30
_IFLA_BRPORT_GROUP_FWD_MASK = 31
_IFLA_BRPORT_ISOLATED = 33
_IN6_ADDR_GEN_MODE_NONE = 1
_VETH_INFO_PEER = 1
_IFF_UP = 0x1
_IFF_LOOPBACK = 0x8
_IFF_RUNNING = 0x40
_SKIP_STATS = 1 << 3

VETH = "veth"
"""The device kind whose IFLA_LINK names its peer rather than a lower device."""

# Linux's IFNAMSIZ, minus the terminating NUL.
MAX_NAME_BYTES = 15

# family, device type, index, flags, which flags to change
_LINK = struct.Struct("=BxHiII")
# proc(5): received bytes, packets and six other counters, then sent bytes and packets.
_TRAFFIC_FILE = Path("/proc/thread-self/net/dev")


MIN_UNPRIVILEGED_PORT = 1024
"""The lowest port that can be bound without CAP_NET_BIND_SERVICE (ip(7))."""
# RFC 7348 section 5 recommends source ports from 49152, for ECMP entropy. These 512 ports serve as
# well, and no unprivileged program can send from them: see fastpath/ipsec.py.
_MIN_TUNNEL_PORT = 512

# 0xfe is the highest first byte of a unicast MAC address (IEEE 802). A container's port may also
# start with it, at random or by libvirt's convention.
_PORT_MAC_PREFIX = b"\xfe\xff\xff"


class Link(Value):
    """A network device as reported by rtnetlink. ``kind`` is empty for a NIC.

    ``master`` and ``lower`` (the parent of a VLAN or macvlan) are interface indexes, or 0.
    """

    index: int
    name: str
    kind: str
    mac: bytes
    mtu: int
    master: int
    alias: str
    is_up: bool
    is_isolated: bool
    """True for an isolated bridge port, which cannot reach other isolated ports."""
    lower: int = 0
    has_carrier: bool = True
    is_loopback: bool = False
    is_running: bool = True
    """IFF_RUNNING: the device forwards frames, which starts shortly after it gets a carrier."""
    peer_index: int = 0
    """For a veth, the interface index of its peer, in whichever namespace the peer is."""
    is_hairpin: bool = False
    """True for a bridge port that may receive the frames that it has sent."""
    filtered_versions: frozenset[int] = frozenset()
    """For a bridge, the IP versions that br_netfilter handles whatever its sysctls say."""
    group_fwd_mask: int = 0
    """For a bridge port, the link-local group addresses that it forwards like other multicast."""
    peer_netns_id: int | None = None
    """For a veth, this namespace's id for the other network namespace that has its peer."""
    is_dormant: bool = False
    """True after `set_dormant`, even while the device is down."""

    @property
    def is_open_tap(self) -> bool:
        """True for a TAP device that a process, such as a node or a VM, has open."""
        return self.kind == "tun" and self.has_carrier


def find_link(name: str) -> Link | None:
    """Return the network device with this name, or None. Raises OSError."""
    return _query_link(0, pack_attr(_IFLA_IFNAME, pack_str(name)))


def find_link_by_index(index: int) -> Link | None:
    """Return the network device with this interface index, or None. Raises OSError."""
    return _query_link(index)


def _query_link(index: int, selector: bytes = b"") -> Link | None:
    try:
        [body] = exchange(_RTM_GETLINK, Flags.ACK, _LINK.pack(0, 0, index, 0, 0) + selector)
        return _parse_link(body)
    except OSError as error:
        if error.errno == errno.ENODEV:
            return None
        raise


def list_links() -> list[Link]:
    """Return all network devices in this namespace. Raises OSError."""
    query = _LINK.pack(*[0] * 5) + pack_attr(_IFLA_EXT_MASK, pack_u32(_SKIP_STATS))
    return [_parse_link(body) for body in exchange(_RTM_GETLINK, Flags.DUMP, query)]


def create_bridge(name: str, mac: bytes, mtu: int) -> None:
    """Create a Linux bridge without STP or multicast snooping. Raises OSError.

    Setting the MAC address at creation pins it; otherwise it would follow the ports. STP has no
    counterpart and would delay each port by 30 s. Once snooping sees a querier, it withholds
    multicast, including neighbour discovery and mDNS, from ports whose reports it missed.
    """
    options = pack_attr(_IFLA_BR_STP_STATE, pack_u32(0)) + pack_attr(_IFLA_BR_MCAST_SNOOPING, b"\0")
    info = pack_attr(_IFLA_INFO_KIND, b"bridge") + pack_attr(_IFLA_INFO_DATA, options)
    exchange(
        _RTM_NEWLINK,
        Flags.CREATE_EXCL,
        _LINK.pack(0, 0, 0, 0, 0)
        + pack_attr(_IFLA_IFNAME, pack_str(name))
        + pack_attr(_IFLA_ADDRESS, mac)
        + pack_attr(_IFLA_MTU, pack_u32(mtu))
        + pack_attr(_IFLA_LINKINFO, info),
    )


def set_bridge_netfilter(index: int, versions: Iterable[int], *, is_enabled: bool) -> None:
    """Set a bridge's options nf_call_iptables (4) and nf_call_ip6tables (6). Raises OSError."""
    options = b"".join(pack_attr(_IFLA_BR_NF_CALL[v], bytes((is_enabled,))) for v in versions)
    info = pack_attr(_IFLA_INFO_KIND, b"bridge") + pack_attr(_IFLA_INFO_DATA, options)
    exchange(
        _RTM_NEWLINK, Flags.ACK, _LINK.pack(0, 0, index, 0, 0) + pack_attr(_IFLA_LINKINFO, info)
    )


def create_veth_pair(name: str, other: str, namespace: int | None = None) -> None:
    """Create a veth pair of a future bridge port and ``other``, both down. Raises OSError.

    ``other`` is placed in the network namespace with the descriptor ``namespace``, if passed.
    """
    header = _LINK.pack(0, 0, 0, 0, 0)
    peer = header + pack_attr(_IFLA_IFNAME, pack_str(other))
    if namespace is not None:
        peer += pack_attr(_IFLA_NET_NS_FD, pack_u32(namespace))
    info = pack_attr(_IFLA_INFO_KIND, VETH.encode())
    info += pack_attr(_IFLA_INFO_DATA, pack_attr(_VETH_INFO_PEER, peer))
    attrs = pack_attr(_IFLA_IFNAME, pack_str(name)) + pack_attr(_IFLA_ADDRESS, generate_port_mac())
    exchange(_RTM_NEWLINK, Flags.CREATE_EXCL, header + attrs + pack_attr(_IFLA_LINKINFO, info))


class Traffic(Value):
    """A device's kernel traffic counters. A GSO or GRO super-frame counts as one packet."""

    packets_received: int
    packets_sent: int
    bytes_received: int
    bytes_sent: int


def read_traffic(names: Collection[str]) -> list[Traffic]:
    """Read the traffic counters of the named devices. Raises OSError, ENODEV if one is missing.

    Reads /proc, because netlink blocks while another process changes any device.
    """
    found = []
    for line in _TRAFFIC_FILE.read_text(encoding="ascii", errors="replace").splitlines():
        name, _, numbers = line.partition(":")
        if name.strip() in names:
            received_bytes, received, *_, sent_bytes, sent = map(int, numbers.split()[:10])
            found.append(Traffic(received, sent, received_bytes, sent_bytes))
    if len(found) != len(names):
        raise OSError(errno.ENODEV, "a network device no longer exists")
    return found


def create_vxlan(name: str, *, vni: int, port: int, ipv6: bool) -> None:
    """Create a non-learning VXLAN device (RFC 7348) that listens on UDP ``port``.

    The device serves either IPv4 or IPv6 peers, and does not fragment outer packets. Raises
    OSError, with EEXIST if another device has the same port and VNI.
    """
    data = (
        pack_attr(_IFLA_VXLAN_ID, pack_u32(vni))
        + pack_attr(_IFLA_VXLAN_PORT, port.to_bytes(2, "big"))
        + pack_attr(_IFLA_VXLAN_DF, bytes((_VXLAN_DF_SET,)))
        # NAT cannot update a checksum inside ESP. IPv6 keeps its checksum (RFC 8200 section 8.1).
        + pack_attr(_IFLA_VXLAN_UDP_CSUM, b"\0")
        + (pack_attr(_IFLA_VXLAN_LOCAL6, bytes(16)) if ipv6 else b"")
    )
    _create_vxlan(name, data)


def set_vxlan_source(index: int, source: str) -> None:
    """Set a VXLAN device's source address; a wildcard leaves it to the route. Raises OSError."""
    kind = _IFLA_VXLAN_LOCAL6 if ":" in source else _IFLA_VXLAN_LOCAL
    data = pack_attr(_IFLA_INFO_DATA, pack_attr(kind, ipaddress.ip_address(source).packed))
    info = pack_attr(_IFLA_LINKINFO, pack_attr(_IFLA_INFO_KIND, b"vxlan") + data)
    exchange(_RTM_NEWLINK, Flags.ACK, _LINK.pack(0, 0, index, 0, 0) + info)


def create_metadata_vxlan(name: str, port: int) -> None:
    """Create a collect-metadata VXLAN device. Raises OSError, EEXIST if ``port`` is taken."""
    data = pack_attr(_IFLA_VXLAN_COLLECT_METADATA, b"\x01")
    data += pack_attr(_IFLA_VXLAN_PORT, port.to_bytes(2, "big"))
    _create_vxlan(name, data)


def _create_vxlan(name: str, data: bytes) -> None:
    """Create a non-learning VXLAN device that sends from privileged source ports."""
    data += pack_attr(_IFLA_VXLAN_LEARNING, b"\0")
    source_ports = struct.pack(">HH", _MIN_TUNNEL_PORT, MIN_UNPRIVILEGED_PORT)
    data += pack_attr(_IFLA_VXLAN_PORT_RANGE, source_ports)
    info = pack_attr(_IFLA_INFO_KIND, b"vxlan") + pack_attr(_IFLA_INFO_DATA, data)
    attrs = pack_attr(_IFLA_IFNAME, pack_str(name)) + pack_attr(_IFLA_LINKINFO, info)
    exchange(_RTM_NEWLINK, Flags.CREATE_EXCL, _LINK.pack(0, 0, 0, 0, 0) + attrs)


def build_aux_name(tap: str, suffix: str) -> str:
    """Return the name, unique to ``tap``, of an auxiliary device that its node creates."""
    name = f"{tap}-{suffix}"
    if len(name) > MAX_NAME_BYTES:
        number = zlib.crc32(tap.encode()) & 0xFFFF
        name = f"{tap[: MAX_NAME_BYTES - len(suffix) - 5]}{number:04x}-{suffix}"
    return name


def is_aux_name(name: str, tap: str) -> bool:
    """Return True if `build_aux_name` derives ``name`` from ``tap``."""
    return name == build_aux_name(tap, name.rpartition("-")[2])


def generate_port_mac(*, is_tap: bool = False) -> bytes:
    """Generate a random, very high MAC address for a bridge port.

    A bridge without a configured MAC address uses the lowest of its ports', which must not change
    as the node's ports come and go. The TAP device lives longest, so it gets a lower address than
    the node's other ports.
    """
    random = os.urandom(3)
    first = random[0] & 0x7F if is_tap else random[0] | 0x80
    return _PORT_MAC_PREFIX + bytes((first,)) + random[1:]


def is_port_mac(mac: bytes) -> bool:
    return mac.startswith(_PORT_MAC_PREFIX)


def set_bridge_port(
    index: int, *, isolated: bool, learning: bool = True, flood: bool = True
) -> None:
    """Set the isolation, learning and flooding flags of a bridge port. Raises OSError."""
    options = {
        _IFLA_BRPORT_ISOLATED: isolated,
        _IFLA_BRPORT_LEARNING: learning,
        _IFLA_BRPORT_UNICAST_FLOOD: flood,
        _IFLA_BRPORT_MCAST_FLOOD: flood,
        _IFLA_BRPORT_BCAST_FLOOD: flood,
    }
    _set_port_flags(index, options)


def set_multicast_router(index: int) -> None:
    """Make a snooping bridge send all multicast traffic and reports to a port. Raises OSError."""
    _set_port_options(index, pack_attr(_IFLA_BRPORT_MULTICAST_ROUTER, bytes((_MDB_RTR_TYPE_PERM,))))


def enable_hairpin(index: int) -> None:
    """Let a bridge send frames back through the port on which they arrived. Raises OSError."""
    _set_port_flags(index, {_IFLA_BRPORT_MODE: True})


def disable_hairpin(index: int) -> None:
    """Undo `enable_hairpin`. Raises OSError."""
    _set_port_flags(index, {_IFLA_BRPORT_MODE: False})


def set_group_fwd_mask(index: int, mask: int) -> None:
    """Make a bridge port forward 01:80:c2:00:00:0N if bit N of ``mask`` is set. Raises OSError."""
    _set_port_options(index, pack_attr(_IFLA_BRPORT_GROUP_FWD_MASK, struct.pack("=H", mask)))


def _set_port_flags(index: int, flags: dict[int, bool]) -> None:
    _set_port_options(index, b"".join(pack_attr(kind, bytes((on,))) for kind, on in flags.items()))


def _set_port_options(index: int, data: bytes) -> None:
    change = pack_attr(_IFLA_PROTINFO | NLA_F_NESTED, data)
    exchange(_RTM_SETLINK, Flags.ACK, _LINK.pack(socket.AF_BRIDGE, 0, index, 0, 0) + change)


def set_link(
    index: int,
    *,
    up: bool | None = None,
    mac: bytes | None = None,
    mtu: int | None = None,
    alias: str | None = None,
    master: int | None = None,
    gso_max_bytes: int | None = None,
) -> None:
    """Change a device's attributes, leaving those passed as None unchanged. Raises OSError."""
    changes = b""
    if mac is not None:
        changes += pack_attr(_IFLA_ADDRESS, mac)
    if mtu is not None:
        changes += pack_attr(_IFLA_MTU, pack_u32(mtu))
    if alias is not None:
        changes += pack_attr(_IFLA_IFALIAS, pack_str(alias))
    if master is not None:
        changes += pack_attr(_IFLA_MASTER, pack_u32(master))
    if gso_max_bytes is not None:
        changes += pack_attr(_IFLA_GSO_MAX_SIZE, pack_u32(gso_max_bytes))
    flags, mask = (_IFF_UP if up else 0), (0 if up is None else _IFF_UP)
    exchange(_RTM_SETLINK, Flags.ACK, _LINK.pack(0, 0, index, flags, mask) + changes)


def set_dormant(index: int, *, is_dormant: bool) -> None:
    """Keep a device from becoming operational, as 802.1X does, or release it. Raises OSError.

    A bridge disables a dormant port, and the mode survives changes of the carrier and of the
    administrative state (networking/operstates.rst in Linux's documentation).
    """
    state = _IF_OPER_DORMANT if is_dormant else _IF_OPER_UP
    # The kernel would apply the state first, and a carrier change in between would undo it.
    for kind, value in ((_IFLA_LINKMODE, is_dormant), (_IFLA_OPERSTATE, state)):
        attribute = pack_attr(kind, bytes((value,)))
        exchange(_RTM_SETLINK, Flags.ACK, _LINK.pack(0, 0, index, 0, 0) + attribute)


def disable_link_local(index: int) -> None:
    """Give a device no IPv6 link-local address when it next comes up. Raises OSError."""
    mode = pack_attr(_IFLA_INET6_ADDR_GEN_MODE, bytes((_IN6_ADDR_GEN_MODE_NONE,)))
    change = pack_attr(_IFLA_AF_SPEC, pack_attr(socket.AF_INET6, mode))
    try:
        exchange(_RTM_SETLINK, Flags.ACK, _LINK.pack(0, 0, index, 0, 0) + change)
    except OSError as error:
        if error.errno not in (errno.EAFNOSUPPORT, errno.EINVAL):
            raise


def disable_accept_ra(name: str) -> bool:
    """Make a device ignore IPv6 router advertisements; return False on failure."""
    return set_device_sysctl(name, "ipv6", "accept_ra", 0)


def set_device_sysctl(name: str, family: str, option: str, value: int) -> bool:
    """Set the sysctl ``net.FAMILY.conf.NAME.OPTION``; return False on failure."""
    try:
        Path(f"/proc/sys/net/{family}/conf/{name}/{option}").write_text(f"{value}\n", "ascii")
    except FileNotFoundError:
        pass  # IPv6 is disabled.
    except OSError:
        return False
    return True


def has_ipv6(name: str) -> bool:
    """Return True if IPv6 is enabled on the device."""
    try:
        return Path(f"/proc/sys/net/ipv6/conf/{name}/disable_ipv6").read_bytes().strip() == b"0"
    except OSError:
        return False


def delete_link(index: int) -> None:
    """Delete a network device if it still exists. Raises OSError."""
    try:
        exchange(_RTM_DELLINK, Flags.ACK, _LINK.pack(0, 0, index, 0, 0))
    except OSError as error:
        if error.errno != errno.ENODEV:
            raise


def parse_link_name(body: bytes) -> str:
    """Return the device name in an rtnetlink link message, or "" if it has none."""
    return parse_str(dict(parse_attrs(body[_LINK.size :])).get(_IFLA_IFNAME, b""))


def parse_link_index(body: bytes) -> int:
    """Return the interface index in an rtnetlink link message."""
    return int(_LINK.unpack_from(body)[2])


def is_isolated_port_message(body: bytes) -> bool:
    """Return True if an rtnetlink message describes an isolated bridge port."""
    port = dict(parse_attrs(body[_LINK.size :])).get(_IFLA_PROTINFO, b"")
    return _LINK.unpack_from(body)[0] == socket.AF_BRIDGE and _is_isolated(port)


def is_bridge_feature_change(body: bytes) -> bool:
    """Return True if a link message only reports that a bridge has recomputed its offloads."""
    event = dict(parse_attrs(body[_LINK.size :])).get(_IFLA_EVENT, b"")
    return parse_u32(event) == _IFLA_EVENT_FEATURES and _parse_link(body).kind == "bridge"


def parse_link_message(body: bytes) -> Link | None:
    """Parse the device in an rtnetlink link message; return None for a bridge port message."""
    if len(body) < _LINK.size or _LINK.unpack_from(body)[0] != socket.AF_UNSPEC:
        return None
    return _parse_link(body)


def _parse_link(body: bytes) -> Link:
    _family, _type, index, flags, _change = _LINK.unpack_from(body)
    values = dict(parse_attrs(body[_LINK.size :]))
    info = dict(parse_attrs(values.get(_IFLA_LINKINFO, b"")))
    kind = parse_str(info.get(_IFLA_INFO_KIND, b""))
    # An interface index from another network namespace is meaningless here.
    has_lower = kind != VETH and _IFLA_LINK_NETNSID not in values
    lower = parse_u32(values.get(_IFLA_LINK, b"")) if has_lower else 0
    bridge = dict(parse_attrs(info.get(_IFLA_INFO_DATA, b""))) if kind == "bridge" else {}
    is_port = parse_str(info.get(_IFLA_INFO_SLAVE_KIND, b"")) == "bridge"
    port = dict(parse_attrs(info.get(_IFLA_INFO_SLAVE_DATA, b""))) if is_port else {}
    return Link(
        index,
        parse_str(values.get(_IFLA_IFNAME, b"")),
        kind,
        values.get(_IFLA_ADDRESS, b""),
        parse_u32(values.get(_IFLA_MTU, b"")),
        parse_u32(values.get(_IFLA_MASTER, b"")),
        parse_str(values.get(_IFLA_IFALIAS, b"")),
        bool(flags & _IFF_UP),
        _is_isolated(info.get(_IFLA_INFO_SLAVE_DATA, b"")),
        lower if lower != index else 0,
        values.get(_IFLA_CARRIER) != b"\0",
        bool(flags & _IFF_LOOPBACK),
        bool(flags & _IFF_RUNNING),
        parse_u32(values.get(_IFLA_LINK, b"")) if kind == VETH else 0,
        any(port.get(_IFLA_BRPORT_MODE, b"")),
        frozenset(v for v, option in _IFLA_BR_NF_CALL.items() if any(bridge.get(option, b""))),
        int.from_bytes(port.get(_IFLA_BRPORT_GROUP_FWD_MASK, b""), sys.byteorder),
        parse_u32(values[_IFLA_LINK_NETNSID])
        if kind == VETH and _IFLA_LINK_NETNSID in values
        else None,
        any(values.get(_IFLA_LINKMODE, b"")),
    )


def _is_isolated(port: bytes) -> bool:
    return any(dict(parse_attrs(port)).get(_IFLA_BRPORT_ISOLATED, b""))
