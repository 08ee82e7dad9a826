"""Estimates traffic flows and their rates from packet samples, as sFlow does.

A flow key is ``PROTOCOL CLIENT SERVER PORT``, where PORT is the server's. Only payload bytes count,
because header overhead depends on how the kernel segments and coalesces packets.
"""

from __future__ import annotations

import heapq
import struct
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable, Iterable, Sequence
from ipaddress import ip_address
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
"""Placeholder for all external addresses that this host routes to or from the mesh."""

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


class _Direction(NamedTuple):
    """One direction of a connection. ``macs`` is the destination MAC followed by the source MAC."""

    macs: bytes
    protocol: int
    source: bytes
    destination: bytes
    source_port: int
    port: int


class FlowCounter:
    """Accumulates the sampled bytes of each traffic flow until the bit rates are collected."""

    def __init__(self, now: float) -> None:
        self._since = now
        self._bytes: dict[str, list[float]] = {}

    def add(self, flow: str, is_reverse: bool, size_bytes: float) -> None:
        self._bytes.setdefault(flow, [0.0, 0.0])[is_reverse] += size_bytes

    def collect_rates(self, now: float) -> Rates:
        """Return the bit rates of the largest traffic flows, and reset the byte counters."""
        per_byte = 8 / max(now - self._since, 1e-3)
        largest = heapq.nlargest(MAX_FLOWS, self._bytes.items(), key=lambda each: sum(each[1]))
        self._since, self._bytes = now, {}
        return {flow: (out * per_byte, back * per_byte) for flow, (out, back) in largest}


class FlowMeter:
    """Classifies packet samples into flows and adds their bytes to all registered ``counters``."""

    def __init__(self) -> None:
        self.counters: list[FlowCounter] = []
        self.segment = Segment()
        self.is_vip: Callable[[bytes], bool] = lambda _address: False
        self._listeners: OrderedDict[tuple[bytes, int], None] = OrderedDict()
        self._fragment_ports: OrderedDict[tuple[int, bytes, bytes], tuple[int, int]] = OrderedDict()
        """Ports of the latest first IP fragment, which the following fragments inherit."""

    def add_listener(self, address: bytes, port: int) -> None:
        """Record the sender of a SYN-ACK, which is a server regardless of its port."""
        put_lru(self._listeners, (address, port), None, MAX_CACHE_ENTRIES)

    def receive(
        self, samples: Iterable[tuple[bytes, int]], plans: Sequence[Plan], overflow: float = 1.0
    ) -> list[Counter[int]]:
        """Count (frame header, frame length) samples, and return their numbers by class and key.

        Each sample stands for ``overflow`` times as many frames as its class's plan implies.
        """
        sizes: dict[tuple[bytes, int, bytes, bytes, int, int], float] = defaultdict(float)
        counts: list[Counter[int]] = [Counter() for _ in plans]
        for header, length in samples:
            kind = LONG if length >= MIN_LONG_FRAME_BYTES else SHORT
            try:
                key = compute_flow_key(header)
                counts[kind][key] += 1
                protocol, source, destination, offset, has_more = _parse_network_header(header)
                ports, payload_offset = _parse_transport_header(header, protocol, offset)
            except (struct.error, LookupError):
                continue
            if not offset:
                ports = self._fragment_ports.get((protocol, source, destination), ports)
            elif has_more:
                put_lru(
                    self._fragment_ports, (protocol, source, destination), ports, MAX_CACHE_ENTRIES
                )
            if length > payload_offset and not header[0] & 1:
                size_bytes = (length - payload_offset) * plans[kind].get_one_in(key) * overflow
                sizes[header[:12], protocol, source, destination, *ports] += size_bytes
        for direction, size_bytes in sizes.items():
            if (found := self._classify(_Direction(*direction))) is not None:
                for counter in self.counters:
                    counter.add(*found, size_bytes)
        return counts

    def _classify(self, direction: _Direction) -> tuple[str, bool] | None:
        """Return a packet's flow key and True if the server sent it, or None to ignore it."""
        if LINK_LOCAL in (direction.source[:2], direction.destination[:2]):
            return None  # Link-local traffic is kernel control traffic.
        if self.is_vip(direction.source) or self.is_vip(direction.destination):
            return None  # A balanced connection is sampled with its backend's address.
        is_forwarded = self.segment.is_routed(direction.source, direction.macs[6:])
        if is_forwarded and self.segment.is_on_link(direction.source):
            return None  # The packet is also sampled with its sender's MAC address.
        source = self._format_address(direction.source, direction.macs[6:])
        destination = self._format_address(direction.destination, direction.macs[:6])
        protocol = _PROTOCOLS.get(direction.protocol) or str(direction.protocol)
        source_rank = self._rank(direction.source, direction.source_port)
        if source_rank < self._rank(direction.destination, direction.port):
            return f"{protocol} {destination} {source} {direction.source_port}", True
        return f"{protocol} {source} {destination} {direction.port}", False

    def _rank(self, address: bytes, port: int) -> tuple[bool, bool, int, bytes]:
        """Rank one end of a connection. The end with the lower rank is taken to be the server."""
        return (address, port) not in self._listeners, port in EPHEMERAL_PORTS, port, address

    def _format_address(self, address: bytes, mac: bytes) -> str:
        segment = self.segment
        if segment.is_routed(address, mac) and not segment.is_on_link(address):
            # DNAT translates the DNS server's well-known address to the host's first one.
            own = (each for each in segment.own_addresses if len(each) == len(address))
            if address != _DNS_ADDRESS or not (address := next(own, b"")):
                return OUTSIDE
        return str(ip_address(address))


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
