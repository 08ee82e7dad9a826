"""Runs the measurements in interleaved rounds, so that load changes affect all tunnels alike."""

from __future__ import annotations

import random
import subprocess
import sys
from collections.abc import Mapping, Sequence

from meshnet.cli.lab.hosts import LabError
from tunnels.results import Results
from tunnels.rows import ROWS
from tunnels.site import Condition, Site
from tunnels.tunnel import InvalidMeasurementError, Tunnel

Plan = Mapping[str, Sequence[Tunnel]]
"""The tunnels to measure, by row."""

# Time to set up and tear down one host and its end of a tunnel.
_SET_UP_S = 1.0


def estimate_duration_s(plan: Plan, rounds: int, seconds: int) -> float:
    """Estimate the duration of a run in seconds."""
    measuring = sum(
        ROWS[row].estimate_duration_s(seconds) * len(tunnels) for row, tunnels in plan.items()
    )
    hosts = sum(
        (1 + condition.servers + condition.relayed) * len(tunnels)
        for condition, tunnels in _group_by_condition(plan).items()
    )
    return rounds * (measuring + _SET_UP_S * hosts)


def measure(plan: Plan, rounds: int, seconds: int, results: Results) -> None:
    """Run all rounds of the plan, and record each measurement in ``results`` immediately."""
    results.begin(
        {row: [tunnel.name for tunnel in tunnels] for row, tunnels in plan.items()}, seconds
    )
    conditions = _group_by_condition(plan)
    for number in range(1, rounds + 1):
        for condition, tunnels in conditions.items():
            # Shuffle the order per round, reproducibly across runs.
            for tunnel in random.Random(number).sample(tunnels, len(tunnels)):
                rows = [row for row in plan if ROWS[row].condition == condition]
                rows = [row for row in rows if tunnel in plan[row]]
                _log(f"round {number} of {rounds}: {tunnel.name}, {' '.join(rows)}")
                _measure_rows(tunnel, rows, seconds, results)


def _group_by_condition(plan: Plan) -> dict[Condition, list[Tunnel]]:
    found: dict[Condition, list[Tunnel]] = {}
    for row, tunnels in plan.items():
        group = found.setdefault(ROWS[row].condition, [])
        group += (tunnel for tunnel in tunnels if tunnel not in group)
    return found


def _measure_rows(tunnel: Tunnel, rows: Sequence[str], seconds: int, results: Results) -> None:
    remaining = list(rows)
    try:
        with Site(ROWS[rows[0]].condition) as site:
            tunnel.start(site)
            site.wait_for_connectivity()
            while remaining:
                metrics = ROWS[remaining[0]].traffic.measure(site, seconds)
                # Query the cipher after measuring, to detect a fallback during the run.
                results.add(remaining[0], tunnel.name, tunnel.get_cipher(site), metrics)
                remaining.pop(0)
    except InvalidMeasurementError as error:
        _log(f"{tunnel.name}: invalid measurement: {error}")
        for row in remaining:
            results.reject(row, tunnel.name, str(error))
    except (LabError, subprocess.SubprocessError) as error:
        _log(f"{tunnel.name} failed: {error}")
        for row in remaining:
            results.fail(row, tunnel.name, str(error))


def _log(line: str) -> None:
    sys.stderr.write(f"{line}\n")
    sys.stderr.flush()
