"""`PlaintextMonitor`: keeps the engine's trust in step with the host's plaintext guard."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from ipaddress import IPv6Address, ip_address
from typing import TYPE_CHECKING

from meshnet.aio import clock
from meshnet.ids import Endpoint, Network

if TYPE_CHECKING:
    from meshnet.core.engine.engine import Engine
    from meshnet.ports import PlaintextGuard


class PlaintextMonitor:
    """Runs a `PlaintextGuard`, and presents it to the engine as its `DevicePins`."""

    def __init__(
        self, guard: PlaintextGuard, engine: Engine, listen_host: str, drain: Callable[[], None]
    ) -> None:
        self.keeps_rules = False
        """True if a successor adopts the pins, so that `close` leaves them in the kernel."""
        self._guard = guard
        self._engine = engine
        self._bound_host = "" if ip_address(listen_host).is_unspecified else listen_host
        self._drain = drain
        self._subnets: tuple[Network, ...] = ()
        self._task = asyncio.create_task(guard.run(engine.views.underlay_hosts, self._renegotiate))

    def set_subnets(self, subnets: tuple[Network, ...]) -> None:
        """Replace the trusted subnets of the engine and of the guard."""
        self._subnets = subnets
        self._guard.set_subnets(subnets)
        self._renegotiate()

    def permits(self, remote: Endpoint) -> bool:
        return self._guard.permits(remote.host)

    def pin(self, remote: Endpoint) -> bool:
        local_ip = getattr(remote, "local_ip", b"")  # See `aio.net.pktinfo.TaggedEndpoint`.
        return self._guard.pin(remote.host, _format_ip(local_ip) if local_ip else self._bound_host)

    def close(self) -> None:
        self._task.cancel()
        if not self.keeps_rules:
            self._guard.close()

    def _renegotiate(self) -> None:
        self._engine.set_trusted_subnets(self._subnets, clock.now(), self)
        self._drain()


def _format_ip(packed: bytes) -> str:
    address = ip_address(packed)
    mapped = address.ipv4_mapped if isinstance(address, IPv6Address) else None
    return str(mapped or address)
