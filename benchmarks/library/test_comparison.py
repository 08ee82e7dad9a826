"""Compares the library's maps, RPC and messages with NATS, Valkey, gRPC and pycrdt.

Each test is one row of the table in docs/reference/performance.md. README.md has the method.
"""

import contextlib
import functools
import statistics
from collections.abc import Callable
from typing import NamedTuple

import pytest

from library import workloads
from library.testbed import (
    BLOCKING_GRPC,
    BLOCKING_MESHNET,
    GRPC,
    MESHNET,
    NATS,
    PYCRDT,
    VALKEY,
    System,
    Testbed,
)
from targets import check_target

KEYS = 100_000
MAX_GROWTH = 1.3

pytestmark = pytest.mark.timeout(600)


class Comparison(NamedTuple):
    """A workload, and the systems that take turns at it. The first system is meshnet."""

    workload: Callable
    arguments: tuple
    systems: tuple[System, ...]
    turns: int = 5
    has_tenth: bool = False
    """Whether meshnet also takes turns with a tenth of the keys."""


class Row(NamedTuple):
    comparison: Comparison
    step: str
    metric: str
    reference: System | None
    limit: float | None
    """A multiple of the reference's result, or else a value in the metric's unit."""


def compare_calls(systems, method, count, concurrency=1, receivers=1):
    return Comparison(workloads.call, (method, count, concurrency, receivers), systems)


PUT = Comparison(workloads.put, (100,), (MESHNET, NATS, VALKEY))
BLOCKING_PUT = Comparison(workloads.put, (100,), (BLOCKING_MESHNET, NATS))
LARGE_PUT = Comparison(workloads.put, (KEYS,), (MESHNET, NATS), 3)
DURABLE_PUT = Comparison(workloads.put, (100, True), (MESHNET, VALKEY), 3)
LARGE_DURABLE_PUT = Comparison(workloads.put, (KEYS, True), (MESHNET, VALKEY), 3)
WATCH = Comparison(workloads.watch, (), (MESHNET, NATS), 3)
LOAD = Comparison(workloads.load, (KEYS,), (MESHNET, PYCRDT), 3, has_tenth=True)
RESTART = Comparison(workloads.restart, (KEYS,), (MESHNET, NATS, VALKEY), 3, has_tenth=True)
GET = Comparison(workloads.get, (KEYS,), (MESHNET, PYCRDT))
BLOCKING_GET = Comparison(workloads.get, (KEYS,), (BLOCKING_MESHNET, PYCRDT))
SCAN = Comparison(workloads.scan, (KEYS,), (MESHNET, VALKEY), 3, has_tenth=True)
RPC = compare_calls((MESHNET, GRPC, NATS), "ask_small", 300)
BLOCKING_RPC = compare_calls((BLOCKING_MESHNET, BLOCKING_GRPC), "ask_small", 300)
CONCURRENT_RPC = compare_calls((MESHNET, GRPC, NATS), "ask_small", 640, concurrency=64)
LARGE_RPC = compare_calls((MESHNET, NATS, GRPC), "ask_large", 8)
SEND = compare_calls((MESHNET, NATS), "send", 500)
CONCURRENT_SEND = compare_calls((MESHNET, NATS), "send", 1920, concurrency=64)
PUBLISH = compare_calls((MESHNET, VALKEY), "publish", 500)
WIDE_PUBLISH = compare_calls((MESHNET, VALKEY), "publish", 250, receivers=4)
START = Comparison(workloads.start, (), (MESHNET, NATS), 3)

ROWS = {
    "put-small-cpu": Row(PUT, "put", "cpu", NATS, 1.3),
    "put-small-wall": Row(PUT, "put", "wall", NATS, 1.2),
    "put-blocking": Row(BLOCKING_PUT, "put", "cpu", NATS, 2.2),
    "put-large": Row(LARGE_PUT, "put", "cpu", NATS, 2.5),
    "put-durable-small": Row(DURABLE_PUT, "put", "wall", VALKEY, 4.5),
    "put-durable-large": Row(LARGE_DURABLE_PUT, "put", "cpu", VALKEY, None),
    "put-to-watch": Row(WATCH, "watch", "wall", NATS, 3),
    "put_all": Row(LOAD, "put_all", "cpu", PYCRDT, 2),
    "newcomer": Row(LOAD, "newcomer", "cpu", PYCRDT, 4),
    "restart": Row(RESTART, "restart", "cpu", NATS, 3),
    "first-overwrite": Row(RESTART, "overwrite", "cpu", None, 100_000),
    "get-asyncio": Row(GET, "get", "cpu", PYCRDT, 0.7),
    "get-blocking": Row(BLOCKING_GET, "get", "cpu", PYCRDT, 1.3),
    "items": Row(SCAN, "items", "cpu", VALKEY, 0.6),
    "len": Row(SCAN, "len", "cpu", VALKEY, 1),
    "memory-replica": Row(LOAD, "newcomer", "bytes", PYCRDT, 1),
    "memory-writer": Row(LOAD, "put_all", "bytes", PYCRDT, 1.5),
    "disk": Row(RESTART, "restart", "bytes", None, 76),
    "rpc-sequential": Row(RPC, "call", "cpu", GRPC, 1.2),
    "rpc-blocking": Row(BLOCKING_RPC, "call", "cpu", BLOCKING_GRPC, 2.5),
    "rpc-concurrent": Row(CONCURRENT_RPC, "call", "cpu", GRPC, 0.4),
    "rpc-1mib": Row(LARGE_RPC, "call", "cpu", NATS, 2.2),
    "send-sequential": Row(SEND, "call", "cpu", NATS, 0.7),
    "send-concurrent": Row(CONCURRENT_SEND, "call", "cpu", NATS, 1.2),
    "publish-to-1": Row(PUBLISH, "call", "cpu", VALKEY, 2.2),
    "publish-to-4": Row(WIDE_PUBLISH, "call", "cpu", VALKEY, 4),
    "first-call": Row(START, "start", "cpu", NATS, None),
}
BULK_STEPS = {"put_all": LOAD, "newcomer": LOAD, "restart": RESTART, "items": SCAN}
TENTH = "meshnet with a tenth of the keys"
UNITS = {"cpu": "µs of CPU time", "wall": "µs of wall time", "bytes": "bytes per key"}


@functools.cache
def take_turns(comparison, turns):
    """Return each available system's results by its label, with one item for each turn."""
    entrants = [
        (system.label, system, comparison.arguments)
        for system in comparison.systems
        if not system.find_missing()
    ]
    if comparison.has_tenth:
        entrants.append((TENTH, MESHNET, (KEYS // 10,)))
    with contextlib.ExitStack() as stack:
        runs = {
            label: comparison.workload(stack.enter_context(Testbed(system)), *arguments)
            for label, system, arguments in entrants
        }
        results = {label: [] for label in runs}
        for number in range(turns or comparison.turns):
            for label in reversed(runs) if number % 2 else runs:
                results[label].append(next(runs[label]))
    return results


def compute_median(turns, key):
    return statistics.median(each[key] for each in turns)


def compute_ratio(ours, theirs, key):
    """Return the median of the ratios within each round."""
    return statistics.median(one[key] / other[key] for one, other in zip(ours, theirs, strict=True))


def format_figure(value):
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def format_results(results, step, metric):
    """Format each system's median, and beside a CPU time, its wall time."""
    cells = []
    for label, turns in results.items():
        cell = f"{label} {format_figure(compute_median(turns, (step, metric)))}"
        if metric == "cpu":
            cell += f" (wall {format_figure(compute_median(turns, (step, 'wall')))})"
        cells.append(cell)
    return f"{UNITS[metric]}: {'; '.join(cells)}"


@pytest.mark.parametrize("name", ROWS)
def test_row(name, pytestconfig):
    comparison, step, metric, reference, limit = ROWS[name]
    if missing := reference and reference.find_missing():
        pytest.skip(f"not on this machine: {missing}")
    results = take_turns(comparison, pytestconfig.getoption("turns", None))
    print(f"\n{name}, {format_results(results, step, metric)}")
    ours = results[comparison.systems[0].label]
    if reference is None:
        # The limits are whole numbers.
        check_target(f"{name}, {UNITS[metric]}", round(compute_median(ours, (step, metric))), limit)
        return
    label = f"{name}, relative to {reference.label}"
    ratio = compute_ratio(ours, results[reference.label], (step, metric))
    if limit is None:
        print(f"{label}: {ratio:.3g}")
    else:
        check_target(label, ratio, limit)


@pytest.mark.parametrize("step", BULK_STEPS)
def test_growth(step, pytestconfig):
    results = take_turns(BULK_STEPS[step], pytestconfig.getoption("turns", None))
    ratio = compute_ratio(results[MESHNET.label], results[TENTH], (step, "cpu"))
    check_target(f"{step}, CPU time per key relative to a tenth of the keys", ratio, MAX_GROWTH)
