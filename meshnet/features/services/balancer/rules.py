"""The chains of the balancer's table, and the format of its elements. Sans-IO.

The skeleton depends only on the host's networks. Services and backends are elements, so a change is
one netlink transaction. A *frontend* is an address, a protocol and a port on which a service
accepts connections. A verdict map leads from it to the chain that draws one of its *slots*, and a
second map from the frontend and the slot to a backend.
"""

from __future__ import annotations

import struct
from collections.abc import Collection, Iterator, Mapping
from ipaddress import IPv4Address
from typing import NamedTuple

from meshnet.features.services.model import Protocol
from meshnet.ids import Address, Network
from meshnet.linux.firewall.incremental.model import SetType
from meshnet.linux.firewall.nftables import TableId
from meshnet.linux.firewall.tables import (
    HALF_CLOSED_TIMEOUT,
    IP_FAMILIES,
    OUTSIDER_DSCP,
    SERVICES,
    build_table_id,
    format_networks,
)

MAX_SLOTS = 64
"""The number of backends to which one host sends a frontend's connections, without affinity."""
AFFINITY_SLOTS = 256
"""The number of buckets into which clients are hashed. Ten backends' shares differ by 20 %."""
MAX_REJECTIONS = 512
"""The size of each dynamic set that counts rejected connections, by client and frontend."""
REJECTION_TIMEOUT_S = 15
"""An element of those sets expires this long after its last packet."""

PROTOCOLS: dict[Protocol, int] = {"tcp": 6, "udp": 17}
PORT = struct.Struct(">B3xH2x")
"""A protocol and a port. A frontend's key is its address, if it has one, followed by this."""
SLOT = struct.Struct("=I")
"""A slot's number, which follows the frontend's key."""
TARGET_PORT = struct.Struct(">H2x")
"""A backend's port, which follows its address."""

# The suffix of the maps and chains, by the size of a frontend's address. Only a port that is
# published on all addresses has none.
_SUFFIXES = {4: "4", 16: "6", 0: "_any"}
_L4 = "meta l4proto . th dport"
_OMITTED = "\0"
_PORT_TYPES = ("inet_proto", "inet_service")


class _Family(NamedTuple):
    """The frontends that share a pair of maps: their backends' IP version, and their key."""

    version: int
    key: str
    types: tuple[str, ...]


_FAMILIES = {
    "4": _Family(4, f"ip daddr . {_L4}", ("ipv4_addr", *_PORT_TYPES)),
    "6": _Family(6, f"ip6 daddr . {_L4}", ("ipv6_addr", *_PORT_TYPES)),
    "_any": _Family(4, _L4, _PORT_TYPES),
}
BACKEND_MAPS = tuple(f"backends{suffix}" for suffix in _FAMILIES)
RESERVED_SETS = "reserved4", "reserved_any", "reserved_any6"


def _iter_sets() -> Iterator[tuple[str, SetType]]:
    for suffix, (version, _, types) in _FAMILIES.items():
        data = f"ipv{version}_addr", "inet_service"
        yield f"served{suffix}", SetType(types)
        yield f"frontends{suffix}", SetType(types, is_verdict_map=True)
        yield f"backends{suffix}", SetType((*types, "integer"), data=data)
    for version in IP_FAMILIES:
        address = f"ipv{version}_addr"
        yield f"vips{version}", SetType((address,))
        yield f"retired{version}", SetType((address,))
        yield f"itself{version}", SetType((address, address))
    for name in ("hosts", "published_backends", "remote_published", "via_host"):
        yield name, SetType(("ipv4_addr",))
    yield "taken", SetType(_PORT_TYPES)
    yield "taken_at", SetType(("ipv4_addr", *_PORT_TYPES))
    for name in RESERVED_SETS:
        yield name, SetType(("ipv4_addr", *_PORT_TYPES) if name == "reserved4" else _PORT_TYPES)


SETS = dict(_iter_sets())
"""The table's sets. Besides the maps, they are:

- ``served``: the frontends that have a backend, as Linux 6.1 cannot use a map as a set;
- ``retired``: the VIPs of recently removed services;
- ``itself``: each local backend's address, twice;
- ``hosts``: the overlay addresses of the other hosts that publish ports;
- ``remote_published``: the current and recent backends of published ports on other hosts;
- ``via_host``: the local backends whose default gateway is this host;
- ``taken``: the published ports that something else on this host uses;
- ``taken_at``: the other hosts' taken ports, and those that are taken only on a loopback address;
- ``reserved4``, ``reserved_any``: the ports that this host publishes on one address, or on all;
- ``reserved_any6``: those of the latter that no earlier socket uses over IPv6.
"""

# A transaction is not atomic for a packet in flight. The packet may draw a slot by the old number
# of backends and look it up in the new map, or miss an element that is being replaced. It then
# returns from the jump and draws again, and finally takes slot 0, which every frontend has.
_BALANCE = """
chain draw{suffix} {{
  {key} vmap @frontends{suffix}
}}
chain balance{suffix} {{
  jump draw{suffix}
  jump draw{suffix}
  goto pick{suffix}_1
}}
"""
_PICK = """
chain {name} {{
  meta l4proto {{ tcp, udp }} dnat {ip} to {key} . {slot} map @backends{suffix}
}}
"""
# The rule adds each element's counter, because Linux 5.10 would ignore one that the set declares.
_COUNTING = f"flags dynamic, timeout; timeout {REJECTION_TIMEOUT_S}s; size {MAX_REJECTIONS};"
# The host answers pings for the VIPs.
_TO_VIP = """
chain to_vip{v} {{
  {icmp} type echo-request dnat {ip} to {own}
  goto balance{v}
}}
"""
# A line with {ip} or {v} is repeated for each IP version. The NAT chains precede those of Docker,
# kube-proxy and the containers' own published ports.
#
# A frame from the mesh cannot be bridged back into it, so the client's host also translates the
# published ports of the other hosts' overlay addresses.
#
# A published port is refused while it has no backend, and over IPv6, as a later socket or a
# container's mapping would otherwise receive its clients.
#
# What still has a VIP after NAT has no backend. If its frontend has one by then, the packet has
# crossed a transaction, and its retransmission will succeed. A client outside the overlay is
# refused only after the isolation rules have admitted it. The rejections are counted here, because
# br_netfilter sends the reset directly to the client's port, where no packet socket on the bridge
# sees it. If the set is full, only the counting rule fails.
#
# Only the connections that predate a retired VIP are reset, as a container may have it by now.
#
# A backend must reply through this host's conntrack entry. It does so for a client on the bridge or
# on this host, whose packets have no input interface, and if this host is its gateway. The chain
# follows kube-proxy's, which must first clear its packet mark.
#
# A masqueraded client of a published port must not pass a remote backend's policy as this host. A
# filter chain marks its packets, because a NAT chain does not see a retransmitted SYN.
_SKELETON = """
set rejected{v} {{ typeof {ip} saddr . {ip} daddr . {l4}; {counting} }}
chain to_host {{
  ip daddr . meta l4proto . th dport @taken_at return
  jump balance4
  goto balance_any
}}
chain closed_port {{
  meta l4proto tcp reject with tcp reset
  reject
}}
chain to_this_host {{
  meta l4proto . th dport @taken return
  jump to_host
  ip daddr . meta l4proto . th dport @taken_at return
  ip daddr . meta l4proto . th dport @reserved4 goto closed_port
  meta l4proto . th dport @reserved_any goto closed_port
}}
chain translate {{
  {ip} daddr @vips{v} goto to_vip{v}
  ip daddr @hosts goto to_host
  meta nfproto ipv6 {l4} @reserved_any6 fib daddr type local goto closed_port  # else: continue
}}
chain nat_prerouting {{
  type nat hook prerouting priority -110;
  jump translate
  ip daddr != 127.0.0.0/8 fib daddr type local goto to_this_host  # else: continue
}}
chain nat_output {{
  type nat hook output priority -110;
  jump translate
  meta nfproto ipv4 fib daddr type local goto to_this_host  # else: continue
}}
counter unbalanced {{ }}
chain refuse {{
  ct state invalid counter name unbalanced drop
  {ip} daddr . meta l4proto . th dport @served{v} counter name unbalanced drop
  meta l4proto {{ tcp, udp }} update @rejected{v} {{ {ip} saddr . {ip} daddr . {l4} counter }}
  meta l4proto tcp reject with tcp reset
  meta l4proto udp reject
}}
chain untranslated {{
  {ip} daddr @vips{v} goto refuse
  tcp flags & syn == 0 ct state new {ip} daddr @retired{v} reject with tcp reset
}}
chain prerouting {{
  type filter hook prerouting priority -90;
  ct state invalid,new iifname "{interface}" goto untranslated
}}
chain forward {{
  type filter hook forward priority filter - 5;
  ct state invalid,new iifname != "{interface}" goto untranslated
}}
chain output {{
  type filter hook output priority -90;
  ct state invalid,new goto untranslated
}}
chain translated {{
  {ip} saddr . {ip} daddr @itself{v} masquerade
  meta iif 0 {ip} saddr {overlay} accept
  ip saddr != 127.0.0.0/8 ip daddr @via_host accept
  ct original {ip} daddr @vips{v} masquerade
  ip daddr @published_backends masquerade
}}
chain mark_outsider {{
  ct original ip daddr @vips4 accept
  meta iif 0 {ip} saddr {overlay} accept
  fib saddr type != local ip dscp set {dscp}  # else: ip dscp set {dscp}
}}
chain postrouting {{
  type nat hook postrouting priority srcnat + 5;
  ct status dnat oifname "{interface}" goto translated
}}
"""
MARKING_CHAIN = (
    "before_masquerading",
    "type filter hook postrouting priority srcnat - 5",
    ("ct status dnat ct direction original ip daddr @remote_published goto mark_outsider",),
)
"""The name, hook and rules of a base chain that is added with the first ``remote_published``."""


def get_table_id(interface: str) -> TableId:
    """Return the identity of the balancer's table for an overlay interface."""
    return build_table_id("inet", SERVICES, interface)


def list_timeout_ids(interface: str) -> list[TableId]:
    """Return the identities of the tables that `build_timeout_skeleton` fills."""
    return [build_table_id(family, SERVICES, interface) for family in IP_FAMILIES.values()]


def build_timeout_skeleton(interface: str) -> str:
    """Build the chain that extends the timeout of half-closed connections to a backend."""
    matches = f'ct status dnat oifname "{interface}" goto extend_timeout'
    return HALF_CLOSED_TIMEOUT.format(matches=matches)


def get_suffix(address: bytes) -> str:
    """Return the suffix of the sets for a packed address, which is empty for "any address"."""
    return _SUFFIXES[len(address)]


def get_chain(suffix: str, slots: int) -> str:
    """Return the name of the chain that draws one of this number of slots."""
    return f"pick{suffix}_{slots}"


def build_skeleton(
    interface: str,
    own: Collection[Address],
    overlay: Collection[Network],
    *,
    publishes: bool = True,
) -> str:
    """Build the chains for a host that has the ``own`` addresses on the ``overlay`` networks.

    Only a host that ``publishes`` ports marks packets, which a user namespace does not permit.
    """
    versions = []
    for version, ip in IP_FAMILIES.items():
        networks = [each for each in overlay if each.version == version]
        versions.append(
            {
                "v": version,
                "ip": ip,
                "icmp": "icmp" if version == 4 else "icmpv6",
                "interface": interface,
                "l4": _L4,
                "counting": _COUNTING,
                "dscp": OUTSIDER_DSCP if publishes else _OMITTED,
                "own": next((each for each in own if each.version == version), _OMITTED),
                "overlay": format_networks(networks) if networks else _OMITTED,
            }
        )
    lines = [_TO_VIP.format(**each) for each in versions]
    for line in _SKELETON.splitlines(keepends=True):
        lines += dict.fromkeys(line.format(**each) for each in versions)
    text = "".join((*_iter_balancing_chains(), *lines))
    return "".join(line for line in text.splitlines(keepends=True) if _OMITTED not in line)


def build_reservation(
    interface: str, reserved: Mapping[str, Collection[bytes]], excepted: Collection[bytes]
) -> str:
    """Build a table that only refuses the clients of the ``reserved`` ports, or "" without any.

    ``reserved`` has the keys of `RESERVED_SETS`, and ``excepted`` those of loopback addresses.
    """

    def match(key: bytes) -> str:
        protocol, port = PORT.unpack(key[-PORT.size :])
        address = f"ip daddr {IPv4Address(key[:4])} " if key[: -PORT.size] else ""
        return f"{address}meta l4proto {protocol} th dport {port}"

    refusals = [
        f"meta nfproto ipv{6 if name.endswith('6') else 4} {match(key)} ct state new goto closed"
        for name, keys in reserved.items()
        for key in keys
    ]
    if not refusals:
        return ""
    lines = [
        f"table inet {get_table_id(interface).name} {{",
        "chain closed { meta l4proto tcp reject with tcp reset; reject; }",
        "chain input { type filter hook input priority filter - 5;",
        *(f"{match(key)} accept" for key in excepted),
        *refusals,
    ]
    return "\n".join([*lines, "}", "}", ""])


def _iter_balancing_chains() -> Iterator[str]:
    for suffix, (version, key, _) in _FAMILIES.items():
        ip = IP_FAMILIES[version]
        slots = {count: f"numgen random mod {count}" for count in range(1, MAX_SLOTS + 1)}
        # With a fixed seed, all hosts and all runs hash a client to the same slot.
        slots[AFFINITY_SLOTS] = f"jhash {ip} saddr mod {AFFINITY_SLOTS} seed 0x6d"
        for count, slot in slots.items():
            name = get_chain(suffix, count)
            yield _PICK.format(name=name, ip=ip, key=key, slot=slot, suffix=suffix)
        yield _BALANCE.format(key=key, suffix=suffix)
