"""The control-plane benchmark runs every phase on a small mesh, and draws its chart."""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import pytest

from support.matrix import deep_only
from support.tree import ROOT

PEERS = 12
NAME = "sim 12 peers, 40 entries"


def run_benchmark(results: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [
            *(sys.executable, str(ROOT / "benchmarks/control_plane.py")),
            *("--results", str(results), *arguments),
        ],
        capture_output=True,
        text=True,
        check=False,
        env=os.environ | {"PYTHONPATH": str(ROOT)},
    )


def simulate(results: Path, *arguments: str) -> dict[str, Any]:
    done = run_benchmark(
        results,
        *("sim", "--peers", str(PEERS), "--entries", "40", "--idle-s", "10", "--changes", "2"),
        *arguments,
    )
    assert done.returncode == 0, done.stderr
    run: dict[str, Any] = json.loads(results.read_text(encoding="utf-8"))[NAME]
    return run


@pytest.fixture(scope="module")
def measured(tmp_path_factory: pytest.TempPathFactory) -> Path:
    results = tmp_path_factory.mktemp("control-plane") / "results.json"
    simulate(results)
    return results


@deep_only
def test_every_phase_is_measured(measured: Path) -> None:
    run = json.loads(measured.read_text(encoding="utf-8"))[NAME]
    assert run["form"]["links_per_peer"] == PEERS - 1
    assert run["fill"]["settled_s"] is not None
    assert 0.0 < run["idle"]["kbit_per_s_mean"] < 50.0
    for phase in ("disseminate", "partition"):
        first, last = run[phase]["curve"][0], run[phase]["curve"][-1]
        # Initially only the writer has the update, or one writer per partition; finally all do.
        assert first[1] < 0.6
        assert last == [run[phase]["t100_s"], 1.0]
    assert run["partition"]["parts"] == 2
    assert run["partition"]["healed_s"] is not None
    assert run["restart"]["settled_s"] is not None
    assert run["die"]["left"] == 2
    assert run["die"]["one_component_s"] is not None


@deep_only
def test_shared_computation_does_not_change_traffic(measured: Path, tmp_path: Path) -> None:
    phases = ("--phases", "form", "fill", "disseminate")
    shared = simulate(tmp_path / "shared.json", *phases)
    alone = simulate(tmp_path / "alone.json", *phases, "--alone")
    assert (shared["shared_work"], alone["shared_work"]) == (True, False)
    assert shared["digest"] == alone["digest"]
    whole = json.loads(measured.read_text(encoding="utf-8"))[NAME]
    assert whole["digest"] != shared["digest"]


@pytest.mark.slow
def test_partial_results_are_saved_when_time_budget_expires(tmp_path: Path) -> None:
    run = simulate(tmp_path / "results.json", "--budget-s", "0")
    assert "digest" in run
    assert "disseminate" not in run


@deep_only
def test_gates_report_missing_measurements(measured: Path) -> None:
    done = run_benchmark(measured, "gates")
    assert done.returncode == 1
    rows = done.stdout.splitlines()
    assert len(rows) >= 10
    assert all(row.startswith("NOT MEASURED") for row in rows)


@pytest.mark.slow
def test_gates_pass_or_fail_against_their_budget(tmp_path: Path) -> None:
    results = tmp_path / "results.json"
    for seen_s, verdict in ((0.9, "pass"), (1.1, "FAIL"), (None, "FAIL")):
        results.write_text(json.dumps({"real silent death": {"seen_s": seen_s}}), encoding="utf-8")
        [row] = [
            row
            for row in run_benchmark(results, "gates").stdout.splitlines()
            if not row.startswith("NOT MEASURED")
        ]
        assert row.split()[0] == verdict


@deep_only
def test_chart_shows_each_mesh_in_both_panels(measured: Path, tmp_path: Path) -> None:
    chart = tmp_path / "convergence.svg"
    assert run_benchmark(measured, "chart", str(chart)).returncode == 0
    svg = "{http://www.w3.org/2000/svg}"
    root = ElementTree.fromstring(chart.read_text(encoding="utf-8"))
    texts = [element.text for element in root.iter(f"{svg}text")]
    assert texts.count("12 peers") == 2
    curves = [
        element for element in root.iter(f"{svg}path") if element.get("stroke", "").startswith("#5")
    ]
    assert len(curves) == 4  # Each curve also has a legend sample.
