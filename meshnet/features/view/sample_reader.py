"""Reads a device's packet samples in batches, and adapts the filters that select them."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import Callable, Sequence
from typing import NoReturn

from meshnet.aio import clock
from meshnet.aio.tasks import wait_readable
from meshnet.features.view.failures.attempts import AttemptReporter
from meshnet.features.view.flow_meter import FlowMeter
from meshnet.features.view.packets import filters
from meshnet.features.view.packets.detector import FailureDetector
from meshnet.features.view.packets.rates import Budget, Plan, RatePlanner
from meshnet.features.view.series import compute_tick_delay
from meshnet.linux.links import Link
from meshnet.linux.packet_sampler import SampleSocket

# Read samples in batches, because a wakeup costs as much as processing 20 samples.
_BATCH_DELAY_S = 1.0
_WATCHED_BATCH_DELAY_S = 0.25
# Processing this many samples blocks frame forwarding for 1 ms at most.
_BATCH_SIZE = 100
# The rings' capacities in samples, which take 256 bytes each.
_DATA_CAPACITY, _CONTROL_CAPACITY = 1024, 512
# Data samples wait until the rates are collected, unless this many may indicate an overload.
_MAX_DATA_BACKLOG = _DATA_CAPACITY // 2
_Receiver = Callable[[list[tuple[bytes, int]], float], list[Counter[int]]]


class _Channel:
    """A sample socket whose filter follows one planner per class of packets. Raises OSError."""

    def __init__(
        self,
        device: Link,
        budgets: Sequence[Budget],
        build_filter: Callable[[Sequence[Plan]], bytes],
        capacity: int,
    ) -> None:
        self.plans = [Plan() for _ in budgets]
        """The plans of the socket's current filter."""
        program, is_bridge = build_filter(self.plans), device.kind != "tun"
        self.socket = SampleSocket(
            device.name, device.index, program, capacity, promiscuous=is_bridge
        )
        self._unread = 0
        """The samples that the kernel had counted, but not yet written, at the last drain."""
        self._planners = [RatePlanner(budget, clock.now()) for budget in budgets]
        self._build_filter = build_filter

    async def drain(self, receive: _Receiver, *, is_current: bool = True) -> bool:
        """Pass the queued samples to ``receive``. Return False if the kernel has dropped any.

        The samples are not ``is_current`` if they were queued before the filter was replaced.
        """
        sampled, queued = self.socket.read_counts()
        dropped, queued = sampled - queued, queued + self._unread
        totals: list[Counter[int]] = []
        self._unread = queued
        while self._unread:
            count = self._unread % _BATCH_SIZE or _BATCH_SIZE
            samples = self.socket.read(count)
            self._unread -= len(samples)
            # The kernel tail-drops on overflow, so the last batch represents the dropped samples.
            counts = receive(samples, 1.0 if self._unread else 1 + dropped / count)
            for total, more in zip(totals, counts, strict=False):
                total.update(more)
            totals = totals or counts
            if len(samples) < count:
                break
            if self._unread:
                await asyncio.sleep(0)
        for planner, total in zip(self._planners, totals, strict=False):
            if total and is_current:
                planner.record(total, 1 + dropped / queued)
        return not dropped

    def replan(self, now: float, *, is_watched: bool) -> bool:
        """Replace the filter if a planner asks for it, and return True in that case."""
        for planner in self._planners:
            planner.update(now, is_watched=is_watched)
        plans = [planner.plan for planner in self._planners]
        if plans == self.plans:
            return False
        self.socket.set_filter(self._build_filter(plans))
        self.plans = plans
        return True


def _open_channels(device: Link) -> list[_Channel]:
    """Return the data and the control channel. Raises OSError."""
    data = _Channel(device, filters.DATA_BUDGETS, filters.build_data_filter, _DATA_CAPACITY)
    try:
        budgets, build_filter = filters.CONTROL_BUDGETS, filters.build_control_filter
        return [data, _Channel(device, budgets, build_filter, _CONTROL_CAPACITY)]
    except OSError:
        data.socket.close()
        raise


class SampleReader:
    """Feeds the samples of one device to a flow meter and a failure detector."""

    def __init__(
        self,
        device: Link,
        meter: FlowMeter,
        reporter: AttemptReporter,
        is_watched: Callable[[], bool],
    ) -> None:
        """Open the sockets, which blocks for an RCU grace period each. Raises OSError."""
        self.index = device.index
        self._meter = meter
        self._reporter = reporter
        self._is_watched = is_watched
        self._detector = FailureDetector(meter.add_listener, reporter.is_same_server)
        self._lock = asyncio.Lock()
        self._channels = _open_channels(device)
        """The data and the control channel. An overflow of the former loses no handshake."""

    async def close(self) -> None:
        async with self._lock:  # A read must not lose its ring.
            while self._channels:
                self._channels.pop().socket.close()

    @property
    def one_in(self) -> int:
        """The largest current N of the 1-in-N sampling of data packets, or 0 if inactive."""
        plans = self._channels[0].plans if self._channels else []
        return max((max([plan.default, *plan.heavy.values()]) for plan in plans), default=0)

    async def run(self) -> NoReturn:
        """Read control samples at every tick, and data samples if their ring is filling up."""
        data, control = sockets = [channel.socket for channel in self._channels]
        is_watched = False
        while True:
            interval_s = _WATCHED_BATCH_DELAY_S if self._is_watched() else _BATCH_DELAY_S
            await asyncio.sleep(compute_tick_delay(interval_s, clock.now()))
            was_watched, is_watched = is_watched, self._is_watched()
            if data.has_queued(_MAX_DATA_BACKLOG) or is_watched != was_watched:
                await self._read(includes_data=True)
            elif control.has_queued(1) or self._detector.is_waiting:
                await self._read(includes_data=False)
            elif not data.has_queued(1):
                for each in sockets:
                    each.clear_error()
                await wait_readable(each.fileno() for each in sockets)

    async def read(self) -> None:
        """Feed all pending packet samples to the flow meter and the failure detector."""
        # A cancelled read would skip the planners and lose the failures that it has collected.
        await asyncio.shield(self._read(includes_data=True))

    async def _read(self, *, includes_data: bool) -> None:
        async with self._lock:
            if not self._channels:
                return
            data, control = self._channels
            with contextlib.suppress(OSError):  # The device went down or was removed.
                # A handshake tells the meter which end of the following data is the server.
                await self._read_control(control)
                if includes_data:
                    await self._read_data(data)

    async def _read_data(self, channel: _Channel) -> None:
        plans = channel.plans

        def receive(samples: list[tuple[bytes, int]], overflow: float) -> list[Counter[int]]:
            return self._meter.receive(samples, plans, overflow)

        await channel.drain(receive)
        if channel.replan(clock.now(), is_watched=self._is_watched()):
            await channel.drain(receive, is_current=False)

    async def _read_control(self, channel: _Channel) -> None:
        detector, now = self._detector, clock.now()

        def receive(samples: list[tuple[bytes, int]], _overflow: float) -> list[Counter[int]]:
            return detector.receive((frame for frame, _ in samples), now)

        if not await channel.drain(receive):
            detector.discard_pending()
        failures = detector.collect_failures(now)
        if channel.replan(now, is_watched=self._is_watched()):
            if not await channel.drain(receive, is_current=False):
                detector.discard_pending()
            detector.set_plans(channel.plans)
        if failures:
            await self._reporter.report(failures, self._meter.segment)
