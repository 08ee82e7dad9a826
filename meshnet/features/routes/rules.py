"""Builds the firewall state of a gateway and of a client host. Sans-IO.

No rule depends on the gateway in use, so a failover changes only a route.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

from meshnet.features.routes.model import SubnetRoute
from meshnet.ids import Network
from meshnet.linux.firewall.interfaces import Interfaces
from meshnet.linux.firewall.isolation_rules import ISOLATION, NAT, Policy, build_matches
from meshnet.linux.firewall.tables import Ruleset, Table, build_table_id, format_networks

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
# The host's other bridges hold its containers. Its LAN must not use it as a router into the mesh.
_FROM_OTHER_INTERFACES = """
chain route_clients {{
  ct direction reply accept
  ct status dnat accept
  meta iifkind "bridge" {not_from_uplink} accept
  drop
}}
"""
_LOCAL_CONTAINERS = """
chain from_outside {{
  meta iifkind "bridge" {not_from_uplink} {ip} daddr {accepted} accept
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

    def build_ruleset(self, host: Interfaces, _policy: Policy) -> Ruleset:
        """Build the firewall state for the IP versions in which the host has an address."""
        versions = filter(host.list_networks, _REDIRECTS)
        return Ruleset(
            tuple(table for each in versions for table in self._build_tables(host, each)),
            forwarded=tuple(each.prefix for each in self.served),
            via_gateways=tuple(self.accepted),
        )

    def _build_tables(self, host: Interfaces, version: int) -> Iterator[Table]:
        accepted = [each for each in self.accepted if each.version == version]
        served = [each for each in self.served if each.prefix.version == version]
        served.sort(key=lambda each: -each.prefix.prefixlen)
        fields, chains, rules = build_matches(host, version, ()), "", []
        ip, name = fields["ip"], host.overlay.name
        if accepted:
            networks = format_networks(accepted)
            exemption = _LOCAL_CONTAINERS.format(**fields, accepted=networks)
            yield Table(build_table_id(ip, ISOLATION, name), exemption)
            chains += _FROM_OTHER_INTERFACES.format(**fields)
            entering = f'iifname != "{name}" oifname "{name}"'
            rules.append(f"{entering} {ip} daddr {networks} goto route_clients")
        if served:
            verdicts, translations = [], []
            for route in served:
                match = f"{ip} daddr {route.prefix}"
                # NAT skips an invalid packet, which would leave with its overlay address.
                verdicts += [f"{match} ct state invalid drop"] if route.masquerade else []
                verdicts.append(f"{match} {'drop' if route.prefix in self.lost else 'accept'}")
                translations.append(f"{match} {'masquerade' if route.masquerade else 'accept'}")
            chains += _GATEWAY.format(
                **fields, verdicts="\n".join(verdicts), translations="\n".join(translations)
            )
            rules.append(f'iifname "{name}" oifname != "{name}" goto route_egress')
            # A TAP device vanishes with its node, and replies would then follow the default route.
            replies = f"{ip} saddr {format_networks(each.prefix for each in served)}"
            rules.append(f'oifname != "{name}" {replies} {fields["to_overlay"]} drop')
        if prefixes := [*accepted, *(each.prefix for each in served)]:
            fields |= {"redirect": _REDIRECTS[version], "prefixes": format_networks(prefixes)}
            chains += _COMMON.format(**fields, rules="\n".join(rules))
            yield Table(build_table_id(ip, NAT, name), chains)
