"""Reads the resource usage of hosts and containers from their hosts' records."""

from __future__ import annotations

from meshnet.features.view.facts import ContainerFact
from meshnet.features.view.model.entities import Item, MeshState, compute_id
from meshnet.features.view.series import STEP_S, STEPS, Series, compute_step
from meshnet.features.view.usage_log import HOST_KEY, MAX_SAMPLE_INTERVAL_S, UNKNOWN, Usage


def build_usage(state: MeshState) -> dict[str, Usage]:
    """Return the rounded usage at the state's time, by the id of the host or container."""
    found = {}
    for peer in state.facts:
        replica = state.cluster.replicas[peer]
        time = state.time - replica.clock_offset_s
        for key, series in replica.usage.rows.items():
            id_ = _compute_item_id(peer, key)
            is_listed = key == HOST_KEY or id_ in state.endpoints
            if is_listed and (usage := _get_usage(series, time)) is not None:
                found[id_] = usage
    return found


def build_details(state: MeshState, id_: str) -> Item:
    """Return 15 minutes of a host's or container's usage, and a container's processes and ports."""
    peer = state.endpoints[id_]["host"] if id_ in state.endpoints else id_
    samples: list[Usage | None] = [None] * STEPS
    if (replica := state.cluster.replicas.get(peer)) is not None:
        times = [state.time - replica.clock_offset_s - n * STEP_S for n in reversed(range(STEPS))]
        for key, series in replica.usage.rows.items():
            if _compute_item_id(peer, key) == id_:
                samples = [_get_usage(series, time) for time in times]
    details: Item = {"step": STEP_S}
    for name in Usage._fields:
        details[name] = [getattr(sample, name, None) for sample in samples]
    if id_ in state.endpoints:
        details |= _describe_contents(state.containers.get(id_) or ContainerFact(""))
        details["error"] = details["error"] or state.hosts[peer].get("usage_error", "")
    return details


def _describe_contents(fact: ContainerFact) -> Item:
    processes = [{"name": each.name, "count": each.count} for each in fact.processes or ()]
    listeners = [
        {"proto": each.protocol, "address": each.address, "port": each.port}
        for each in fact.listeners or ()
    ]
    return {
        "processes": None if fact.processes is None else processes,
        "listeners": None if fact.listeners is None else listeners,
        "error": fact.error,
    }


def _compute_item_id(peer: str, key: str) -> str:
    return peer if key == HOST_KEY else compute_id(peer, key)


def _get_usage(series: Series, time: float) -> Usage | None:
    """Return the sample for ``time`` on the host's clock. The last one lasts until the next."""
    if time > series.updated_at + MAX_SAMPLE_INTERVAL_S + STEP_S:
        return None
    values = series.get(min(compute_step(time) + 1, series.last))
    if values is None or not any(values):  # Zeros fill a gap.
        return None
    cpu, memory, pressure = values
    return Usage(
        None if cpu == UNKNOWN else round(float(f"{cpu:.2g}"), 3),
        None if memory == UNKNOWN else round(float(f"{memory:.3g}")),
        round(pressure, 2),
    )
