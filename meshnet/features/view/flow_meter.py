"""Estimates traffic flows and their rates from packet samples, as sFlow does.

A flow key is ``PROTOCOL CLIENT SERVER PORT``, where PORT is the server's. Only payload bytes count,
because header overhead depends on how the kernel segments and coalesces packets.
"""

from __future__ import annotations

import heapq
import struct
from collections import defaultdict
from collections.abc import Container, Iterable, Sequence
from ipaddress import ip_address
from typing import NamedTuple, TypeVar

from meshnet.features.view.record import MAX_FLOWS, Rates

K = TypeVar("K")
V = TypeVar("V")

OUTSIDE = "outside"
"""Placeholder for all external addresses that this host routes to or from the mesh."""

# Short frames, long (coalesced) frames and SYN-ACKs each have their own sampling rate. Otherwise a
# few long frames among many short ones would add high variance to the estimate, and a bulk stream
# would crowd out all low-volume flows.
SHORT, LONG, HANDSHAKE = range(3)
MIN_LONG_FRAME_BYTES = 4096
# Target per frame class. It gives a standard deviation of 2 % over 10 s of a bulk stream.
SAMPLES_PER_SECOND = (250, 250, 30)
# LRU capacity, chosen to exceed the number of listening sockets on a host.
MAX_CACHE_ENTRIES = 4096

_ICMP, _TCP, _UDP, _ICMPV6 = 1, 6, 17, 58
_PROTOCOLS = {_ICMP: "icmp", _TCP: "tcp", _UDP: "udp", _ICMPV6: "icmp"}
_IPV6_FRAGMENT = 44
_LINK_LOCAL = b"\xfe\x80"
# Only ICMP echo counts. These pseudo-ports, by ICMP type, make the responder the server.
_ECHO_PORTS = {8: (1, 0), 128: (1, 0), 0: (0, 1), 129: (0, 1)}
_SYN_ACK = 0x12
# Linux's default ip_local_port_range (Documentation/networking/ip-sysctl.rst).
_EPHEMERAL_PORTS = range(32768, 61000)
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


class AdaptiveRate:
    """Adapts a 1-in-N sampling rate so that it yields about ``target`` samples per second."""

    def __init__(self, target: int, now: float) -> None:
        self.one_in = 1
        self._target = target
        self._since = now
        self._count = 0.0

    def update(self, count: float, now: float) -> None:
        """Account for ``count`` new packet samples; adjust the sampling rate if off target."""
        self._count += count
        elapsed_s = now - self._since
        if elapsed_s < 1.0 and self._count < 2 * self._target:
            return  # Too few samples for an estimate.
        ratio = self._count / max(elapsed_s, 0.1) / self._target
        self._since, self._count = now, 0.0
        if not 0.7 < ratio < 1.4:
            self.one_in = max(1, round(self.one_in * ratio))


class FlowMeter:
    """Classifies packet samples into flows and adds their bytes to all registered ``counters``."""

    def __init__(self) -> None:
        self.counters: list[FlowCounter] = []
        self.own_mac = b""
        self.own_addresses: frozenset[bytes] = frozenset()
        """The host's overlay addresses, in packed form."""
        self.vips: Container[bytes] = ()
        """The addresses of the mesh's services, in packed form."""
        self._listeners: dict[tuple[bytes, int], None] = {}
        self._fragment_ports: dict[tuple[int, bytes, bytes], tuple[int, int]] = {}
        """Ports of the latest first IP fragment, which the following fragments inherit."""

    def receive(self, samples: Iterable[tuple[bytes, int]], weights: Sequence[float]) -> list[int]:
        """Count (frame header, frame length) samples, and return their number per frame class.

        ``weights`` gives, per frame class, the number of frames that one sample represents.
        """
        sizes: dict[tuple[bytes, int, bytes, bytes, int, int], float] = defaultdict(float)
        counts = [0, 0, 0]
        for header, length in samples:
            kind = LONG if length >= MIN_LONG_FRAME_BYTES else SHORT
            counts[kind] += 1
            try:
                protocol, source, destination, offset, has_more = _parse_network_header(header)
                ports, payload_offset = _parse_transport_header(header, protocol, offset)
            except (struct.error, LookupError):
                continue
            if not offset:
                ports = self._fragment_ports.get((protocol, source, destination), ports)
            elif has_more:
                _put_lru(self._fragment_ports, (protocol, source, destination), ports)
            if offset and protocol == _TCP and header[offset + 13] & _SYN_ACK == _SYN_ACK:
                counts[kind] -= 1
                counts[HANDSHAKE] += 1
                _put_lru(self._listeners, (source, ports[0]), None)
            elif length > payload_offset and not header[0] & 1:
                size_bytes = (length - payload_offset) * weights[kind]
                sizes[header[:12], protocol, source, destination, *ports] += size_bytes
        for direction, size_bytes in sizes.items():
            if (found := self._classify(_Direction(*direction))) is not None:
                for counter in self.counters:
                    counter.add(*found, size_bytes)
        return counts

    def _classify(self, direction: _Direction) -> tuple[str, bool] | None:
        """Return a packet's flow key and True if the server sent it, or None to ignore it."""
        if _LINK_LOCAL in (direction.source[:2], direction.destination[:2]):
            return None  # Link-local traffic is kernel control traffic.
        if direction.source in self.vips or direction.destination in self.vips:
            return None  # A balanced connection is sampled with its backend's address.
        source = self._format_address(direction.source, direction.macs[6:])
        destination = self._format_address(direction.destination, direction.macs[:6])
        protocol = _PROTOCOLS.get(direction.protocol) or str(direction.protocol)
        source_rank = self._rank(direction.source, direction.source_port)
        if source_rank < self._rank(direction.destination, direction.port):
            return f"{protocol} {destination} {source} {direction.source_port}", True
        return f"{protocol} {source} {destination} {direction.port}", False

    def _rank(self, address: bytes, port: int) -> tuple[bool, bool, int, bytes]:
        """Rank one end of a connection. The end with the lower rank is taken to be the server."""
        return (address, port) not in self._listeners, port in _EPHEMERAL_PORTS, port, address

    def _format_address(self, address: bytes, mac: bytes) -> str:
        is_routed = mac == self.own_mac and address not in self.own_addresses
        return OUTSIDE if is_routed else str(ip_address(address))


def _put_lru(cache: dict[K, V], key: K, value: V) -> None:
    cache.pop(key, None)
    cache[key] = value
    if len(cache) > MAX_CACHE_ENTRIES:
        del cache[next(iter(cache))]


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
    if protocol == _TCP:
        source_port, port, words = _TCP_HEADER.unpack_from(header, offset)
        return (source_port, port), offset + 4 * (words >> 4)
    if protocol == _UDP:
        return _PORTS.unpack_from(header, offset), offset + 8
    if protocol not in (_ICMP, _ICMPV6):
        return (0, 0), offset
    return _ECHO_PORTS[header[offset]], offset + 8
