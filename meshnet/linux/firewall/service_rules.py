"""Builds the rules for a host that runs kube-proxy or the balancer of services. Sans-IO."""

from __future__ import annotations

from typing import NamedTuple

from meshnet.ids import Network
from meshnet.linux.firewall.container_rules import LOOPBACK, LOOPBACK_GUARD, build_reflection_table
from meshnet.linux.firewall.interfaces import Interfaces
from meshnet.linux.firewall.isolation_rules import NAT, Policy, build_matches
from meshnet.linux.firewall.nftables import TableId
from meshnet.linux.firewall.tables import Ruleset, Set, Table, build_table_id, pack_ifname

HAIRPIN_SET = "backend_ports"
"""The set that records the ports whose hairpin mode the balancer has enabled."""

# A container on another host would reply to an underlay address through its own gateway, past this
# host's conntrack entry. kube-proxy masquerades such connections only if it knows the range. Its
# chain must run first, because that chain also clears kube-proxy's packet mark, which would
# otherwise cause the masquerading of a VXLAN packet too.
_REMOTE_BACKENDS = """
chain remote_backends {{
  type nat hook postrouting priority srcnat + 5;
  oifname != "{interface}" accept
  {from_overlay} accept
  {ip} daddr @masqueraded accept
  ct status dnat {to_overlay} masquerade
  fib saddr type local {to_overlay} masquerade  # else: continue
}}
"""
# `container_rules` masquerades the host's and its neighbours' connections to a container that
# publishes a port, including those that kube-proxy has translated. br_netfilter already shows
# conntrack every reply, so only a loopback source, which the container cannot reach, needs that.
_KEEP_SOURCE = """
chain keep_source {{
  {ip} saddr != {loopback} accept
}}
"""


def build_service_ruleset(host: Interfaces, policy: Policy) -> Ruleset:
    """Build the firewall state that lets the host proxy services, even if it has no container."""
    tables = []
    for version in filter(host.list_networks, policy.list_routed_versions(host)):
        fields = build_matches(host, version, ())
        chains = (_REMOTE_BACKENDS + _KEEP_SOURCE).format(**fields, loopback=LOOPBACK[version])
        sets = (Set("masqueraded", (f"ipv{version}_addr",), {}),)
        tables.append(Table(build_table_id(fields["ip"], NAT, host.overlay.name), chains, sets))
    return Ruleset(tuple(tables), is_bridging=True, routes_services=True, needs_br_netfilter=True)


class BalancerNeeds(NamedTuple):
    """What the balancer needs besides its own table. All VIPs are within the ``ranges``."""

    ranges: tuple[Network, ...]
    hairpin_ports: frozenset[str]
    has_published_ports: bool


def get_hairpin_table_id(interface: str) -> TableId:
    """Return the identity of the table that has `HAIRPIN_SET`."""
    return build_table_id("bridge", NAT, interface)


def build_balancer_ruleset(host: Interfaces, needs: BalancerNeeds) -> Ruleset:
    """Build the firewall state that lets a host with a bridge balance services."""
    if host.overlay.kind != "bridge":
        return Ruleset()
    bridge, tables = host.overlay.name, []
    if needs.hairpin_ports:
        id_, ports = get_hairpin_table_id(bridge), map(pack_ifname, needs.hairpin_ports)
        tables.append(build_reflection_table(id_, HAIRPIN_SET, ports))
    if needs.has_published_ports:
        guard = LOOPBACK_GUARD.format(bridge=bridge, name="service_loopback_guard")
        tables.append(Table(build_table_id("ip", NAT, bridge), guard))
    return Ruleset(
        tuple(tables),
        is_bridging=True,
        filters_bridge=True,
        vip_ranges=needs.ranges,
        routes_loopback=needs.has_published_ports,
    )
