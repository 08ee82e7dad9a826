"""Builds the rules for attached containers: egress NAT, published ports and hairpin. Sans-IO.

The chains do not depend on the containers, so attaching one changes only set elements.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from functools import partial
from operator import attrgetter
from typing import NamedTuple

from meshnet.ids import Network
from meshnet.linux.firewall.interfaces import Interfaces
from meshnet.linux.firewall.isolation_rules import ISOLATION, NAT, build_matches
from meshnet.linux.firewall.nftables import TableId
from meshnet.linux.firewall.stale_flows import ADDRESS_BYTES, NatState
from meshnet.linux.firewall.tables import (
    HALF_CLOSED_TIMEOUT,
    IP_FAMILIES,
    OUTSIDER_DSCP,
    Ruleset,
    Set,
    Table,
    build_table_id,
    format_list,
    format_networks,
    is_quotable,
)
from meshnet.linux.links import build_aux_name

# The MSS is clamped because a remote server may never receive the ICMP errors of an uplink with a
# small MTU. `service_rules` fills the chain `keep_source` on a host where br_netfilter makes most
# of `from_near` unnecessary.
_EGRESS = """
chain egress {{
  type nat hook postrouting priority srcnat;
  oifname != "{bridge}" {ip} saddr @masqueraded {ip} saddr != @routed{unless_exempt} masquerade
  ct status dnat {ip} saddr . {ip} daddr @hairpin masquerade
  ct status dnat {ip} daddr @targets jump from_near
}}
chain keep_source {{
}}
chain from_near {{
  jump keep_source
  iifname "{bridge}" masquerade
  fib saddr type local masquerade  # else: continue
}}
chain forward {{
  type filter hook forward priority filter;
  iifname "{bridge}" oifname "{bridge}" accept
  iifname "{bridge}" tcp flags & (syn | rst) == syn tcp option maxseg size set rt mtu
  oifname "{bridge}" tcp flags & (syn | rst) == syn tcp option maxseg size set rt mtu
}}
"""
# NAT skips packets that conntrack considers invalid, such as a FIN after the entry has expired, so
# `no_leak` drops what still has a container's address. The isolation table's `leaving` comes first,
# so that a packet which both would drop counts as outbound.
_NO_LEAK = """
counter no_leak {{ }}
chain leaving {{
}}
chain no_leak {{
  ct direction reply return
  iifname "{bridge}" jump leaving
  {ip} saddr != @routed{unless_exempt} counter name no_leak drop
}}
chain postrouting {{
  type filter hook postrouting priority srcnat + 10;
  oifname != "{bridge}" {ip} saddr @masqueraded jump no_leak
}}
"""
_TRANSLATED = """
  iifname "{bridge}" oifname != "{bridge}" goto extend_timeout
  ct status dnat oifname "{bridge}" goto extend_timeout
"""
# Exclude loopback addresses, because Linux drops external packets to them only after DNAT. IPv6 has
# no route_localnet, so a client of the host's own ::1 is refused, and falls back to 127.0.0.1.
_PUBLISHED = """
chain published {{
  meta l4proto {{ tcp, udp, sctp }} dnat {ip} addr . port to {ip} daddr . meta l4proto . th dport map @on_address
  meta l4proto {{ tcp, udp, sctp }} dnat {ip} addr . port to meta l4proto . th dport map @on_any_address
}}
chain from_network {{
  type nat hook prerouting priority dstnat;
  {ip} daddr != {loopback} fib daddr type local jump published  # else: continue
}}
chain from_host {{
  type nat hook output priority -100;
  {from_host}fib daddr type local jump published  # else: continue
}}
"""  # noqa: E501  # An nftables rule is one line.
# To publish a port on 127.0.0.1, the node and CNI's portmap set route_localnet on the bridge.
# Without these rules, the whole mesh could then reach loopback-only services: CVE-2020-8558.
LOOPBACK_GUARD = """
counter {name} {{ }}
chain prerouting {{
  type filter hook prerouting priority -450;
  ip daddr 127.0.0.0/8 iifname "{bridge}" counter name {name} drop
  ip saddr 127.0.0.0/8 iifname "{bridge}" counter name {name} drop
}}
"""
# br_netfilter bridges a frame that was sent to the host and translated to another container. A
# promiscuous bridge also passes a copy up, still marked as the host's, which the host would route
# to that container again. Ports are listed because `meta ibrname` needs another kernel module.
_DUPLICATES = """
chain duplicates {{
{rules}
}}
chain input {{
  type filter hook input priority filter;
  meta pkttype host ether daddr != {mac} iifname @ports goto duplicates
  meta pkttype host ether daddr != {mac} iifname "{tap}" goto duplicates
  meta pkttype host ether daddr != {mac} iifname "{tunnels}*" goto duplicates
}}
"""
# A port in hairpin mode would also receive its own broadcast and multicast frames.
_REFLECTIONS = """
chain reflections {{
  type filter hook forward priority filter;
  meta pkttype != other meta pkttype {{ broadcast, multicast }} iifname . oifname @{ports} drop
}}
"""
# A container on a subnet that lacks routes for the rest of the range reaches it through its
# runtime's bridge. It replies from its overlay address, and without br_netfilter, conntrack has not
# seen the request. A feature's rules precede those of the isolation chain with the same name.
_DETOURS = """
chain from_outside {{
  meta iifkind "bridge" {not_from_uplink} {ip} saddr @on_subnets accept
}}
"""
_PORT, _NAME = ("inet_proto", "inet_service"), ("ifname",)
LOOPBACK = {4: "127.0.0.0/8", 6: "::1"}

# A destination in the overlay before DNAT is a VIP, whose rules belong to the balancer. The
# operator's own source NAT comes first.
_REMOTE_TARGETS = """
chain mark_remote_targets {{
  type filter hook postrouting priority srcnat - 5;
  ct status dnat ct direction original meta iif != 0 {is_remote} ip dscp set {dscp}
}}
chain remote_targets {{
  type nat hook postrouting priority srcnat + 6;
  ct status dnat {is_remote} masquerade
}}
"""


class Containers(NamedTuple):
    """The host's containers: their packed port names, those in hairpin mode, and their NAT.

    ``without_gateway`` holds the packed address and prefix length of each address whose container
    has its default route elsewhere, and that container's host-local addresses with the same length.
    ``routed`` exempts addresses in ``nat.masqueraded`` from egress NAT (CNI's ``"ipMasq": false``).
    """

    ports: Collection[bytes]
    hairpin_ports: Collection[bytes]
    without_gateway: Collection[tuple[bytes, int]]
    nat: NatState
    routed: Collection[bytes] = ()


def build_container_ruleset(
    containers: Containers, host: Interfaces, unmasqueraded: Sequence[Network] = ()
) -> Ruleset:
    """Build the firewall state for the containers on the host's bridge.

    Their egress to the ``unmasqueraded`` networks keeps its source address.
    """
    if not containers.ports:
        return Ruleset()
    detours = list(_build_detour_tables(host, containers))
    tables = [*_build_bridge_tables(host, containers), *detours]
    for version in IP_FAMILIES:
        if (nat := containers.nat.select(version)).masqueraded:
            bridge = host.overlay.name
            tables += _build_nat_tables(bridge, version, nat, containers.routed, unmasqueraded)
            tables.append(build_timeout_table(bridge, version))
    has_detours = any(table.id.family == "ip" for table in detours)
    return Ruleset(tuple(tables), is_bridging=True, nat=containers.nat, has_detours=has_detours)


def _build_nat_tables(
    bridge: str, version: int, nat: NatState, routed: Collection[bytes], exempt: Sequence[Network]
) -> Iterator[Table]:
    """Yield the NAT table, and its guards, which share the isolation table's base chains."""
    ip, address, size = IP_FAMILIES[version], (f"ipv{version}_addr",), ADDRESS_BYTES[version]
    on_address, on_any_address = {}, {}
    for key, target in nat.published.items():
        if any(key[:size]):
            on_address[key] = target
        else:
            on_any_address[key[size:]] = target
    sources = (
        Set("masqueraded", address, dict.fromkeys(nat.masqueraded, b"")),
        Set("routed", address, {each: b"" for each in routed if len(each) == size}),
    )
    sets = (
        *sources,
        Set("hairpin", address * 2, {each * 2: b"" for each in nat.masqueraded}),
        Set("targets", address, {target[:size]: b"" for target in nat.published.values()}),
        Set("on_address", address + _PORT, on_address, (*address, "inet_service")),
        Set("on_any_address", _PORT, on_any_address, (*address, "inet_service")),
    )
    exempt = [each for each in exempt if each.version == version]
    fill = partial(
        str.format,
        bridge=bridge,
        ip=ip,
        name="loopback_guard",
        loopback=LOOPBACK[version],
        from_host="" if version == 4 else f"ip6 daddr != {LOOPBACK[version]} ",
        unless_exempt=f" {ip} daddr != {format_networks(exempt)}" if exempt else "",
    )
    yield Table(build_table_id(ip, NAT, bridge), fill(_EGRESS + _PUBLISHED), sets)
    guards = fill(_NO_LEAK + LOOPBACK_GUARD * (version == 4))
    yield Table(build_table_id(ip, ISOLATION, bridge), guards, sources)


def build_timeout_table(bridge: str, version: int) -> Table:
    """Build a table for the timeouts alone, which connections would lose with each replacement."""
    chains = HALF_CLOSED_TIMEOUT.format(matches=_TRANSLATED.format(bridge=bridge))
    return Table(build_table_id(IP_FAMILIES[version], "timeouts", bridge), chains, is_kept=True)


def _build_detour_tables(host: Interfaces, containers: Containers) -> Iterator[Table]:
    for version, ip in IP_FAMILIES.items():
        if widest := min(host.list_networks(version), key=attrgetter("prefixlen"), default=None):
            size, prefix = widest.max_prefixlen // 8, widest.prefixlen
            elements = {
                address: b""
                for address, length in containers.without_gateway
                if length > prefix and len(address) == size
            }
            if elements:
                chains = _DETOURS.format(**build_matches(host, version, ()))
                sets = (Set("on_subnets", (f"ipv{version}_addr",), elements),)
                yield Table(build_table_id(ip, ISOLATION, host.overlay.name), chains, sets)


def _build_bridge_tables(host: Interfaces, containers: Containers) -> Iterator[Table]:
    id_ = build_table_id("bridge", NAT, host.overlay.name)
    rules = []
    for version, ip in IP_FAMILIES.items():
        if own := [each.ip for each in host.addresses if each.version == version]:
            rules.append(f"{ip} daddr {format_list(own)} accept")
            rules += (f"{ip} daddr {network} drop" for network in host.list_networks(version))
    if rules and is_quotable(host.tap):
        mac, tunnels = (
            host.overlay.mac.hex(":"),
            build_aux_name(host.tap, "vx4").removesuffix("vx4"),
        )
        chains = _DUPLICATES.format(rules="\n".join(rules), mac=mac, tap=host.tap, tunnels=tunnels)
        yield Table(id_, chains, (Set("ports", _NAME, dict.fromkeys(containers.ports, b"")),))
    if containers.hairpin_ports:
        yield build_reflection_table(id_, "hairpin", containers.hairpin_ports)


def build_reflection_table(id_: TableId, set_: str, ports: Iterable[bytes]) -> Table:
    """Build a chain that keeps these packed ports in hairpin mode from getting their own floods."""
    pairs = Set(set_, _NAME * 2, {port * 2: b"" for port in ports})
    return Table(id_, _REFLECTIONS.format(ports=set_), (pairs,))


def build_dnat_tables(host: Interfaces, unmasqueraded: Sequence[Network]) -> Iterator[Table]:
    """Yield the table for a host with IPv4 NAT rules. ``unmasqueraded`` clients are exempt.

    An operator's DNAT rule may lead to a container on another host, which would reply through its
    own gateway, past this host's conntrack entry. The host therefore masquerades the client, and
    marks its packets so that a policy does not take them for the host's own. IPv6 has no such mark.
    """
    if overlay := host.list_networks(4):
        fields = build_matches(host, 4, ())
        exempt = [*overlay, *(each for each in unmasqueraded if each.version == 4)]
        is_remote = (
            f'oifname "{host.overlay.name}" {fields["to_overlay"]} ip daddr != @masqueraded '
            f"ip saddr != {format_networks(exempt)} "
            f"ct original ip daddr != {format_networks(overlay)}"
        )
        chains = _REMOTE_TARGETS.format(is_remote=is_remote, dscp=OUTSIDER_DSCP)
        sets = (Set("masqueraded", ("ipv4_addr",), {}),)
        yield Table(build_table_id("ip", NAT, host.overlay.name), chains, sets)
