"""Measures one container. Its methods block, so they run in a thread."""

from __future__ import annotations

import contextlib
import math
from collections import Counter
from typing import NamedTuple

from meshnet.errors import reason_of
from meshnet.features.view import Listener
from meshnet.features.view.facts import ContainerFact
from meshnet.features.view.usage.damping import OTHER_PROCESSES, ContentsDamper
from meshnet.features.view.usage.listeners import (
    ListenerError,
    count_sockets,
    read_container_listeners,
)
from meshnet.features.view.usage_log import Usage
from meshnet.linux.containers.cgroups import (
    CgroupError,
    CgroupLocator,
    ContainerCgroups,
    CpuCounters,
)
from meshnet.linux.containers.processes import Process, ProcessTable
from meshnet.linux.links import find_link_by_index
from meshnet.linux.privileges import explain_denial

MAX_LISTENERS = 64
# Limits the work that a container can cause by forking.
_MAX_NAMED_PROCESSES = 512
_MEMORY_INTERVAL_S = 5.0
# A new container may use this much CPU time outside the monitor's budget, so that a mass start
# delays no listener.
_START_ALLOWANCE_S = 0.02
# A runtime creates the port before the container's first process.
_START_GRACE_S = 5.0
# Listeners are read again after these times even if the numbers of sockets have not changed.
_LISTENERS_TTL_S, _REFUSING_LISTENERS_TTL_S = 300.0, 10.0
# The shorter time applies for this long after a refusal, so that the repair shows too.
_SUSPECT_S = 60.0
# Raspberry Pi OS disables the memory controller by default.
_NO_MEMORY = (
    "its memory usage is unknown, as it has no cgroup of its own with the memory controller: "
    "enable the controller (CONFIG_MEMCG), on Raspberry Pi OS with the kernel parameter "
    "cgroup_enable=memory"
)
_NO_CPUACCT = (
    "its CPU usage is unknown, as it has no cgroup of its own with the cpuacct controller: "
    "mount the controller (CONFIG_CGROUP_CPUACCT), or boot with cgroup v2"
)


class _CpuReading(NamedTuple):
    counters: CpuCounters
    at: float


class _ListenerReading(NamedTuple):
    listeners: tuple[Listener, ...]
    socket_counts: dict[str, int] | None
    at: float


class ContainerMeter:
    """The usage, limits, processes and listeners of the container behind a bridge port."""

    def __init__(self, port: int, runtime_id: str, now: float) -> None:
        self.port = port
        """The port's interface index."""
        self.runtime_id = runtime_id
        """The container's id or the pod's UID, or "" if neither is known."""
        self.started_at = now
        """When the meter was created, or last found all processes replaced."""
        self.inspected_at = -math.inf
        self.addresses: frozenset[str] = frozenset()
        self.allowance_s = _START_ALLOWANCE_S
        self.is_refusing = False
        """True if the container has refused a connection since it was last inspected."""
        self._refused_at = -math.inf
        self._listeners: _ListenerReading | None = None
        self._netns_id: int | None = None
        self._processes: list[Process] = []
        self._last_processes: list[Process] = []
        self._cgroups: ContainerCgroups | None = None
        self._cgroup_sizes: Counter[bytes] | None = None
        self._cpu: _CpuReading | None = None
        self._memory_read_at = -math.inf
        self._cpu_limit, self._memory_limit = 0.0, 0
        self._memory: int | None = None
        self._contents = ContentsDamper(now)
        self._usage_error = self._contents_error = ""

    def build_fact(self, id_: str, restarts: int) -> ContainerFact:
        processes, listeners = self._contents.processes, self._contents.listeners
        error = "; ".join(filter(None, (self._contents_error, self._usage_error)))
        limits = self._cpu_limit, self._memory_limit
        return ContainerFact(id_, restarts, *limits, processes, listeners, error)

    def locate(self, table: ProcessTable, locator: CgroupLocator, now: float) -> bool:
        """Find the container in a fresh table. Return True if it may have restarted."""
        if not self._processes:  # Docker moves the veth's peer after it has created the port.
            with contextlib.suppress(OSError):
                link = find_link_by_index(self.port)
                self._netns_id = link.peer_netns_id if link else None
        previous, self._processes = self._processes, table.find(self._netns_id)
        if not self._processes:
            self._cgroups, self._usage_error = None, ""
            return False
        # Without a runtime's id, the cgroup counts only as long as no other process joins it.
        is_own = self.runtime_id or self._cgroup_sizes is table.cgroup_sizes
        if self._processes == previous and self._cgroups is not None and is_own:
            return False
        self._cgroup_sizes = table.cgroup_sizes
        try:
            members = [each.cgroups for each in self._processes]
            cgroups = locator.locate(members, table.cgroup_sizes, self.runtime_id)
        except CgroupError as error:
            self._cgroups, self._usage_error = None, str(error)
            self._cpu_limit, self._memory_limit = 0.0, 0
        else:
            old = self._cgroups
            if old is None or (old.cpuacct, old.memory) != (cgroups.cpuacct, cgroups.memory):
                self._cpu = None
                self._memory_read_at = -math.inf
            self._cgroups = cgroups
        if self._processes != previous:  # A new server may have as many sockets as the old one.
            self._listeners = None
        last, self._last_processes = {each.pid for each in self._last_processes}, self._processes
        has_restarted = bool(last) and last.isdisjoint(each.pid for each in self._processes)
        if has_restarted:
            self.started_at = now
        return has_restarted

    def sample(self, now: float) -> Usage | None:
        """Return the usage since the previous sample, or None if either of them is missing."""
        if (cgroups := self._cgroups) is None:
            return None
        previous, self._cpu = self._cpu, None
        try:
            counters = cgroups.read_cpu()
            pressure = _compute_throttling(previous.counters, counters) if previous else 0.0
            is_due = now - self._memory_read_at >= _MEMORY_INTERVAL_S
            if is_due or pressure:  # Throttling may be the first sign of a new limit.
                self._cpu_limit = cgroups.read_cpu_limit()
            if is_due:
                self._read_memory(cgroups, now)
        except OSError as error:
            self._cgroups = None  # The next scan looks for it again.
            if isinstance(error, PermissionError):
                reason = f"cannot read {error.filename}: {reason_of(error)}"
                self._usage_error = f"{reason}; {explain_denial('DAC_OVERRIDE')}"
            return None
        self._cpu = _CpuReading(counters, now)
        if previous is None or now <= previous.at:
            return None
        if counters.usage_s is None or previous.counters.usage_s is None:
            return Usage(None, self._memory, pressure)
        used_s = counters.usage_s - previous.counters.usage_s
        if used_s < 0:  # A restart has recreated the cgroup.
            return None
        return Usage(used_s / (now - previous.at), self._memory, pressure)

    def inspect(self, table: ProcessTable, change_rate: float, now: float) -> None:
        """Read the processes and listeners, each of which may change at ``change_rate``."""
        if self.is_refusing:
            self._refused_at = now
        is_suspect = now - self._refused_at < _SUSPECT_S
        ttl_s = _REFUSING_LISTENERS_TTL_S if is_suspect else _LISTENERS_TTL_S
        self.inspected_at, self.is_refusing = now, False
        named = self._processes[:_MAX_NAMED_PROCESSES]
        names = Counter(name for name in map(table.read_name, named) if name is not None)
        if len(self._processes) > len(named):
            names[OTHER_PROCESSES] = len(self._processes) - len(named)
        if not names and (named or now - self.started_at < _START_GRACE_S):
            return  # It is starting, or has exited since the scan.
        if names:
            self._contents.add_processes(names, change_rate, now)
        else:
            self._contents.processes = None
        try:
            listeners = self._read_listeners(table, ttl_s, now)
            if len(listeners) > MAX_LISTENERS:  # A partial list would suggest closed ports.
                raise ListenerError(f"it has over {MAX_LISTENERS} listeners: run `ss -ltun` in it")
        except ListenerError as error:
            self._contents.listeners, self._contents_error = None, str(error)
        else:
            self._contents.add_listeners(listeners, change_rate, now)
            self._contents_error = ""

    def _read_listeners(
        self, table: ProcessTable, ttl_s: float, now: float
    ) -> tuple[Listener, ...]:
        """Return the listeners, from the cache if they seem unchanged. Raises ListenerError."""
        counts = None
        with contextlib.suppress(OSError, IndexError):  # The process has exited, or there is none.
            counts = count_sockets(f"{table.root}/{self._processes[0].pid}/net")
        cached = self._listeners if counts is not None else None
        if cached is not None and cached.socket_counts == counts and now - cached.at < ttl_s:
            return cached.listeners
        listeners = read_container_listeners(table, self._processes)
        self._listeners = _ListenerReading(listeners, counts, now)
        return listeners

    def _read_memory(self, cgroups: ContainerCgroups, now: float) -> None:
        self._memory_read_at = now
        self._memory, self._memory_limit = cgroups.read_memory()
        self._usage_error = (
            _NO_MEMORY if self._memory is None else _NO_CPUACCT if cgroups.cpuacct is None else ""
        )


def _compute_throttling(previous: CpuCounters, current: CpuCounters) -> float:
    """Return the largest fraction of throttled CFS periods among the cgroups."""
    fraction = 0.0
    for path, (periods, throttled) in current.periods.items():
        earlier_periods, earlier_throttled = previous.periods.get(path, (0, 0))
        if periods > earlier_periods:
            fraction = max(fraction, (throttled - earlier_throttled) / (periods - earlier_periods))
    return min(fraction, 1.0)
