"""Keeps all tunnels of a condition up, and measures them in short turns in random order.

In a round, each tunnel has one turn per row. The turns of a row are seconds apart, so a change in
the machine's speed largely cancels in their ratios.
"""

import contextlib
import os
import random
import subprocess
import sys
import time
from collections.abc import Iterable, Mapping, Sequence

from meshnet.cli.lab.hosts import LabError
from support.processes import cpu_s
from tunnels.commands import list_tunnel_processes
from tunnels.results import Results
from tunnels.rows import ROWS
from tunnels.site import Condition, Site
from tunnels.traffic import Metrics
from tunnels.tunnel import InvalidMeasurementError, Tunnel

Plan = Mapping[str, Sequence[Tunnel]]
"""The tunnels to measure, by row."""

# The share of the machine's CPU time that idle tunnels may use. They keep running, because a
# stopped tunnel would miss its keepalives, and spend its next turn on recovery.
MAX_IDLE_LOAD = 0.05
MAX_ATTEMPTS = 3
# A tunnel that has just started or finished a turn may still be busy.
_SETTLE_POLL_S, _SETTLE_TIMEOUT_S = 0.05, 2.0
# Time to set up and tear down one host and its end of a tunnel.
_SET_UP_S = 1.0
_FAILURES = (InvalidMeasurementError, LabError, subprocess.SubprocessError)


class _Deployment:
    """A tunnel on a site of its own, which stays up across rounds unless the tunnel fails."""

    def __init__(self, tunnel: Tunnel, condition: Condition) -> None:
        self.tunnel = tunnel
        self.site: Site | None = None
        self.error: Exception | None = None
        """The failure that took the site down."""
        self.pids: list[int] = []
        """The tunnel's processes, cached because listing them scans all of /proc."""
        self._condition = condition

    def start(self) -> None:
        """Set the tunnel up unless it is running. A failure is stored in ``error``."""
        if self.site is not None:
            return
        try:
            self.site = site = Site(self._condition)
            self.tunnel.start(site)
            site.wait_for_connectivity()
            site.select_congestion_control()
            hosts = (*site.hosts, *site.relays)
            self.pids = [pid for host in hosts for pid in list_tunnel_processes(host)]
        except _FAILURES as error:
            self.abort(error)

    def abort(self, error: Exception) -> None:
        """Report a failure, and take the site down until the next `start`."""
        verdict = "is invalid" if isinstance(error, InvalidMeasurementError) else "failed"
        _log(f"{self.tunnel.name} {verdict}: {error}")
        self.error = error
        self.close()

    def close(self) -> None:
        site, self.site, self.pids = self.site, None, []
        if site is not None:
            site.close()


class _LoadMeter:
    """Measures the share of the machine's CPU time that tunnels use after the meter's creation."""

    def __init__(self, deployments: Iterable[_Deployment]) -> None:
        self._names = {pid: each.tunnel.name for each in deployments for pid in each.pids}
        self._started_at, self._start_s = time.monotonic(), self._read_clocks()

    def read(self) -> dict[str, float]:
        """Return the share of each tunnel that has processes, from 0 to 1."""
        clocks = self._read_clocks()
        capacity_s = (time.monotonic() - self._started_at) * (os.cpu_count() or 1)
        loads = dict.fromkeys(self._names.values(), 0.0)
        for pid in clocks.keys() & self._start_s.keys():
            loads[self._names[pid]] += (clocks[pid] - self._start_s[pid]) / capacity_s
        return loads

    def _read_clocks(self) -> dict[int, float]:
        clocks = {}
        for pid in self._names:
            with contextlib.suppress(OSError):  # The process has exited.
                clocks[pid] = cpu_s(pid)
        return clocks


def estimate_duration_s(plan: Plan, rounds: int, seconds: int | None) -> float:
    """Estimate the duration of a run in seconds."""
    round_s = sum(
        ROWS[row].estimate_duration_s(seconds) * len(tunnels) for row, tunnels in plan.items()
    )
    hosts = sum(
        (1 + condition.servers + condition.relayed) * len(tunnels)
        for condition, tunnels in _group_by_condition(plan).items()
    )
    return rounds * round_s + _SET_UP_S * hosts


def measure(plan: Plan, rounds: int, seconds: int | None, results: Results) -> None:
    """Run all rounds, one condition after another, and record each turn in ``results``."""
    for row, selected in plan.items():
        results.begin({row: [each.name for each in selected]}, ROWS[row].choose_turn_s(seconds))
    for condition, tunnels in _group_by_condition(plan).items():
        rows = {row: plan[row] for row in plan if ROWS[row].condition == condition}
        deployments = [_Deployment(tunnel, condition) for tunnel in tunnels]
        with contextlib.ExitStack() as stack:
            for deployment in deployments:
                stack.callback(deployment.close)
            for number in range(1, rounds + 1):
                _log(f"round {number} of {rounds}: {' '.join(rows)}")
                _run_round(number, rows, deployments, seconds, results)


def _group_by_condition(plan: Plan) -> dict[Condition, list[Tunnel]]:
    found: dict[Condition, list[Tunnel]] = {}
    for row, tunnels in plan.items():
        group = found.setdefault(ROWS[row].condition, [])
        group += (tunnel for tunnel in tunnels if tunnel not in group)
    return found


def _run_round(
    number: int,
    rows: Plan,
    deployments: Sequence[_Deployment],
    seconds: int | None,
    results: Results,
) -> None:
    for deployment in deployments:
        deployment.start()
    for row, tunnels in rows.items():
        selected = [each for each in deployments if each.tunnel in tunnels]
        for deployment in random.sample(selected, len(selected)):
            tunnel = deployment.tunnel
            if (site := deployment.site) is not None:
                try:
                    metrics = _take_turn(row, site, deployments, seconds)
                    # Query the cipher after measuring, to detect a fallback during the turn.
                    results.add(row, tunnel.name, number, tunnel.get_cipher(site), metrics)
                    continue
                except _FAILURES as error:
                    deployment.abort(error)
            is_invalid = isinstance(deployment.error, InvalidMeasurementError)
            record = results.reject if is_invalid else results.fail
            record(row, tunnel.name, str(deployment.error))


def _take_turn(
    row: str, site: Site, deployments: Sequence[_Deployment], seconds: int | None
) -> Metrics:
    """Measure a row on one site. Raises LabError if the idle tunnels disturb every attempt."""
    for _ in range(MAX_ATTEMPTS):
        site.wait_for_connectivity()  # An idle tunnel may need a handshake or an ARP exchange.
        _wait_until_idle(deployments)
        meter = _LoadMeter(each for each in deployments if each.site is not site)
        metrics = ROWS[row].traffic.measure(site, ROWS[row].choose_turn_s(seconds))
        loads = meter.read()
        if (load := sum(loads.values())) <= MAX_IDLE_LOAD:
            return metrics | {"idle_load": load}
    raise LabError(
        f"idle tunnels used {load:.0%} of the CPU, led by {max(loads, key=loads.__getitem__)}: "
        "select fewer tunnels with --only"
    )


def _wait_until_idle(deployments: Sequence[_Deployment]) -> None:
    deadline = time.monotonic() + _SETTLE_TIMEOUT_S
    while time.monotonic() < deadline:
        meter = _LoadMeter(deployments)
        time.sleep(_SETTLE_POLL_S)
        if sum(meter.read().values()) <= MAX_IDLE_LOAD:
            return


def _log(line: str) -> None:
    sys.stderr.write(f"{line}\n")
    sys.stderr.flush()
