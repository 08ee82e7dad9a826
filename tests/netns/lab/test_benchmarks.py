"""The scripts that compare tunnels and container networks measure, and clean up afterwards."""

import json
import os
import secrets
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import pytest

from netns.fixtures.tools import marked_processes, wait_until
from support.matrix import deep_only
from support.tree import ROOT

# A stand-in for a tunnel. Adding the address needs no process, but the command must keep running.
COMMAND = 'ip addr add "$INNER" dev eth0 && exec sleep infinity'


def compare(
    scratch: Path, *arguments: str, mark: str = "", script: str = "compare.py"
) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [
            *(sys.executable, str(ROOT / "benchmarks" / script)),
            *("--results", str(scratch / "results.json"), *arguments),
        ],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env=os.environ | {"PYTHONPATH": str(ROOT), "TMPDIR": str(scratch), "MARK": mark},
    )


def test_short_comparison_writes_results_and_a_chart(scratch: Path) -> None:
    chart = scratch / "chart.svg"
    run = compare(
        scratch,
        *("--rounds", "1", "--seconds", "1", "--rows", "tcp1", "udp64", "rtt"),
        *("--only", "veth", "meshnet", "--chart", str(chart)),
    )
    output, errors = run.communicate(timeout=100)
    assert run.returncode == 0, errors
    results: dict[str, Any] = json.loads((scratch / "results.json").read_text())
    assert list(results) == ["tcp1", "udp64", "rtt"]
    for row, figure in zip(results, ("gbit_per_s", "kpps", "p50_ms"), strict=True):
        tunnels = results[row]["tunnels"]
        assert list(tunnels) == ["veth", "meshnet"]
        assert all(tunnel["rounds"][0][figure] > 0.0 for tunnel in tunnels.values()), tunnels
    ciphers = {name: tunnel["sealed_by"] for name, tunnel in results["tcp1"]["tunnels"].items()}
    assert ciphers["veth"] == ["none"]
    assert ciphers["meshnet"] in (["AEGIS-128L"], ["ChaCha20-Poly1305"])
    assert results["tcp1"]["tunnels"]["meshnet"]["rounds"][0]["cpu_s_per_gb"] > 0.0
    assert "Gb/s (x veth)" in output
    assert "meshnet" in "".join(ElementTree.parse(chart).getroot().itertext())


def test_floor_forwards_a_stream_and_pings(scratch: Path) -> None:
    run = compare(
        scratch, *("--rounds", "1", "--seconds", "1", "--rows", "tcp1", "rtt", "--only", "floor")
    )
    _, errors = run.communicate(timeout=60)
    assert run.returncode == 0, errors
    results = json.loads((scratch / "results.json").read_text())
    for row, figure in (("tcp1", "gbit_per_s"), ("rtt", "p50_ms")):
        turns = results[row]["tunnels"]["floor"]["rounds"]
        assert turns, errors
        assert turns[0][figure] > 0.0


@deep_only
def test_custom_tunnel_command_is_measured_on_a_lossy_underlay(scratch: Path) -> None:
    run = compare(
        scratch,
        *("--rounds", "1", "--seconds", "1", "--rows", "tcp1-loss1"),
        *("--only", "mine", "--tunnel", f"mine={COMMAND}"),
    )
    output, errors = run.communicate(timeout=60)
    assert run.returncode == 0, errors
    assert "mine" in output
    results = json.loads((scratch / "results.json").read_text())
    assert results["tcp1-loss1"]["tunnels"]["mine"]["rounds"][0]["gbit_per_s"] > 0.0


def test_delay_line_delays_and_limits_the_traffic(scratch: Path) -> None:
    rows = ("rtt-100m", "tcp4-100m")
    run = compare(scratch, *("--rounds", "1", "--seconds", "1", "--only", "veth", "--rows", *rows))
    _, errors = run.communicate(timeout=60)
    assert run.returncode == 0, errors
    results = json.loads((scratch / "results.json").read_text())
    [pings], [streams] = (results[row]["tunnels"]["veth"]["rounds"] for row in rows)
    assert pings["p50_ms"] >= 20
    assert 0 < streams["gbit_per_s"] <= 0.1


@deep_only
def test_another_checkout_is_measured_through_a_relay(scratch: Path) -> None:
    run = compare(
        scratch,
        *("--rounds", "1", "--seconds", "1", "--rows", "tcp1-relayed", "rtt-ipv6-outside"),
        *("--build", f"before={ROOT}", "--only", "before"),
    )
    _, errors = run.communicate(timeout=100)
    assert run.returncode == 0, errors
    results = json.loads((scratch / "results.json").read_text())
    [relayed] = results["tcp1-relayed"]["tunnels"]["before"]["rounds"]
    assert relayed["relay_cpu_s_per_gb"] > 0.0
    assert results["rtt-ipv6-outside"]["tunnels"]["before"]["rounds"][0]["p50_ms"] > 0.0


@deep_only
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_interrupted_benchmark_leaves_nothing_behind(scratch: Path, number: signal.Signals) -> None:
    # A shell starts background jobs with SIGINT ignored, and their children would inherit that.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    mark = secrets.token_hex(8)
    run = compare(
        scratch,
        *("--rounds", "1", "--seconds", "60", "--rows", "tcp1"),
        *("--only", "meshnet"),
        mark=mark,
    )
    wait_until(lambda: "iperf3 -c" in str(marked_processes(mark)), 30, "a measurement")
    run.send_signal(number)
    _, errors = run.communicate(timeout=20)
    assert run.returncode == (130 if number is signal.SIGINT else -number), errors
    assert "Traceback" not in errors
    wait_until(lambda: not marked_processes(mark), 10, "all child processes exit")
    wait_until(lambda: not [*scratch.glob("*lab-*")], 10, "the lab directory is removed")


def test_flannel_replica_forwards_between_hosts_and_on_one_host(scratch: Path) -> None:
    options = ("--rounds", "2", "--only", "flannel", "--rows", "tcp1", "tcp1-local")
    run = compare(scratch, *options, script="kernel_path.py")
    _, errors = run.communicate(timeout=100)
    assert run.returncode == 0, errors
    results = json.loads((scratch / "results.json").read_text())
    assert [len(row["tunnels"]["flannel"]["rounds"]) for row in results.values()] == [2, 2], results
