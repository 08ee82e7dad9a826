"""The nftables rules that sample a bridge's frames, and their map elements for a set of plans.

They select the same packets as the socket filters in `filters`. A packet socket would need a
promiscuous bridge, which clones every forwarded frame. The rules never change: each class of
packets has verdict maps that lead from a key to the chain for its sampling rate. Sans-IO.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from meshnet.features.view.packets.filters import (
    EPHEMERAL_PORTS,
    ISN_SHIFT,
    MIN_LONG_FRAME_BYTES,
    RST,
    SYN,
)
from meshnet.features.view.packets.rates import MAX_ONE_IN, Plan
from meshnet.linux.firewall.tables import Set, pack_ifname

_FOREIGN_PORTS = "foreign_ports"
"""The set of other bridges' ports. `meta ibrname` would need a module that some kernels lack."""

_DATA_CLASSES = "short", "long"
# The suffix of a map's name and the type of its keys, by their size.
_FLOW_KEYS = {
    8: ("hosts4", ("ipv4_addr", "ipv4_addr")),
    12: ("ports4", ("ipv4_addr", "ipv4_addr", "inet_service")),
    32: ("hosts6", ("ipv6_addr", "ipv6_addr")),
    36: ("ports6", ("ipv6_addr", "ipv6_addr", "inet_service")),
}
_CLIENT_KEYS = {4: ("clients4", ("ipv4_addr",)), 16: ("clients6", ("ipv6_addr",))}
_ETHERTYPES = b"\x08\x00", b"\x86\xdd", b"\x08\x06"

# For each named header field, `nft` adds a test of the protocol to the rule. The frequent packets
# meet raw fields instead, in the chains that only their protocol enters. A raw field's mask must be
# contiguous, or nft 1.1 lists a rule that it cannot load.
_TCP_FLAGS, _TCP_SEQUENCE, _TCP_ACK = "@th,104,8", "@th,32,32", "@th,64,32"
_IP_LENGTHS = {4: "@nh,16,16", 6: "@nh,32,16"}
# An IPv4 packet of 52 bytes, with a TCP header of 32 bytes whose only flags are ACK and maybe FIN.
_EMPTY_SEGMENT = "@nh,0,32 0x45000034 @nh,72,8 6 @nh,256,16 & 0xfffe == 0x8010"

# The priority follows that of br_netfilter, so that a frame has its destination after DNAT. The
# output hook runs once for each port to which the host's broadcast is flooded. The first
# two rules are shortcuts: for the most common segments that `tcp4` would not sample, and to `tcp4`.
_HOOKS = """
chain prerouting {{
  type filter hook prerouting priority 100;
  {empty_segment} accept
  ip protocol tcp ip frag-off & 0x1fff == 0 iifname != @{foreign} goto tcp4
  iifname != @{foreign} goto classify
}}
chain output {{
  type filter hook output priority -300;
  ether daddr & 01:00:00:00:00:00 == 00:00:00:00:00:00 oifname != @{foreign} goto classify
  oifname "{tap}" goto classify
}}
chain classify {{
  meta protocol ip goto ipv4
  meta protocol ip6 goto ipv6
  arp operation request ether daddr ff:ff:ff:ff:ff:ff goto arp_request
  arp operation reply goto arp_reply
}}
chain ipv4 {{
  ip frag-off & 0x1fff != 0 goto no_ports4
  ip protocol tcp goto tcp4
  ip protocol udp goto ports4
  icmp type destination-unreachable goto icmp_error4
  goto no_ports4
}}
chain ipv6 {{
  ip6 nexthdr tcp goto tcp6
  ip6 nexthdr udp goto ports6
  ip6 nexthdr != icmpv6 goto no_ports6
  icmpv6 type destination-unreachable goto icmp_error6
  icmpv6 type nd-neighbor-solicit ip6 daddr ff00::/8 goto solicitation
  icmpv6 type nd-neighbor-advert goto advertisement
  goto no_ports6
}}
"""
# Segments without payload would be half of all samples. Most have no options, or only timestamps.
_IP_VERSION = """
chain tcp{v} {{
  {flags} & {syn_or_rst} != 0 goto tcp_control{v}
  {length} > {with_timestamps} goto ports{v}
  {ip} length {with_timestamps} tcp doff 8 return
  {ip} length {without_options} return
  goto ports{v}
}}
chain tcp_control{v} {{
  tcp flags & (syn | rst | ack) == syn {ip} saddr vmap @syn_clients{v}
  tcp flags & (syn | rst | ack) == syn | ack {ip} daddr vmap @syn_ack_clients{v}
  tcp flags & (syn | rst | ack) == syn meta protocol vmap @syn_default
  tcp flags & (syn | rst | ack) == syn | ack meta protocol vmap @syn_ack_default
  tcp flags & (syn | rst | ack) == rst | ack tcp sequence 0 goto refusal{v}
}}
chain ports{v} {{
  {length} >= {long} goto long_ports{v}
  {short_ports}
}}
chain long_ports{v} {{
  {long_ports}
}}
chain no_ports{v} {{
  {ip} length >= {long} goto long_hosts{v}
  goto short_hosts{v}
}}
"""
# Rules cannot compare the ports. The higher one is hardly ever a key for the same hosts.
_PORTS = """\
th dport < {ephemeral} {hosts} . th dport vmap @{name}_ports{v}
  th sport < {ephemeral} {hosts} . th sport vmap @{name}_ports{v}
  th dport >= {ephemeral} th sport >= {ephemeral} goto {name}_hosts{v}
  meta protocol vmap @{name}_default"""
# A request and its response have the same draw (see `filters`).
_RATE = """
chain data_{one_in} {{
  meta random & {mask} == 0 goto data_1
}}
chain syn_{one_in} {{
  {sequence} & {isn_mask} == 0 goto control_1
}}
chain ack_{one_in} {{
  {ack} & {isn_mask} == 0 goto control_1
}}
chain control_{one_in} {{
  arp operation request @nh,208,16 & {mask} == 0 goto control_1
  arp operation reply @nh,128,16 & {mask} == 0 goto control_1
  icmpv6 type nd-neighbor-solicit @th,176,16 & {mask} == 0 goto control_1
  icmpv6 type nd-neighbor-advert @th,176,16 & {mask} == 0 goto control_1
  icmpv6 type destination-unreachable meta random & {mask} == 0 goto control_1
  icmp type destination-unreachable meta random & {mask} == 0 goto control_1
}}
"""


def build_chains(tap: str, data_group: int, control_group: int) -> str:
    """Return the table's chains in `nft` syntax. They use the sets of `build_sets`."""
    parts = [_HOOKS.format(foreign=_FOREIGN_PORTS, tap=tap, empty_segment=_EMPTY_SEGMENT)]
    parts += _build_ip_version(4, "ip", header_bytes=20, uncounted_bytes=14)
    parts += _build_ip_version(6, "ip6", header_bytes=0, uncounted_bytes=54)
    parts += (
        _build_lookup("arp_request", "resolution", "clients4", "arp saddr ip"),
        _build_lookup("arp_reply", "resolution", "clients4", "arp daddr ip"),
        _build_lookup("solicitation", "resolution", "clients6", "ip6 saddr"),
        _build_lookup("advertisement", "resolution", "clients6", "ip6 daddr"),
        f"chain data_1 {{\n  log group {data_group}\n}}",
        *(f"chain {n}_1 {{\n  log group {control_group}\n}}" for n in ("syn", "ack", "control")),
    )
    for exponent in range(1, MAX_ONE_IN.bit_length()):
        mask = 2**exponent - 1
        masks = {"mask": mask, "isn_mask": mask << ISN_SHIFT}
        parts.append(_RATE.format(one_in=mask + 1, sequence=_TCP_SEQUENCE, ack=_TCP_ACK, **masks))
    return "\n".join(parts)


def _build_ip_version(v: int, ip: str, header_bytes: int, uncounted_bytes: int) -> Iterator[str]:
    """The IP length includes ``header_bytes``, and lacks ``uncounted_bytes`` of the frame."""
    hosts = f"{ip} saddr . {ip} daddr"
    fields = {"v": v, "hosts": hosts, "ephemeral": EPHEMERAL_PORTS.start}
    yield _IP_VERSION.format(
        v=v,
        ip=ip,
        length=_IP_LENGTHS[v],
        flags=_TCP_FLAGS,
        syn_or_rst=SYN | RST,
        with_timestamps=header_bytes + 32,
        without_options=header_bytes + 20,
        long=MIN_LONG_FRAME_BYTES - uncounted_bytes,
        **{f"{name}_ports": _PORTS.format(name=name, **fields) for name in _DATA_CLASSES},
    )
    for name in _DATA_CLASSES:
        yield _build_lookup(f"{name}_hosts{v}", name, f"hosts{v}", hosts)
    yield _build_lookup(f"refusal{v}", "refusal", f"clients{v}", f"{ip} daddr")
    yield _build_lookup(f"icmp_error{v}", "icmp_error", f"clients{v}", f"{ip} daddr")


def _build_lookup(chain: str, class_name: str, suffix: str, key: str) -> str:
    """Return a chain that applies the rate of the key if that is heavy, or else the default."""
    rule = f"  {key} vmap @{class_name}_{suffix}\n"
    return f"chain {chain} {{\n{rule}  meta protocol vmap @{class_name}_default\n}}"


def build_sets(
    data: Sequence[Plan], control: Sequence[Plan], foreign_ports: Iterable[str]
) -> Iterator[Set]:
    """Yield the set of other bridges' ports, and the verdict maps that apply the plans."""
    yield Set(_FOREIGN_PORTS, ("ifname",), dict.fromkeys(map(pack_ifname, foreign_ports), b""))
    handshake, refusal, *others = control
    # A refusal must be sampled whenever its SYN is.
    refusal = Plan(
        {
            key: min(refusal.get_one_in(key), handshake.get_one_in(key))
            for key in (*refusal.heavy, *handshake.heavy)
        },
        min(refusal.default, handshake.default),
    )
    for kind, classes, plans, keys in (
        ("data", _DATA_CLASSES, data, _FLOW_KEYS),
        ("syn", ("syn",), (handshake,), _CLIENT_KEYS),
        ("ack", ("syn_ack", "refusal"), (handshake, refusal), _CLIENT_KEYS),
        ("control", ("icmp_error", "resolution"), others, _CLIENT_KEYS),
    ):
        for name, plan in zip(classes, plans, strict=True):
            defaults = dict.fromkeys(_ETHERTYPES, f"{kind}_{plan.default}")
            yield Set(f"{name}_default", ("ether_type",), defaults, is_verdict_map=True)
            for size, (suffix, types) in keys.items():
                heavy = {key: f"{kind}_{n}" for key, n in plan.heavy.items() if len(key) == size}
                yield Set(f"{name}_{suffix}", types, heavy, is_verdict_map=True)
