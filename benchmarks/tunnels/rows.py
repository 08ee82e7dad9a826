"""The rows of the comparison: each combines a traffic pattern with an underlay condition."""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from tunnels.search import PROBES
from tunnels.site import Condition, Site
from tunnels.traffic import Metrics, measure_rtt, measure_tcp, measure_udp
from tunnels.workloads import measure_http, measure_postgres, measure_redis

DEFAULT_TURN_S = 2
"""A node samples every packet of a new flow until it adapts the rate, which takes up to 1 s.

Longer turns would dilute that cost further, but let the machine's speed drift within a round.
"""
DELAYED_TURN_S = 10
"""In a shorter turn, the slow start of many streams would flatter the tunnel with longer queues."""


class Traffic(NamedTuple):
    """A traffic pattern and the function that measures it."""

    description: str
    measure: Callable[[Site, int], Metrics]
    duration_factor: float = 1.0
    """The approximate duration of a measurement, as a multiple of ``seconds``."""
    extra_s: float = 0.5
    """Additional time for starting and stopping processes."""
    tools: tuple[tuple[str, str], ...] = ()
    """The programs that only this traffic needs, each with its Debian package."""


class Row(NamedTuple):
    description: str
    condition: Condition
    traffic: Traffic

    def choose_turn_s(self, seconds: int | None) -> int:
        """Return ``seconds``, or by default a duration in which TCP reaches its steady state."""
        return seconds or (DELAYED_TURN_S if self.condition.rtt_s else DEFAULT_TURN_S)

    def estimate_duration_s(self, seconds: int | None) -> float:
        return self.traffic.duration_factor * self.choose_turn_s(seconds) + self.traffic.extra_s


class Metric(NamedTuple):
    title: str
    digits: int


# In the order of the table's columns.
METRICS = {
    "gbit_per_s": Metric("Gb/s", 2),
    "kpps": Metric("kpps", 1),
    "cpu_us_per_datagram": Metric("CPU-us each", 1),
    "requests_per_s": Metric("requests/s", 0),
    "cpu_us_per_request": Metric("CPU-us/request", 1),
    "p50_ms": Metric("p50 ms", 3),
    "p99_ms": Metric("p99 ms", 3),
    "lost_percent": Metric("lost %", 2),
    "errors": Metric("errors", 0),
    "cpu_s_per_gb": Metric("CPU-s/GB", 2),
    "sender_cpu_s_per_gb": Metric("sender", 2),
    "receiver_cpu_s_per_gb": Metric("receiver", 2),
    "relay_cpu_s_per_gb": Metric("relay", 2),
    "rss_mib": Metric("RSS MiB", 0),
}


def _streams(description: str, streams: int) -> Traffic:
    return Traffic(description, partial(measure_tcp, streams=streams))


def _datagrams(size_bytes: int) -> Traffic:
    return Traffic(
        f"UDP, {size_bytes} bytes, at most 1 % loss",
        partial(measure_udp, size_bytes=size_bytes),
        duration_factor=PROBES / 4,
        extra_s=PROBES * 0.6,
    )


def _http(
    description: str, size_bytes: int = 1000, connections: int = 32, *, keep_alive: bool = True
) -> Traffic:
    return Traffic(
        f"HTTP, {description}",
        partial(
            measure_http, size_bytes=size_bytes, connections=connections, keep_alive=keep_alive
        ),
        tools=(("wrk", "wrk"), ("nginx", "nginx")),
    )


def _redis(description: str, clients: int) -> Traffic:
    return Traffic(
        f"redis GET, {description}",
        partial(measure_redis, clients=clients),
        extra_s=1.0,
        tools=(("redis-server", "redis-server"), ("redis-benchmark", "redis-tools")),
    )


TRAFFIC = {
    "tcp1": _streams("one TCP stream", 1),
    "tcp4": _streams("4 TCP streams", 4),
    "tcp16": _streams("16 TCP streams", 16),
    "tcp32": _streams("32 TCP streams", 32),
    "tcp40": _streams("40 TCP streams", 40),
    "tcp100": _streams("100 TCP streams", 100),
    "udp64": _datagrams(64),
    "udp1200": _datagrams(1200),
    "rtt": Traffic("RTT, idle", partial(measure_rtt, loaded=False)),
    "rtt-loaded": Traffic("RTT under one TCP stream", partial(measure_rtt, loaded=True)),
    "http": _http("1 kB, 32 keep-alive connections"),
    "http-new": _http("1 kB, a connection per request", keep_alive=False),
    "http-16k": _http("16 kB, 32 keep-alive connections", 16384),
    "http-16k128": _http("16 kB, 128 keep-alive connections", 16384, 128),
    "redis": _redis("50 clients", 50),
    "redis1": _redis("1 client", 1),
    "pgbench": Traffic(
        "pgbench, select only, 8 clients",
        measure_postgres,
        extra_s=2.0,
        tools=(("initdb", "postgresql"),),
    ),
}
_DELAYED = Condition(congestion_control="cubic", rtt_s=0.004)
_DISTANT = Condition(congestion_control="cubic", rtt_s=0.02)
CONDITIONS = {
    "9000": ("underlay MTU 9000", Condition(underlay_mtu=9000)),
    "plain": ("underlay without offloads", Condition(offloads=False)),
    **{
        f"loss{percent:g}": (
            f"underlay without offloads, {percent:g} % loss in each direction",
            Condition(offloads=False, loss_percent=percent),
        )
        for percent in (0.1, 1.0, 3.0)
    },
    "ipv6-outside": ("IPv6 underlay", Condition(ipv6_outside=True)),
    "ipv6-inside": ("IPv6 overlay", Condition(ipv6_inside=True)),
    "relayed": ("relayed through a third host", Condition(relayed=True)),
    "cubic": ("CUBIC", Condition(congestion_control="cubic")),
    "delay": ("CUBIC, RTT 4 ms", _DELAYED),
    "delay-nogro": ("CUBIC, RTT 4 ms, without UDP GRO", _DELAYED._replace(gro=False)),
    "delay-relayed": ("CUBIC, RTT 4 ms, relayed", _DELAYED._replace(relayed=True)),
    "9ms": ("CUBIC, RTT 9 ms", _DELAYED._replace(rtt_s=0.009)),
    "9ms-paced": ("BBR, RTT 9 ms", Condition(congestion_control="bbr", rtt_s=0.009)),
    "30ms-paced": ("BBR, RTT 30 ms", Condition(congestion_control="bbr", rtt_s=0.03)),
    "500m": (
        "CUBIC, 500 Mb/s, RTT 20 ms, queue 20 ms",
        _DISTANT._replace(rate_mbit_per_s=500, queue_s=0.02),
    ),
    # Without offloads, the delay line drops and reorders single datagrams.
    "100m": (
        "CUBIC, 100 Mb/s, RTT 20 ms, queue 5 ms",
        _DISTANT._replace(offloads=False, rate_mbit_per_s=100, queue_s=0.005),
    ),
    "50m": (
        "CUBIC, 50 Mb/s, RTT 4 ms, queue 4 ms",
        _DELAYED._replace(offloads=False, rate_mbit_per_s=50, queue_s=0.004),
    ),
    "reorder": (
        "CUBIC, 200 Mb/s, RTT 4 ms, queue 20 ms, 1 % of the packets 1 ms late",
        _DELAYED._replace(offloads=False, rate_mbit_per_s=200, queue_s=0.02, reordered_percent=1),
    ),
}
ROWS = {
    name: Row(traffic.description, Condition(), traffic) for name, traffic in TRAFFIC.items()
} | {
    f"{name}-{suffix}": Row(f"{traffic.description}, {label}", condition, traffic)
    for suffix, (label, condition) in CONDITIONS.items()
    for name, traffic in TRAFFIC.items()
}
"""Every traffic pattern, on the default underlay and under each condition."""
FAN_OUT = "http-fanout"
ROWS[FAN_OUT] = Row("HTTP, 1 kB, one host to 8 peers", Condition(servers=8), TRAFFIC["http"])
DEFAULT_ROWS = (
    *(name for name in TRAFFIC if name not in ("tcp32", "tcp40", "tcp100", "http-16k128")),
    FAN_OUT,
    *(f"tcp1-{suffix}" for suffix in ("9000", "plain", "loss0.1", "loss1", "loss3")),
    *(f"tcp16-{suffix}" for suffix in ("delay", "delay-nogro", "delay-relayed")),
    *("tcp40-9ms", "tcp40-9ms-paced", "tcp100-30ms-paced"),
    *(f"tcp4-{suffix}" for suffix in ("100m", "50m", "reorder")),
    *("http-16k128-delay", "tcp32-500m", "rtt-loaded-cubic", "rtt-loaded-loss1"),
)
"""The rows that are measured unless `--rows` is passed."""
