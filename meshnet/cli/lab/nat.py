"""The NAT gateway of a lab host: its addresses, its rules, and flushing its mappings.

    host: eth0 192.168.N.2 -- gateway: inside 192.168.N.1, eth0 192.0.2.N -- hub

By default it admits only replies, and silently drops unsolicited packets, like a home router.
"""

from __future__ import annotations

from meshnet.linux.netlink import Flags, exchange

DEFAULT_KIND = "port-restricted"
KINDS = ("full-cone", "restricted", DEFAULT_KIND, "symmetric", "masquerade")
"""The kinds of RFC 3489 section 5, and Linux's masquerade on a gateway without a firewall."""

# The network behind the gateway of host N is 192.168.N.0/24.
_INSIDE = "192.168.{}.{}"
INSIDE_BITS = 24

# After each rebinding, external ports come from the next of these ranges.
_FIRST_PORT = 20_000
_PORTS_PER_RANGE = 1_000
_PORT_RANGES = 40

# linux/netlink.h, linux/netfilter/nfnetlink_conntrack.h
_NETLINK_NETFILTER = 12
_CONNTRACK_DELETE = 1 << 8 | 2
_NFGENMSG = bytes(4)


def inside_ipv4(number: int) -> str:
    """Return the private address of host ``number`` behind its NAT gateway."""
    return _INSIDE.format(number, 2)


def gateway_ipv4(number: int) -> str:
    """Return the inside address of the NAT gateway of host ``number``."""
    return _INSIDE.format(number, 1)


def build_gateway_rules(number: int, kind: str, rebind_count: int) -> str:
    """Build the nftables script of host ``number``'s gateway, which has one of `KINDS`.

    Unless the NAT is symmetric, it preserves ports until its first rebinding.
    """
    ports = ""
    if rebind_count and kind != "masquerade":
        first = _FIRST_PORT + (rebind_count - 1) % _PORT_RANGES * _PORTS_PER_RANGE
        ports = f" to :{first}-{first + _PORTS_PER_RANGE - 1}"
    flags = " fully-random" if kind == "symmetric" else ""
    cone = _build_cone_rules(number, kind) if kind in ("full-cone", "restricted") else ""
    # The hub is a bridge, so this TTL check stands for the routers between any two real gateways.
    unsolicited = "ip ttl 1" if kind == "masquerade" else "ct state != { established, related }"
    return f"""\
table ip lab
delete table ip lab
table ip lab {{
{cone}chain translate {{
type nat hook postrouting priority srcnat;
oifname eth0 meta l4proto {{ tcp, udp }} masquerade{ports}{flags}
oifname eth0 masquerade
}}
chain to_gateway {{
type filter hook input priority filter;
iifname eth0 {unsolicited} drop
}}
chain to_host {{
type filter hook forward priority filter;
ct status dnat accept
iifname eth0 ct state != {{ established, related }} drop
}}
}}
"""


def _build_cone_rules(number: int, kind: str) -> str:
    """Build the rules that record each UDP mapping, and admit new inbound flows to it."""
    admits = "ip saddr . udp dport @contacted " if kind == "restricted" else ""
    return f"""\
map ports {{ typeof th sport : th dport; flags dynamic; timeout 2m; }}
set contacted {{ typeof ip saddr . th sport; flags dynamic; timeout 2m; }}
chain record {{
type filter hook postrouting priority srcnat + 1;
oifname eth0 meta l4proto udp ct status snat update @ports {{ udp sport : ct original proto-src }}
oifname eth0 meta l4proto udp update @contacted {{ ip daddr . udp sport }}
}}
chain admit {{
type nat hook prerouting priority dstnat;
iifname eth0 meta l4proto udp {admits}dnat to {inside_ipv4(number)} : udp dport map @ports
}}
"""


def flush_conntrack() -> None:
    """Flush the conntrack table of the current network namespace. Raises OSError."""
    exchange(_CONNTRACK_DELETE, Flags.ACK, _NFGENMSG, _NETLINK_NETFILTER)
