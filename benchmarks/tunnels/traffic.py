"""Measures throughput, CPU cost and latency through a tunnel, with TCP, UDP and ping.

Each function measures for ``seconds`` and returns metrics under the names listed in `rows.py`.
"""

import contextlib
import json
import re
import statistics
import subprocess
import sys

from meshnet.cli.lab.hosts import LabError
from support.processes import rss_mib
from tunnels import datagrams
from tunnels.commands import (
    CpuMeter,
    list_tunnel_processes,
    run_client,
    run_in_background,
    run_server,
)
from tunnels.search import Probe, find_max_rate
from tunnels.site import Site

Metrics = dict[str, float]

_IPERF_PORT = 5201
_DATAGRAM_PORT = 7000
# -IS skips site-packages and environment settings, for a fast startup.
_DATAGRAMS = (sys.executable, "-IS", datagrams.__file__)
_PING_INTERVAL_S = 0.002
_DELAYED_PING_INTERVAL_S = 0.01
_ROUND_TRIP = re.compile(r"time=([\d.]+) ms")


def measure_tcp(site: Site, seconds: int, streams: int) -> Metrics:
    """Measure TCP throughput with iperf3, and the CPU time and memory of the tunnel's processes."""
    with _iperf_server(site):
        meter = CpuMeter(site)
        command = _iperf_client(site, seconds, "-J", "-P", str(streams))
        output = json.loads(run_client(site.hosts[0], seconds, *command))
        if "error" in output:
            raise LabError(f"iperf3: {output['error']}")
        used = meter.read_by_host()
    received = output["end"]["sum_received"]
    if not received["bytes"]:
        raise LabError("iperf3: no data was received")
    metrics = {"gbit_per_s": received["bits_per_second"] / 1e9}
    if site.hosts[0].process is not None:
        ends = ("sender", "receiver", "relay")
        per_gb = [cpu / (received["bytes"] / 1e9) for cpu in used]
        metrics |= {
            "cpu_s_per_gb": sum(per_gb),
            **{f"{end}_cpu_s_per_gb": cpu for end, cpu in zip(ends, per_gb, strict=False)},
            "rss_mib": max(sum(map(rss_mib, list_tunnel_processes(host))) for host in site.hosts),
        }
    return metrics


def measure_udp(site: Site, seconds: int, size_bytes: int) -> Metrics:
    """Measure the highest UDP packet rate with at most 1 % loss, and the CPU time per datagram."""
    near, far = site.hosts
    probe_s = seconds / 4
    cpu_us: dict[float, float] = {}

    def probe(per_s: float) -> Probe:
        arguments = (far.inner, _DATAGRAM_PORT, size_bytes, per_s, probe_s)
        receive = (*_DATAGRAMS, "receive", far.inner, str(_DATAGRAM_PORT))
        with run_in_background(far, *receive, stdout=subprocess.PIPE) as receiver:
            assert receiver.stdout is not None
            receiver.stdout.readline()  # Wait for "ready".
            meter = CpuMeter(site)
            output = run_client(near, probe_s, *_DATAGRAMS, "send", *map(str, arguments))
            received = int(receiver.stdout.readline())
            used_s = sum(meter.read_by_host())
        sent, elapsed_s = output.split()
        received_per_s = received / float(elapsed_s)
        cpu_us[received_per_s] = used_s * 1e6 / max(received, 1)
        return Probe(int(sent) / float(elapsed_s), received_per_s)

    best = find_max_rate(probe)
    metrics = {"kpps": best / 1e3}
    if near.process is not None and best:
        metrics["cpu_us_per_datagram"] = cpu_us[best]
    return metrics


def measure_rtt(site: Site, seconds: int, *, loaded: bool) -> Metrics:
    """Measure the ping RTT on an idle tunnel or, if ``loaded``, under one TCP stream."""
    if not loaded:
        meter = CpuMeter(site)
        return _ping(site, seconds) | meter.read_per_request(_count_pings(site, seconds))
    client = _iperf_client(site, seconds + 30)
    with _iperf_server(site), run_in_background(site.hosts[0], *client):
        return _ping(site, seconds)


def _count_pings(site: Site, seconds: int) -> int:
    # While a reply is outstanding, ping sends less often than its interval.
    interval_s = _DELAYED_PING_INTERVAL_S if site.condition.rtt_s else _PING_INTERVAL_S
    return round(seconds / interval_s)


def _ping(site: Site, seconds: int) -> Metrics:
    near, far = site.hosts
    count = _count_pings(site, seconds)
    options = ("-n", "-i", str(seconds / count), "-c", str(count), "-W", "1")
    output = run_client(near, seconds, "ping", *options, far.inner)
    times = [float(found) for found in _ROUND_TRIP.findall(output)]
    if len(times) < count / 2:
        raise LabError(f"ping: only {len(times)} replies to {count} requests")
    percentiles = statistics.quantiles(times, n=100)
    return {"p50_ms": percentiles[49], "p99_ms": percentiles[98]} | (
        {"lost_percent": 100 * (1 - len(times) / count)} if site.condition.loss_percent else {}
    )


def _iperf_client(site: Site, seconds: int, *options: str) -> tuple[str, ...]:
    port = str(_IPERF_PORT)
    return ("iperf3", "-c", site.hosts[1].inner, "-p", port, "-t", str(seconds), *options)


def _iperf_server(site: Site) -> contextlib.AbstractContextManager[None]:
    return run_server(site.hosts[1], "iperf3", _IPERF_PORT, "iperf3", "-s", "-p", str(_IPERF_PORT))
