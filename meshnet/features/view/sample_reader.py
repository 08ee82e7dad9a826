"""Reads a device's packet samples in batches, adapts their rates, and logs the failed attempts."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Container, Sequence
from ipaddress import ip_address
from typing import NoReturn

from meshnet._util.ticks import compute_tick_delay
from meshnet.aio import clock
from meshnet.aio.tasks import iter_cooperatively, wait_readable
from meshnet.errors import MeshError, reason_of
from meshnet.feature import Node
from meshnet.features.endpoints import endpoints_of
from meshnet.features.view.failure_log import UNANSWERED, Failure, FailureLog
from meshnet.features.view.flow_meter import OUTSIDE, FlowMeter
from meshnet.features.view.packets import filters
from meshnet.features.view.packets.detector import Attempt, FailureDetector
from meshnet.features.view.packets.rates import Budget, Plan, RatePlanner
from meshnet.features.view.packets.segment import Segment
from meshnet.features.view.sample_sources import DATA_CAPACITY, RuleSource, Source
from meshnet.ids import Address
from meshnet.linux.firewall.nflog import LogSocket
from meshnet.linux.packet_sampler import SampleSocket

# Read samples in batches, because a wakeup costs as much as processing 20 samples.
_BATCH_DELAY_S = 1.0
_WATCHED_BATCH_DELAY_S = 0.25
# A batch starts only while no frame waits. One that arrives meanwhile waits for 0.3 ms at most.
_BATCH_SIZE = 32
# The kernel tail-drops on overflow, so this many last samples represent the dropped ones.
_TAIL_SIZE = 4 * _BATCH_SIZE
# Data samples wait until the rates are collected, unless this many may indicate an overload.
_MAX_DATA_BACKLOG = DATA_CAPACITY // 2
_Receiver = Callable[[list[tuple[bytes, int]], float], list[Counter[bytes]]]
# Limits the cost of a port scan, whose every attempt is a different failure.
_MAX_PER_CLIENT = 8
_LOCAL_ADDRESSES_TTL_S = 1.0


class _Channel:
    """A queue of samples, whose rates follow one planner per class of packets."""

    def __init__(
        self,
        socket: SampleSocket | LogSocket,
        budgets: Sequence[Budget],
        set_plans: Callable[[Sequence[Plan]], None],
        wait_idle: Callable[[], Awaitable[None]],
    ) -> None:
        self.plans = [Plan() for _ in budgets]
        """The plans that the kernel applies."""
        self.socket = socket
        self._unread = 0
        """The samples that the kernel had counted, but not yet written, at the last drain."""
        self._planners = [RatePlanner(budget, clock.now()) for budget in budgets]
        self._set_plans = set_plans
        self._wait_idle = wait_idle

    async def drain(self, receive: _Receiver, *, is_current: bool = True) -> bool:
        """Pass the queued samples to ``receive``. Return False if the kernel has dropped any.

        The samples are not ``is_current`` if they were queued before the plans were replaced.
        """
        sampled, queued = self.socket.read_counts()
        dropped, queued = sampled - queued, queued + self._unread
        totals: list[Counter[bytes]] = []
        self._unread = queued
        while self._unread:
            await self._wait_idle()
            count = self._unread % _BATCH_SIZE or _BATCH_SIZE
            samples = self.socket.read(count)
            self._unread -= len(samples)
            is_tail = self._unread < _TAIL_SIZE
            counts = receive(samples, 1 + is_tail * dropped / min(queued, _TAIL_SIZE))
            for total, more in zip(totals, counts, strict=False):
                total.update(more)
            totals = totals or counts
            if len(samples) < count:
                break
        for planner, total in zip(self._planners, totals, strict=False):
            if total and is_current:
                planner.record(total, 1 + dropped / queued)
        return not dropped

    async def replan(self, now: float, *, is_watched: bool) -> bool:
        """Replace the plans if a planner asks for it, and return True in that case."""
        for planner in self._planners:
            planner.update(now, is_watched=is_watched)
        plans = [planner.plan for planner in self._planners]
        if plans == self.plans:
            return False
        await asyncio.to_thread(self._set_plans, plans)
        self.plans = plans
        return True


class AttemptReporter:
    """Selects the failed attempts that this host can judge and that concern an application."""

    def __init__(self, node: Node, log: FailureLog) -> None:
        self._node = node
        self._log = log
        self._local: Container[Address] = ()
        self._local_at = -math.inf

    async def report(self, failures: Counter[tuple[str, Attempt]], segment: Segment) -> None:
        """Add a batch of failures, but only the most frequent ones of each client."""
        per_client: Counter[bytes] = Counter()
        async for (outcome, attempt), count in iter_cooperatively(failures.most_common()):
            per_client[attempt.client] += 1
            if per_client[attempt.client] > _MAX_PER_CLIENT:
                continue
            if client := self._name_client(outcome, attempt, segment):
                server = str(ip_address(attempt.server))
                failure = Failure(outcome, attempt.protocol, client, server, attempt.port)
                self._log.add(failure, count, clock.now())

    def is_same_server(self, one: bytes, other: bytes) -> bool:
        """Return True if two addresses belong to one endpoint, or to backends of one service."""
        return not self._identify(one).isdisjoint(self._identify(other))

    def _identify(self, address: bytes) -> set[object]:
        endpoints = self._node.shared(endpoints_of).running
        found: set[object] = set()
        for host, entry in endpoints.find_users(ip_address(address)) if endpoints else ():
            found |= {(host, entry.id), *(each.service for each in entry.memberships)}
        return found

    def _name_client(self, outcome: str, attempt: Attempt, segment: Segment) -> str:
        """Return the client of a failed attempt, or "" if the attempt is not to be reported."""
        client, server = ip_address(attempt.client), ip_address(attempt.server)
        if attempt.client in segment.own_addresses:
            # Health checks go to local containers, and the route pinner solicits unused addresses.
            is_remote = attempt.port or self._node.mesh.is_used_elsewhere(server)
            return str(client) if is_remote and not self._is_local(server) else ""
        if attempt.client_mac == segment.own_mac and not segment.is_on_link(attempt.client):
            return OUTSIDE
        # Another host's request may have been flooded here, unlike its response.
        return "" if outcome == UNANSWERED and not self._is_local(client) else str(client)

    def _is_local(self, address: Address) -> bool:
        mesh, now = self._node.mesh, clock.now()
        if now - self._local_at > _LOCAL_ADDRESSES_TTL_S:
            self._local, self._local_at = mesh.local_addresses(), now
        if address in self._local:
            return True
        # After a restart of the node, its containers may send no ARP or ND broadcast for long.
        endpoints = self._node.shared(endpoints_of).running
        return endpoints is not None and any(
            host == mesh.name for host, _ in endpoints.find_users(address)
        )


class SampleReader:
    """Feeds the samples of one device to a flow meter and a failure detector."""

    def __init__(
        self,
        source: Source,
        meter: FlowMeter,
        reporter: AttemptReporter,
        is_watched: Callable[[], bool],
        wait_idle: Callable[[], Awaitable[None]],
    ) -> None:
        self.restore_error = ""
        """Why the sampling rules could not be restored after their loss, or an empty string."""
        self._source = source
        self._meter = meter
        self._reporter = reporter
        self._is_watched = is_watched
        self._detector = FailureDetector(meter.add_listener, reporter.is_same_server)
        self._lock = asyncio.Lock()
        self._channels = [
            _Channel(source.data, filters.DATA_BUDGETS, source.set_data_plans, wait_idle),
            _Channel(source.control, filters.CONTROL_BUDGETS, source.set_control_plans, wait_idle),
        ]

    async def close(self) -> None:
        async with self._lock:  # A read must not lose its queue.
            self._channels.clear()
            await asyncio.to_thread(self._source.close)

    @property
    def one_in(self) -> int:
        """The largest current N of the 1-in-N sampling of data packets, or 0 if inactive."""
        plans = self._channels[0].plans if self._channels else []
        return max((max([plan.default, *plan.heavy.values()]) for plan in plans), default=0)

    async def run(self) -> NoReturn:
        """Read control samples at every tick, and data samples if their queue is filling up."""
        data, control = sockets = [channel.socket for channel in self._channels]
        is_watched = False
        while True:
            interval_s = _WATCHED_BATCH_DELAY_S if self._is_watched() else _BATCH_DELAY_S
            await asyncio.sleep(compute_tick_delay(interval_s, clock.now()))
            was_watched, is_watched = is_watched, self._is_watched()
            if data.has_queued(_MAX_DATA_BACKLOG) or is_watched != was_watched:
                await self.read()
            elif control.has_queued(1) or self._detector.is_waiting:
                await self.read(includes_data=False)
            elif not data.has_queued(1):
                for each in sockets:
                    each.clear_error()
                await wait_readable(each.fileno() for each in sockets)

    async def read(self, *, includes_data: bool = True) -> None:
        """Feed all pending packet samples to the flow meter and the failure detector."""
        # A cancelled read would skip the planners and lose the failures that it has collected.
        await asyncio.shield(self._read(includes_data=includes_data))

    async def _read(self, *, includes_data: bool) -> None:
        async with self._lock:
            if not self._channels:
                return
            data, control = self._channels
            # The device went down or was removed, or the next read must restore the rules.
            with contextlib.suppress(OSError, MeshError):
                if isinstance(self._source, RuleSource):
                    await self._maintain_rules(self._source, is_thorough=includes_data)
                # A handshake tells the meter which end of the following data is the server.
                await self._read_control(control)
                if includes_data:
                    await self._read_data(data)

    async def _maintain_rules(self, source: RuleSource, *, is_thorough: bool) -> None:
        # Without the rules, every pending request would seem unanswered.
        if (is_thorough or self._detector.is_waiting) and not source.is_intact():
            try:
                await asyncio.to_thread(source.restore)
            except (OSError, MeshError) as error:
                self.restore_error = reason_of(error)
                raise
            self.restore_error = ""
            for channel in self._channels:  # Another table has selected these at unknown rates.
                await channel.drain(lambda *_: [])
            self._detector.discard_pending()
        if source.has_port_changes:
            await asyncio.to_thread(source.update_ports)

    async def _read_data(self, channel: _Channel) -> None:
        plans = channel.plans

        def receive(samples: list[tuple[bytes, int]], overflow: float) -> list[Counter[bytes]]:
            return self._meter.receive(samples, plans, overflow)

        await channel.drain(receive)
        if await channel.replan(clock.now(), is_watched=self._is_watched()):
            await channel.drain(receive, is_current=False)

    async def _read_control(self, channel: _Channel) -> None:
        detector, now = self._detector, clock.now()

        def receive(samples: list[tuple[bytes, int]], _overflow: float) -> list[Counter[bytes]]:
            return detector.receive((frame for frame, _ in samples), now)

        if not await channel.drain(receive):
            detector.discard_pending()
        failures = detector.collect_failures(now)
        if await channel.replan(now, is_watched=self._is_watched()):
            if not await channel.drain(receive, is_current=False):
                detector.discard_pending()
            detector.set_plans(channel.plans)
        if failures:
            await self._reporter.report(failures, self._meter.segment)
