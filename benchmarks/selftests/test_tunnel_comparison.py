"""Tests for the tunnel benchmark: rate search, statistics, gates, parsers, tables and `--build`."""

from pathlib import Path

import pytest

from meshnet.cli.lab.hosts import LabError
from support.tree import ROOT
from tunnels import gates, table
from tunnels.catalogue import TUNNELS, build
from tunnels.gates import AEGIS, GATES, NEWEST_NEBULA, PREVIOUS_RELEASE
from tunnels.results import Ratio, Results
from tunnels.rows import ROWS
from tunnels.search import Probe, find_max_rate
from tunnels.workloads import parse_wrk


@pytest.mark.parametrize("capacity", [900.0, 19_000.0, 33_000.0, 1_000_000.0])
def test_rate_search_finds_the_tunnel_capacity(capacity: float) -> None:
    """The modelled tunnel's throughput collapses when it is driven beyond its capacity."""

    def probe(rate: float) -> Probe:
        return Probe(rate, rate if rate <= capacity else capacity * capacity / rate)

    assert 0.8 * capacity < find_max_rate(probe) <= capacity


def test_rate_search_returns_the_sender_limit_without_loss() -> None:
    def probe(rate: float) -> Probe:
        sent = min(rate, 70_000.0)
        return Probe(sent, sent)

    assert find_max_rate(probe) == 70_000.0


def test_rate_search_returns_zero_at_total_loss() -> None:
    assert find_max_rate(lambda rate: Probe(rate, 0.0)) == 0.0


@pytest.fixture
def results(tmp_path: Path) -> Results:
    """Return results that pass every gate: meshnet is 100 times better than any other tunnel."""
    results = Results(tmp_path / "results.json")
    required = gates.get_required_tunnels()
    results.begin(required, seconds=1)
    for row, tunnels in required.items():
        for tunnel in tunnels:
            better = {"meshnet": 100.0, "meshnet-chacha": 100.0}.get(tunnel, 1.0)
            more = dict.fromkeys(("gbit_per_s", "kpps", "requests_per_s"), better)
            less = dict.fromkeys(("cpu_s_per_gb", "p50_ms", "p99_ms", "lost_percent"), 1 / better)
            results.add(row, tunnel, 1, AEGIS, more | less)
    set_jumbo_frame_cost(results, 0.001)
    return results


def set_jumbo_frame_cost(results: Results, cpu_s_per_gb: float) -> None:
    """Set the CPU cost in `tcp1-9000`, which a gate compares with meshnet's cost in `tcp1`."""
    results.begin({"tcp1-9000": ["meshnet"]}, seconds=1)
    results.add("tcp1-9000", "meshnet", 1, AEGIS, {"cpu_s_per_gb": cpu_s_per_gb})


def test_all_gates_pass_within_budget(results: Results) -> None:
    output, passed = gates.check(results)
    assert passed, output
    assert output.count("pass") == len(GATES)


def test_one_missed_budget_fails_only_its_gate(results: Results) -> None:
    set_jumbo_frame_cost(results, 0.01)
    output, passed = gates.check(results)
    assert not passed
    assert output.count("pass") == len(GATES) - 1
    assert "in tcp1-9000" in next(line for line in output.splitlines() if line.startswith("FAIL"))


def test_higher_tail_latency_than_the_previous_release_fails(results: Results) -> None:
    results.tunnels("http-fanout")["meshnet"]["rounds"][0]["p99_ms"] = 1.1
    output, passed = gates.check(results)
    [failure] = [line.split() for line in output.splitlines() if line.startswith("FAIL")]
    assert not passed
    assert failure[1:7] == ["http-fanout", "p99_ms", "meshnet", "/", "before", "1.10"]


def test_every_gate_names_a_row_that_its_tunnels_support(tmp_path: Path) -> None:
    (tmp_path / "nebula").touch(mode=0o755)
    tunnels = TUNNELS | build(NEWEST_NEBULA, tmp_path / "nebula") | build(PREVIOUS_RELEASE, ROOT)
    for row, names in gates.get_required_tunnels().items():
        assert all(tunnels[name].supports(ROWS[row].condition) for name in names), row


WRK_OUTPUT = """Running 2s test @ http://10.32.0.2:8080/page
  1 threads and 32 connections
  Thread Stats   Avg      Stdev     Max   +/- Stdev
    Latency     2.10ms    1.02ms   1.30s    75.50%
    Req/Sec     9.41k     1.10k   11.02k    70.99%
  Latency Distribution
     50%  850.00us
     75%    2.50ms
     90%    3.40ms
     99%    1.20s
  18800 requests in 2.00s, 22.20MB read
  Socket errors: connect 1, read 0, write 0, timeout 2
Requests/sec:   9400.00
Transfer/sec:     11.10MB
"""


def test_wrk_latencies_are_converted_to_milliseconds() -> None:
    assert parse_wrk(WRK_OUTPUT) == (18800, 9400.0, 0.85, 1200.0, 3)


@pytest.mark.parametrize(
    ("output", "reason"),
    [
        (f"{WRK_OUTPUT}  Non-2xx or 3xx responses: 5\n", "error status"),
        (WRK_OUTPUT.replace("18800", "0"), "no response"),
        ("unable to connect to 10.32.0.2:8080 Connection refused\n", "refused"),
    ],
    ids=["error pages", "no responses", "no server"],
)
def test_wrk_run_that_served_no_page_is_an_error(output: str, reason: str) -> None:
    with pytest.raises(LabError, match=reason):
        parse_wrk(output)


def test_invalid_result_or_wrong_cipher_counts_as_not_measured(results: Results) -> None:
    results.reject("udp64", "tinc", "the path is relay")
    results.tunnels("tcp1")["meshnet"]["sealed_by"].append("ChaCha20-Poly1305")
    output, passed = gates.check(results)
    assert not passed
    missing = [line for line in output.splitlines() if line.startswith("NOT MEASURED")]
    assert sum("tcp1" in line and AEGIS in line for line in missing) == 4, output
    assert sum("udp64" in line and "tinc" in line for line in missing) == 1, output
    assert len(missing) == 5, output


def test_variant_is_compared_with_matching_variant_of_other_build(tmp_path: Path) -> None:
    results = Results(tmp_path / "results.json")
    speeds = {"meshnet": 6.0, "meshnet-trusted": 9.0, "before": 2.0, "before-trusted": 4.5}
    results.begin({"tcp1": speeds}, seconds=1)
    for tunnel, speed in speeds.items():
        results.add("tcp1", tunnel, 1, AEGIS, {"gbit_per_s": speed})
    lines = table.render(results, ["tcp1"], "before").splitlines()
    assert next(line for line in lines if line.startswith("meshnet ")).split()[2] == "(3.00)"
    assert next(line for line in lines if line.startswith("meshnet-tr")).split()[2] == "(2.00)"


def record_rates(results: Results, **rates: list[float | None]) -> None:
    """Replace the row `http` by each tunnel's rate per round, where None is a failed turn."""
    results.begin({"http": rates}, seconds=1)
    for tunnel, series in rates.items():
        for number, rate in enumerate(series, 1):
            if rate is None:
                results.fail("http", tunnel, "timed out")
            else:
                results.add("http", tunnel, number, AEGIS, {"requests_per_s": rate})


@pytest.mark.parametrize(
    ("ours", "theirs", "expected"),
    [
        ([10, 40, 90, 16, 25], [10, 20, 30, 4, 5], Ratio(3, 2, 4)),
        ([None, 20, 200, 7], [1, 10, 100, None], Ratio(2, 2, 2)),
        ([5, 0, 8], [0, 4, 4], Ratio(1, 0.5, 1.5)),
        ([6], [4], Ratio(1.5, 1.5, 1.5)),
        ([1, None], [None, 1], None),
    ],
    ids=["drifting machine", "failed turns", "zero rates", "one round", "no common round"],
)
def test_ratios_pair_the_turns_of_each_round(
    tmp_path: Path, ours: list[float | None], theirs: list[float | None], expected: Ratio | None
) -> None:
    record_rates(Results(tmp_path / "results.json"), ours=ours, theirs=theirs)
    stored = Results(tmp_path / "results.json")
    assert stored.compare("http", "requests_per_s", "ours", "theirs") == expected


def test_invalid_baseline_yields_no_ratio(results: Results) -> None:
    results.reject("http", NEWEST_NEBULA, "the path is relay")
    assert results.compare("http", "requests_per_s", "meshnet", NEWEST_NEBULA) is None


def test_table_and_gate_use_the_ratios_within_rounds(results: Results) -> None:
    """The medians of both tunnels are equal, although meshnet loses two rounds out of three."""
    record_rates(results, meshnet=[10, 20, 30], **{NEWEST_NEBULA: [20, 40, 10]})
    assert "20 (0.50 [0.50-1.75])" in table.render(results, ["http"], NEWEST_NEBULA)
    [failure] = [line for line in gates.check(results)[0].splitlines() if line.startswith("FAIL")]
    assert "0.50 [0.50-1.75]" in failure


def test_gate_without_a_common_round_is_not_measured(results: Results) -> None:
    record_rates(results, meshnet=[10, None], **{NEWEST_NEBULA: [None, 1]})
    lines = gates.check(results)[0].splitlines()
    [line] = [line for line in lines if " http " in line and NEWEST_NEBULA in line]
    assert line.startswith("NOT MEASURED")


def test_recorded_results_can_be_rendered_and_checked() -> None:
    recorded = Results(ROOT / "benchmarks/results/tunnels.json")
    assert f"(x {NEWEST_NEBULA})" in table.render(recorded, ROWS, NEWEST_NEBULA)
    assert len(gates.check(recorded)[0].splitlines()) == len(GATES)


def test_build_provides_all_variants_of_its_tunnel(tmp_path: Path) -> None:
    program = tmp_path / "nebula-1.11"
    program.touch(mode=0o755)
    assert list(build("new", program)) == ["new", "new-chacha"]
    assert {"before", "before-trusted", "before-workers"} <= set(build("before", ROOT))


def test_invalid_build_path_is_reported_in_one_line(tmp_path: Path) -> None:
    (tmp_path / "nebula").touch(mode=0o644)
    (tmp_path / "openvpn").touch(mode=0o755)
    for path, cause in (
        (tmp_path / "missing", "exist"),
        (tmp_path, "checkout"),
        (tmp_path / "nebula", "executable"),
        (tmp_path / "openvpn", "wireguard-go"),
    ):
        with pytest.raises(LabError, match=cause) as raised:
            build("new", path)
        [line] = str(raised.value).splitlines()
        assert line.startswith("new: ")
        assert path.name in line
