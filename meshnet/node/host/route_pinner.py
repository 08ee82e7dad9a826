"""Keeps the host's DNS servers, gateways and connection peers reachable in an overlay network.

Connections are sampled only just before the host gets its route into a network: later ones may run
over the overlay. A DNS server may be a container, so a newly configured server's pin yields to an
overlay endpoint with its address. Every other pin stays, and a health warning names the conflict.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import shlex
import socket
import time
from collections import deque
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NoReturn

from meshnet.aio.mesh import Mesh
from meshnet.ids import Address, Interface, Network
from meshnet.linux.addresses import host_addresses
from meshnet.linux.monitor import Changes
from meshnet.linux.routing.dependencies import (
    Dependency,
    Role,
    list_configured_resolvers,
    list_connection_peers,
    list_resolvers,
)
from meshnet.linux.routing.neighbours import list_resolved_neighbours, solicit_neighbours
from meshnet.linux.routing.pins import UnderlayRoutes, write_pins
from meshnet.linux.routing.route_filter import list_relevant_routes
from meshnet.linux.routing.route_sync import describe_error
from meshnet.linux.routing.routes import Route
from meshnet.linux.watcher import ChangeWatcher
from meshnet.node.host.network_state import MAX_ROUTES, Throttle
from meshnet.store.pins import MAX_PINS, add_pin_records, read_pin_records
from meshnet.troubles import Trouble

# The recorded role of an address that belongs to the overlay, and is never pinned.
_ENDPOINT = "endpoint"
# A pinned DNS server stops yielding after this long, by which time the node has reached its peers.
_YIELD_S = 60.0
# Each unanswered probe floods three frames, so a poll probes only some of the pinned addresses.
_MAX_PROBES = 8
# Longer than the RTT to most endpoints. A later response counts at the next poll.
_PROBE_TIMEOUT_S = 0.2
# Keeps a health warning readable.
_MAX_LISTED = 4

_log = logging.getLogger("meshnet")


class RoutePinner:
    """Maintains the pinned routes in the overlay networks of one interface."""

    def __init__(self, device: int, state_dir: Path) -> None:
        self._device = device
        self._state_dir = state_dir
        self._records: dict[Address, str] = {}
        self._addresses: Collection[Interface] = ()
        """The overlay addresses that the node gives to the interface."""
        self._networks: set[Network] = set()
        self._local: set[Address] = set()
        """All addresses of this host."""
        self._resolvers: Sequence[Address] = ()
        self._pinned: dict[Address, Role] = {}
        self._yielding_since: dict[Address, float] = {}
        self._probe_queue: deque[Address] = deque()
        self._error = ""
        self._omitted = 0
        """The number of connection peers beyond `MAX_PINS`."""
        self._routes_changed = True
        self._throttle = Throttle()

    def prepare(self, addresses: Collection[Interface]) -> None:
        """Pin what the networks of ``addresses`` would shadow; call this before adding them."""
        self._addresses = addresses
        self._records |= read_pin_records(self._state_dir)
        with contextlib.suppress(OSError):  # `run` retries, except for sampling connections.
            self._read_addresses()
            self._local.update(address.ip for address in addresses)
            if new := {address.network for address in addresses} - self._networks:
                self._networks |= new
                self._resolvers = [*self._resolvers, *list_configured_resolvers()]
                peers = [a for a in list_connection_peers() if any(a in each for each in new)]
                if peers or self._select_candidates():
                    self._reconcile(peers)

    async def run(self, mesh: Mesh) -> NoReturn:
        """Follow the host's routes and DNS servers, and report the pins, until cancelled."""
        with ChangeWatcher(self._is_relevant) as watcher:
            while True:
                with contextlib.suppress(OSError):  # The next poll retries.
                    endpoints = await self._poll()
                    mesh.troubles.tell("node.pins", list(self._build_troubles(endpoints)))
                await watcher.wait()

    def _is_relevant(self, changes: Changes) -> bool:
        # Any default route may have a gateway that needs a pin.
        is_relevant = (changes.missed or changes.addresses) or any(
            not network.prefixlen or any(address in network for address in self._pinned)
            for network in changes.routes
        )
        self._routes_changed |= is_relevant
        return is_relevant

    async def _poll(self) -> set[Address]:
        """Update the pins, and return the pinned addresses that overlay endpoints also use."""
        self._resolvers = await asyncio.to_thread(list_resolvers)
        if self._routes_changed:
            self._read_addresses()
        self._reconcile_if_due()
        if not self._pinned:
            return set()
        self._probe_queue = self._probe_queue or deque(self._pinned)
        count = min(_MAX_PROBES, len(self._probe_queue))
        probed = {self._probe_queue.popleft() for _ in range(count)}
        solicit_neighbours(probed.union(self._yielding_since), self._device)
        await asyncio.sleep(_PROBE_TIMEOUT_S)
        endpoints = list_resolved_neighbours(self._device).intersection(self._pinned)
        for address, since in list(self._yielding_since.items()):
            if address in endpoints:
                _log.warning("DNS server is on the overlay", extra={"address": str(address)})
                self._record({address: _ENDPOINT})
                self._reconcile()
            elif time.monotonic() - since > _YIELD_S:
                self._record({address: Role.RESOLVER})
        return endpoints.intersection(self._pinned)

    def _read_addresses(self) -> None:
        name, entries = socket.if_indextoname(self._device), host_addresses()
        self._local = {entry.address for entry in entries}
        self._networks = {
            entry.network
            for entry in entries
            if entry.interface == name and (entry.ours or entry.cidr in self._addresses)
        }

    def _select_candidates(self) -> dict[Address, Role]:
        """Return the DNS servers and recorded connection peers in the overlay's networks."""
        roles = dict.fromkeys(self._resolvers, Role.RESOLVER)
        for address, role in self._records.items():
            if role == Role.CONNECTION:
                roles.setdefault(address, Role.CONNECTION)
        return {
            address: role
            for address, role in roles.items()
            if address not in self._local and self._records.get(address) != _ENDPOINT
            if any(address in network for network in self._networks)
        }

    def _reconcile_if_due(self) -> None:
        candidates = self._select_candidates()
        if not (self._pinned or (self._networks and (candidates or self._routes_changed))):
            return
        is_needed = self._routes_changed or not candidates.keys() <= self._pinned.keys()
        if self._throttle.is_due(time.monotonic(), is_needed=is_needed):
            started_at = time.thread_time()
            try:
                self._routes_changed = False
                self._reconcile()
            finally:
                self._throttle.record_run(time.monotonic(), time.thread_time() - started_at)

    def _reconcile(self, peers: Sequence[Address] = ()) -> None:
        """Write the pins, including new ones for the connections to ``peers``. Raises OSError."""
        routes = list_relevant_routes(self._networks, (), (), MAX_ROUTES)
        underlay = UnderlayRoutes(routes, self._networks, self._device)
        if peers:
            self._record_peers([address for address in peers if underlay.build_pin(address)])
        candidates = self._select_candidates() | dict.fromkeys(underlay.gateways, Role.GATEWAY)
        wanted: list[Route] = []
        self._pinned = {}
        for address, role in candidates.items():
            if underlay.is_sent_to_overlay(address):
                self._record({address: _ENDPOINT})
            elif pin := underlay.build_pin(address):
                wanted += pin
                self._pinned[address] = role
        self._yielding_since = {
            address: self._yielding_since.get(address, time.monotonic())
            for address, role in self._pinned.items()
            if role == Role.RESOLVER and address not in self._records
        }
        try:
            rejected = write_pins(wanted, self._networks, routes)
        except OSError as error:
            self._error = describe_error(error)
        else:
            self._error = (
                f"the kernel rejected a route to {rejected[0].network}" if rejected else ""
            )

    def _record_peers(self, peers: Sequence[Address]) -> None:
        new = [a for a in peers if a not in self._local and a not in self._records]
        capacity = max(0, MAX_PINS - len(self._records))
        self._omitted += len(new[capacity:])
        self._record(dict.fromkeys(new[:capacity], Role.CONNECTION))

    def _record(self, records: Mapping[Address, str]) -> None:
        if not records.items() <= self._records.items():
            self._records.update(records)
            add_pin_records(self._state_dir, records)

    def _build_troubles(self, endpoints: Collection[Address]) -> Iterator[Trouble]:
        pinned = [Dependency(address, role) for address, role in self._pinned.items()]
        for network in self._networks:
            if inside := [each for each in pinned if each.address in network]:
                yield self._build_overlap_trouble(network, inside)
        for each in pinned:
            if each.address in endpoints:
                device = socket.if_indextoname(self._device)
                yield Trouble(
                    "endpoint-shadowed",
                    f"this host cannot reach the overlay endpoint at {each.address}, because "
                    f"{each} on the underlay",
                    about=str(each.address),
                    advice="Give the endpoint another address. If this host does not need the "
                    "address on the underlay, route it via the overlay.",
                    command=f"ip route replace {each.address} dev {shlex.quote(device)}",
                )

    def _build_overlap_trouble(self, network: Network, inside: Sequence[Dependency]) -> Trouble:
        listed = ", ".join(map(str, inside[:_MAX_LISTED]))
        more = f", and {len(inside) - _MAX_LISTED} more" if len(inside) > _MAX_LISTED else ""
        outcome = "the node keeps the underlay routes to these addresses, but to no others"
        if self._error:
            outcome = f"the node cannot keep the underlay routes to them: {self._error}"
        elif self._omitted:
            outcome += f"; {self._omitted} connection peers exceed the limit of {MAX_PINS}"
        return Trouble(
            "range-overlap",
            f"the overlay network {network} overlaps the underlay: {listed}{more}; {outcome}",
            about=str(network),
            advice="Move the mesh to another range, or add a route for the underlay network that "
            "contains these addresses.",
        )
