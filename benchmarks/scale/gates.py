"""The control plane's performance budgets, and their check against recorded results."""

import sys
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

BIG_PEERS = 1000
MAX_IDLE_TRAFFIC_GROWTH = 0.1


class Gate(NamedTuple):
    """An upper limit on a metric.

    ``extract`` reads the metric, or raises KeyError if it is absent.
    """

    label: str
    limit: float
    unit: str
    extract: Callable[[Mapping[str, Any]], float | None]


def _sim(peers: int, entries: int, phase: str, name: str) -> Callable[[Mapping[str, Any]], Any]:
    return lambda results: results[f"sim {peers} peers, {entries} entries"][phase][name]


def _compute_idle_traffic_growth(results: Mapping[str, Any]) -> float:
    """Return the relative difference in 50 peers' idle traffic between 1,000 and 100,000
    entries."""
    few, many = (
        results[f"sim 50 peers, {entries} entries"]["idle"]["kbit_per_s_mean"]
        for entries in (1000, 100000)
    )
    return float(abs(many - few) / few)


def _real(name: str, key: str) -> Callable[[Mapping[str, Any]], Any]:
    return lambda results: results[name][key]


def _compare_idle(key: str) -> Callable[[Mapping[str, Any]], Any]:
    return lambda results: results["real 40 peers"][key] / results["real 20 peers"][key]


def _count_declared_dead(results: Mapping[str, Any]) -> float:
    busy = results["real 40 peers, busy 1"]
    return float(busy["declared_dead_before_idle"] + busy["declared_dead_while_idle"])


_BIG = (BIG_PEERS, BIG_PEERS)

GATES = (
    Gate("20 real nodes: memory per node", 50.0, "MiB", _real("real 20 peers", "rss_mib_max")),
    Gate("20 real nodes: idle CPU", 0.3, "% of a core", _real("real 20 peers", "idle_cpu_percent")),
    Gate("10 real nodes: full mesh", 2.0, "s", _real("real 10 peers", "connected_s")),
    Gate(
        "40 real nodes: every pair connected or routed",
        10.0,
        "s",
        _real("real 40 peers", "connected_s"),
    ),
    Gate(
        "80 real nodes: every pair connected or routed",
        60.0,
        "s",
        _real("real 80 peers", "connected_s"),
    ),
    Gate("40 real nodes: idle CPU", 0.5, "% of a core", _real("real 40 peers", "idle_cpu_percent")),
    Gate("40 real nodes: idle CPU, relative to 20", 1.0, "", _compare_idle("idle_cpu_percent")),
    Gate("40 real nodes: idle traffic, relative to 20", 1.0, "", _compare_idle("idle_kbit_per_s")),
    Gate("40 real nodes on busy cores: declared dead", 0.0, "sessions", _count_declared_dead),
    Gate("1,000 peers: an update reaches 99 %", 2.0, "s", _sim(*_BIG, "disseminate", "t99_s")),
    Gate("1,000 peers: idle traffic", 5.0, "kbit/s", _sim(*_BIG, "idle", "kbit_per_s_mean")),
    Gate(
        "50 peers: idle traffic, 100,000 vs 1,000 entries",
        MAX_IDLE_TRAFFIC_GROWTH,
        "",
        _compute_idle_traffic_growth,
    ),
    Gate(
        "1,000 peers: converged after a partition",
        10.0,
        "s",
        _sim(*_BIG, "partition", "healed_s"),
    ),
    Gate(
        "1,000 peers: connected after 80 % crash", 30.0, "s", _sim(*_BIG, "die", "one_component_s")
    ),
    Gate("unresponsive neighbour: detection time", 1.0, "s", _real("real silent death", "seen_s")),
    Gate(
        "20 peers with 5 % loss: false positives",
        1.0,
        "per simulated day",
        _real("alarms of the judge, 20 peers, 5 % loss", "per_day"),
    ),
    Gate("unresponsive relay: outage", 1.5, "s", _real("real relay falls silent", "lost_s")),
    Gate("kill -9 of a relay: outage", 0.3, "s", _real("real relay is killed", "lost_s")),
)


def check(results: Mapping[str, Any]) -> int:
    """Print a verdict for each gate.

    Return 1 if any gate failed or was not measured, otherwise 0.
    """
    failures = 0
    for gate in GATES:
        try:
            value = gate.extract(results)
        except KeyError:
            verdict, shown = "NOT MEASURED", "-"
        else:
            verdict = "pass" if value is not None and value <= gate.limit else "FAIL"
            shown = "timed out" if value is None else f"{value:.3f}"
        failures += verdict != "pass"
        sys.stdout.write(
            f"{verdict:13} {gate.label:48} {shown:>12}  limit: {gate.limit:g} {gate.unit}\n"
        )
    return 1 if failures else 0
