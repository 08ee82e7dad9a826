"""The address bindings: stateless rules that tie an IP address to its host's MAC addresses.

The switch accepts a pinned MAC address only from its host, so together they tie the IP address to
that host's key. The rules precede conntrack and routing, and so cover established and routed
traffic too. docs/internals/policy.md has the whole argument.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator
from itertools import count

from meshnet.features.policy.engine import guards
from meshnet.features.policy.engine.address_sets import VERSIONS
from meshnet.features.policy.engine.guards import Element
from meshnet.features.policy.engine.index import AnySelector, WorkloadIndex
from meshnet.features.policy.engine.rules import LOG_OPTIONS, build_drop_chains, get_drop_name
from meshnet.features.policy.model import Workload
from meshnet.linux.firewall.incremental.model import SetType, TableModel
from meshnet.linux.firewall.tables import IP_FAMILIES, POLICY, build_table_id, pack_ifname
from meshnet.wire.packets import MAC_BYTES, PROBE_MAC

DROP_REASONS = ("impersonated", "diverted")
"""Why the rules drop a frame: for its sender's address, or for its receiver's."""
COUNTERS = IMPERSONATED, DIVERTED = tuple(map(get_drop_name, DROP_REASONS))
"""With an IP version, each also names the set that logs the mismatched MAC and IP addresses."""

_PADDING = bytes(2)
"""Follows a MAC address in a concatenation."""
# The target and the options of neighbour discovery have no names before nftables 1.0.9, so the
# sets `nd_*` repeat others with raw types.
_SETS = {
    "hosts": SetType(("ether_addr",), data=("mark",)),
    "routers": SetType(("ether_addr",)),
    "nd_bound": SetType(("raw128",)),
    "nd_pairs": SetType(("raw128", "raw48")),
    "nd_routers": SetType(("raw48",)),
} | {
    name: SetType(key)
    for version in IP_FAMILIES
    for address in [f"ipv{version}_addr"]
    for name, key in {
        f"bound{version}": (address,),
        f"pairs{version}": (address, "ether_addr"),
        f"host_addresses{version}": ("mark", address),
    }.items()
}

# A host routes its containers' packets with its own MAC address, and NAT on the bridge gives their
# frames its IP address. Any MAC address of a host may therefore send from any of its IP addresses.
# The packet mark carries the host's number between two lookups, which keeps the sets linear.
#
# `meta protocol` sees past one VLAN tag, unlike `ether type`.
_IP_CHAINS = """
set {impersonated}{v} {{ typeof ether saddr . {ip} saddr; {log_options} }}
set {diverted}{v} {{ typeof ether daddr . {ip} daddr; {log_options} }}
chain from_bound{v} {{
  meta protocol {ip} {ip} saddr . ether saddr @pairs{v} accept
  ether saddr @routers accept
  meta protocol {ip} meta mark set ether saddr map @hosts meta mark . {ip} saddr @host_addresses{v} meta mark set 0 accept
  meta protocol {ip} update @{impersonated}{v} {{ ether saddr . {ip} saddr counter }}
  goto {impersonated}
}}
chain to_bound{v} {{
  meta protocol {ip} {ip} daddr . ether daddr @pairs{v} accept
  ether daddr @routers accept
  meta protocol {ip} update @{diverted}{v} {{ ether daddr . {ip} daddr counter }}
  goto {diverted}
}}
"""  # noqa: E501  # An nftables rule is one line.
# ARP and neighbour discovery are judged by what they claim, because the node's own proxy sends them
# on behalf of others, and because any member can forge the source of a broadcast in a large mesh.
# For the same reason, a broadcast must not have a bound destination. Linux obeys the first option
# of each type (ndisc_parse_options), and a router solicitation's option also updates its cache.
#
# A VRRP router advertises from its own IP address and the virtual MAC address (RFC 9568 section
# 7.2), over IPv4 optionally with AH. The source of multicast is outside the guarantee.
#
# Linux strips any number of tags with VLAN 0, behind which the rules would not see the packet.
_CHAINS = f"""
{build_drop_chains(DROP_REASONS)}
chain arp_claim {{
  meta protocol arp arp saddr ip . arp saddr ether @pairs4 accept
  meta protocol arp ether saddr @routers arp saddr ether @routers accept
  meta protocol arp update @{IMPERSONATED}4 {{ ether saddr . arp saddr ip counter }}
  goto {IMPERSONATED}
}}
chain advertisement {{
  meta protocol ip6 ip6 length 24 @th,64,128 . @ll,48,48 @nd_pairs accept
  meta protocol ip6 ip6 length 24 ether saddr @routers accept
  @th,192,16 0x0201 @th,64,128 . @th,208,48 @nd_pairs accept
  ether saddr @routers @th,192,16 0x0201 @th,208,48 @nd_routers accept
  goto {IMPERSONATED}
}}
chain solicitation {{
  @th,192,16 0x0101 @nh,64,128 . @th,208,48 @nd_pairs accept
  ether saddr @routers @th,192,16 0x0101 @th,208,48 @nd_routers accept
  meta protocol ip6 update @{IMPERSONATED}6 {{ ether saddr . ip6 saddr counter }}
  goto {IMPERSONATED}
}}
chain from_overlay4 {{
  meta protocol ip ip saddr != @bound4 accept
  meta protocol ip ip daddr 224.0.0.18 ip protocol {{ 51, 112 }} accept
  meta protocol ip meta pkttype broadcast ip daddr @bound4 goto {IMPERSONATED}
  goto from_bound4
}}
chain from_overlay6 {{
  meta protocol ip6 icmpv6 type nd-neighbor-advert @th,64,128 @nd_bound goto advertisement
  meta protocol ip6 ip6 saddr != @bound6 accept
  meta protocol ip6 ip6 daddr ff02::12 ip6 nexthdr 112 accept
  meta protocol ip6 icmpv6 type nd-neighbor-solicit ip6 length != 24 goto solicitation
  meta protocol ip6 icmpv6 type nd-router-solicit goto {IMPERSONATED}
  goto from_bound6
}}
chain double_tagged {{
  @ll,112,16 & 0xfff == 0 goto {IMPERSONATED}
  @nh,0,16 & 0xfff == 0 goto {IMPERSONATED}
}}
chain from_overlay {{
  ether saddr {PROBE_MAC.hex(":")} goto from_probe
  meta protocol ip goto from_overlay4
  meta protocol ip6 goto from_overlay6
  meta protocol arp arp saddr ip @bound4 goto arp_claim
  meta protocol {{ 0x8100, 0x88a8 }} goto double_tagged
}}
chain to_overlay {{
  meta protocol ip ip daddr @bound4 goto to_bound4
  meta protocol ip6 ip6 daddr @bound6 goto to_bound6
}}
""" + "".join(
    _IP_CHAINS.format(
        ip=ip, v=version, impersonated=IMPERSONATED, diverted=DIVERTED, log_options=LOG_OPTIONS
    )
    for version, ip in IP_FAMILIES.items()
)
_BRIDGE_SKELETON = _CHAINS + guards.build_skeleton(
    from_tunnel="meta protocol ip ip saddr . ether saddr @pairs4",
    to_tunnel="meta protocol ip ip daddr . ether daddr @pairs4",
)
# The node's probes pose as containers. It writes them to its TAP device, on which its switch passes
# no peer's frame from that address. A fast path's device bypasses the switch.
_PROBE_CHAIN = f"""
chain from_probe {{{{
  iifname "{{tap}}" meta l4proto {{{{ tcp, udp }}}} accept
  goto {IMPERSONATED}
}}}}
"""
# The egress hook needs Linux 5.16. Without it, only the rules for ARP and ND prevent a diversion.
_DEVICE_CHAIN = """
chain ingress {{
  type filter hook ingress device "{device}" priority -300;
  goto from_overlay
}}
"""


def parse_mismatch(element: bytes) -> tuple[bytes, bytes]:
    """Return the MAC address and the IP address in an element of a log."""
    return element[:MAC_BYTES], element[MAC_BYTES + len(_PADDING) :]


class Bindings:
    """Adds the rules and their elements to the table of the guards, while there are ``devices``.

    An overlay ``interface`` that is no bridge gets ``device_table`` instead.
    """

    def __init__(self, interface: str, guards_table: TableModel, workloads: WorkloadIndex) -> None:
        self.devices: tuple[str, ...] = ()
        """The devices that lead to other hosts, TAP first. They take effect with `compile`."""
        self.device_table = TableModel(build_table_id("netdev", POLICY, interface), {})
        self.table: TableModel | None = None
        """The table that has the rules, if any."""
        self.by_mac: dict[bytes, Workload] = {}
        """A workload for each MAC address, while there are rules."""
        self._interface = interface
        self._guards_table = guards_table
        self._workloads = workloads
        self._ports: tuple[str, ...] = ()
        self._routers: set[bytes] = set()
        self._marks: dict[str, bytes] = {}
        self._numbers = count(1)

    def replace_workload(self, before: Workload | None, after: Workload | None) -> None:
        """Update the elements for a workload that has been added, changed or removed."""
        if self.table is None:
            return
        if before is not None:
            _change(self.table.remove_element, self._list_elements(before))
            self.by_mac.pop(before.mac, None)
        if after is not None:
            _change(self.table.add_element, self._list_elements(after))
            self.by_mac[after.mac] = after

    def compile(self, exempt: Iterable[AnySelector], *, is_enforced: bool) -> None:
        """Update the tables, after the guards' skeleton. The ``exempt`` workloads are routers."""
        if not (self.devices and is_enforced):
            self._stop()
            return
        table = self.table or self._start()
        probe_chain = _PROBE_CHAIN.format(tap=self.devices[0])
        if table is self._guards_table:
            table.skeleton = _BRIDGE_SKELETON + probe_chain
        else:
            table.skeleton = _CHAINS + probe_chain + _DEVICE_CHAIN.format(device=self._interface)
        selected = (each for selector in exempt for each in self._workloads.select(selector))
        routers = {each.mac for each in selected if each.mac}
        _change(table.remove_element, _list_router_elements(self._routers - routers))
        _change(table.add_element, _list_router_elements(routers - self._routers))
        self._routers = routers

    def _start(self) -> TableModel:
        if self.devices == (self._interface,):
            self.table = self.device_table
        else:
            self.table, self._ports = self._guards_table, self.devices
        for name, type_ in _SETS.items():
            self.table.add_set(name, type_)
        _change(self.table.add_element, _list_port_elements(self._ports))
        for workload in self._workloads.workloads.values():
            self.replace_workload(None, workload)
        return self.table

    def _stop(self) -> None:
        if self.table is None:
            return
        for name in _SETS:
            self.table.remove_set(name)
        _change(self.table.remove_element, _list_port_elements(self._ports))
        self.table, self.device_table.skeleton = None, ""
        self._ports, self._routers, self._marks, self.by_mac = (), set(), {}, {}

    def _list_elements(self, workload: Workload) -> Iterator[Element]:
        # A lost address stays bound, so that nobody can use it if no host holds it.
        usable = workload.addresses if workload.mac else ()
        for address in usable + workload.lost:
            yield f"bound{VERSIONS[len(address)]}", address, ""
            if VERSIONS[len(address)] == 6:
                yield "nd_bound", address, ""
        if not workload.mac:
            return
        if workload.peer not in self._marks:
            self._marks[workload.peer] = next(self._numbers).to_bytes(4, sys.byteorder)
        mark = self._marks[workload.peer]
        yield "hosts", workload.mac, mark
        for address in usable:
            version, pair = VERSIONS[len(address)], address + workload.mac + _PADDING
            yield f"pairs{version}", pair, ""
            yield f"host_addresses{version}", mark + address, ""
            if version == 6:
                yield "nd_pairs", pair, ""


def _list_port_elements(ports: Iterable[str]) -> Iterator[Element]:
    for name in map(pack_ifname, ports):
        yield "senders", name, "from_overlay"
        yield "receivers", name, "to_overlay"


def _list_router_elements(macs: Iterable[bytes]) -> Iterator[Element]:
    return ((name, mac, "") for mac in macs for name in ("routers", "nd_routers"))


def _change(apply: Callable[..., None], elements: Iterable[Element]) -> None:
    for element in elements:
        apply(*element)
