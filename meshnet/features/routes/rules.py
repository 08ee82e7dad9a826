"""Builds the firewall state of a gateway and of a client host. Sans-IO.

No rule depends on the gateway in use, so a failover changes only a route.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

from meshnet.features.routes.model import SubnetRoute
from meshnet.ids import Network
from meshnet.linux.firewall.interfaces import Interfaces
from meshnet.linux.firewall.isolation_rules import (
    ISOLATION,
    NAT,
    Policy,
    build_matches,
    fill_rules,
)
from meshnet.linux.firewall.tables import Ruleset, Table, build_table_id, format_networks
from meshnet.linux.routing.rules import MARK, UNANSWERED_MARK

# An ICMP redirect would pin a container to one gateway for minutes. The MSS is clamped because a
# server's firewall may drop the ICMP errors that the overlay's smaller MTU causes.
_COMMON = """
chain route_redirects {{
  type filter hook output priority filter;
  {redirect} oifname "{interface}" {to_overlay} drop
}}
chain route_forward {{
  type filter hook forward priority filter - 5;
  tcp flags & (syn | rst) == syn {ip} daddr {prefixes} tcp option maxseg size set rt mtu
  {rules}
}}
"""
# The host's other bridges hold its containers. Only an exposed network may use it as a router into
# the mesh. The gateways know only overlay addresses, so every other source is masqueraded.
_CLIENT = """
chain route_clients {{
  ct direction reply accept
  ct status dnat accept
  meta iifkind "bridge" {not_from_uplink} accept
  {from_exposed} accept
  drop
}}
chain route_client_nat {{
  type nat hook postrouting priority srcnat - 2;
  oifname != "{interface}" accept
  {from_overlay} accept
  meta mark {unanswered} masquerade
  meta iif != 0 iifname != "{interface}" {to_accepted} masquerade
}}
"""
# Routing rules spare the packets from the host's underlay addresses (`subnet_table`). A forwarded
# packet lacks such a source while it is routed, so it gets the node's own mark if its connection
# has had a reply, and the other end does not know it by an overlay address.
_FORWARDED_OUTSIDE = """
chain route_answered {{
  ct status ! seen-reply accept
  ct direction reply ct original {to_overlay} accept
  ct direction original ct reply {to_overlay} accept
  iifname != "{interface}" meta mark set {bypass} accept
  ct status snat,dnat meta mark set {bypass}
}}
chain route_prerouting {{
  type filter hook prerouting priority dstnat + 10;
  {to_accepted} meta mark 0 goto route_answered
  iifname "{interface}" ct direction reply ct status snat {from_accepted} meta mark set {unanswered}
}}
"""
# Conversely, a socket with an underlay address takes the route unless its own path has answered.
# The mark of its replies, above, lets them pass a strict rp_filter. A TCP segment without SYN
# belongs to a connection that is older than its conntrack entry.
_UNANSWERED = """
chain route_unanswered {{
  ct reply {to_overlay} meta mark set {unanswered} accept
  tcp flags & syn == 0 accept
  ct state new meta mark set {unanswered}
}}
chain route_output {{
  type route hook output priority mangle;
  {to_accepted} oifname != {{ "{interface}", "lo" }} meta mark 0 goto route_unanswered
}}
"""
# The kernel gives the datagrams of an unbound UDP socket the source address of their route. These
# rules restore the address that the other end has used, before conntrack sees the reply.
_UNBOUND_UDP = """
map route_udp {{ typeof udp sport . udp dport . {source_key} : {ip} daddr; flags dynamic, timeout; timeout 3m; size 65536; }}
chain route_udp_input {{
  type filter hook input priority filter;
  {from_accepted} iifname != {{ "{interface}", "lo" }} meta pkttype host update @route_udp {{ udp sport . udp dport . {source_key} : {ip} daddr }}
}}
chain route_udp_output {{
  type route hook output priority raw;
  oifname "{interface}" {to_accepted} {ip} saddr set udp dport . udp sport . {destination_key} map @route_udp
}}
"""  # noqa: E501  # An nftables rule is one line.
# nft 1.0.6 overwrites a dynamic map's key beyond 16 bytes, so IPv6 uses the interface identifier.
_UDP_KEYS = {
    4: {"source_key": "ip saddr", "destination_key": "ip daddr"},
    6: {"source_key": "@nh,128,64", "destination_key": "@nh,256,64"},
}
# This rule precedes those that confine the forwarding which only the node has enabled.
_SITE_TO_SITE = """
chain forward {{
  type filter hook forward priority filter;
  oifname "{interface}" {from_exposed} {to_accepted} accept
}}
"""
_LOCAL_CONTAINERS = """
chain from_outside {{
  meta iifkind "bridge" {not_from_uplink} {to_accepted} accept
}}
"""
_GATEWAY = """
chain route_egress {{
  ct direction reply accept
  ct status dnat accept
  {verdicts}
}}
chain route_sources {{
  ct status dnat accept
  {translations}
}}
chain route_nat {{
  type nat hook postrouting priority srcnat - 1;
  iifname "{interface}" {from_overlay} goto route_sources
}}
"""
_REDIRECTS = {4: "icmp type redirect", 6: "icmpv6 type nd-redirect"}


class RouteRules(NamedTuple):
    """The prefixes that a host routes to a gateway, and the routes whose gateway it is.

    ``lost`` has the prefixes of those ``served`` routes that the host cannot reach.
    """

    accepted: Sequence[Network] = ()
    served: Sequence[SubnetRoute] = ()
    lost: Collection[Network] = ()

    def build_ruleset(self, host: Interfaces, policy: Policy) -> Ruleset:
        """Build the firewall state for the IP versions in which the host has an address."""
        versions = filter(host.list_networks, _REDIRECTS)
        return Ruleset(
            tuple(table for each in versions for table in self._build_tables(host, policy, each)),
            forwarded=tuple(each.prefix for each in self.served),
            via_gateways=tuple(self.accepted),
        )

    def _build_tables(self, host: Interfaces, policy: Policy, version: int) -> Iterator[Table]:
        accepted = [each for each in self.accepted if each.version == version]
        served = [each for each in self.served if each.prefix.version == version]
        served.sort(key=lambda each: -each.prefix.prefixlen)
        exposed = policy.list_exposed(host, version)
        fields, chains, rules = build_matches(host, version, exposed), "", []
        ip, name = fields["ip"], host.overlay.name
        if accepted:
            fields["to_accepted"] = f"{ip} daddr {format_networks(accepted)}"
            fields["from_accepted"] = f"{ip} saddr {format_networks(accepted)}"
            fields |= {"bypass": hex(MARK), "unanswered": hex(UNANSWERED_MARK)} | _UDP_KEYS[version]
            yield Table(build_table_id(ip, ISOLATION, name), _LOCAL_CONTAINERS.format(**fields))
            template = _CLIENT + _FORWARDED_OUTSIDE + _UNANSWERED + _UNBOUND_UDP
            chains += fill_rules(template + _SITE_TO_SITE * bool(exposed), **fields)
            entering = f'iifname != "{name}" oifname "{name}"'
            rules.append(f"{entering} {fields['to_accepted']} goto route_clients")
        if served:
            chains += self._build_gateway_chains(served, fields)
            rules.append(f'iifname "{name}" oifname != "{name}" goto route_egress')
            # A TAP device vanishes with its node, and replies would then follow the default route.
            replies = f"{ip} saddr {format_networks(each.prefix for each in served)}"
            rules.append(f'oifname != "{name}" {replies} {fields["to_overlay"]} drop')
        if prefixes := [*accepted, *(each.prefix for each in served)]:
            fields |= {"redirect": _REDIRECTS[version], "prefixes": format_networks(prefixes)}
            chains += _COMMON.format(**fields, rules="\n".join(rules))
            yield Table(build_table_id(ip, NAT, name), chains)

    def _build_gateway_chains(self, served: Sequence[SubnetRoute], fields: dict[str, str]) -> str:
        counters, verdicts, translations = "", [], []
        for route in served:
            match = f"{fields['ip']} daddr {route.prefix}"
            entered, passed = build_counter_names(route.prefix)
            counters += f"counter {entered} {{ }}\ncounter {passed} {{ }}\n"
            # NAT skips an invalid packet, which would leave with its overlay address.
            verdicts += [f"{match} ct state invalid drop"] if route.masquerade else []
            verdicts += [f"{match} drop"] if route.prefix in self.lost else []
            verdicts += f"{match} ct state new counter name {entered}", f"{match} accept"
            translation = "masquerade" if route.masquerade else "accept"
            translations.append(f"{match} counter name {passed} {translation}")
        return counters + _GATEWAY.format(
            **fields, verdicts="\n".join(verdicts), translations="\n".join(translations)
        )


def build_counter_names(prefix: Network) -> tuple[str, str]:
    """Name a gateway's counters of the new connections before and after the host's firewall."""
    suffix = f"{prefix[0].packed.hex()}_{prefix.prefixlen}"
    return f"entered_{suffix}", f"passed_{suffix}"
