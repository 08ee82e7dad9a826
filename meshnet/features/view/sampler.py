"""Samples packets on the host's overlay device and feeds them to the flow meter.

The device is the bridge if there is one, which sees both userspace and fast-path frames.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import NoReturn

from meshnet.aio import clock
from meshnet.aio.mesh import Mesh
from meshnet.aio.tasks import Tasks, wait_readable
from meshnet.features.endpoints.catalog import get_catalog
from meshnet.features.view.flow_meter import (
    HANDSHAKE,
    MIN_LONG_FRAME_BYTES,
    SAMPLES_PER_SECOND,
    AdaptiveRate,
    FlowMeter,
)
from meshnet.ids import Address
from meshnet.linux.addresses import host_addresses
from meshnet.linux.links import Link, find_link
from meshnet.linux.packet_sampler import SampleSocket
from meshnet.linux.watcher import ChangeWatcher, poll

# Read samples in batches, because a wakeup costs as much as processing 20 samples.
_BATCH_DELAY_S = 0.5
# Processing this many samples blocks frame forwarding for about 0.3 ms.
_BATCH_SIZE = 50
_DISABLED_HINT = "Its node runs with --no-sampling: remove that option to see its traffic."


class Sampler:
    """Tracks the overlay device and, if enabled, samples its packets at an adaptive rate."""

    def __init__(self, mesh: Mesh, *, is_enabled: bool) -> None:
        self.meter = FlowMeter()
        self.meter.vips = get_catalog(mesh).packed_addresses
        self.overlay: tuple[Address, ...] = ()
        self.since: float | None = None
        """When sampling started. While it is None, `inactive_reason` explains why."""
        self.inactive_reason = "" if is_enabled else _DISABLED_HINT
        self._mesh = mesh
        self._is_enabled = is_enabled
        self._socket: SampleSocket | None = None
        self._reader = Tasks("view")
        self._lock = asyncio.Lock()
        self._rates: list[AdaptiveRate] = []

    @property
    def one_in(self) -> int:
        """The largest current N of the 1-in-N sampling of data packets, or 0 if inactive."""
        return max(rate.one_in for rate in self._rates[:HANDSHAKE]) if self._socket else 0

    async def run(self) -> None:
        """Watch the overlay device, and reopen the sample socket when the device changes."""
        if self._mesh.port is None:
            return
        try:
            with ChangeWatcher(
                lambda changes: changes.addresses or self._name in changes.devices
            ) as watcher:
                async for device, overlay in poll(self._query_device, watcher):
                    self.overlay = overlay
                    self.meter.own_mac = device.mac if device else b""
                    self.meter.own_addresses = frozenset(each.packed for each in self.overlay)
                    index = self._socket.index if self._socket else None
                    if self._is_enabled and index != (device.index if device else None):
                        await self._attach(device)
        finally:
            await self._attach(None)

    @property
    def _name(self) -> str:
        port = self._mesh.port
        return self._mesh.interface or (port.name if port is not None else "")

    def _query_device(self) -> tuple[Link | None, tuple[Address, ...]]:
        name = self._name
        local = (each for each in host_addresses() if each.interface == name and each.is_usable)
        return find_link(name), tuple(each.address for each in local)

    async def _attach(self, device: Link | None) -> None:
        await self._reader.cancel_all()
        if self._socket is not None:
            self._socket.close()
        self._socket = self.since = None
        if device is None:
            return
        try:
            is_bridge = device.kind != "tun"
            self._socket = SampleSocket(device.name, device.index, promiscuous=is_bridge)
        except OSError as error:
            self.inactive_reason = (
                f"Its node cannot sample packets on {device.name} ({error.strerror}): "
                "grant it CAP_NET_RAW and AF_PACKET, as the `meshnet install` unit does."
            )
            return
        self.since, self.inactive_reason = clock.now(), ""
        self._rates = [AdaptiveRate(target, self.since) for target in SAMPLES_PER_SECOND]
        self._reader.spawn(self._read_loop(self._socket))

    async def _read_loop(self, samples: SampleSocket) -> NoReturn:
        while True:
            await wait_readable([samples.fileno()])
            await asyncio.sleep(_BATCH_DELAY_S)
            await self.read()

    async def read(self) -> None:
        """Feed all pending packet samples to the flow meter."""
        async with self._lock:
            samples = self._socket
            if samples is None:
                return
            with contextlib.suppress(OSError):  # The device went down or was removed.
                samples.clear_error()
                await self._read(samples)

    async def _read(self, samples: SampleSocket) -> None:
        one_in, now = [rate.one_in for rate in self._rates], clock.now()
        for rate, count in zip(self._rates, await self._drain(samples, one_in), strict=True):
            rate.update(count, now)
        if (new_one_in := [rate.one_in for rate in self._rates]) != one_in:
            samples.set_rates(MIN_LONG_FRAME_BYTES, *new_one_in)
            # Samples queued in the meantime were taken at the previous rate.
            await self._drain(samples, one_in)

    async def _drain(self, samples: SampleSocket, one_in: list[int]) -> list[float]:
        """Drain the packet sampling socket, and return the number of samples per frame class."""
        sampled, queued = samples.read_counts()
        totals, remaining = [0.0] * len(one_in), queued
        while remaining:
            count = remaining % _BATCH_SIZE or _BATCH_SIZE
            remaining -= count
            # The kernel tail-drops on overflow, so the last batch represents the dropped samples.
            weight = 1.0 if remaining else 1 + (sampled - queued) / count
            counts = self.meter.receive(samples.read(count), [weight * n for n in one_in])
            totals = [so_far + weight * more for so_far, more in zip(totals, counts, strict=True)]
            await asyncio.sleep(0)
        if not queued:
            # Drain what a cancelled read left, or the socket stays readable.
            samples.read(_BATCH_SIZE)
        return totals
