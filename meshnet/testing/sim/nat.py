"""A sans-IO NAT emulator that follows the terminology of RFC 4787.

Outbound packets create mappings, and inbound packets are filtered. A mapping expires without
outbound traffic. `rebind` discards all mappings, like a router that restarts or is renumbered.
"""

from __future__ import annotations

import enum

from attrs import define

from meshnet.ids import Endpoint
from meshnet.testing.emulator import Transport

_FIRST_PORT = 20_000


class NatRule(enum.Enum):
    """The part of the remote IP address and port on which NAT mapping or filtering depends."""

    ENDPOINT_INDEPENDENT = "endpoint independent"
    """One mapping serves all destinations, or any source may reply. This is the most permissive."""
    ADDRESS_DEPENDENT = "address dependent"
    """The mapping or filter depends on the remote IP address."""
    ADDRESS_AND_PORT_DEPENDENT = "address and port dependent"
    """The mapping or filter depends on the remote address and port, as in a symmetric NAT."""

    def of(self, other: Endpoint) -> tuple[str | int, ...]:
        """Return the part of the remote socket address ``other`` that this NAT rule uses."""
        if self is NatRule.ENDPOINT_INDEPENDENT:
            return ()
        return (other.host,) if self is NatRule.ADDRESS_DEPENDENT else (other.host, other.port)


@define(eq=False)
class _Mapping:
    inside: Endpoint
    last_used_at: float
    permitted: set[tuple[str | int, ...]]


@define(eq=False, slots=False)
class Nat:
    """An emulated NAT device with the external IP address ``host``.

    UDP mappings expire after ``expires_s``, or never if it is None. TCP mappings, whose real
    timeouts are hours, last until `rebind`. ``hops`` counts the routers up to the NAT, inclusive.
    """

    host: str
    mapping: NatRule = NatRule.ENDPOINT_INDEPENDENT
    filtering: NatRule = NatRule.ADDRESS_AND_PORT_DEPENDENT
    expires_s: float | None = 30.0
    hops: int = 1

    def __attrs_post_init__(self) -> None:
        self.times_rebound = 0
        self._next_port = _FIRST_PORT
        self._by_port: dict[tuple[Transport, int], _Mapping] = {}
        self._ports: dict[tuple[Transport, Endpoint, tuple[str | int, ...]], int] = {}

    def outbound(
        self, inside: Endpoint, to: Endpoint, now: float, transport: Transport = Transport.UDP
    ) -> Endpoint:
        """Translate an outbound packet, and return the source address that ``to`` sees."""
        key = (transport, inside, self.mapping.of(to))
        port = self._ports.get(key)
        mapping = self._by_port.get((transport, port)) if port is not None else None
        if port is None or mapping is None or self._has_expired(mapping, transport, now):
            port, self._next_port = self._next_port, self._next_port + 1
            self._ports[key] = port
            mapping = self._by_port[transport, port] = _Mapping(inside, now, set())
        mapping.last_used_at = now
        mapping.permitted.add(self.filtering.of(to))
        return Endpoint(self.host, port)

    def inbound(
        self, outside: Endpoint, source: Endpoint, now: float, transport: Transport = Transport.UDP
    ) -> Endpoint | None:
        """Return the internal destination of an inbound packet, or None if it is filtered."""
        mapping = self._by_port.get((transport, outside.port))
        if outside.host != self.host or mapping is None:
            return None
        if self._has_expired(mapping, transport, now):
            return None
        return mapping.inside if self.filtering.of(source) in mapping.permitted else None

    def rebind(self, host: str | None = None) -> None:
        """Discard all NAT mappings, and optionally change the external address to ``host``."""
        self.host = host if host is not None else self.host
        self.times_rebound += 1
        self._by_port.clear()
        self._ports.clear()

    def _has_expired(self, mapping: _Mapping, transport: Transport, now: float) -> bool:
        if self.expires_s is None or transport is Transport.TCP:
            return False
        return now - mapping.last_used_at > self.expires_s


class Masquerade(Nat):
    """Linux's masquerade on a gateway whose firewall does not drop unsolicited UDP packets.

    It preserves ports and is port-restricted. However, conntrack records an unsolicited packet as a
    flow to the gateway itself, and an outbound flow with the same tuple then gets another port.
    Later flows reuse the newest port of their source (find_appropriate_src in nf_nat_core.c).
    """

    def __attrs_post_init__(self) -> None:
        super().__attrs_post_init__()
        self._flows: dict[tuple[int, Endpoint], tuple[Endpoint | None, float]] = {}
        """Maps an external port and a remote endpoint to the internal one and the last use."""

    def outbound(
        self, inside: Endpoint, to: Endpoint, now: float, transport: Transport = Transport.UDP
    ) -> Endpoint:
        if transport is Transport.TCP:
            return super().outbound(inside, to, now, transport)
        self._expire_flows(now)
        ports = {key[1]: key[0] for key, (owner, _) in self._flows.items() if owner == inside}
        if (port := ports.get(to)) is None:
            port = next(reversed(ports.values()), inside.port)
            while (port, to) in self._flows:
                port, self._next_port = self._next_port, self._next_port + 1
        self._flows[port, to] = inside, now
        return Endpoint(self.host, port)

    def inbound(
        self, outside: Endpoint, source: Endpoint, now: float, transport: Transport = Transport.UDP
    ) -> Endpoint | None:
        if transport is Transport.TCP:
            return super().inbound(outside, source, now, transport)
        self._expire_flows(now)
        inside, _ = self._flows.get((outside.port, source), (None, now))
        self._flows[outside.port, source] = inside, now
        return inside

    def rebind(self, host: str | None = None) -> None:
        super().rebind(host)
        self._flows.clear()

    def _expire_flows(self, now: float) -> None:
        if self.expires_s is not None:
            flows = self._flows.items()
            self._flows = {key: flow for key, flow in flows if now - flow[1] <= self.expires_s}
