"""Schedules the measurements of this host's containers within a budget of CPU time."""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import Mapping
from pathlib import Path

from meshnet.aio import clock
from meshnet.aio.tasks import iter_cooperatively
from meshnet.containers.labels import POD_UID
from meshnet.feature import Node
from meshnet.features.attach import Ports, provide_runtime_watcher
from meshnet.features.endpoints import Endpoints
from meshnet.features.ipam import PLUGIN_PREFIXES, to_attachment_id, to_record_id
from meshnet.features.kubernetes import provide_cluster
from meshnet.features.view.failure_log import REFUSED
from meshnet.features.view.record import Record
from meshnet.features.view.usage.container import ContainerMeter
from meshnet.features.view.usage.damping import TokenBucket
from meshnet.features.view.usage_log import Usage
from meshnet.linux import kernel
from meshnet.linux.containers.cgroups import CgroupLocator
from meshnet.linux.containers.file_cache import FileCache
from meshnet.linux.containers.processes import ProcessTable
from meshnet.linux.kernel import probe_cgroup_controllers

# The fractions of a core for scanning procfs, and for reading processes and listeners.
_UNWATCHED_BUDGET, _WATCHED_BUDGET = 0.0004, 0.005
_BURST_S = 0.05
# Urgent inspections may overdraw the budget by this much CPU time.
_RESERVE_S = 0.1
_INSPECTION_INTERVAL_S = 5.0
_REFUSAL_INTERVAL_S = 0.9
# A server binds its ports some time after its start, so inspections back off until this age.
_STARTUP_S = 10.0
# Changes per second of all containers' processes, and of their listeners: 360 in 15 minutes.
_CHANGE_RATE = 0.4
# An open file pins its removed cgroup. Each file that is in use is read within this time.
_SWEEP_INTERVAL_S = 60.0


class ContainerMonitor:
    """Keeps the usage and the `ContainerFact` of each local container in a record up to date."""

    def __init__(self, node: Node, ports: Ports, endpoints: Endpoints, record: Record) -> None:
        self._node = node
        self._ports = ports
        self._endpoints = endpoints
        self._record = record
        self._meters: dict[str, ContainerMeter] = {}
        self._changed: set[str] = {to_record_id(id_) for id_ in ports.ids()}
        self._table = ProcessTable()
        self._files = FileCache()
        self._locator: CgroupLocator | None = None
        self._updated_at = self._scanned_at = self._swept_at = -math.inf
        self._budget = TokenBucket(_BURST_S, clock.now())
        self._stack = contextlib.ExitStack()
        self._stack.enter_context(self._endpoints.local_changes.subscribe(self._changed.add))
        # Without the cpu controller no container has a CPU limit, so the view loses nothing.
        missing = {
            each for each, is_enabled in probe_cgroup_controllers().items() if not is_enabled
        }
        kernel.worked_around.update(missing - {kernel.CPU_CGROUP})

    def close(self) -> None:
        self._stack.close()
        self._files.close()

    async def update(self, *, is_watched: bool, is_sample_due: bool) -> None:
        """Inspect the containers that are due, and sample the usage of all if that is due."""
        await self._sync_meters()
        now = clock.now()
        if now - self._swept_at >= _SWEEP_INTERVAL_S:
            self._swept_at = now
            await asyncio.to_thread(self._files.close_unused)
        self._find_refusals(now)
        self._budget.fill(_WATCHED_BUDGET if is_watched else _UNWATCHED_BUDGET, now)
        urgent = [id_ for id_, meter in self._meters.items() if _is_urgent(meter, now)]
        if not self._meters or not (is_sample_due or (urgent and self._has_reserve)):
            return
        restarted, usage = await asyncio.to_thread(
            self._measure, urgent, now, is_sample_due=is_sample_due
        )
        if (watcher := self._node.shared(provide_runtime_watcher).running) is not None:
            for id_ in restarted:  # podman restarts a container within its network namespace.
                watcher.track(to_attachment_id(id_))
        await self._publish(list(self._meters) if is_sample_due else urgent, usage)

    @property
    def _has_reserve(self) -> bool:
        return self._budget.tokens > -_RESERVE_S

    async def _sync_meters(self) -> None:
        ports = self._ports
        async for id_ in iter_cooperatively(list(self._changed)):
            self._changed.discard(id_)
            entry, status = self._endpoints.get(id_), self._endpoints.get_status(id_)
            if entry is None or status is None:
                self._meters.pop(id_, None)
                self._record.facts.put(f"container/{id_}", None, clock.now())
                continue
            port = ports.list_ports(to_attachment_id(id_))[0].link
            uid = dict(entry.labels).get(POD_UID) if id_.startswith(PLUGIN_PREFIXES) else None
            if id_ not in self._meters or self._meters[id_].port != port.index:
                self._meters[id_] = ContainerMeter(port.index, "", clock.now())
            self._meters[id_].runtime_id = uid or status.container
            self._meters[id_].addresses = frozenset(map(str, entry.addresses))

    def _find_refusals(self, now: float) -> None:
        failures = self._record.failures.iter_updated_since(self._updated_at)
        self._updated_at = now
        if servers := {failure.server for failure, _ in failures if failure.outcome == REFUSED}:
            for meter in self._meters.values():
                meter.is_refusing |= not meter.addresses.isdisjoint(servers)

    def _measure(
        self, urgent: list[str], now: float, *, is_sample_due: bool
    ) -> tuple[list[str], dict[str, Usage]]:
        """Return the containers that may have restarted, and the usage. It runs in a thread."""
        meters, restarted = self._meters, []
        is_starting = any(now - meters[id_].started_at < _STARTUP_S for id_ in urgent)
        has_budget = self._budget.tokens > 0
        is_scan_due = has_budget and now - self._scanned_at >= _INSPECTION_INTERVAL_S
        if is_scan_due or (is_starting and self._has_reserve):
            started_s = time.thread_time()
            with contextlib.suppress(OSError):  # The node is out of file descriptors.
                restarted = self._scan(now)
            self._budget.tokens -= time.thread_time() - started_s
        usage = {}
        if is_sample_due:
            usage = {id_: u for id_, meter in meters.items() if (u := meter.sample(clock.now()))}
        if self._has_reserve:
            self._inspect(
                sorted(urgent, key=lambda id_: meters[id_].inspected_at), -_RESERVE_S, now
            )
        if is_sample_due and has_budget:
            due = [i for i, m in meters.items() if now - m.inspected_at >= _INSPECTION_INTERVAL_S]
            self._inspect(sorted(due, key=lambda id_: meters[id_].inspected_at), 0.0, now)
        return restarted, usage

    def _scan(self, now: float) -> list[str]:
        self._scanned_at = now
        self._table.scan()
        locator = self._locator = self._locator or CgroupLocator(
            Path("/proc/self/mountinfo").read_text("utf-8", "surrogateescape"), self._files.read
        )
        return [id_ for id_, each in self._meters.items() if each.locate(self._table, locator, now)]

    def _inspect(self, ids: list[str], min_tokens: float, now: float) -> None:
        """Inspect containers while the budget lasts. The first is exempt, so that none starves."""
        for id_ in ids:
            meter, started_s = self._meters[id_], time.thread_time()
            is_starting = meter.inspected_at - meter.started_at < _STARTUP_S
            meter.inspect(self._table, _CHANGE_RATE / len(self._meters), now)
            spent_s = time.thread_time() - started_s
            allowed_s = min(spent_s, meter.allowance_s) if is_starting else 0.0
            meter.allowance_s -= allowed_s
            self._budget.tokens -= spent_s - allowed_s
            if self._budget.tokens <= min_tokens:
                break

    async def _publish(self, ids: list[str], usage: Mapping[str, Usage]) -> None:
        cluster = self._node.shared(provide_cluster).running
        pod_restarts = {pod.uid: pod.restarts for pod in cluster.pods.values()} if cluster else {}
        async for id_ in iter_cooperatively(ids):
            meter, now = self._meters[id_], clock.now()
            run = self._ports.run_states.get(to_attachment_id(id_))
            restarts = pod_restarts.get(meter.runtime_id, run.restarts if run else 0)
            self._record.facts.put(f"container/{id_}", meter.build_fact(id_, restarts), now)
            if id_ in usage:
                self._record.usage.add(id_, usage[id_], now)


def _is_urgent(meter: ContainerMeter, now: float) -> bool:
    age_s, elapsed_s = meter.inspected_at - meter.started_at, now - meter.inspected_at
    is_starting = age_s < _STARTUP_S and elapsed_s >= age_s / 2
    return is_starting or (meter.is_refusing and elapsed_s >= _REFUSAL_INTERVAL_S)
