"""Estimates traffic flows and their rates from packet samples, as sFlow does.

A flow key is ``PROTOCOL CLIENT SERVER PORT``, where PORT is the server's. Only payload bytes count,
because header overhead depends on how the kernel segments and coalesces packets.
"""

from __future__ import annotations

import functools
import heapq
import struct
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable, Sequence
from ipaddress import ip_address
from operator import itemgetter
from typing import NamedTuple

from meshnet.features.dns import WELL_KNOWN_ADDRESS
from meshnet.features.view.packets.filters import (
    EPHEMERAL_PORTS,
    ICMP,
    ICMPV6,
    LONG,
    MIN_LONG_FRAME_BYTES,
    SHORT,
    TCP,
    UDP,
    compute_flow_key,
)
from meshnet.features.view.packets.lru import put_lru
from meshnet.features.view.packets.rates import Plan
from meshnet.features.view.packets.segment import LINK_LOCAL, Segment
from meshnet.features.view.record import MAX_FLOWS, Rates

OUTSIDE = "outside"
"""Placeholder for the external addresses that have neither a subnet route nor a known name."""

# LRU capacity, chosen to exceed the number of listening sockets on a host.
MAX_CACHE_ENTRIES = 4096

_PROTOCOLS = {ICMP: "icmp", TCP: "tcp", UDP: "udp", ICMPV6: "icmp"}
_IPV6_FRAGMENT = 44
_DNS_ADDRESS = WELL_KNOWN_ADDRESS.packed
# Only ICMP echo counts. These pseudo-ports, by ICMP type, make the responder the server.
_ECHO_PORTS = {8: (1, 0), 128: (1, 0), 0: (0, 1), 129: (0, 1)}
_IPV4 = struct.Struct(">14xB5xHxB2x4s4s")
_IPV6 = struct.Struct(">20xBx16s16s")
_TCP_HEADER = struct.Struct(">HH8xBx")
_PORTS = struct.Struct(">HH")
# The fields that determine the flow and header length of a packet, by IP protocol. They include
# those that reveal IPv4 options and IP fragments, for which they are not sufficient. The type and
# code of an ICMP message take the place of the ports.
_TRANSPORT_FIELDS = {TCP: "HH8xB", UDP: "HH0s", ICMP: "BB0s", ICMPV6: "BB0s"}
_IPV4_FIELDS, _IPV6_FIELDS = (
    {protocol: struct.Struct(network + each) for protocol, each in _TRANSPORT_FIELDS.items()}
    for network in (">15s5x4s2x8s", ">14s6x2s32s")
)
_MIN_HIGH_PORT = EPHEMERAL_PORTS.start
_PLAIN_OFFSET_BY_ETHERTYPE = {0x08: 34, 0x86: 54}
# Memory bound: 1 MB.
_MAX_SIGNATURES = 2 * MAX_FLOWS


class _Direction(NamedTuple):
    """One direction of a connection. ``macs`` is the destination MAC followed by the source MAC."""

    macs: bytes
    protocol: int
    source: bytes
    destination: bytes
    source_port: int
    port: int


_Verdict = tuple[bytes, str, bool, int]
"""A packet's sampling key, its flow key or "", True if the server sent it, and its header bytes."""


class FlowCounter:
    """Accumulates the sampled bytes of each traffic flow until the bit rates are collected."""

    def __init__(self, now: float) -> None:
        self._since = now
        self._bytes: dict[str, list[float]] = {}

    def add(self, sizes: Iterable[tuple[str, bool, float]]) -> None:
        """Count (flow key, True if the server sent them, bytes) items."""
        totals = self._bytes
        for flow, is_reverse, size_bytes in sizes:
            if (total := totals.get(flow)) is None:
                total = totals[flow] = [0.0, 0.0]
            total[is_reverse] += size_bytes

    def collect_rates(self, now: float) -> Rates:
        """Return the bit rates of the largest traffic flows, and reset the byte counters."""
        per_byte = 8 / max(now - self._since, 1e-3)
        largest: Iterable[tuple[str, list[float]]] = self._bytes.items()
        if len(self._bytes) > MAX_FLOWS:
            largest = heapq.nlargest(MAX_FLOWS, largest, key=lambda each: sum(each[1]))
        self._since, self._bytes = now, {}
        return {flow: (out * per_byte, back * per_byte) for flow, (out, back) in largest}


class FlowMeter:
    """Classifies packet samples into flows and adds their bytes to all registered ``counters``."""

    def __init__(
        self,
        is_vip: Callable[[bytes], bool] = lambda _address: False,
        find_client: Callable[[int, tuple[bytes, int, bytes, int]], bytes] = lambda *_: b"",
        find_name: Callable[[bytes], str] = lambda _address: "",
    ) -> None:
        self.counters: list[FlowCounter] = []
        self.segment = Segment()
        self._is_vip = is_vip
        self._find_client = find_client
        self._find_name = find_name
        self._listeners: OrderedDict[tuple[bytes, int], None] = OrderedDict()
        self._has_listened = bytearray(2**16)
        """For each port, whether any address has accepted a connection on it."""
        self._fragment_ports: OrderedDict[tuple[int, bytes, bytes], tuple[int, int]] = OrderedDict()
        """Ports of the latest first IP fragment, which the following fragments inherit."""
        self._verdicts: dict[tuple[object, ...], _Verdict] = {}
        """A flow cache, as classifying a sample costs ten times as much as looking it up."""

    def flush_cache(self) -> None:
        """Classify further samples afresh, because ``segment`` or the VIPs may have changed."""
        self._verdicts.clear()

    def add_listener(self, address: bytes, port: int) -> None:
        """Record the sender of a SYN-ACK, which is a server regardless of its port."""
        if (address, port) not in self._listeners:
            self._has_listened[port] = True
            self.flush_cache()
        put_lru(self._listeners, (address, port), None, MAX_CACHE_ENTRIES)

    def receive(
        self, samples: Iterable[tuple[bytes, int]], plans: Sequence[Plan], overflow: float = 1.0
    ) -> list[Counter[bytes]]:
        """Count (frame header, frame length) samples, and return their numbers by class and key.

        Each sample stands for ``overflow`` times as many frames as its class's plan implies.
        """
        sizes: list[tuple[str, bool, float]] = []
        keys: list[list[bytes]] = [[] for _ in plans]
        verdicts = self._verdicts
        for header, length in samples:
            try:
                signature = self._compute_signature(header)
                verdict = verdicts.get(signature) or self._judge(header, signature)
            except struct.error, IndexError:  # The frame is truncated.
                continue
            key, flow, is_reverse, header_bytes = verdict
            kind = LONG if length >= MIN_LONG_FRAME_BYTES else SHORT
            keys[kind].append(key)
            if flow and length > header_bytes:
                heavy, default = plans[kind]
                weight = heavy.get(key, default) * overflow
                sizes.append((flow, is_reverse, (length - header_bytes) * weight))
        for counter in self.counters:
            counter.add(sizes)
        return [Counter(each) for each in keys]

    def receive_totals(self, totals: Iterable[tuple[bytes, int]]) -> None:
        """Count the exact (frame header, payload bytes) of traffic that bypasses the sampling."""
        sizes: list[tuple[str, bool, float]] = []
        for header, size_bytes in filter(itemgetter(1), totals):
            signature = self._compute_signature(header)
            _, flow, is_reverse, _ = self._verdicts.get(signature) or self._judge(header, signature)
            if flow:
                sizes.append((flow, is_reverse, size_bytes))
        for counter in self.counters:
            counter.add(sizes)

    def _compute_signature(self, header: bytes) -> tuple[object, ...]:
        """Return a sample's key in the flow cache, which all connections of a flow share, or ()."""
        is_ipv4 = header[12] == 0x08
        layout = _IPV4_FIELDS.get(header[23]) if is_ipv4 else _IPV6_FIELDS.get(header[20])
        if layout is None:
            return ()
        ethernet, flags, addresses, source_port, port, words = layout.unpack_from(header)
        if port < _MIN_HIGH_PORT <= source_port and not self._has_listened[source_port]:
            source_port = None
        elif source_port < _MIN_HIGH_PORT <= port and not self._has_listened[port]:
            port = None
        return ethernet, flags, addresses, source_port, port, words

    def _judge(self, header: bytes, signature: tuple[object, ...]) -> _Verdict:
        """Classify a sample, and cache the verdict if its ``signature`` determines it."""
        key = compute_flow_key(header)
        protocol, source, destination, offset, has_more = _parse_network_header(header)
        try:
            ports, header_bytes = _parse_transport_header(header, protocol, offset)
        except struct.error, LookupError:
            return key, "", False, 0
        if not offset:
            ports = self._fragment_ports.get((protocol, source, destination), ports)
        elif has_more:
            put_lru(self._fragment_ports, (protocol, source, destination), ports, MAX_CACHE_ENTRIES)
        direction = _Direction(header[:12], protocol, source, destination, *ports)
        found = self._classify(direction)
        flow, is_reverse = found or ("", False)
        verdict = key, flow, is_reverse, header_bytes
        is_plain = offset == _PLAIN_OFFSET_BY_ETHERTYPE.get(header[12]) and not has_more
        if signature and is_plain and not self._may_be_masqueraded(direction):
            if len(self._verdicts) >= _MAX_SIGNATURES:
                self.flush_cache()
            self._verdicts[signature] = verdict
        return verdict

    def _classify(self, direction: _Direction) -> tuple[str, bool] | None:
        """Return a packet's flow key and True if the server sent it, or None to ignore it."""
        if direction.macs[0] & 1:
            return None  # It is a broadcast or multicast frame.
        if LINK_LOCAL in (direction.source[:2], direction.destination[:2]):
            return None  # Link-local traffic is kernel control traffic.
        if self._is_vip(direction.source) or self._is_vip(direction.destination):
            return None  # A balanced connection is sampled with its backend's address.
        is_forwarded = self.segment.is_routed(direction.source, direction.macs[6:])
        if is_forwarded and self.segment.is_on_link(direction.source):
            return None  # The packet is also sampled with its sender's MAC address.
        if self._may_be_masqueraded(direction):
            direction = self._restore_client(direction)
        source = self._format_address(direction.source, direction.macs[6:])
        destination = self._format_address(direction.destination, direction.macs[:6])
        protocol = _PROTOCOLS.get(direction.protocol) or str(direction.protocol)
        source_rank = self._rank(direction.source, direction.source_port)
        if source_rank < self._rank(direction.destination, direction.port):
            return f"{protocol} {destination} {source} {direction.source_port}", True
        return f"{protocol} {source} {destination} {direction.port}", False

    def _may_be_masqueraded(self, direction: _Direction) -> bool:
        """Return True for a packet between this host's address and a subnet route.

        With br_netfilter, a reply is sampled after conntrack has restored its client's address.
        """
        segment, source, destination = self.segment, direction.source, direction.destination
        if source in segment.own_addresses:
            return segment.is_in_route(destination)
        if direction.macs[:6] != segment.own_mac or not segment.is_in_route(source):
            return False
        return destination in segment.own_addresses or not segment.is_reachable(destination)

    def _restore_client(self, direction: _Direction) -> _Direction:
        """Name the container or the routed machine behind the host's address, or else the host."""
        segment, client = self.segment, b""
        source = direction.source, direction.source_port
        destination = direction.destination, direction.port
        is_request = direction.source in segment.own_addresses
        reply = (*destination, *source) if is_request else (*source, *destination)
        if direction.protocol in (TCP, UDP):
            client = self._find_client(direction.protocol, reply)
        if not (client and segment.is_reachable(client)):
            client = segment.get_own_address(len(direction.source)) or reply[2]
        if is_request:
            return direction._replace(source=client)
        return direction._replace(destination=client)

    def _rank(self, address: bytes, port: int) -> tuple[bool, bool, int, bytes]:
        """Rank one end of a connection. The end with the lower rank is taken to be the server."""
        return (address, port) not in self._listeners, port in EPHEMERAL_PORTS, port, address

    def _format_address(self, address: bytes, mac: bytes) -> str:
        segment = self.segment
        if not segment.is_routed(address, mac) or segment.is_reachable(address):
            return format_address(address)
        if self._find_name(address):
            return format_address(address)
        # DNAT translates the DNS server's well-known address to the host's first one.
        own = segment.get_own_address(len(address))
        return format_address(own) if address == _DNS_ADDRESS and own else OUTSIDE


@functools.lru_cache(MAX_FLOWS)
def format_address(packed: bytes) -> str:
    """Return an IP address as it appears in flow keys."""
    return str(ip_address(packed))


def _parse_network_header(header: bytes) -> tuple[int, bytes, bytes, int, bool]:
    """Return (protocol, source, destination, transport header offset, more-fragments flag).

    The offset is 0 for an IP fragment other than the first.
    """
    if header[12] == 0x08:
        first, fragment, protocol, source, destination = _IPV4.unpack_from(header)
        offset = 0 if fragment & 0x1FFF else 14 + 4 * (first & 15)
        return protocol, source, destination, offset, bool(fragment & 0x2000)
    protocol, source, destination = _IPV6.unpack_from(header)
    if protocol == _IPV6_FRAGMENT:  # RFC 8200, section 4.5.
        return header[54], source, destination, 0 if header[56] or header[57] & 0xF8 else 62, True
    return protocol, source, destination, 54, False


def _parse_transport_header(
    header: bytes, protocol: int, offset: int
) -> tuple[tuple[int, int], int]:
    """Return a packet's ports and payload offset. Raises LookupError for ICMP other than echo."""
    if not offset:
        return (0, 0), 34 if header[12] == 0x08 else 62
    if protocol == TCP:
        source_port, port, words = _TCP_HEADER.unpack_from(header, offset)
        return (source_port, port), offset + 4 * (words >> 4)
    if protocol == UDP:
        return _PORTS.unpack_from(header, offset), offset + 8
    if protocol not in (ICMP, ICMPV6):
        return (0, 0), offset
    return _ECHO_PORTS[header[offset]], offset + 8
