"""The resource usage of a host and its containers in the last 15 minutes."""

from __future__ import annotations

from typing import NamedTuple

from meshnet.features.view.series import Series, SeriesTable, compute_step

HOST_KEY = ""
"""The key of the host's own usage. That of a container is the id of its endpoint record."""
# As many as one bridge has ports. Memory bound: 2.2 kB each.
MAX_SERIES = 1024
MAX_SAMPLE_INTERVAL_S = 30.0
"""A sample describes the time since the previous one, unless that is longer ago than this."""
UNKNOWN = 2.0**-100
"""Stands for None in a series, in which zeros are a gap."""


class Usage(NamedTuple):
    """One sample. ``cpu`` is in cores, and ``memory`` is the working set in bytes.

    For a container, ``pressure`` is the fraction of CFS periods in which its CPU limit throttled
    it. For a host, it is the load average of one minute. A figure is None if the cgroup controller
    that accounts for it is missing.
    """

    cpu: float | None
    memory: float | None
    pressure: float


class UsageLog(SeriesTable[str]):
    """The last `Usage` of each step."""

    def __init__(self) -> None:
        super().__init__(len(Usage._fields), MAX_SERIES)

    def add(self, key: str, usage: Usage, now: float) -> None:
        """Store a sample. ``now`` is `clock.now()`, and never decreases."""
        previous, steps = self.rows.get(key), 1
        if previous and now - previous.updated_at <= MAX_SAMPLE_INTERVAL_S:
            steps = max(1, compute_step(now) - compute_step(previous.updated_at))
        values = [UNKNOWN if value is None else value for value in usage]
        self.merge(key, Series.build(values, now, steps))
