"""Measures the host's CPU, memory and load (proc_stat(5), proc_meminfo(5))."""

from __future__ import annotations

import os

from meshnet.errors import reason_of
from meshnet.features.view.facts import MachineFact
from meshnet.features.view.usage_log import Usage
from meshnet.linux.containers.pseudo_files import find_number, read_file

_KIB = 1024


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
