"""Records a node's live view telemetry by polling its mesh periodically, faster while watched."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
from collections.abc import Callable, Iterator
from functools import partial
from ipaddress import ip_address
from typing import NoReturn

from meshnet._util.hostnames import is_ip_address
from meshnet._util.ticks import compute_tick_delay
from meshnet.aio import clock
from meshnet.aio.mesh import Mesh
from meshnet.aio.tasks import iter_cooperatively
from meshnet.feature import Node
from meshnet.features.policy import provide_names
from meshnet.features.routes import RouteStatus, provide_router
from meshnet.features.view import LABEL
from meshnet.features.view.auth import strip_token
from meshnet.features.view.facts import (
    HOST,
    AddressFact,
    HostFact,
    NameFact,
    RouteFact,
    TroubleFact,
)
from meshnet.features.view.failure_log import DENIED, Failure, FailureLog
from meshnet.features.view.flow_meter import FlowCounter, format_address
from meshnet.features.view.inventory import Inventory
from meshnet.features.view.links import DIRECT_PATHS, LinkTracker
from meshnet.features.view.record import Rates, Record
from meshnet.features.view.sampler import Sampler
from meshnet.features.view.series import STEP_S, compute_step
from meshnet.ids import PeerName
from meshnet.version import __version__

POLL_INTERVAL_S = 0.4
"""Poll interval while a view is subscribed, so a trouble appears within a second."""
# Polling 40 links takes about 1 ms.
_LINK_POLL_INTERVAL_S = 1.9
# The inventory lists every lost host, so only the latest losses need a diagnosis.
_MAX_LOST_LINKS = 64
# These bound the CPU time of the pings.
_PING_INTERVAL_S, _MAX_PINGS_PER_INTERVAL = 0.25, 2


class Recorder:
    """Maintains the node's live view telemetry (``record``) and the mesh-wide ``inventory``."""

    def __init__(self, node: Node, failures: FailureLog) -> None:
        self.record = Record(failures)
        self.inventory = Inventory(node)
        self.sampler = Sampler(node, self.record.failures)
        self.page_url = ""
        """The URL of the node's persistent view, or "" if it serves none."""
        self.watched = asyncio.Event()
        """Set while a view is subscribed."""
        self._node = node
        self._since = clock.now()
        self._links = LinkTracker(partial(node.mesh.explain, troubles=False))
        self._reachable: list[PeerName] = []
        self._refreshed_at = self._links_refreshed_at = 0.0
        self._addresses: dict[str, AddressFact] = {}
        self._addresses_step = self._name_count = 0
        self._flows: set[str] = set()
        self._flow_fields: set[str] = set()

    @property
    def watchers(self) -> int:
        return self.sampler.watchers

    async def run(self) -> NoReturn:
        step = compute_step(clock.now())
        # Average the first step over its full length, although the node started partway through.
        with self.flow_counter(step * STEP_S) as flow_counter:
            while True:
                step = max(step, compute_step(clock.now())) + 1  # A timer may fire slightly early.
                await asyncio.sleep(step * STEP_S - clock.now())
                self.record.add_step(step, await self.collect_rates(flow_counter))
                if not self.watchers and self._node.mesh.get_formation().is_congested:
                    continue
                if not self.inventory.is_throttled:
                    self.refresh()
                await self.inventory.refresh()

    @contextlib.contextmanager
    def flow_counter(self, since: float) -> Iterator[FlowCounter]:
        """Count sampled bytes per traffic flow in a new counter for the duration of the context."""
        flow_counter, counters = FlowCounter(since), self.sampler.meter.counters
        counters.append(flow_counter)
        if self.watchers:
            self.watched.set()
        try:
            yield flow_counter
        finally:
            counters.remove(flow_counter)
            if not self.watchers:
                self.watched.clear()

    async def collect_rates(self, flow_counter: FlowCounter) -> Rates:
        """Drain pending packet samples; return the flow rates since the counter was last read."""
        await self.sampler.read()
        rates = flow_counter.collect_rates(clock.now())
        if rates or self._addresses:
            self._refresh_addresses(rates)
        await self._refresh_names(rates)
        return rates

    async def _refresh_names(self, rates: Rates) -> None:
        """Record the DNS names of the outside servers of the flows and failures."""
        shared, failures = self._node.shared(provide_names), self.record.failures.rows
        if self.watchers and any(map(self._is_denied_egress, failures)):
            await (await shared.start()).request_names()
        if shared.running is None:
            return
        flows = map(str.split, self.record.flows.keys() | rates.keys())
        pairs = {(client, server) for _, client, server, _ in flows}
        pairs.update((each.client, each.server) for each in failures)
        names = {
            server: NameFact(name, (server,))
            async for server in iter_cooperatively({server for _, server in pairs})
            if is_ip_address(server) and (name := self.sampler.find_name(ip_address(server).packed))
        }
        # Several names may share an address, and another client may have resolved the latest.
        if named := [(client, server) for client, server in pairs if server in names]:
            for (client, server), name in (await shared.running.map_own_names(named)).items():
                if name != names[server].name:
                    names[f"{server}/{client}"] = NameFact(name, (server,))
        if self._name_count != shared.running.table.named_count:
            self._name_count = shared.running.table.named_count
            self.sampler.meter.flush_cache()  # It may have cached their flows as "outside".
        self.record.facts.put_all("name", names, clock.now())

    def _is_denied_egress(self, failure: Failure) -> bool:
        """Return True if a native policy has refused a connection that leaves the overlay."""
        if failure.outcome != DENIED or "/" in failure.detail:
            return False
        return not self.sampler.meter.segment.is_on_link(ip_address(failure.server).packed)

    def _refresh_addresses(self, rates: Rates) -> None:
        """Record the local addresses that have a flow: once per step, or else for a new flow."""
        flows, now = self.record.flows.keys(), clock.now()
        if compute_step(now) == self._addresses_step and rates.keys() <= flows:
            return
        self._addresses_step = compute_step(now)
        if (current := flows | rates.keys()) != self._flows:
            self._flows, self._flow_fields = current, set(" ".join(current).split())
        local = (format_address(each.packed) for each in self._node.mesh.local_addresses())
        self._addresses = {
            address: self._addresses.get(address) or AddressFact(address)
            for address in self._flow_fields.intersection(local)
        }
        self.record.facts.put_all("address", self._addresses, now)

    def refresh(self) -> None:
        """Refresh the node's state for the live view, unless a subscriber has just done so."""
        now, facts = clock.now(), self.record.facts
        if now - self._refreshed_at < POLL_INTERVAL_S / 2:
            return
        self._refreshed_at = now
        changes, reachable = facts.change_log.count, self._node.mesh.connected_peers()
        facts.put_all("trouble", self._build_trouble_facts(now), now)
        has_changed = facts.change_log.count != changes or reachable != self._reachable
        if has_changed or now - self._links_refreshed_at >= _LINK_POLL_INTERVAL_S:
            self._reachable, self._links_refreshed_at = reachable, now
            router = self._node.shared(provide_router).running
            routes = router.list_statuses() if router is not None else []
            facts.put(HOST, self._build_host_fact(routes), now)
            facts.put_all("route", self._build_route_facts(routes), now)
            rows = self._node.mesh.connections(max_lost=_MAX_LOST_LINKS)
            facts.put_all("link", self._links.update(rows, now), now)

    def _build_route_facts(self, routes: list[RouteStatus]) -> dict[str, RouteFact]:
        usable = (each for each in routes if each.state in ("active", "gateway"))
        return {r.prefix: RouteFact(r.prefix, r.peer or str(self._node.mesh.name)) for r in usable}

    def _build_host_fact(self, routes: list[RouteStatus]) -> HostFact:
        return HostFact(
            self._since,
            __version__,
            dict(self._node.settings[LABEL]),
            tuple(map(str, self._node.mesh.advertised)),
            tuple(map(str, self.sampler.overlay)),
            strip_token(self.page_url),
            self.sampler.since,
            self.sampler.inactive_reason,
            records_failures=True,
            routes=tuple(f"{r.prefix} {r.detail.partition(':')[0]}" for r in routes),
        )

    def _build_trouble_facts(self, now: float) -> dict[str, TroubleFact]:
        found = {}
        for row in self._node.mesh.troubles.report():
            name = f"{row['id']}/{row['about']}"
            previous = self.record.facts.get(f"trouble/{name}")
            since = previous.since if isinstance(previous, TroubleFact) else now - row["since_s"]
            found[name] = TroubleFact(
                row["id"], since, row["text"], row["about"], row["advice"], row["command"]
            )
        return found


async def probe_links(mesh: Mesh, is_watched: Callable[[], bool]) -> NoReturn:
    """Ping the directly connected peers in turn while a view is subscribed.

    A session's own probes are 5 to 10 s apart, so they need half a minute to reveal loss, and
    minutes to show that it has ended.
    """
    while True:
        until = (compute_step(clock.now()) + 1) * STEP_S
        rows = mesh.connections(max_lost=0) if is_watched() else []
        peers = [PeerName.parse(row["peer"]) for row in rows if row["path"] in DIRECT_PATHS]
        if not peers:
            await asyncio.sleep(until - clock.now())
        turns = itertools.cycle(peers)
        while peers and clock.now() < until:
            for _ in range(math.ceil(len(peers) / _MAX_PINGS_PER_INTERVAL)):
                count = min(len(peers), _MAX_PINGS_PER_INTERVAL) if is_watched() else 0
                for peer in itertools.islice(turns, count):
                    # The session records the outcome.
                    await mesh.ping(peer, timeout_s=0, passive=True)
                await asyncio.sleep(compute_tick_delay(_PING_INTERVAL_S, clock.now()))
