"""Checks a lab's connectivity with all-pairs pings and TCP transfers, and tabulates the results."""

from __future__ import annotations

import itertools
import json
import re
import shutil
import subprocess
from collections.abc import Callable, Sequence

from rich.text import Text

from meshnet.cli.lab.hosts import iter_attempts, terminate
from meshnet.cli.lab.impairments import Impairments
from meshnet.cli.lab.mesh import LabHost, LabMesh
from meshnet.cli.render import Listing, add_row, format_ms
from meshnet.report import ConnectionReport
from meshnet.values import Value

_PINGS = 3
# On a lossy underlay, one reply to this many pings counts as success.
_PINGS_ON_LOSS = 20
# Concurrency limit, lowered so that pings use at most a quarter of a host's rate limit. Each ping
# process sends five requests per second and receives as many replies.
_MAX_CONCURRENT_PINGS = 100
_PING_BITS_PER_S = 10_000
_TRANSFER_S = 2
# With more pairs, only consecutive hosts are measured, because each transfer takes seconds.
_MAX_MEASURED_PAIRS = 6
_SERVER_WAIT_S = 5.0
_POLL_S = 0.05


class PairResult(Value):
    """The ping and TCP results for one pair of lab hosts; ``None`` marks a missing measurement."""

    first: str
    second: str
    connection: ConnectionReport | None
    ipv4_ms: float | None
    ipv6_ms: float | None
    measured: bool
    gigabits_per_s: float | None

    @property
    def passed(self) -> bool:
        return (
            self.connection is not None
            and self.connection["state"] == "established"
            and self.ipv4_ms is not None
            and self.ipv6_ms is not None
            and (self.gigabits_per_s is not None or not self.measured)
        )


def check_mesh(mesh: LabMesh, log: Callable[[str], None]) -> list[PairResult]:
    """Ping every host pair over IPv4 and IPv6, and measure TCP throughput, logging each step."""
    pairs = list(itertools.combinations(mesh.hosts, 2))
    measured = pairs
    if len(pairs) > _MAX_MEASURED_PAIRS:
        measured = list(itertools.pairwise(mesh.hosts))
    if shutil.which("iperf3") is None:
        log("iperf3 is not installed: throughput is not measured")
        measured = []
    results: list[PairResult] = []
    if pairs:
        log(f"pinging over IPv4 and IPv6, host pairs: {len(pairs)}")
    targets = [
        (one, address)
        for one, other in pairs
        for address in (other.overlay_ipv4, other.overlay_ipv6)
    ]
    times = _ping_all(targets, mesh.impairments)
    for (first, second), ipv4_ms, ipv6_ms in zip(pairs, times[::2], times[1::2], strict=True):
        row = _find_connection(first, second.nickname)
        rate = None
        is_measured = (first, second) in measured
        if is_measured:
            log(f"one TCP stream {first.nickname} - {second.nickname} for {_TRANSFER_S} s")
            rate = tcp_gigabits_per_s(first, second)
        results.append(
            PairResult(first.nickname, second.nickname, row, ipv4_ms, ipv6_ms, is_measured, rate)
        )
    return results


def build_result_table(results: list[PairResult]) -> Listing:
    """Build the summary table that `lab run --check` prints."""
    table = Listing(
        *("PAIR", "STATE", "PATH", "CIPHER", "RTT", "PING IPV4", "PING IPV6", "TCP"),
        optional=("CIPHER", "RTT"),
    )
    for result in results:
        row = result.connection
        add_row(
            table,
            f"{result.first} - {result.second}",
            Text(row["state"] if row else "missing", "green" if result.passed else "red"),
            (row["path"] if row else "") or "-",
            (row["cipher"] if row else "") or "-",
            format_ms(row["rtt_ms"] if row else None),
            _format_ping(result.ipv4_ms),
            _format_ping(result.ipv6_ms),
            _format_rate(result),
        )
    return table


def ping_ms(
    host: LabHost,
    address: str,
    impairments: Impairments = Impairments(),  # noqa: B008  (immutable)
) -> float | None:
    """Return the mean ping RTT, or None if a ping is lost (on a lossy underlay: all pings)."""
    return _ping_all([(host, address)], impairments)[0]


def _ping_all(
    targets: Sequence[tuple[LabHost, str]], impairments: Impairments
) -> list[float | None]:
    """Ping each (host, address) concurrently, and return the mean RTTs or None for failures."""
    concurrency = _MAX_CONCURRENT_PINGS
    if impairments.rate_bits_per_s:
        share = int(impairments.rate_bits_per_s / 4 / _PING_BITS_PER_S)
        concurrency = min(concurrency, max(share, 1))
    times = []
    for batch in itertools.batched(targets, concurrency, strict=False):
        pings = [_start_ping(*target, impairments) for target in batch]
        times += [_read_mean_rtt_ms(ping, impairments) for ping in pings]
    return times


def _start_ping(host: LabHost, address: str, impairments: Impairments) -> subprocess.Popen[bytes]:
    count = _PINGS_ON_LOSS if impairments.loss_percent else _PINGS
    timeout_s = 2 + 4 * (impairments.delay_s + impairments.jitter_s)
    return host.namespace.start(
        *("ping", "-n", "-q", "-c", str(count), "-i", "0.2", "-W", f"{timeout_s:.0f}", address),
        stdout=subprocess.PIPE,
    )


def _read_mean_rtt_ms(ping: subprocess.Popen[bytes], impairments: Impairments) -> float | None:
    output = ping.communicate()[0].decode()
    found = re.search(r"= [\d.]+/([\d.]+)/", output)
    is_complete = ping.returncode == 0 and " 0% packet loss" in output
    if found is None or not (is_complete or impairments.loss_percent):
        return None
    return float(found[1])


def tcp_gigabits_per_s(client: LabHost, server: LabHost) -> float | None:
    """Measure the throughput of one TCP stream through the overlay; return None on failure."""
    address = server.overlay_ipv4
    process = server.namespace.start("iperf3", "-s", "-1", "-B", address)
    try:
        for _ in iter_attempts(_SERVER_WAIT_S, _POLL_S):
            done = client.namespace.run("iperf3", "-J", "-t", str(_TRANSFER_S), "-c", address)
            result = json.loads(done.stdout)
            received = result.get("end", {}).get("sum_received")
            if received is not None:
                return float(received["bits_per_second"]) / 1e9
            if "refused" not in result.get("error", ""):
                return None
    except subprocess.TimeoutExpired, ValueError:
        return None
    finally:
        terminate([process])
    return None


def _find_connection(host: LabHost, nickname: str) -> ConnectionReport | None:
    report = host.report()
    rows = report["connections"] if report is not None else []
    return next((row for row in rows if row["nickname"] == nickname), None)


def _format_rate(result: PairResult) -> Text:
    rate = result.gigabits_per_s
    if rate is not None:
        return Text(f"{rate:.2f} Gb/s" if rate >= 0.1 else f"{rate * 1000:.2f} Mb/s")
    return Text("FAILED", "red") if result.measured else Text("-")


def _format_ping(value: float | None) -> Text:
    return Text(format_ms(value)) if value is not None else Text("FAILED", "red")
