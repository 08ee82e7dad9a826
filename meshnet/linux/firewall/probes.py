"""Builds the counters and probe packets that show what another firewall drops. Sans-IO.

An early and a late chain enclose all other chains on the input and forward hooks, those of
iptables-legacy included. Both count the first packets of connections, so a packet that only the
early chain has counted was dropped in between. The late chain drops the probes.

The policy's drops are not another firewall's. While the policy has rules, the early chains
therefore count whatever it may refuse only after it.
"""

from __future__ import annotations

import enum
import socket
import struct
from collections.abc import Iterator
from ipaddress import IPv4Address, IPv4Network

from meshnet.ids import Address, Interface, Network
from meshnet.linux.firewall.tables import IP_FAMILIES, Table, build_table_id
from meshnet.values import Value
from meshnet.wire.packets import PROBE_MAC as PROBE_MAC
from meshnet.wire.packets import build_ip_packet, build_pseudo_header, insert_checksum

COUNTER_TABLE = "probe"
"""The kind of table that holds the counters."""
POLICY_MARK = "after_policy"
"""An unused counter that marks the tables whose counts exclude the policy's drops."""
STAGES = {"early": -1000, "late": 1000}
"""The priorities of the counting chains. Those of iptables range from -150 to 50 on these hooks."""
# The policy's base chains have the priorities -10 and -9.
_AFTER_POLICY = -8

# No port has this address, so the bridge floods frames to it.
_UNKNOWN_MAC = bytes.fromhex("026d65736801")
_SOURCE_PORT, _BRIDGED_PORT, _EGRESS_PORT = 61783, 50000, 443
# An address that only the default route covers (RFC 5737). It is not the range's broadcast
# address, which a host on such a network would not forward.
_EGRESS_DESTINATION = IPv4Address("203.0.113.254")
# The containers of a host without an overlay address most likely use the default range.
_FALLBACK_NETWORK = IPv4Network("10.32.0.0/12")
# The lowest value that the host forwards. If another process deletes the late chain at the wrong
# moment, the first router discards the probe.
PROBE_TTL = 2
_SYN, _RST = 0x02, 0x04


class Traffic(enum.StrEnum):
    """A class of traffic that meshnet needs the host's firewall to accept."""

    PEERS = "peers"
    DNS_UDP = "dns_udp"
    DNS_TCP = "dns_tcp"
    BRIDGED = "bridged"
    EGRESS = "egress"
    REPLIES = "replies"
    PUBLISHED = "published"


class Target(Value):
    """What the probes of one IP version test. A ``dns_port`` of 0 omits the DNS probes."""

    version: int
    interface: str
    mac: bytes
    address: Interface | None
    dns_port: int
    mesh_port: int
    has_policy: bool = False

    @property
    def source(self) -> Address:
        """The source address of the probes."""
        return choose_source(self._network)

    @property
    def neighbour(self) -> Address:
        """The destination of the bridged probe, which no container has and so no policy selects."""
        return self._network[-1 if self.version == 4 else 0]

    @property
    def _network(self) -> Network:
        return self.address.network if self.address is not None else _FALLBACK_NETWORK


_FORWARD = """
chain {stage}_forward {{
  type filter hook forward priority {priority};
  ether saddr {mac} th sport {port} iifname "{interface}" goto {stage}_probe
}}
chain {stage}_forward_traffic {{
  type filter hook forward priority {traffic_priority};
  ether saddr {mac} th sport {port} iifname "{interface}" accept
  tcp flags & syn == syn goto {stage}_syn
  meta l4proto udp ct state new ct status dnat goto {stage}_dnat
}}
chain {stage}_probe {{
  {limit}
  oifname "{interface}" counter name {stage}_bridged {verdict}
  counter name {stage}_egress {verdict}
}}
chain {stage}_syn {{
  tcp flags & ack == ack goto {stage}_syn_ack
  ct status dnat goto {stage}_dnat
  iifname != "{interface}" accept
  oifname "{interface}" counter name {stage}_bridged accept
  meta oifkind "bridge" accept
  counter name {stage}_egress
}}
chain {stage}_syn_ack {{
  iifname != "{interface}" oifname "{interface}" ct status snat counter name {stage}_replies
}}
chain {stage}_dnat {{
  iifname != "{interface}" oifname "{interface}" counter name {stage}_published
}}
"""
# The bridge floods one copy of a probe to each port, and the firewall could log them all.
_LIMIT = 'oifname "{interface}" limit rate over 100/second burst 3 packets drop'
_INPUT = """
chain {stage}_input {{
  type filter hook input priority {traffic_priority};
  iifname "{interface}" goto {stage}_from_overlay
  tcp dport {mesh_port} tcp flags & syn == syn iifname != "lo" counter name {stage}_peers
  {datagrams}
}}
chain {stage}_from_overlay {{
  {dns}
  ether saddr {mac} th sport {port} {verdict}
}}
"""
# A firewall that admits any peer's datagrams restricts the port on purpose, and does not block it.
_DATAGRAMS = 'udp dport {mesh_port} iifname != "lo" counter name late_peers'
_DNS = """udp dport {dns_port} {ip} daddr {address} counter name {stage}_dns_udp
  tcp dport {dns_port} {ip} daddr {address} tcp flags & syn == syn counter name {stage}_dns_tcp"""
# A firewall that rejects a probe would make the host search the whole mesh for the probe's source.
_REJECTIONS = """
chain rejections {{
  type filter hook output priority {priority};
  {ip} daddr {source} {icmp} type destination-unreachable drop
  {ip} daddr {source} tcp dport {port} drop
}}
"""


def choose_source(overlay: Network) -> Address:
    """Return a source address for probes, which passes rp_filter and which IPAM never allocates."""
    # With forwarding enabled, the host owns the first IPv6 address (RFC 4291 section 2.6.1).
    return overlay[0 if overlay.version == 4 else -1]


def build_counter_table(target: Target) -> Table:
    """Build the table with a counter ``STAGE_TRAFFIC`` for each stage and class of traffic."""
    ip = IP_FAMILIES[target.version]
    # The kernel dumps counters in this order, so a packet in flight never appears to be dropped.
    parts = [f"counter {stage}_{traffic} {{ }}\n" for stage in STAGES for traffic in Traffic]
    parts += [f"counter {POLICY_MARK} {{ }}\n"] if target.has_policy else []
    for stage, priority in STAGES.items():
        fields = {
            "stage": stage,
            "priority": priority,
            "traffic_priority": max(priority, _AFTER_POLICY) if target.has_policy else priority,
            "ip": ip,
            "interface": target.interface,
            "mac": PROBE_MAC.hex(":"),
            "port": _SOURCE_PORT,
            "address": target.address and target.address.ip,
            "dns_port": target.dns_port,
            "mesh_port": target.mesh_port,
            "verdict": "accept" if stage == "early" else "drop",
        }
        optional = {
            "limit": _LIMIT if stage == "early" else "",
            "datagrams": _DATAGRAMS if stage == "late" else "",
            "dns": _DNS if target.address and target.dns_port else "",
        }
        rules = {name: rule.format(**fields) for name, rule in optional.items()}
        parts.append((_FORWARD + _INPUT).format(**fields, **rules))
    icmp = "icmp" if target.version == 4 else "icmpv6"
    parts.append(
        _REJECTIONS.format(
            priority=STAGES["early"], ip=ip, icmp=icmp, source=target.source, port=_SOURCE_PORT
        )
    )
    return Table(build_table_id(ip, COUNTER_TABLE, target.interface), "".join(parts))


def build_probes(target: Target) -> Iterator[tuple[Traffic, bytes]]:
    """Yield an Ethernet frame for each class of traffic that enters the host from the bridge.

    The other classes arrive on an uplink, where a process cannot inject packets.
    """
    source, tcp, udp = target.source, socket.IPPROTO_TCP, socket.IPPROTO_UDP
    yield Traffic.BRIDGED, pack_probe(_UNKNOWN_MAC, source, target.neighbour, tcp, _BRIDGED_PORT)
    if target.address is None or target.address.ip == source:
        return
    if target.dns_port:
        for traffic, protocol in ((Traffic.DNS_UDP, udp), (Traffic.DNS_TCP, tcp)):
            host = target.address.ip
            yield traffic, pack_probe(target.mac, source, host, protocol, target.dns_port)
    if target.version == 4:
        frame = pack_probe(target.mac, source, _EGRESS_DESTINATION, tcp, _EGRESS_PORT)
        yield Traffic.EGRESS, frame


def pack_probe(
    mac: bytes,
    source: Address,
    destination: Address,
    protocol: int,
    port: int,
    source_port: int = _SOURCE_PORT,
    *,
    is_reset: bool = False,
) -> bytes:
    """Pack a frame with a TCP SYN or an empty UDP datagram. Conntrack requires valid checksums.

    With ``is_reset``, the frame has the TCP reset that aborts that SYN's handshake.
    """
    if protocol == socket.IPPROTO_TCP:
        sequence, flags = (2, _RST) if is_reset else (1, _SYN)
        segment = struct.pack(">HHI4xBBH4x", source_port, port, sequence, 5 << 4, flags, 1024)
        checksum_offset = 16
    else:
        segment, checksum_offset = struct.pack(">HHHH", source_port, port, 8, 0), 6
    pseudo_header = build_pseudo_header(source.packed + destination.packed, protocol, segment)
    segment = insert_checksum(segment, checksum_offset, pseudo_header)
    if protocol == socket.IPPROTO_UDP and segment.endswith(b"\0\0"):
        segment = segment[:-2] + b"\xff\xff"  # RFC 768: a checksum of zero means none.
    ethertype = b"\x08\x00" if source.version == 4 else b"\x86\xdd"
    packet = build_ip_packet(source.packed, destination.packed, protocol, segment, ttl=PROBE_TTL)
    return mac + PROBE_MAC + ethertype + packet
