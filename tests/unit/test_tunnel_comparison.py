"""Tests for the tunnel benchmark's rate search, gates, parsers, tables and `--build` option."""

from __future__ import annotations

from pathlib import Path

import pytest

from meshnet.cli.lab.hosts import LabError
from support.tree import ROOT
from tunnels import gates, table
from tunnels.catalogue import TUNNELS, build
from tunnels.gates import AEGIS, GATES, NEWEST_NEBULA, PREVIOUS_RELEASE
from tunnels.results import Results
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
            less = dict.fromkeys(("cpu_s_per_gb", "p50_ms", "p99_ms"), 1 / better)
            results.add(row, tunnel, AEGIS, more | less)
    set_jumbo_frame_cost(results, 0.001)
    return results


def set_jumbo_frame_cost(results: Results, cpu_s_per_gb: float) -> None:
    """Set the CPU cost in `tcp1-9000`, which a gate compares with meshnet's cost in `tcp1`."""
    results.begin({"tcp1-9000": ["meshnet"]}, seconds=1)
    results.add("tcp1-9000", "meshnet", AEGIS, {"cpu_s_per_gb": cpu_s_per_gb})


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
        results.add("tcp1", tunnel, AEGIS, {"gbit_per_s": speed})
    lines = table.render(results, ["tcp1"], "before").splitlines()
    assert next(line for line in lines if line.startswith("meshnet ")).split()[2] == "(3.00)"
    assert next(line for line in lines if line.startswith("meshnet-tr")).split()[2] == "(2.00)"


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
