"""Spare UDP ports, which get fresh NAT mappings when those of the mesh's port are unusable."""

from __future__ import annotations

from collections.abc import Iterable

from meshnet.ids import Endpoint, Remote
from meshnet.ports import Rng

# Above Linux's default ip_local_port_range, so the ports are rarely in use. If one is, the driver
# sends from the mesh's port instead, and the next attempt draws another.
PORT_RANGE = range(61000, 65536)
# Each costs a socket and its receive buffer.
MAX_SPARE_PORTS = 128
# A port that no session uses is closed this long after its last use.
LEASE_S = 10.0


class BoundEndpoint(Endpoint):
    """A remote endpoint with options for sending to it. It compares equal to the plain one."""

    local_port: int = 0
    """The spare port to send from, or 0 for the mesh's port."""
    ttl: int = 0
    """The IP TTL or hop limit, or 0 for the host's default."""


def bind_endpoint(remote: Endpoint, local_port: int, ttl: int = 0) -> Endpoint:
    """Return ``remote`` tagged with a spare port and a TTL, either of which may be 0."""
    bound = BoundEndpoint(*remote)
    bound.local_port, bound.ttl = local_port, ttl
    return bound


def get_local_port(remote: Remote) -> int:
    """Return the spare port through which ``remote`` is reached, or 0 for the mesh's port."""
    return remote.local_port if isinstance(remote, BoundEndpoint) else 0


class SparePorts:
    """Leases spare ports. The driver keeps a socket open for each port in `open`."""

    def __init__(self, rng: Rng) -> None:
        self._rng = rng
        self._expires_at: dict[int, float] = {}
        self.open: frozenset[int] = frozenset()
        """Replaced at each change, so the driver can compare it by identity."""
        self.sweep_at: float | None = None

    def lease(self, now: float, port: int = 0) -> int:
        """Renew ``port`` if it is open, or else open another; return it, or 0 at the limit."""
        if port not in self.open:
            if len(self.open) >= MAX_SPARE_PORTS:
                return 0
            port = 0
            while not port or port in self.open:
                port = PORT_RANGE[int.from_bytes(self._rng(2)) % len(PORT_RANGE)]
            self.open |= {port}
        self._expires_at[port] = now + LEASE_S
        self.sweep_at = self.sweep_at or now + LEASE_S
        return port

    def sweep(self, in_use: Iterable[Remote], now: float) -> None:
        """Close the ports whose lease has expired, except those that reach ``in_use``."""
        used = set(map(get_local_port, in_use))
        leases = self._expires_at.items()
        self._expires_at = {port: at for port, at in leases if at > now or port in used}
        self.open = frozenset(self._expires_at)
        self.sweep_at = now + LEASE_S if self.open else None
