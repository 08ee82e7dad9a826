"""Exposes the node's report in Prometheus' text format and in OpenMetrics 1.0.

This module keeps no counters: every scrape derives the metrics from a fresh report. It formats them
itself, because prometheus_client imports an HTTP server and a client, which take 4 MiB.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import re
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Any, cast

from meshnet.feature import Feature, Metric
from meshnet.features.metrics.table import METRICS
from meshnet.http.messages import Answer, Request, Routes
from meshnet.report import Report

# Well below the default scrape timeout of Prometheus, 10 s.
_STARTUP_WAIT_S = 3.0
_POLL_INTERVAL_S = 0.05

_OPENMETRICS = "application/openmetrics-text"
_INVALID_IN_NAME = re.compile(r"^[0-9]|[^a-zA-Z0-9_:]")
_HELP_ESCAPES = str.maketrans({"\\": r"\\", "\n": r"\n"})
_STRING_ESCAPES = _HELP_ESCAPES | str.maketrans({'"': r"\""})
_SPECIAL_NUMBERS = {"inf": "+Inf", "-inf": "-Inf", "nan": "NaN"}
# Field numbers in proc_pid_stat(5).
_STATE, _STARTTIME, _VSIZE, _RSS = 3, 22, 23, 24

_log = logging.getLogger("meshnet")


def _read_stat_field(number: int) -> int:
    after_name = Path("/proc/self/stat").read_bytes().rpartition(b")")[2]
    return int(after_name.split()[number - _STATE])


@cache
def _read_start_time() -> float:
    """Return the Unix time of the process's start. It is cached, as a change means a restart."""
    booted_at = time.time() - time.clock_gettime(time.CLOCK_BOOTTIME)
    return booted_at + _read_stat_field(_STARTTIME) / os.sysconf("SC_CLK_TCK")


_PROCESS_METRICS = (
    Metric("process_cpu_seconds", "counter", "CPU time used.", lambda _: time.process_time()),
    Metric(
        "process_resident_memory_bytes",
        "gauge",
        "Resident set size.",
        lambda _: _read_stat_field(_RSS) * os.sysconf("SC_PAGE_SIZE"),
    ),
    Metric(
        "process_virtual_memory_bytes",
        "gauge",
        "Size of the virtual address space.",
        lambda _: _read_stat_field(_VSIZE),
    ),
    Metric(
        "process_open_fds",
        "gauge",
        "Open file descriptors.",
        lambda _: sum(1 for _ in Path("/proc/self/fd").iterdir()),
    ),
    Metric(
        "process_max_fds",
        "gauge",
        "Soft limit of open file descriptors.",
        lambda _: os.sysconf("SC_OPEN_MAX"),
    ),
    Metric(
        "process_start_time_seconds",
        "gauge",
        "Unix time at which the process started.",
        lambda _: _read_start_time(),
    ),
)


class MetricsFormatter:
    """Formats the metrics of the node, its process and its features."""

    def __init__(self, features: Sequence[Feature] = ()) -> None:
        self._features = features
        self._failing: set[str] = set()
        """The metrics whose failure has already been logged."""

    def format(self, report: Report, *, is_openmetrics: bool = False) -> str:
        """Return the body of a scrape. It omits a feature's or process metric that fails."""
        families = [_format_family(metric, report, is_openmetrics) for metric in METRICS]
        for metric, section in self._iter_optional(cast("Mapping[str, Any]", report)):
            try:
                families.append(_format_family(metric, section, is_openmetrics))
            except Exception:  # The other metrics are still useful.
                if metric.name not in self._failing:
                    _log.exception("metric failed", extra={"text": metric.name})
                self._failing.add(metric.name)
        return "".join(families) + ("# EOF\n" if is_openmetrics else "")

    def _iter_optional(self, sections: Mapping[str, Any]) -> Iterator[tuple[Metric, object]]:
        for feature in self._features:
            if feature.name in sections:  # A stopped feature has no section.
                yield from ((metric, sections[feature.name]) for metric in feature.metrics)
        yield from ((metric, None) for metric in _PROCESS_METRICS)


def _format_family(metric: Metric, section: object, is_openmetrics: bool) -> str:
    name = family = _INVALID_IN_NAME.sub("_", metric.name)
    if metric.kind == "counter":
        stem = name.removesuffix("_total")
        name = f"{stem}_total"
        family = stem if is_openmetrics else name
    text = metric.help.translate(_STRING_ESCAPES if is_openmetrics else _HELP_ESCAPES)
    lines = [f"# HELP {family} {text}\n", f"# TYPE {family} {metric.kind}\n"]
    keys = [_INVALID_IN_NAME.sub("_", label).replace(":", "_") for label in metric.labels]
    samples = metric.read(section)
    for values, value in [((), samples)] if isinstance(samples, int | float) else samples:
        number = repr(float(value))
        lines.append(
            f"{name}{_format_labels(keys, values)} {_SPECIAL_NUMBERS.get(number, number)}\n"
        )
    return "".join(lines)


def _format_labels(keys: Sequence[str], values: Sequence[object]) -> str:
    pairs = sorted(zip(keys, map(str, values), strict=False))
    text = ",".join(f'{key}="{value.translate(_STRING_ESCAPES)}"' for key, value in pairs)
    return f"{{{text}}}" if text else ""


def build_metrics_routes(
    get_report: Callable[[], Report],
    features: Sequence[Feature] = (),
    is_ready: Callable[[], bool] = lambda: True,
) -> Routes:
    """Build the /metrics route, which responds in OpenMetrics if the client accepts that."""
    formatter = MetricsFormatter(features)

    async def metrics(request: Request) -> Answer:
        # Features that start after this one have no metrics until they have started.
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_STARTUP_WAIT_S):
                while not is_ready():  # noqa: ASYNC110
                    await asyncio.sleep(_POLL_INTERVAL_S)
        is_openmetrics = _OPENMETRICS in request.accept
        body = formatter.format(get_report(), is_openmetrics=is_openmetrics)
        media_type = (
            f"{_OPENMETRICS}; version=1.0.0" if is_openmetrics else "text/plain; version=0.0.4"
        )
        return Answer(body.encode(errors="replace"), f"{media_type}; charset=utf-8")

    return {("GET", "/metrics"): metrics}
