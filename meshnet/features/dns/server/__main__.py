"""The DNS server process: serves inherited socket FDs, and syncs with the node's local API.

`LocalClients` tracks the source networks of the local clients: the host and its containers.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import resource
import socket
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable
from functools import cached_property, partial
from ipaddress import ip_address, ip_network
from typing import Any, NoReturn

import uvloop

from meshnet._util.hostnames import split_labels
from meshnet.aio.process.heartbeat import send_heartbeats
from meshnet.client import Client
from meshnet.errors import ApiError
from meshnet.features.dns import DEFAULT_DOMAIN, PORT, WELL_KNOWN_ADDRESS
from meshnet.features.dns.changes import (
    parse_change,
)
from meshnet.features.dns.index import NameIndex
from meshnet.features.dns.server.forwarder import Forwarder
from meshnet.features.dns.server.listener import Listener
from meshnet.features.dns.server.lookups import INTERVAL_S, LookupTracker
from meshnet.features.dns.server.zone import Tally, Zone
from meshnet.ids import Interface, join_host_port
from meshnet.linux.addresses import HostAddress, host_addresses
from meshnet.linux.firewall.interfaces import read_uplinks
from meshnet.linux.links import find_link, find_link_by_index
from meshnet.linux.monitor import Changes
from meshnet.linux.resolv_conf import read_resolver
from meshnet.linux.routing.routes import Route, list_host_routes
from meshnet.linux.watcher import ChangeWatcher
lazy from meshnet.features.dns.server.reporter import LookupReporter

# On a contended core, frames take priority and queries still get about a quarter of it.
_NICE_INCREMENT = 5
# The node's API opens after its features have started.
_RETRY_S = 0.05

# Bounds the time for which a dump of the routing tables delays queries.
_MAX_ROUTES = 10_000
_DOCKER_BRIDGE = re.compile(r"br-[0-9a-f]{12}")


class LocalClients:
    """The host's own addresses, its bridges that lead to no other machine, and routed containers.

    A container may send its first query just after its runtime has created the bridge. The kernel's
    notification precedes that query, so the networks are updated on it, without a debounce delay.
    """

    def __init__(self, on_change: Callable[[], None]) -> None:
        self.docker_bridges: list[Interface] = []
        """The host's addresses on the bridges of Docker's user-defined networks."""
        self._bridged: list[str] = []
        self._routed: list[str] | None = None
        """The addresses of the routed containers, or None if these are outdated."""
        self._on_change = on_change
        self._addresses: list[HostAddress] | None = None
        """The addresses from which ``_bridged`` derives, or None if these are outdated."""

    @property
    def networks(self) -> list[str]:
        """The source networks of all local clients."""
        return [*self._bridged, *(self._routed or ())]

    async def run(self) -> NoReturn:
        """Keep ``networks`` current, and call ``on_change`` after each update."""
        with ChangeWatcher(self._handle_changes) as watcher:
            while True:
                self._update()
                await watcher.wait()

    def _handle_changes(self, changes: Changes) -> bool:
        has_new_default = any(route.prefixlen <= 1 for route in changes.routes)
        if changes.missed or changes.may_stack or has_new_default:
            self._addresses = None
        # Each new veth adds a link-local and a multicast route.
        if changes.missed or not all(r.is_link_local or r.is_multicast for r in changes.routes):
            self._routed = None
        if changes.addresses or self._routed is None:
            self._update()
        return self._addresses is None

    def _update(self) -> None:
        if self._routed is None:
            self._routed = _list_routed_containers()
            self._on_change()
        with contextlib.suppress(OSError):  # The next poll retries.
            # Each veth has an IPv6 link-local address, and listing the uplinks is slow with many.
            addresses = [
                a for a in host_addresses() if a.address.version == 4 or not a.address.is_link_local
            ]
            if addresses != self._addresses:
                self._bridged, self._addresses = _list_networks(addresses), addresses
                docker = (each for each in addresses if _DOCKER_BRIDGE.fullmatch(each.interface))
                self.docker_bridges[:] = (each.cidr for each in docker)  # The zone shares the list.
                self._on_change()


def _list_routed_containers() -> list[str]:
    """Return the addresses behind each veth that has only host routes, as with CNI's `ptp`."""
    by_device: dict[int, list[Route]] = {}
    addresses: list[str] = []
    with contextlib.suppress(OSError):  # The host is a router with a full table.
        for route in list_host_routes(_MAX_ROUTES):
            for device in route.devices:
                by_device.setdefault(device, []).append(route)
        for device, routes in by_device.items():
            is_direct = all(r.network.num_addresses == 1 and not r.has_gateway for r in routes)
            if is_direct and (link := find_link_by_index(device)) and link.kind == "veth":
                addresses += (str(each.network) for each in routes)
    return addresses


def _list_networks(addresses: list[HostAddress]) -> list[str]:
    names = {each.interface for each in addresses}.difference(read_uplinks().bridges)
    bridges = {link.name for link in map(find_link, names) if link and link.kind == "bridge"}
    return [str(a.network if a.interface in bridges else ip_network(a.address)) for a in addresses]


class ServerProcess:
    """The DNS server's main loop, which connects the listener, forwarder and local API."""

    def __init__(self, sockets: list[socket.socket]) -> None:
        self._sockets = sockets
        self._counts: Counter[Tally] = Counter()
        self._index = self._next_index = NameIndex()
        """``_next_index`` is filled during a resync, while ``_index`` keeps serving."""
        self._settings: dict[str, Any] = {}
        self._is_ready = asyncio.Event()
        self._forwarder = Forwarder()
        zone = Zone(self._index, DEFAULT_DOMAIN, 0, self._counts)
        self._lookups = LookupTracker(self._find_client)
        self._listener = Listener(zone, self._forwarder, self._lookups)
        self._local_clients = LocalClients(self._update_acl)

    async def run(self) -> None:
        loop = asyncio.get_running_loop()

        def receive(name: str, value: Any) -> None:
            loop.call_soon_threadsafe(self._receive, name, value)

        threading.Thread(target=_watch_changes, args=(receive,), daemon=True).start()
        await asyncio.gather(send_heartbeats(), self._local_clients.run(), self._serve())

    async def _serve(self) -> None:
        # Queries queue in the kernel until the index is loaded, which avoids a false NXDOMAIN.
        await self._is_ready.wait()
        await asyncio.gather(self._listener.serve(self._sockets), self._report_state())

    def _receive(self, name: str, value: Any) -> None:
        """Apply one event from the node's ``/v1/dns/changes`` stream."""
        if name == "anew":
            self._next_index = NameIndex()
        elif name == "settings":
            self._settings = value
            own = [each.getsockname()[:2] for each in self._sockets]
            own.append((str(WELL_KNOWN_ADDRESS), PORT))
            upstreams = [(address, port) for address, port in value["upstreams"]]
            self._forwarder.configure(upstreams, own, value["allowed"])
            self._forwarder.set_domains(value.get("domains", {}))
            # Containers inherit the host's search domains.
            self._lookups.domains = [*map(split_labels, (value["domain"], *read_resolver().search))]
            self._update_acl()
            self._rebuild_zone()
        elif name == "watched":
            self._listener.report = value and self._reporter.report
            if value:
                version, patterns = value
                self._reporter.configure(version, patterns, self._listener.recent.values())
        elif name == "ready":
            self._index = self._next_index
            self._rebuild_zone()
            self._is_ready.set()
        elif (change := parse_change(name, value)) is not None:
            self._next_index.apply(change)
            self._listener.zone.clear_cache()

    @cached_property
    def _reporter(self) -> LookupReporter:
        return LookupReporter(partial(Client().call, "POST", "/v1/dns/lookups"))

    def _find_client(self, source: str) -> str:
        address = source and self._index.find_overlay_address(ip_address(source).packed)
        return str(ip_address(address)) if address else ""

    def _update_acl(self) -> None:
        self._listener.allow([*self._settings.get("allowed", ()), *self._local_clients.networks])

    def _rebuild_zone(self) -> None:
        domain, ttl_s = self._settings["domain"], self._settings["ttl_s"]
        bridges = self._local_clients.docker_bridges
        self._listener.zone = Zone(self._index, domain, ttl_s, self._counts, bridges)

    async def _report_state(self) -> NoReturn:
        reported = None
        while True:
            state, failures = self._build_state(), self._lookups.collect()
            if failures or state != reported:
                body = state | {"failures": [each._asdict() for each in failures]}
                with contextlib.suppress(ApiError):  # The next round resends the full state.
                    await asyncio.to_thread(Client().call, "POST", "/v1/dns/server", body)
                    reported = state
            await asyncio.sleep(INTERVAL_S)

    def _build_state(self) -> dict[str, object]:
        upstreams = self._forwarder.upstreams
        return {
            "pid": os.getpid(),
            "names": len(self._index),
            "questions": {" ".join(tally): count for tally, count in self._counts.items()},
            "upstreams": [join_host_port(*server) for server in upstreams],
            "troubles": [
                {"id": each.id, "text": each.text, "about": each.about, "advice": each.advice}
                for each in self._forwarder.troubles()
            ],
        }


def _watch_changes(receive: Callable[[str, Any], None]) -> NoReturn:
    while True:
        with contextlib.suppress(ApiError):
            for event in Client().follow("/v1/dns/changes"):
                receive(event.name, event.value)
        time.sleep(_RETRY_S)


def main() -> None:
    os.nice(_NICE_INCREMENT)
    # Each upstream query needs a socket, and services start with a soft limit of 1,024 files.
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    uvloop.run(ServerProcess([socket.socket(fileno=int(fd)) for fd in sys.argv[1:]]).run())


if __name__ == "__main__":
    main()
