"""Builds the timeline: total mesh traffic, and markers for notable events."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator
from itertools import pairwise

from meshnet.features.view.codec import RecordReplica
from meshnet.features.view.facts import EndpointFact, Fact, PeerFact, TroubleFact
from meshnet.features.view.model.cluster_state import INVENTORY
from meshnet.features.view.model.entities import (
    STARTUP_GRACE_S,
    Item,
    MeshState,
    filter_facts,
    get_service_name,
)
from meshnet.features.view.model.traffic import TrafficModel
from meshnet.features.view.model.troubles import (
    TroubleReport,
    compute_dedup_key,
    format_marker,
    get_severity,
)
from meshnet.features.view.series import RETENTION_S, STEP_S

# More markers would overlap.
_MAX_MARKERS = 100
# Container starts and stops of one service with shorter gaps than this form one rollout.
_ROLLOUT_GAP_S = 60.0
# Reports of the same trouble within this interval of each other share one marker.
_TROUBLE_DEDUP_S = 60.0


def build_timeline(state: MeshState) -> Item:
    """Build the timeline of total traffic and event markers for the last 15 minutes."""
    markers = [
        *_find_trouble_markers(state),
        *_find_host_markers(state),
        *_find_failure_markers(state),
        *_find_rollout_markers(state),
    ]
    cutoff = state.time - RETENTION_S
    recent = sorted(marker for marker in markers if marker[0] > cutoff)[-_MAX_MARKERS:]
    return {
        "step": STEP_S,
        "until": round(state.time),
        "total": [*map(round, TrafficModel(state, {}).series(lambda _end: True))],
        "marks": [{"at": round(at), "level": level, "text": text} for at, level, text in recent],
    }


def _iter_raised_troubles(replica: RecordReplica) -> Iterator[tuple[float, TroubleFact]]:
    """Yield each trouble with the time from which a replay shows it, after its grace period."""
    later = dict(replica.facts.now)
    for at, key, previous in reversed(replica.facts.change_log.changes):
        fact = later.pop(key, None)
        if previous is not None:
            later[key] = previous
        elif isinstance(fact, TroubleFact):
            yield at, fact
    yield from ((each.since, each) for each in filter_facts(TroubleFact, later.values()))


def _find_trouble_markers(state: MeshState) -> Iterator[tuple[float, str, str]]:
    reports: dict[str, list[TroubleReport]] = defaultdict(list)
    for peer, replica in state.cluster.replicas.items():
        for at, trouble in _iter_raised_troubles(replica):
            if trouble.id != "peer-lost":  # The host going down already has a marker.
                report = TroubleReport(at + replica.clock_offset_s, peer, trouble)
                reports[compute_dedup_key(report)].append(report)
    for duplicates in reports.values():
        last = -RETENTION_S
        for report in sorted(duplicates, key=lambda report: report.since):
            if report.since - last > _TROUBLE_DEDUP_S:
                yield report.since, get_severity(report.trouble), format_marker(report, state.hosts)
            last = report.since


def _find_failure_markers(state: MeshState) -> Iterator[tuple[float, str, str]]:
    """Yield a marker for each time that a service's connections or look-ups began to fail."""
    times: dict[str, set[int]] = defaultdict(set)
    for replica in state.cluster.replicas.values():
        for failure, series in replica.failures.rows.items():
            if (client := state.find_container(failure.client)) is not None:
                counts = series.get_range(series.first, series.last)
                steps = (step for step, (count,) in counts.items() if count)
                times[f"{client['service']}: {failure.outcome}"].update(
                    round((step - 1) * STEP_S + replica.clock_offset_s) for step in steps
                )
    for text, each in times.items():
        for previous, at in pairwise([-math.inf, *sorted(each)]):
            if at - previous > _TROUBLE_DEDUP_S:
                yield at, "bad", text


def _iter_inventory_changes(state: MeshState) -> Iterator[tuple[float, Fact | None, Fact | None]]:
    """Yield (time, old state, new state) for each change in the mesh inventory, newest first."""
    inventory: RecordReplica = state.cluster.replicas[INVENTORY]
    later: dict[str, Fact | None] = {}
    for at, key, previous in reversed(inventory.facts.change_log.changes):
        if at > state.network.since + STARTUP_GRACE_S:
            yield at + inventory.clock_offset_s, previous, later.get(key, inventory.facts.get(key))
        later[key] = previous


def _find_host_markers(state: MeshState) -> Iterator[tuple[float, str, str]]:
    for at, old, new in _iter_inventory_changes(state):
        was_up = isinstance(old, PeerFact) and old.is_up
        if isinstance(new, PeerFact) and new.is_up != was_up:
            level, status = ("note", "up") if new.is_up else ("bad", "down")
            yield at, level, f"{new.nickname} {status}"


def _find_rollout_markers(state: MeshState) -> Iterator[tuple[float, str, str]]:
    services: dict[str, list[tuple[float, bool]]] = defaultdict(list)
    for at, old, new in _iter_inventory_changes(state):
        endpoints = list(filter_facts(EndpointFact, (old, new)))
        if len(endpoints) == 2 and endpoints[0].since == endpoints[1].since:
            continue  # The same endpoint only gained a name or an address.
        for endpoint in endpoints:
            if endpoint.kind == "container":
                services[get_service_name(endpoint)].append((at, endpoint is new))
    for service, changes in services.items():
        rollouts: list[list[tuple[float, bool]]] = []
        for change in sorted(changes):
            if not rollouts or change[0] - rollouts[-1][-1][0] > _ROLLOUT_GAP_S:
                rollouts.append([])
            rollouts[-1].append(change)
        for rollout in rollouts:
            started = sum(is_start for _, is_start in rollout)
            if count := min(started, len(rollout) - started):
                containers = "1 container" if count == 1 else f"{count} containers"
                yield rollout[0][0], "note", f"{service}: {containers} replaced"
