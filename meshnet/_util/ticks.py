"""Timer coalescing: periodic tasks share their wakeups, which cost more than most of their work."""

from __future__ import annotations

import time

_TIMER_SLACK_S = 0.01
# Each process has its own phase, so that the nodes of one host do not all poll at once.
_STARTED_AT = time.monotonic()


def compute_tick_delay(interval_s: float, now: float) -> float:
    """Return the time from ``now`` until the next multiple of ``interval_s``.

    A multiple that is imminent counts as past, because a timer may fire slightly early.
    """
    return interval_s - (now + _TIMER_SLACK_S) % interval_s + _TIMER_SLACK_S


def compute_poll_delay(interval_s: float) -> float:
    """Return the time until this process next runs its polls with the interval ``interval_s``."""
    return compute_tick_delay(interval_s, time.monotonic() - _STARTED_AT)
