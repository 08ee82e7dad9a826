"""Benchmarks real nodes (`python -m meshnet.node`), each in its own network namespace.

Needs root.
"""

import contextlib
import itertools
import os
import re
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

from meshnet.cli.lab.mesh import LabHost, LabMesh
from meshnet.client import Client
from scale import formation_probe
from support.processes import cpu_s, is_listening, rss_mib, sent_bytes

SCENARIOS = ("mesh", "loss", "death", "relay")
# One rekey interval, so that every session's rekey is included.
IDLE_S = 120.0
# The sessions of pruned links are closed when their keys are nearly this old.
SETTLE_S = 180.0
# Generous, because starting many nodes can be slow.
CONNECT_TIMEOUT_S = 120.0
PING_INTERVAL_S = 0.01
_CALM_WINDOW_S = 2.0
_PORT = 6783
_SPIN = "import os, sys\nwhile os.getppid() == int(sys.argv[1]): sum(range(10**5))"
_SEQUENCE = re.compile(rb"icmp_seq=(\d+)")

Put = Callable[[str, dict[str, Any]], None]


def measure(
    counts: Sequence[int],
    put: Put,
    scenarios: Sequence[str],
    *,
    settle_s: float,
    idle_s: float,
    busy: int,
) -> None:
    """Run the selected benchmarks on real nodes, and pass each result to ``put``.

    ``busy`` processes per core compete for the CPU during the scenario "mesh".
    """
    if "mesh" in scenarios:
        for count in counts:
            with _keep_cores_busy(busy):
                values = _measure_mesh(count, settle_s, idle_s)
            _record(put, f"real {count} peers" + (f", busy {busy}" if busy else ""), values)
    if "loss" in scenarios:
        for count in counts:
            _record(put, f"real {count} peers, first loss", _measure_first_loss(count))
    if "death" in scenarios:
        _record(put, "real silent death", _measure_failure_detection())
    if "relay" in scenarios:
        _record(put, "real relay falls silent", _measure_relay_failover(_blackhole))
        _record(put, "real relay is killed", _measure_relay_failover(_kill))


def _record(put: Put, name: str, values: dict[str, Any]) -> None:
    put(name, values)
    shown = ", ".join(f"{key} {value:.4g}" for key, value in values.items() if value is not None)
    sys.stdout.write(f"{name}: {shown}\n")
    sys.stdout.flush()


@contextlib.contextmanager
def _keep_cores_busy(per_core: int) -> Iterator[None]:
    """Run CPU-bound processes, each in its own session like a node, for an equal CPU share."""
    with contextlib.ExitStack() as stack:
        for _ in range(per_core * len(os.sched_getaffinity(0))):
            command = (sys.executable, "-c", _SPIN, str(os.getpid()))
            spinner = stack.enter_context(subprocess.Popen(command, start_new_session=True))
            stack.callback(spinner.kill)
        yield


def _measure_mesh(count: int, settle_s: float, idle_s: float) -> dict[str, Any]:
    """Measure how long a mesh takes to form, then what its idle nodes use and lose."""
    with _start_mesh(count) as mesh:
        connected_s = _time_formation(mesh)
        pids = [_pid(host) for host in mesh.hosts]
        formed_cpu_s = statistics.mean(map(cpu_s, pids))
        formed_at = time.monotonic()
        calm_s = None
        with contextlib.suppress(TimeoutError):
            _wait(partial(_is_calm, pids), CONNECT_TIMEOUT_S)
            calm_s = connected_s + time.monotonic() - formed_at - _CALM_WINDOW_S
        time.sleep(max(0.0, formed_at + settle_s - time.monotonic()))
        # Reports take CPU time, so they are requested outside the idle period.
        lost_before = _count_lost_sessions(mesh)
        before = [(cpu_s(pid), sent_bytes(pid, "eth0")) for pid in pids]
        time.sleep(idle_s)
        cpu = [cpu_s(pid) - at for pid, (at, _) in zip(pids, before, strict=True)]
        sent = [sent_bytes(pid, "eth0") - at for pid, (_, at) in zip(pids, before, strict=True)]
        rss = [rss_mib(pid) for pid in pids]
        return {
            "connected_s": connected_s,
            "calm_s": calm_s,
            "cpu_s_until_connected": formed_cpu_s,
            "rss_mib_mean": statistics.mean(rss),
            "rss_mib_max": max(rss),
            "idle_s": idle_s,
            "idle_cpu_percent": 100.0 * statistics.mean(cpu) / idle_s,
            "idle_cpu_percent_max": 100.0 * max(cpu) / idle_s,
            "idle_kbit_per_s": 8e-3 * statistics.mean(sent) / idle_s,
            "declared_dead_before_idle": lost_before,
            "declared_dead_while_idle": _count_lost_sessions(mesh) - lost_before,
        }


def _is_calm(pids: Sequence[int]) -> bool:
    """Return True if the nodes together use less than half of the cores."""
    before_s = sum(map(cpu_s, pids))
    time.sleep(_CALM_WINDOW_S)
    used_s = sum(map(cpu_s, pids)) - before_s
    return used_s < 0.5 * _CALM_WINDOW_S * len(os.sched_getaffinity(0))


def _count_lost_sessions(mesh: LabMesh) -> int:
    """Sum the lost sessions of all nodes. Raises ApiError if a node does not respond."""
    reports = (Client(host.api).report() for host in mesh.hosts)
    return sum(report["control"]["counters"]["sessions_lost"] for report in reports)


def _start_mesh(count: int) -> LabMesh:
    os.environ[formation_probe.PEERS_VARIABLE] = str(count - 1)
    return LabMesh(count, options=("--feature", formation_probe.__file__))


def _time_formation(mesh: LabMesh) -> float:
    """Return the time from the last node listening until every node is connected to every other."""
    for host in mesh.hosts:
        # Check through /proc, because the local API becomes available only later.
        _wait(partial(is_listening, _pid(host), _PORT), CONNECT_TIMEOUT_S)
    start = time.monotonic()
    for host in mesh.hosts:
        _wait(partial(_read_formed_at, host), CONNECT_TIMEOUT_S, interval_s=0.1)
    return max(0.0, max(map(_read_formed_at, mesh.hosts)) - start)


def _read_formed_at(host: LabHost) -> float:
    """Return when the host's node had connected to all others, or 0 if it has not yet."""
    found = re.search(rf"{formation_probe.MARKER} (\S+)\n", host.log.read_text())
    return float(found[1]) if found else 0.0


def _measure_first_loss(count: int) -> dict[str, Any]:
    """Kill a node right after the mesh forms, and time until all other nodes have detected it."""
    with _start_mesh(count) as mesh:
        connected_s = _time_formation(mesh)
        *others, lost = mesh.hosts
        start = time.monotonic()
        lost.kill_node()
        while others:
            # Poll round robin, so that request latency counts once instead of once per node.
            others = [host for host in others if _is_connected(host, lost)]
        return {"connected_s": connected_s, "seen_by_all_s": time.monotonic() - start}


def _measure_failure_detection() -> dict[str, Any]:
    """Measure how long a node takes to detect that a neighbour it is pinging is unresponsive."""
    with LabMesh(4) as mesh:
        mesh.wait_full_mesh(CONNECT_TIMEOUT_S)
        one, other = mesh.hosts[:2]
        ping = _ping(one, other)
        time.sleep(3.0)
        start = time.monotonic()
        _blackhole(mesh, other)
        _wait(lambda: not _is_connected(one, other), 60.0)
        seen_s = time.monotonic() - start
        ping.kill()
        ping.wait()
        return {"seen_s": seen_s}


def _measure_relay_failover(fail: Callable[[LabMesh, LabHost], None]) -> dict[str, Any]:
    """Measure the outage when the relay between the first and third host of a six-host ring
    fails."""
    with LabMesh(6, topology="ring") as mesh:
        mesh.wait_full_mesh(CONNECT_TIMEOUT_S)
        one, relay, other = mesh.hosts[:3]
        ping = _ping(one, other)
        time.sleep(3.0)
        fail(mesh, relay)
        time.sleep(6.0)
        ping.terminate()
        output, _ = ping.communicate()
        answered = [int(number) for number in _SEQUENCE.findall(output)]
        gaps = [b - a - 1 for a, b in itertools.pairwise(answered)]
        recovered = bool(answered) and answered[-1] * PING_INTERVAL_S > 4.0
        return {"lost_s": max(gaps, default=0) * PING_INTERVAL_S if recovered else None}


def _blackhole(mesh: LabMesh, host: LabHost) -> None:
    """Detach the host from the underlay bridge, which drops its packets without notifying any
    peer."""
    mesh.underlay.hub.ip(f"link set port{host.number} nomaster")


def _kill(_mesh: LabMesh, host: LabHost) -> None:
    assert host.node is not None
    host.node.kill()


def _ping(one: LabHost, other: LabHost) -> subprocess.Popen[bytes]:
    command = one.namespace.command(
        "ping", "-n", "-i", str(PING_INTERVAL_S), "-s", "16", other.overlay_ipv4
    )
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)


def _is_connected(one: LabHost, other: LabHost) -> bool:
    report = one.report()
    return report is not None and any(
        row["nickname"] == other.nickname and row["state"] == "established"
        for row in report["connections"]
    )


def _wait(condition: Callable[[], object], timeout_s: float, interval_s: float = 0.01) -> None:
    """Poll until the condition holds. Raises TimeoutError after ``timeout_s``."""
    deadline = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"condition not met within {timeout_s:.0f} s")
        time.sleep(interval_s)


def _pid(host: LabHost) -> int:
    assert host.node is not None
    return host.node.pid
