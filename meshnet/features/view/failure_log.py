"""A host's failed connections and DNS look-ups of the last 15 minutes."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from meshnet.features.view.series import Series, SeriesTable, compute_step

# Memory bound: 0.4 MB.
MAX_FAILURES = 512
MAX_FAILURES_PER_CLIENT = 32
"""Keeps a port scan from displacing the failures of other clients."""

REFUSED, UNANSWERED, DENIED, NO_BACKEND = "refused", "unanswered", "denied", "no-backend"
LOOKUP = "lookup"
OUTCOMES = (REFUSED, UNANSWERED, DENIED, NO_BACKEND, LOOKUP)


class Failure(NamedTuple):
    """Identifies failed attempts of one kind.

    ``client`` is an overlay address or ``outside``. ``server`` is an overlay address or a VIP, or
    for `LOOKUP` the queried name in lower case, without the final dot. ``port`` is 0 if there is
    none or it is unknown. ``detail`` holds the policies for `DENIED`, separated by ", ", and the
    response code, such as ``NXDOMAIN``, for `LOOKUP`.
    """

    outcome: str
    protocol: str
    client: str
    server: str
    port: int = 0
    detail: str = ""

    @property
    def flow(self) -> str:
        """The key that the flow would have had."""
        return f"{self.protocol} {self.client} {self.server} {self.port}"


class FailureLog(SeriesTable[Failure]):
    """The number of failed attempts in each step."""

    def __init__(self) -> None:
        super().__init__(1, MAX_FAILURES)

    def add(self, failure: Failure, count: float, now: float) -> None:
        """Count ``count`` further attempts. ``now`` is `clock.now()`, and never decreases."""
        previous = self.rows.get(failure)
        [so_far] = (previous and previous.get(compute_step(now) + 1)) or [0.0]
        self.merge(failure, Series.build([so_far + count], now))

    def iter_unanswered(self, since: float) -> Iterator[tuple[Failure, int, float]]:
        """Yield each unanswered flow with its attempts after ``since`` and the time of the last."""
        for failure, series in self.iter_updated_since(since):
            if failure.outcome == UNANSWERED:
                steps = series.get_range(compute_step(since) + 1, series.last).values()
                yield failure, round(sum(value for (value,) in steps)), series.updated_at

    def merge(self, key: Failure, series: Series) -> None:
        """Append to the counts of a failure, and evict its client's oldest beyond the limit."""
        if key not in self.rows:
            own = [each for each in self.rows if each.client == key.client]
            if len(own) >= MAX_FAILURES_PER_CLIENT:
                del self.rows[own[0]]
        super().merge(key, series)
