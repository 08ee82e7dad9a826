"""Samples packets on the host's overlay device for the flow meter and failure detector.

The device is the bridge if there is one, which sees both userspace and fast-path frames.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import Callable, Sequence
from typing import NoReturn

from meshnet.aio import clock
from meshnet.aio.tasks import Tasks, wait_readable
from meshnet.feature import Node
from meshnet.features.endpoints.catalog import get_catalog
from meshnet.features.view import NO_SAMPLING
from meshnet.features.view.failure_log import FailureLog
from meshnet.features.view.failures.attempts import AttemptReporter
from meshnet.features.view.flow_meter import FlowMeter
from meshnet.features.view.packets import filters
from meshnet.features.view.packets.detector import FailureDetector
from meshnet.features.view.packets.rates import Budget, Plan, RatePlanner
from meshnet.features.view.packets.segment import Segment
from meshnet.ids import Address, Network
from meshnet.linux.addresses import host_addresses
from meshnet.linux.links import Link, find_link
from meshnet.linux.packet_sampler import SampleSocket
from meshnet.linux.watcher import ChangeWatcher, poll

# Read samples in batches, because a wakeup costs as much as processing 20 samples.
_BATCH_DELAY_S = 1.0
_WATCHED_BATCH_DELAY_S = 0.25
# Processing this many samples blocks frame forwarding for about 0.3 ms.
_BATCH_SIZE = 50
_Receiver = Callable[[list[tuple[bytes, int]], float], list[Counter[int]]]
_DISABLED_HINT = "Its node runs with --no-sampling: remove that option to see its traffic."


class _Channel:
    """A sample socket whose filter follows one planner per class of packets. Raises OSError."""

    def __init__(
        self,
        device: Link,
        budgets: Sequence[Budget],
        build_filter: Callable[[Sequence[Plan]], bytes],
    ) -> None:
        self.plans = [Plan() for _ in budgets]
        """The plans of the socket's current filter."""
        self.socket = SampleSocket(
            device.name, device.index, build_filter(self.plans), promiscuous=device.kind != "tun"
        )
        self._planners = [RatePlanner(budget, clock.now()) for budget in budgets]
        self._build_filter = build_filter

    async def drain(self, receive: _Receiver, *, is_current: bool = True) -> bool:
        """Pass the queued samples to ``receive``. Return False if the kernel has dropped any.

        The samples are not ``is_current`` if they were queued before the filter was replaced.
        """
        sampled, queued = self.socket.read_counts()
        totals: list[Counter[int]] = [Counter() for _ in self.plans]
        remaining = queued
        while remaining:
            count = remaining % _BATCH_SIZE or _BATCH_SIZE
            remaining -= count
            # The kernel tail-drops on overflow, so the last batch represents the dropped samples.
            overflow = 1.0 if remaining else 1 + (sampled - queued) / count
            counts = receive(self.socket.read(count), overflow)
            for total, more in zip(totals, counts, strict=True):
                total.update(more)
            await asyncio.sleep(0)
        for planner, total in zip(self._planners, totals, strict=True):
            if total and is_current:
                planner.record(total, sampled / queued)
        return sampled == queued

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


class Sampler:
    """Tracks the overlay device and, if enabled, samples its packets at adaptive rates."""

    def __init__(self, node: Node, failures: FailureLog) -> None:
        mesh, is_enabled = node.mesh, not node.settings[NO_SAMPLING]
        self.meter = FlowMeter()
        self.meter.is_vip = get_catalog(mesh).is_vip
        self.overlay: tuple[Address, ...] = ()
        self.since: float | None = None
        """When sampling started. While it is None, `inactive_reason` explains why."""
        self.inactive_reason = "" if is_enabled else _DISABLED_HINT
        self._mesh = mesh
        self._is_enabled = is_enabled
        self._channels: list[_Channel] = []
        """The data and the control channel. An overflow of the former loses no handshake."""
        self._reporter = AttemptReporter(node, failures)
        self._detector = FailureDetector(self.meter.add_listener, self._reporter.is_same_server)
        self._reader = Tasks("view")
        self._lock = asyncio.Lock()

    @property
    def watchers(self) -> int:
        """The number of subscribed views. Each has a flow counter, and so has the recorder."""
        return max(0, len(self.meter.counters) - 1)

    @property
    def one_in(self) -> int:
        """The largest current N of the 1-in-N sampling of data packets, or 0 if inactive."""
        plans = self._channels[0].plans if self._channels else []
        return max((max([plan.default, *plan.heavy.values()]) for plan in plans), default=0)

    async def run(self) -> None:
        """Watch the overlay device, and reopen the sample socket when the device changes."""
        if self._mesh.port is None:
            return
        try:
            with ChangeWatcher(
                lambda changes: changes.addresses or self._name in changes.devices
            ) as watcher:
                async for device, overlay, networks in poll(self._query_device, watcher):
                    self.overlay = overlay
                    packed = tuple(each.packed for each in overlay)
                    self.meter.segment = Segment(device.mac if device else b"", packed, networks)
                    index = self._channels[0].socket.index if self._channels else None
                    if self._is_enabled and index != (device.index if device else None):
                        await self._attach(device)
        finally:
            await self._attach(None)

    @property
    def _name(self) -> str:
        port = self._mesh.port
        return self._mesh.interface or (port.name if port is not None else "")

    def _query_device(self) -> tuple[Link | None, tuple[Address, ...], frozenset[Network]]:
        name = self._name
        local = [each for each in host_addresses() if each.interface == name and each.is_usable]
        networks = frozenset(each.network for each in local)
        return find_link(name), tuple(each.address for each in local), networks

    async def _attach(self, device: Link | None) -> None:
        await self._reader.cancel_all()
        self._close()
        if device is None:
            return
        try:
            for budgets, build_filter in (
                (filters.DATA_BUDGETS, filters.build_data_filter),
                (filters.CONTROL_BUDGETS, filters.build_control_filter),
            ):
                self._channels.append(_Channel(device, budgets, build_filter))
        except OSError as error:
            self._close()
            self.inactive_reason = (
                f"Its node cannot sample packets on {device.name} ({error.strerror}): "
                "grant it CAP_NET_RAW and AF_PACKET, as the `meshnet install` unit does."
            )
            return
        self.since, self.inactive_reason = clock.now(), ""
        self._detector = FailureDetector(self.meter.add_listener, self._reporter.is_same_server)
        self._reader.spawn(self._read_loop())

    def _close(self) -> None:
        for channel in self._channels:
            channel.socket.close()
        self._channels, self.since = [], None

    async def _read_loop(self) -> NoReturn:
        descriptors = [channel.socket.fileno() for channel in self._channels]
        while True:
            if not self._detector.is_waiting:
                await wait_readable(descriptors)
            await asyncio.sleep(_WATCHED_BATCH_DELAY_S if self.watchers else _BATCH_DELAY_S)
            await self._read()

    async def read(self) -> None:
        """Feed all pending packet samples to the flow meter and the failure detector."""
        # A cancelled read would leave samples that the socket's counters no longer include.
        await asyncio.shield(self._read())

    async def _read(self) -> None:
        async with self._lock:
            if not self._channels:
                return
            data, control = self._channels
            with contextlib.suppress(OSError):  # The device went down or was removed.
                data.socket.clear_error()
                control.socket.clear_error()
                await self._read_control(control)
                await self._read_data(data)

    async def _read_data(self, channel: _Channel) -> None:
        plans = channel.plans

        def receive(samples: list[tuple[bytes, int]], overflow: float) -> list[Counter[int]]:
            return self.meter.receive(samples, plans, overflow)

        await channel.drain(receive)
        if channel.replan(clock.now(), is_watched=self.watchers > 0):
            await channel.drain(receive, is_current=False)

    async def _read_control(self, channel: _Channel) -> None:
        detector, now = self._detector, clock.now()

        def receive(samples: list[tuple[bytes, int]], _overflow: float) -> list[Counter[int]]:
            return detector.receive((frame for frame, _ in samples), now)

        if not await channel.drain(receive):
            detector.discard_pending()
        failures = detector.collect_failures(now)
        if channel.replan(now, is_watched=self.watchers > 0):
            if not await channel.drain(receive, is_current=False):
                detector.discard_pending()
            detector.set_plans(channel.plans)
        if failures:
            await self._reporter.report(failures, self.meter.segment)
