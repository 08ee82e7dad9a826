"""Builds the rules for a host that runs a service proxy, such as kube-proxy. Sans-IO."""

from __future__ import annotations

from meshnet.linux.firewall.interfaces import Interfaces
from meshnet.linux.firewall.isolation_rules import NAT, build_matches
from meshnet.linux.firewall.tables import Ruleset, Set, Table, build_table_id

# A container on another host would reply to an underlay address through its own gateway, past this
# host's conntrack entry. kube-proxy masquerades such connections only if it knows the range. Its
# chain must run first, because that chain also clears kube-proxy's packet mark, which would
# otherwise cause the masquerading of a VXLAN packet too.
_REMOTE_BACKENDS = """
chain remote_backends {{
  type nat hook postrouting priority srcnat + 5;
  oifname != "{interface}" accept
  {from_overlay} accept
  ip daddr @masqueraded accept
  ct status dnat {to_overlay} masquerade
  fib saddr type local {to_overlay} masquerade
}}
"""
# `container_rules` masquerades the host's and its neighbours' connections to a container that
# publishes a port, including those that kube-proxy has translated. br_netfilter already shows
# conntrack every reply, so only a loopback source, which the container cannot reach, needs that.
_KEEP_SOURCE = """
chain keep_source {
  ip saddr != 127.0.0.0/8 accept
}
"""


def build_service_ruleset(host: Interfaces) -> Ruleset:
    """Build the firewall state that lets the host proxy services, even if it has no container."""
    tables = []
    if host.list_networks(4):
        chains = _REMOTE_BACKENDS.format(**build_matches(host, 4, ())) + _KEEP_SOURCE
        sets = (Set("masqueraded", ("ipv4_addr",), {}),)
        tables.append(Table(build_table_id("ip", NAT, host.overlay.name), chains, sets))
    return Ruleset(tuple(tables), is_bridging=True, routes_services=True, needs_br_netfilter=True)
