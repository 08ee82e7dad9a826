"""The rows of the comparison, their budgets, and the alternating turns that measure a row."""

import contextlib
import random
import time
from collections.abc import Mapping
from typing import NamedTuple

from meshnet.cli.lab.hosts import LabError
from overlays.flood import PACKETS_PER_FLOW
from overlays.loads import Load, Workload
from overlays.testbed import CLIENT, LOCAL, REMOTE, Network, Testbed, Traffic
from tunnels.gates import Gate, MetricRef
from tunnels.results import Results
from tunnels.traffic import Metrics
from tunnels.tunnel import InvalidMeasurementError

MIN_ROUNDS = 20
"""The number of rounds that a verdict on the budgets needs."""
FLOOD_FLOWS = 1_000_000
_FLOOD_TIMEOUT_S = 120.0
# These rounds are discarded, because the nodes adapt their sampling rates during them.
_WARM_UP_ROUNDS = 4


class Row(NamedTuple):
    """A workload to the container ``server``, over the networks that end in one of ``variants``."""

    description: str
    workload: Workload
    server: str
    baseline: str
    variants: tuple[str, ...]
    is_flooded: bool = False


_WORKLOADS = {
    "tcp1": Workload("one TCP stream"),
    "http": Workload("HTTP, 32 keep-alive connections", 32),
    "http1": Workload("HTTP, one connection", 1),
    "http-new": Workload("HTTP, a connection per request", 32, keep_alive=False),
}
_KERNEL = ("", "-uncached")
ROWS = {
    f"{name}{suffix}": Row(f"{each.description}, {place}", each, server, "flannel", variants)
    for name, each in _WORKLOADS.items()
    for suffix, place, server, variants in (
        ("", "between hosts", REMOTE, (*_KERNEL, "-shortcut", "-locked")),
        ("-local", "on one host", LOCAL, _KERNEL),
    )
} | {
    "http-encrypted": Row(
        "HTTP, 32 keep-alive connections, encrypted in user space",
        *(_WORKLOADS["http"], REMOTE, "meshnet-hosts", ("-hosts", "-encrypted")),
    ),
    # This row is the last, because it leaves the conntrack tables full.
    "http1-flooded": Row(
        f"HTTP, one connection, while a container opens more than {FLOOD_FLOWS:,} flows",
        *(_WORKLOADS["http1"], REMOTE, "meshnet-uncached", _KERNEL),
        is_flooded=True,
    ),
}


def _build_gate(row: str, network: str, limit: float) -> Gate:
    metric, baseline = ROWS[row].workload.metric, ROWS[row].baseline
    return Gate(MetricRef(row, network, metric), MetricRef(row, baseline, metric), limit)


GATES = (
    *(_build_gate(row, "meshnet", 1.05) for row in ("tcp1", "http", "http1")),
    *(_build_gate(row, "meshnet-shortcut", 1.4) for row in ("tcp1", "http", "http1")),
    _build_gate("http-new", "meshnet", 0.8),
    _build_gate("http1-local", "meshnet", 1.1),
    _build_gate("http-encrypted", "meshnet-encrypted", 0.85),
    _build_gate("http1-flooded", "meshnet", 1.0),
)


def measure_row(
    name: str, testbeds: Mapping[Network, Testbed], rounds: int, seconds: float, results: Results
) -> None:
    """Measure a row on each network, and record its turns, or why they are invalid.

    All rounds of a row are consecutive. A node samples a flow by its average rate, so long pauses
    would raise the share of sampled packets during a turn.
    """
    row = ROWS[name]
    results.begin({name: [network.name for network in testbeds]}, seconds)
    with contextlib.ExitStack() as stack:
        loads: dict[Network, Load] = {}
        for network, testbed in testbeds.items():
            load = stack.enter_context(contextlib.closing(Load(testbed, row.workload)))
            try:
                load.start(testbed.containers[row.server])
                loads[network] = load
            except LabError as error:
                load.close()
                results.reject(name, network.name, str(error))
        if row.is_flooded:
            _open_flows({load: testbeds[network] for network, load in loads.items()})
        before = {network: network.read_counters(testbeds[network]) for network in loads}
        turns: dict[Network, list[Metrics]] = {network: [] for network in loads}
        for _ in range(_WARM_UP_ROUNDS + rounds):
            for network in random.sample(list(loads), len(loads)):
                turns[network].append(loads[network].take_turn(seconds))
        for network, load in loads.items():
            try:
                if load.has_exited():
                    raise InvalidMeasurementError("a client has exited")
                cipher = _validate(row, network, testbeds[network], before[network])
            except InvalidMeasurementError as error:
                results.reject(name, network.name, str(error))
            else:
                for number, metrics in enumerate(turns[network][_WARM_UP_ROUNDS:], start=1):
                    results.add(name, network.name, number, cipher, metrics)


def _validate(row: Row, network: Network, testbed: Testbed, before: Mapping[str, int]) -> str:
    increase = {key: count - before[key] for key, count in network.read_counters(testbed).items()}
    return network.validate(testbed, Traffic(row.server, row.workload.keep_alive), increase)


def _open_flows(testbeds: Mapping[Load, Testbed]) -> None:
    """Flood all testbeds at once, until each has delivered `FLOOD_FLOWS`. Raises LabError."""
    clients = {load: testbed.containers[CLIENT] for load, testbed in testbeds.items()}
    packets = FLOOD_FLOWS * PACKETS_PER_FLOW
    goals = {load: client.count_packets()[0] + packets for load, client in clients.items()}
    for number, load in enumerate(goals):
        load.start_flood(core=-(number % 2))
    deadline = time.monotonic() + _FLOOD_TIMEOUT_S
    while any(clients[load].count_packets()[0] < goal for load, goal in goals.items()):
        if time.monotonic() > deadline:
            raise LabError(f"the flood's flows did not arrive within {_FLOOD_TIMEOUT_S:.0f} s")
        time.sleep(0.2)
    for load in goals:
        load.pause()
        load.move_flood()
