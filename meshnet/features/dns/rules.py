"""Builds the DNS server's firewall rules, which outlive the node's process. Sans-IO.

`WELL_KNOWN_ADDRESS` is translated to the host's overlay address, and is assigned to no interface.
No host therefore answers ARP for it, and another firewall's rules for the overlay address cover it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from ipaddress import IPv4Network, collapse_addresses

from meshnet.features.dns import PORT, WELL_KNOWN_ADDRESS, BindAddress
from meshnet.linux.firewall.interfaces import Interfaces
from meshnet.linux.firewall.isolation_rules import ISOLATION, build_matches
from meshnet.linux.firewall.nftables import TableId
from meshnet.linux.firewall.tables import (
    IP_FAMILIES,
    Ruleset,
    Table,
    build_table_id,
    format_list,
    is_quotable,
)
from meshnet.linux.links import build_aux_name

UNTRANSLATED = "untranslated"
"""The counter of the queries to `WELL_KNOWN_ADDRESS` that were dropped for lack of translation."""

# A veth outside a bridge leads to a routed container, unless it is the host's own uplink.
_TRANSLATION = """
chain translate {{
  meta l4proto {{ tcp, udp }} th dport {port} dnat to {server}
}}
chain check_client {{
  meta iifkind "bridge" {not_from_uplink} goto translate
  meta iifkind "bridge" iifname "{interface}" ip saddr {network} goto translate
  meta iifkind "veth" {not_from_lan} fib saddr . iif oif exists goto translate  # else: continue
}}
chain from_containers {{
  type nat hook prerouting priority dstnat;
  ip daddr {address} goto check_client
}}
chain from_host {{
  type nat hook output priority -100;
  ip daddr {address} goto translate
}}
"""
# The host's route for the address leads to the overlay, which untranslated packets must not enter.
# These rules share a base chain of the isolation table.
_UNTRANSLATED = """
counter {counter} {{ }}
counter misdirected {{ }}
chain untranslated_dns {{
  meta l4proto {{ tcp, udp }} th dport {port} counter name {counter}
  counter name misdirected drop
}}
chain postrouting {{
  type filter hook postrouting priority srcnat + 10;
  ip daddr {address} goto untranslated_dns
}}
"""
# The IP hooks cannot tell the bridge's ports apart. The priority precedes that of br_netfilter.
# The raw field is the IPv4 destination, without the test of the EtherType that its name would add.
_FROM_OTHER_HOSTS = """
counter misdirected {{ }}
chain check_port {{
  ip daddr {address} iifname "{tap}" counter name misdirected drop
  ip daddr {address} iifname "{tunnels}*" counter name misdirected drop
}}
chain from_other_hosts {{
  type filter hook prerouting priority filter;
  @nh,128,32 {address:#x} goto check_port
}}
"""
# While the node restarts, the kernel would reject queries. Resolvers fail immediately on that, but
# retransmit after a timeout. The host's own resolver gets the rejection, so that it fails over to
# the next server in resolv.conf.
_REJECTIONS = """
chain check_rejection {{
  oifname "lo" ct status & dnat == 0 accept
{rules}}}
chain rejections {{
  type filter hook output priority filter;
  {protocol} != udp goto check_rejection
}}
"""
# Only the reset that answers a SYN has sequence number 0 (RFC 9293 section 3.10.7.1).
_REJECTION = """\
  {icmp} type destination-unreachable ct protocol udp ct reply {ip} saddr {address} ct reply proto-src {port} drop
  tcp sport {port} {ip} saddr {address} tcp flags & rst == rst tcp sequence 0 drop
"""  # noqa: E501  # An nftables rule is one line.
_ICMP = {4: "icmp", 6: "icmpv6"}
_PROTOCOL = {4: "ip protocol", 6: "ip6 nexthdr"}


def build_dns_table_id(family: str, interface: str) -> TableId:
    """Name the nftables table that holds the DNS server's rules of one family."""
    return build_table_id(family, "dns", interface)


def build_counter_table_id(interface: str) -> TableId:
    """Name the nftables table that has the counter `UNTRANSLATED`."""
    return build_table_id("ip", ISOLATION, interface)


def choose_translation_target(sockets: Collection[BindAddress]) -> BindAddress | None:
    """Return the one among the server's overlay ``sockets`` that serves `WELL_KNOWN_ADDRESS`."""
    return next((each for each in sockets if each.address.version == 4), None)


def build_dns_ruleset(sockets: Collection[BindAddress], host: Interfaces) -> Ruleset:
    """Build the firewall state for a DNS server that has these ``sockets`` on the overlay."""
    if not is_quotable(host.overlay.name):
        return Ruleset()
    tables = list(_build_rejection_tables(sockets, host))
    if (target := choose_translation_target(sockets)) is not None:
        tables += _build_translation_tables(target, host)
    return Ruleset(tuple(tables))


def _build_rejection_tables(sockets: Collection[BindAddress], host: Interfaces) -> Iterator[Table]:
    for version, ip in IP_FAMILIES.items():
        if rules := "".join(
            _REJECTION.format(ip=ip, icmp=_ICMP[version], address=address, port=port)
            for address, port in sockets
            if address.version == version
        ):
            id_ = build_dns_table_id(ip, host.overlay.name)
            yield Table(id_, _REJECTIONS.format(rules=rules, protocol=_PROTOCOL[version]))


def _build_not_from_lan_match(host: Interfaces) -> str:
    """Match what arrives neither on an interface with a default route, nor from a local subnet."""
    subnets = (each for each in host.local_networks if isinstance(each, IPv4Network))
    sources = list(collapse_addresses(each for each in subnets if each.num_addresses > 1))
    uplinks = (f'iifname != "{name}"' for name in host.uplinks.default if is_quotable(name))
    return " ".join((*uplinks, f"ip saddr != {format_list(sources)}" if sources else ""))


def _build_translation_tables(target: BindAddress, host: Interfaces) -> Iterator[Table]:
    network = next((each.network for each in host.addresses if each.ip == target.address), None)
    if network is None:
        return  # An operator has removed the address.
    chains = _TRANSLATION.format(
        **build_matches(host, 4, ()),
        address=WELL_KNOWN_ADDRESS,
        port=PORT,
        server=target,
        network=network,
        not_from_lan=_build_not_from_lan_match(host),
    )
    yield Table(build_dns_table_id("ip", host.overlay.name), chains)
    chains = _UNTRANSLATED.format(address=WELL_KNOWN_ADDRESS, counter=UNTRANSLATED, port=PORT)
    yield Table(build_counter_table_id(host.overlay.name), chains)
    if host.overlay.kind == "bridge" and is_quotable(host.tap):
        # All names of tunnel ports have a suffix of three characters, and so the same prefix.
        tunnels = build_aux_name(host.tap, "vx4").removesuffix("vx4")
        chains = _FROM_OTHER_HOSTS.format(address=WELL_KNOWN_ADDRESS, tap=host.tap, tunnels=tunnels)
        yield Table(build_dns_table_id("bridge", host.overlay.name), chains)
