"""Watches the host's underlay addresses and routes, and notifies the mesh of path changes."""

from __future__ import annotations

import ipaddress
import logging
from collections.abc import Collection
from typing import NoReturn

from meshnet.aio.mesh import Mesh
from meshnet.core.topology.records import MAX_ENDPOINTS
from meshnet.ids import Endpoint, Network, split_host_port
from meshnet.linux.addresses import HostAddress
from meshnet.linux.monitor import Changes
from meshnet.linux.watcher import FALLBACK_POLL_INTERVAL_S, ChangeWatcher, poll
from meshnet.node.host.network_state import HostNetwork

# A router may learn thousands of routes at once. Beyond this many, assume that all changed.
MAX_ROUTES = 256

_log = logging.getLogger("meshnet")


def advertise_addresses(mesh: Mesh, host_network: HostNetwork) -> None:
    """Advertise the host's underlay addresses, if the mesh is bound to the wildcard."""
    host, port = split_host_port(mesh.address, None)
    if host in ("::", "0.0.0.0") and not mesh.config.advertise:
        usable = host_network.select_advertised(mesh.underlay_hosts, MAX_ENDPOINTS, host == "::")
        mesh.set_advertised(tuple(Endpoint.of(address, port) for address in usable))


async def watch_underlay(mesh: Mesh, host_network: HostNetwork) -> NoReturn:
    """Report underlay changes to the mesh, and keep its advertised addresses current."""
    before: Collection[str] | None = None
    logged: set[str] = set()
    with RouteWatcher() as watcher:

        def refresh() -> list[HostAddress]:
            return host_network.refresh(
                devices_changed=watcher.may_stack,
                routes_changed=watcher.affects_bypass(host_network),
            )

        async for found in poll(refresh, watcher):
            advertise_addresses(mesh, host_network)
            problems = {note["text"] for note in host_network.notes if note["is_wrong"]}
            for text in sorted(problems - logged):
                _log.warning("the overlay is in the way of the underlay", extra={"reason": text})
            logged = problems
            mesh.route_notes = host_network.notes
            mesh.troubles.tell("node.routes", host_network.troubles)
            mesh.overlay_hosts = host_network.overlay_hosts
            current = {str(entry.address) for entry in found}
            if before is not None and (
                current != before or watcher.routes_changed(mesh.underlay_hosts)
            ):
                mesh.path_changed(vanished=set(before) - current)
            watcher.clear()
            watcher.wait_s = host_network.next_refresh_s
            before = current
    raise AssertionError("poll() never returns")


class RouteWatcher(ChangeWatcher):
    """Accumulates the kernel's route change notifications until the caller clears them.

    Dumping all routes after each change is too slow on a router, which may have a million.
    Comparing source addresses is not enough, because they stay the same when the gateway changes.
    """

    def __init__(self) -> None:
        super().__init__(self._record)
        self._routes: set[Network] = set()
        self._devices: set[int] = set()
        self._missed = False
        self._rules_changed = False
        self.may_stack = True
        """True if the set of overlay devices may have changed."""
        self.wait_s: float | None = None
        """An upper bound on the next wait; None uses the default poll interval."""

    async def wait(self, timeout_s: float | None = None) -> None:
        if timeout_s is None and self.wait_s is not None:
            timeout_s = min(self.wait_s, FALLBACK_POLL_INTERVAL_S)
        await super().wait(timeout_s)

    def routes_changed(self, hosts: Collection[str]) -> bool:
        """Return True if a default route, or the route to one of ``hosts``, may have changed."""
        if self._missed or any(route.prefixlen == 0 for route in self._routes):
            return True
        addresses = [ipaddress.ip_address(host) for host in hosts] if self._routes else []
        return any(address in route for address in addresses for route in self._routes)

    def affects_bypass(self, host_network: HostNetwork) -> bool:
        """Return True if the accumulated route changes may affect the node's routing tables."""
        # The kernel does not report the routes that vanish with their device.
        is_unknown = self._missed or self.may_stack or self._rules_changed
        return is_unknown or host_network.is_relevant(self._routes, self._devices)

    def clear(self) -> None:
        self._routes.clear()
        self._devices.clear()
        self._missed = self._rules_changed = False
        # Without notifications, always assume a change.
        self.may_stack = not self.is_subscribed

    def _record(self, changes: Changes) -> bool:
        self._routes.update(changes.routes)
        self._devices.update(changes.route_devices)
        self._missed = self._missed or changes.missed or len(self._routes) > MAX_ROUTES
        self.may_stack = self.may_stack or changes.missed or changes.may_stack
        self._rules_changed = self._rules_changed or changes.rules
        if self._missed:
            self._routes.clear()
        has_routing_change = changes.rules or bool(changes.routes)
        return changes.addresses or changes.missed or changes.may_stack or has_routing_change
