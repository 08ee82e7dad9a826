"""`RouteClient`: keeps a host's or a program's routing table in line with the usable gateways."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from concurrent.futures import Executor
from ipaddress import ip_address
from typing import NamedTuple

from meshnet.aio import clock
from meshnet.aio.mesh import Mesh
from meshnet.aio.tasks import wait_first, watch_events
from meshnet.errors import reason_of
from meshnet.events import MembersChanged, PeerGone, PeerReachable
from meshnet.features.endpoints import EndpointTable, get_selectable_nicknames
from meshnet.features.routes import RouteStatus
from meshnet.features.routes.gateway import OFFERS
from meshnet.features.routes.library import Routes
from meshnet.features.routes.model import SubnetRoute, find_overlap
from meshnet.features.routes.own_networks import OwnNetworks, read_own_networks
from meshnet.features.routes.selection import HOLD_S, Candidate, GatewaySelector
from meshnet.ids import Address, Network, PeerName, split_host_port
from meshnet.linux.monitor import Changes
from meshnet.linux.routing.routes import covers
from meshnet.linux.routing.subnet_table import write_subnet_routes
from meshnet.linux.watcher import ChangeWatcher
from meshnet.wire.cursor import sanitise

# No event reports the end of a hold time.
_PENDING_POLL_S = 0.25


class GatewayMonitor:
    """Tracks which peers are up, and which have been down for less than `HOLD_S`.

    It sends no probes, because a saturated line delays them while it still delivers packets.
    """

    def __init__(self, mesh: Mesh) -> None:
        self._mesh = mesh
        self._reachable = {mesh.name, *mesh.connected_peers()}
        # This node may itself have restarted, so it expects every known peer.
        absent = mesh.nicknames().keys() - self._reachable
        self._held_until = dict.fromkeys(absent, clock.now() + HOLD_S)

    def is_up(self, peer: PeerName) -> bool:
        """Return True if a peer is reachable."""
        return peer in self._reachable

    def is_held(self, peer: PeerName) -> bool:
        """Return True during the hold time of a peer that is not up."""
        return clock.now() < self._held_until.get(peer, 0)

    async def run(self, wake: Callable[[], None]) -> None:
        """Call ``wake`` after each change of a peer's state, until cancelled."""
        async for event in watch_events(self._mesh, PeerReachable, PeerGone, MembersChanged):
            if event is None:
                self._reachable = {self._mesh.name}
            elif isinstance(event, PeerReachable):
                self._reachable.add(event.peer)
            elif isinstance(event, PeerGone):
                self._reachable.discard(event.peer)
                self._hold(event.peer)
            wake()

    def _hold(self, peer: PeerName) -> None:
        now = clock.now()
        self._held_until = {each: at for each, at in self._held_until.items() if now < at}
        self._held_until[peer] = now + HOLD_S


class _Choice(NamedTuple):
    route: SubnetRoute
    chosen: Candidate | None
    candidates: list[Candidate]


class RouteClient:
    """Selects a gateway for each accepted route, and writes the routing table.

    ``gateways`` are an earlier run's choices. The loop's default executor must be in the network
    namespace of the overlay. If the client ``has_underlay``, the routes spare the networks in the
    namespace of ``executor``. No route may overlap the result of ``get_ranges``.
    """

    def __init__(
        self,
        mesh: Mesh,
        routes: Routes,
        gateways: Mapping[Network, PeerName],
        executor: Executor | None = None,
        *,
        has_underlay: bool = True,
        sites: Mapping[Network, Network] = frozendict(),
        get_ranges: Callable[[], Collection[Network]] = tuple,
    ) -> None:
        self._mesh, self._routes = mesh, routes
        self._executor, self._has_underlay = executor, has_underlay
        self._offers = mesh.channel(OFFERS, EndpointTable)
        self._monitor = GatewayMonitor(mesh)
        self._own_networks: OwnNetworks | None = None
        self._is_pending = False
        self.selectors = {prefix: GatewaySelector(peer) for prefix, peer in gateways.items()}
        self._get_ranges = get_ranges
        self.sites = dict(sites)
        """For each prefix, the LAN on which this host was at that site, as in a VPC."""
        self.statuses: dict[Network, RouteStatus] = {}
        """The state of each route that this client accepts."""
        self.routed: list[Network] = []
        """The prefixes whose packets go to a gateway, or are rejected."""
        self.excluded: set[Network] = set()
        """The parts of those routes that stay off the overlay."""
        self.shadows: dict[Network, str] = {}
        """Describes the container bridge that overlaps a route, for each route that has one."""
        self.failovers: dict[Network, str] = {}
        """The standby in use and the reason, for each route whose first gateway has failed."""

    async def run(self, reconcile: Callable[[], Awaitable[object]]) -> None:
        """Call ``reconcile`` whenever an input of `update` may have changed, until cancelled."""
        watcher = ChangeWatcher(self._is_relevant)

        async def watch_routes() -> None:
            while True:
                await self._routes.wait_changed()
                watcher.wake()

        async def follow() -> None:
            while True:
                await watcher.wait(_PENDING_POLL_S if self._is_pending else None)
                await reconcile()

        with watcher, self._offers.observe(lambda _: watcher.wake(), watcher.wake):
            await wait_first(self._monitor.run(watcher.wake), watch_routes(), follow())

    async def update(
        self,
        accepted: Collection[Network],
        overlay: Collection[Network],
        served: Mapping[Network, bool] = frozendict(),
        settle_s: float = HOLD_S,
    ) -> None:
        """Install the routes within ``accepted``. A failure makes them unavailable in `statuses`.

        ``overlay`` has the networks in which the client reaches a gateway. ``served`` says for each
        prefix whose gateway this host is whether it forwards, in which case it is not a client.
        """
        await self._offers.wait_consistent()
        routes = [
            route
            for route in self._routes.list_routes()
            if not served.get(route.prefix) and any(covers(a, route.prefix) for a in accepted)
        ]
        try:
            statuses = await self._install(routes, overlay, served, settle_s)
        except OSError as error:
            reason = f"cannot update the routing table: {reason_of(error)}"
            statuses = {each.prefix: _build_failure(each.prefix, reason) for each in routes}
        self.statuses = statuses
        self.selectors = {key: each for key, each in self.selectors.items() if key in statuses}

    async def _install(
        self,
        routes: Sequence[SubnetRoute],
        overlay: Collection[Network],
        served: Mapping[Network, bool],
        settle_s: float,
    ) -> dict[Network, RouteStatus]:
        own = await self._find_own_networks([each.prefix for each in routes])
        reserved = [*overlay, *self._get_ranges()]
        statuses: dict[Network, RouteStatus] = {}
        self.excluded, self.shadows, self.failovers = set(), {}, {}
        for prefix in (each.prefix for each in routes):
            if found := find_overlap(prefix, reserved):
                statuses[prefix] = _build_failure(prefix, f"it overlaps the overlay ({found})")
                continue
            self.excluded |= own.find_exclusions(prefix)
            if found := find_overlap(prefix, own.bridges):
                self.shadows[prefix] = f"this host's bridge {own.bridges[found]} has {found}"
            if found and covers(found, prefix):
                statuses[prefix] = _build_failure(prefix, self.shadows[prefix])
            elif prefix in self.excluded:
                statuses[prefix] = RouteStatus(str(prefix), "local", "reached without the mesh")
        remote = [each for each in routes if each.prefix not in statuses]
        choices = self._select(remote, overlay, settle_s)
        self._record_sites(choices, own)
        own_sites = {prefix for prefix, lan in self.sites.items() if lan in own.on_link}
        next_hops: dict[Network, Address | None] = {}
        for route, chosen, candidates in choices:
            next_hops[route.prefix] = chosen.next_hop if chosen else None
            first = candidates[0]
            if chosen and chosen.nickname != first.nickname and first.error:
                reason = f"{chosen.nickname}, as {first.nickname} {first.error}"
                self.failovers[route.prefix] = reason
            status = _build_status(route.prefix, chosen, candidates, own_sites)
            statuses[route.prefix] = status.replaced(masquerade=route.masquerade)
        self.routed = list(next_hops)
        excluded = self.excluded.union(filter(served.get, served))
        arguments = self._mesh.interface, next_hops, excluded, own_sites, overlay
        for prefix in statuses.keys() & await asyncio.to_thread(write_subnet_routes, *arguments):
            statuses[prefix] = _build_failure(prefix, "the kernel rejects the route")
        return statuses

    def _select(
        self, routes: Sequence[SubnetRoute], overlay: Collection[Network], settle_s: float
    ) -> list[_Choice]:
        choices, self._is_pending = [], False
        for route, found in zip(routes, self.list_candidates(routes, overlay), strict=True):
            selector = self.selectors.setdefault(route.prefix, GatewaySelector())
            chosen = selector.propose(found, clock.now(), settle_s, masquerade=route.masquerade)
            choices.append(_Choice(route, chosen, found))
            if chosen is None:
                self._is_pending |= any(each.next_hop for each in found)
            else:
                self._is_pending |= chosen.is_held
                selector.peer = chosen.peer
        return choices

    def _record_sites(self, choices: Sequence[_Choice], own: OwnNetworks) -> None:
        """Update ``sites``. A LAN within a prefix is no proof, as a home may use its addresses.

        The host must also reach a gateway at an address within a route, of either IP version.
        """
        prefixes = [each.route.prefix for each in choices]
        self.sites = {prefix: lan for prefix, lan in self.sites.items() if prefix in prefixes}
        lans = {prefix: lan for prefix in prefixes if (lan := own.find_lan_within(prefix))}
        rows = self._mesh.connections(max_lost=0) if lans else ()
        direct = (row for row in rows if row["path"] in ("direct", "fastpath"))
        hosts = {row["peer"]: split_host_port(row["address"], None)[0] for row in direct}
        for route, _, candidates in (each for each in choices if each.route.prefix in lans):
            reached = [ip_address(hosts[str(c.peer)]) for c in candidates if str(c.peer) in hosts]
            if any(address in prefix for address in reached for prefix in lans):
                self.sites[route.prefix] = lans[route.prefix]
            elif len(reached) == len(candidates):
                self.sites.pop(route.prefix, None)

    def list_candidates(
        self, routes: Sequence[SubnetRoute], overlay: Collection[Network]
    ) -> Iterator[list[Candidate]]:
        """Yield the gateways of each route, in order of preference."""
        peers: dict[str, list[PeerName]] = {}
        for peer, nickname in sorted(get_selectable_nicknames(self._mesh).items()):
            peers.setdefault(nickname.lower(), []).append(peer)
        for route in routes:
            found: list[Candidate] = []
            for name in route.via:
                named = [self._judge(name, p, route, overlay) for p in peers.get(name.lower(), ())]
                found += named or [Candidate(name, error="is not a host of this mesh")]
            yield found

    def _judge(
        self, name: str, peer: PeerName, route: SubnetRoute, overlay: Collection[Network]
    ) -> Candidate:
        is_gone = not self._monitor.is_up(peer)
        offer = self._offers.value.get(peer, str(route.prefix))
        if is_gone and not (offer and self._monitor.is_held(peer)):
            return Candidate(name, peer, error="is unreachable", is_pending=True)
        if offer is None:
            remedy = f"add --forward-routes {route.prefix} to its node's options"
            error = f"has not consented, or needs an upgrade: {remedy}"
            return Candidate(name, peer, error=error, is_pending=True)
        labels = {key: sanitise(text) for key, text in offer.labels}
        if error := labels.get("error", ""):
            return Candidate(name, peer, error=error)
        version = route.prefix.version
        for address in offer.addresses:
            if address.version == version and any(address in each for each in overlay):
                if is_gone:
                    error = "is unreachable"
                    return Candidate(name, peer, address, error, is_pending=True, is_held=True)
                # A gateway is never its own client.
                next_hop = address if peer != self._mesh.name else None
                return Candidate(name, peer, next_hop, note=labels.get("note", ""))
        return Candidate(name, peer, error=f"shares no IPv{version} overlay network with this host")

    async def _find_own_networks(self, prefixes: Sequence[Network]) -> OwnNetworks:
        if not (prefixes and self._has_underlay):
            return OwnNetworks()
        try:
            self._own_networks = await asyncio.get_running_loop().run_in_executor(
                self._executor, read_own_networks, prefixes, self._mesh.underlay_hosts
            )
        except OSError:  # Outdated exclusions are better than a dead gateway, or no route.
            if self._own_networks is None:
                raise
        return self._own_networks

    def _is_relevant(self, changes: Changes) -> bool:
        prefixes = [each.prefix for each in self._routes.list_routes()]
        is_general = changes.missed or changes.addresses or changes.rules or bool(changes.devices)
        return any(is_general or find_overlap(each, changes.routes) for each in prefixes)


def _build_failure(prefix: Network, reason: str) -> RouteStatus:
    return RouteStatus(str(prefix), "unavailable", f"unavailable: {reason}")


def _build_status(
    prefix: Network,
    chosen: Candidate | None,
    candidates: Sequence[Candidate],
    own_sites: Collection[Network],
) -> RouteStatus:
    if chosen is not None:
        name = chosen.nickname
        return RouteStatus(str(prefix), "active", f"via {name}", name, str(chosen.peer))
    if prefix in own_sites:
        return RouteStatus(str(prefix), "local", "reached without the mesh: no gateway is usable")
    errors = (f"{each.nickname} {each.error or 'is on standby'}" for each in candidates)
    return _build_failure(prefix, "; ".join(errors))
