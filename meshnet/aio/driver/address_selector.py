"""`AddressSelector`: chooses the addresses that a peer with a wildcard listener advertises."""

from __future__ import annotations

import socket
from collections.abc import Callable
from ipaddress import ip_address
from itertools import islice

from meshnet._platform.sockets import get_fwmark
from meshnet.aio.config import MeshConfig
from meshnet.aio.engine_config import compute_advertised
from meshnet.aio.net.route_lookup import LoopGuard, find_source_address
from meshnet.core.engine.engine import Engine
from meshnet.core.links.link import LinkId
from meshnet.core.topology.records import MAX_ENDPOINTS
from meshnet.ids import Endpoint

# The wildcard listeners of both families accept this address.
_LOOPBACK = "127.0.0.1"
# A host without a network has no route to any of the mesh's addresses, which may be thousands.
_MAX_ROUTE_LOOKUPS = 32


class AddressSelector:
    """Advertises the local addresses of authenticated links, for as long as the host has them.

    A peer without such an address advertises its source address for the route to another peer.
    It advertises loopback only if there is no such route, as in a mesh that has a single host.
    """

    def __init__(
        self,
        engine: Engine,
        listener: socket.socket,
        loop_guard: LoopGuard,
        get_local_host: Callable[[LinkId], str | None],
    ) -> None:
        self._engine = engine
        self._listen_host, self._port = listener.getsockname()[:2]
        self._fwmark = get_fwmark(listener)
        self._loop_guard = loop_guard
        self._get_local_host = get_local_host
        self._is_enabled = False
        self._may_return = False

    def configure(self, config: MeshConfig) -> None:
        """Advertise the addresses in ``advertise`` or ``listen``, or else start choosing them."""
        self._engine.set_endpoints(compute_advertised(config, (self._listen_host, self._port)))
        self._is_enabled = self._listen_host in ("::", "0.0.0.0") and not config.advertise
        self._may_return = self._engine.config.durable and config.listen_address()[1] != 0
        self.refresh()

    def override(self, endpoints: tuple[Endpoint, ...]) -> None:
        """Advertise ``endpoints``, and stop choosing addresses."""
        self._is_enabled = False
        self._engine.set_endpoints(endpoints)

    def refresh(self) -> bool:
        """Update the advertised addresses, and return True if they have changed."""
        linked, before = self._engine.parts.linked, self._engine.local_state.endpoints
        if not self._is_enabled or not linked or self._engine.is_stopping:
            return False
        in_use = filter(None, (self._get_local_host(link.id) for link in linked.values()))
        candidates = dict.fromkeys([*(each.host for each in before), *in_use])
        hosts = list(filter(self._is_usable, candidates))
        if not hosts and any(peer not in self._engine.parts.records for peer in linked):
            return False  # The missing record may show that the mesh has other hosts.
        hosts = hosts or self._find_routed_hosts()
        if not hosts and any(map(_is_loopback, candidates)):
            hosts = [_LOOPBACK]
        self._engine.set_endpoints(Endpoint(host, self._port) for host in hosts[:MAX_ENDPOINTS])
        return self._engine.local_state.endpoints != before

    def stop(self) -> None:
        """Withdraw the addresses, unless the same identity may listen on the same port again."""
        # A peer that has left is already stopping, and has removed its record.
        if self._is_enabled and not self._may_return and not self._engine.is_stopping:
            self._engine.set_endpoints(())

    def _find_routed_hosts(self) -> list[str]:
        """Return the first usable source address for another peer's address, neighbours first."""
        parts = self._engine.parts
        peers = (peer for peer in (*parts.linked, *parts.records) if peer != parts.name)
        hosts = (each.host for peer in peers for each in parts.records[peer].endpoints)
        remote = islice((host for host in hosts if not _is_loopback(host)), _MAX_ROUTE_LOOKUPS)
        sources = filter(None, map(self._find_source, remote))
        return list(islice(filter(self._is_usable, sources), 1))

    def _is_usable(self, host: str) -> bool:
        """Return True if this host has the underlay address, and other hosts can dial it."""
        address = ip_address(host)
        if address.is_loopback or host in self._loop_guard.overlay_addresses:
            return False
        # A peer record has no field for the zone of an IPv6 link-local address.
        if address.version == 6 and (address.is_link_local or self._listen_host != "::"):
            return False
        return self._find_source(host, source_ip=host) is not None

    def _find_source(self, host: str, source_ip: str = "") -> str | None:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        return find_source_address((host, self._port), family, self._fwmark, source_ip=source_ip)


def is_foreign_loopback(engine: Engine, target_id: int, host: str) -> bool:
    """Return True if a discovered peer's ``host`` may be the loopback address of another machine.

    Such a peer dials us instead. A peer that advertises loopback itself cannot rely on that.
    """
    target = engine.parts.targets.get(target_id)
    if target is None or target.configured or not _is_loopback(host):
        return False
    if advertised := engine.local_state.endpoints:
        return not any(_is_loopback(each.host) for each in advertised)
    return not all(_is_loopback(link.remote.host) for link in engine.parts.linked.values())


def _is_loopback(host: str) -> bool:
    return ip_address(host).is_loopback
