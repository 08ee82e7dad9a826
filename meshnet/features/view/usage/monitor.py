"""Records the usage, processes and listeners of this host and its containers."""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
from typing import NoReturn

from meshnet._util.ticks import compute_tick_delay
from meshnet.aio import clock
from meshnet.errors import reason_of
from meshnet.feature import Node
from meshnet.features.attach import provide_ports
from meshnet.features.endpoints import endpoints_of
from meshnet.features.view.facts import MACHINE, MachineFact
from meshnet.features.view.record import Record
from meshnet.features.view.usage_log import HOST_KEY, Usage
from meshnet.linux.containers.pseudo_files import find_number, read_file
lazy from meshnet.features.view.usage.containers import ContainerMonitor

# The unwatched interval stays below `usage_log.MAX_SAMPLE_INTERVAL_S`, even if a timer is late.
_UNWATCHED_INTERVAL_S, _WATCHED_INTERVAL_S = 28.0, 1.9
_POLL_INTERVAL_S = 0.5
_KIB = 1024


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
            if containers is None and (ports := shared_ports.running) and any(ports.iter_ports()):
                endpoints = await node.shared(endpoints_of).start()
                containers = ContainerMonitor(node, ports, endpoints, record)
                stack.callback(containers.close)
            if containers is not None and (is_due or is_watched()):
                await containers.update(is_watched=is_watched(), is_sample_due=is_due)
            if not is_watched():
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(sampled_at + _UNWATCHED_INTERVAL_S - clock.now()):
                        await watched.wait()
            await asyncio.sleep(compute_tick_delay(_POLL_INTERVAL_S, clock.now()))


class HostMeter:
    """Computes the host's usage between consecutive samples."""

    def __init__(self) -> None:
        self._ticks: tuple[int, int] | None = None

    def sample(self) -> tuple[MachineFact, Usage | None]:
        """Return the host's capacity, and its usage unless this is the first sample."""
        cpus, kernel = os.cpu_count() or 1, os.uname().release
        try:
            stat, meminfo = read_file("/proc/stat"), read_file("/proc/meminfo")
            load = float(read_file("/proc/loadavg").split()[0])
        except OSError as error:
            reason = f"cannot read {error.filename}: {reason_of(error)}; remove ProcSubset= from "
            return MachineFact(cpus, 0, kernel, reason + "the node's unit"), None
        # The later fields count guests, which the user time includes.
        user, nice, system, idle, iowait, irq, softirq, steal = map(int, stat.split(None, 9)[1:9])
        busy = user + nice + system + irq + softirq
        total = busy + idle + iowait + steal
        previous, self._ticks = self._ticks, (busy, total)
        memory = find_number(meminfo, b"MemTotal:") * _KIB
        machine = MachineFact(cpus, memory, kernel)
        if previous is None or total <= previous[1]:
            return machine, None
        cpu = cpus * (busy - previous[0]) / (total - previous[1])
        return machine, Usage(cpu, memory - find_number(meminfo, b"MemAvailable:") * _KIB, load)
