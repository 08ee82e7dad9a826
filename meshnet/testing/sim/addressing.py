"""Host addressing and NAT traversal on the emulated network."""

from __future__ import annotations

from meshnet.core.nat.spare_ports import BoundEndpoint, get_local_port
from meshnet.ids import Endpoint
from meshnet.testing.clock import Clock
from meshnet.testing.emulator import Transport
from meshnet.testing.sim.machine import Machine
from meshnet.testing.sim.nat import Nat

_DEFAULT_TTL = 64


class AddressTable:
    """Maps addresses to simulated hosts. A private address is visible only behind the same NAT."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._hosts: dict[Endpoint, Machine] = {}
        self._by_ip: dict[str, Machine] = {}
        self._nats: dict[Machine, Nat] = {}

    def add(self, host: Machine) -> None:
        self._hosts[host.address] = self._by_ip[host.address.host] = host

    def move(self, host: Machine, to: Endpoint) -> None:
        del self._hosts[host.address]
        host.address = to
        self._hosts[to] = self._by_ip[to.host] = host

    def put_behind(self, host: Machine, nat: Nat | None) -> None:
        """Place ``host`` behind ``nat``, or on the public network if ``nat`` is None."""
        if nat is None:
            self._nats.pop(host, None)
        else:
            self._nats[host] = nat

    def get_nat(self, host: Machine) -> Nat | None:
        return self._nats.get(host)

    def translate_source(self, host: Machine, to: Endpoint, transport: Transport) -> Endpoint:
        """Return the source address that ``to`` sees for ``host``, and update the NAT's mapping."""
        nat, inside, source = self._nats.get(host), self._find_host(to), host.address
        if (port := get_local_port(to)) in host.engine.nat.ports.open:
            source = Endpoint(source.host, port)
        if nat is None or (inside is not None and self._nats.get(inside) is nat):
            return source
        if _get_ttl(to) <= nat.hops:
            return source  # The packet expires before it creates a mapping.
        return nat.outbound(source, to, self._clock.now, transport)

    def find_receiver(
        self, host: Machine, to: Endpoint, source: Endpoint, transport: Transport
    ) -> tuple[Machine | None, Endpoint]:
        """Return the host that gets a packet sent to ``to``, if any, and its address after NAT."""
        if to in host.private:
            return host, host.address
        target, nat = self._find_host(to), self._nats.get(host)
        if target is not None and target in self._nats:
            return target if self._nats[target] is nat else None, to
        # One router separates any two public addresses.
        ttl = _get_ttl(to) - 1 - (nat.hops if nat is not None else 0)
        if ttl <= 0:
            return None, to
        for other in self._find_nats(to)[:1] if target is None else ():
            inside = other.inbound(to, source, self._clock.now, transport)
            if inside is not None and ttl > other.hops:
                return self._find_host(inside), inside
        return target, to

    def _find_host(self, address: Endpoint) -> Machine | None:
        """Return the host that has bound ``address`` as its mesh port or as a spare port."""
        if (host := self._hosts.get(address)) is not None:
            return host
        host = self._by_ip.get(address.host)
        if host is None or host.address.host != address.host:
            return None
        return host if address.port in host.engine.nat.ports.open else None

    def refuses_connections(self, to: Endpoint) -> bool:
        """Return True if a SYN to ``to`` would be refused. A NAT drops it silently instead."""
        target = self._hosts.get(to)
        return not self._find_nats(to) and (target is None or target not in self._nats)

    def _find_nats(self, to: Endpoint) -> list[Nat]:
        return [nat for nat in self._nats.values() if nat.host == to.host]


def _get_ttl(to: Endpoint) -> int:
    return to.ttl if isinstance(to, BoundEndpoint) and to.ttl else _DEFAULT_TTL
