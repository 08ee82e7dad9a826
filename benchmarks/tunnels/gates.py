"""The data path's performance budgets, each a ratio of two metrics from the same run."""

from collections.abc import Iterable
from typing import NamedTuple

from tunnels.results import Ratio, Results, summarise_ratios

AEGIS = "AEGIS-128L"
NEWEST_NEBULA, PREVIOUS_RELEASE = "nebula-new", "before"
"""The baselines that `--build` must supply."""


class MetricRef(NamedTuple):
    """A reference to one metric, for one tunnel in one row."""

    row: str
    tunnel: str
    metric: str


class Gate(NamedTuple):
    """A lower or upper ``limit`` on the ratio of ``metric`` to ``baseline``."""

    metric: MetricRef
    baseline: MetricRef
    limit: float
    stretch: float | None = None
    at_least: bool = True
    cipher: str = ""
    """The cipher that the measured tunnel must have used, if any is required."""

    def passes(self, ratio: float, limit: float) -> bool:
        return ratio >= limit if self.at_least else ratio <= limit


def _speed(
    tunnel: str,
    row: str,
    baseline: str,
    limit: float,
    stretch: float | None = None,
    cipher: str = "",
) -> Gate:
    ours, theirs = MetricRef(row, tunnel, "gbit_per_s"), MetricRef(row, baseline, "gbit_per_s")
    return Gate(ours, theirs, limit, stretch, cipher=cipher)


def _round_trip(baseline: str, limit: float, stretch: float | None = None) -> Gate:
    ours, theirs = MetricRef("rtt", "meshnet", "p50_ms"), MetricRef("rtt", baseline, "p50_ms")
    return Gate(ours, theirs, limit, stretch, at_least=False)


def _datagrams(baseline: str) -> Gate:
    return Gate(
        MetricRef("udp64", "meshnet", "kpps"), MetricRef("udp64", baseline, "kpps"), 1.0, 2.0
    )


def _compare(row: str, metric: str, baseline: str, limit: float, tunnel: str = "meshnet") -> Gate:
    """Return a gate within one row: an upper limit for latency or loss, otherwise a lower limit."""
    ours, theirs = MetricRef(row, tunnel, metric), MetricRef(row, baseline, metric)
    return Gate(ours, theirs, limit, at_least=not metric.endswith(("_ms", "lost_percent")))


_NEBULA_RATIOS = {
    ("http", "requests_per_s"): 1.0,
    ("http-new", "requests_per_s"): 0.9,
    ("http-16k", "requests_per_s"): 1.0,
    ("http-16k128-delay", "requests_per_s"): 0.95,
    ("redis", "requests_per_s"): 1.0,
    ("redis1", "requests_per_s"): 0.8,
    ("udp64", "kpps"): 0.9,
    ("http-fanout", "requests_per_s"): 0.75,
    ("tcp1-loss3", "gbit_per_s"): 0.8,
    ("tcp1", "gbit_per_s"): 1.3,
    ("tcp16", "gbit_per_s"): 0.8,
    ("tcp16-delay", "gbit_per_s"): 1.1,
    ("tcp40-9ms", "gbit_per_s"): 1.0,
    ("tcp40-9ms-paced", "gbit_per_s"): 0.95,
    ("tcp100-30ms-paced", "gbit_per_s"): 0.95,
    ("tcp32-500m", "gbit_per_s"): 0.9,
    ("tcp1-relayed", "gbit_per_s"): 2.0,
    ("rtt-loaded-cubic", "p50_ms"): 1.0,
}
# Trains must not multiply the loss of these paths.
_IMPAIRED_ROWS = ("tcp1-loss1", "tcp1-loss3", "tcp4-reorder", "tcp4-100m", "tcp4-50m")
_MUST_NOT_REGRESS = (
    *(key for key in _NEBULA_RATIOS if key[0] not in _IMPAIRED_ROWS),
    ("rtt", "p50_ms"),
    ("pgbench", "requests_per_s"),
    *(
        (row, "p99_ms")
        for row in ("rtt", "http", "http-new", "http-16k", "http-fanout", "redis", "redis1")
    ),
)

GATES = (
    _speed("meshnet", "tcp1", "tinc", 7.0, 12.0, cipher=AEGIS),
    _speed("meshnet", "tcp1", "fastd", 7.0, cipher=AEGIS),
    _speed("meshnet", "tcp1", "wireguard-go", 7.0, cipher=AEGIS),
    Gate(
        MetricRef("tcp4", "meshnet", "gbit_per_s"), MetricRef("tcp1", "meshnet", "gbit_per_s"), 0.9
    ),
    Gate(
        MetricRef("tcp1", "meshnet", "cpu_s_per_gb"),
        MetricRef("tcp1", "tinc", "cpu_s_per_gb"),
        0.13,
        0.10,
        at_least=False,
        cipher=AEGIS,
    ),
    _speed("meshnet-chacha", "tcp1", "tinc", 3.0, 5.0),
    _speed("meshnet-chacha", "tcp1", "fastd", 3.0, 5.0),
    _speed("meshnet", "tcp1-plain", "tinc", 4.0, 5.0),
    _speed("meshnet", "tcp1-loss1", "veth", 0.8, 0.95),
    _speed("meshnet", "tcp1-loss1", "meshnet-no-offload", 2.0),
    # Throughput per CPU-second is the inverse of CPU time per GB, so the operands are swapped.
    Gate(
        MetricRef("tcp1", "meshnet", "cpu_s_per_gb"),
        MetricRef("tcp1-9000", "meshnet", "cpu_s_per_gb"),
        1.3,
    ),
    _speed("meshnet-vxlan", "tcp1", "vxlan", 0.95),
    _speed("meshnet-ovs", "tcp1", "ovs", 0.9),
    _round_trip("tinc", 2.0, 1.0),
    _round_trip("wireguard-go", 1.0),
    _datagrams("tinc"),
    _datagrams("nebula"),
    *(_compare(*key, NEWEST_NEBULA, limit) for key, limit in _NEBULA_RATIOS.items()),
    *(_compare(*key, PREVIOUS_RELEASE, 1.0) for key in _MUST_NOT_REGRESS),
    *(_compare(row, "gbit_per_s", PREVIOUS_RELEASE, 0.95) for row in _IMPAIRED_ROWS),
    _compare("rtt-loaded-loss1", "lost_percent", PREVIOUS_RELEASE, 1.5),
    *(
        _compare(*key, "vxlan-bridge", 0.95, "meshnet-vxlan")
        for key in (("tcp1", "gbit_per_s"), ("http", "requests_per_s"))
    ),
)


def get_required_tunnels() -> dict[str, list[str]]:
    """Return the names of the tunnels that the gates compare, by row."""
    found: dict[str, list[str]] = {}
    for gate in GATES:
        for row, tunnel, _ in (gate.metric, gate.baseline):
            tunnels = found.setdefault(row, [])
            tunnels += [tunnel] if tunnel not in tunnels else []
    return found


def check(results: Results, gates: Iterable[Gate] = GATES) -> tuple[str, bool]:
    """Return a verdict line per gate, and True if all passed. An unmeasured gate does not pass."""
    lines, all_passed = [], True
    for gate in gates:
        reason = _explain_missing_result(results, gate)
        if reason or (ratio := _compute_ratio(results, gate)) is None:
            verdict, detail = "NOT MEASURED", f"  {'-':18}{reason or 'no round has both results'}"
        else:
            verdict = "pass" if gate.passes(ratio.median, gate.limit) else "FAIL"
            detail = f"  {ratio.format():18}{_format_limits(gate, ratio.median)}"
        all_passed &= verdict == "pass"
        (row, tunnel, metric), (other_row, baseline, _) = gate.metric, gate.baseline
        label = f"{tunnel} / {baseline}" if row == other_row else f"{tunnel} / in {other_row}"
        lines.append(f"{verdict:13}{row:19}{metric:16}{label:34}{detail}\n")
    return "".join(lines), all_passed


def _compute_ratio(results: Results, gate: Gate) -> Ratio | None:
    """Return the ratio within rounds or, as two rows share no round, that of their medians."""
    ours, theirs = gate.metric, gate.baseline
    if ours.row == theirs.row:
        return results.compare(ours.row, ours.metric, ours.tunnel, theirs.tunnel)
    return summarise_ratios([_median(results, ours) / _median(results, theirs)])


def _explain_missing_result(results: Results, gate: Gate) -> str:
    for ref in (gate.metric, gate.baseline):
        if not _median(results, ref):
            return f"no results for {ref.tunnel}"
    ciphers = results.tunnels(gate.metric.row)[gate.metric.tunnel]["sealed_by"]
    if gate.cipher and ciphers != [gate.cipher]:
        return f"encrypted with {', '.join(ciphers)}"
    return ""


def _median(results: Results, ref: MetricRef) -> float:
    return results.medians(ref.row, ref.tunnel).get(ref.metric, 0.0)


def _format_limits(gate: Gate, ratio: float) -> str:
    limit = f"{'at least' if gate.at_least else 'at most'} {gate.limit:g}"
    if gate.stretch is None:
        return limit
    reached = "reached" if gate.passes(ratio, gate.stretch) else "not reached"
    return f"{limit:14}stretch {gate.stretch:g}: {reached}"
