"""Records the usage, processes and listeners of this host and its containers."""

from __future__ import annotations

import asyncio
import contextlib
import math
from typing import NoReturn

from meshnet.aio import clock
from meshnet.feature import Node
from meshnet.features.attach import provide_ports
from meshnet.features.view.facts import MACHINE
from meshnet.features.view.record import Record
from meshnet.features.view.usage.host import HostMeter
from meshnet.features.view.usage_log import HOST_KEY
from meshnet.ticks import compute_tick_delay

# The unwatched interval stays below `usage_log.MAX_SAMPLE_INTERVAL_S`, even if a timer is late.
_UNWATCHED_INTERVAL_S, _WATCHED_INTERVAL_S = 28.0, 1.9
_POLL_INTERVAL_S = 0.5


async def monitor_usage(node: Node, record: Record, watched: asyncio.Event) -> NoReturn:
    """Keep the usage, `MachineFact` and each `ContainerFact` of ``record`` up to date."""
    host, containers, sampled_at = HostMeter(), None, -math.inf
    shared_ports, is_watched = node.shared(provide_ports), watched.is_set
    with contextlib.ExitStack() as stack:
        while True:
            interval_s = _WATCHED_INTERVAL_S if is_watched() else _UNWATCHED_INTERVAL_S
            if is_due := clock.now() - sampled_at >= interval_s:
                sampled_at = clock.now()
                machine, usage = await asyncio.to_thread(host.sample)
                record.facts.put(MACHINE, machine, clock.now())
                if usage is not None:
                    record.usage.add(HOST_KEY, usage, clock.now())
            if containers is None and (ports := shared_ports.running) and ports.attached:
                from meshnet.features.view.usage.containers import ContainerMonitor

                containers = ContainerMonitor(node, ports, record)
                stack.callback(containers.close)
            if containers is not None and (is_due or is_watched()):
                await containers.update(is_watched=is_watched(), is_sample_due=is_due)
            if not is_watched():
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(sampled_at + _UNWATCHED_INTERVAL_S - clock.now()):
                        await watched.wait()
            await asyncio.sleep(compute_tick_delay(_POLL_INTERVAL_S, clock.now()))
