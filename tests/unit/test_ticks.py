"""Timer coalescing."""

import time

import pytest

from meshnet._util.ticks import compute_poll_delay, compute_tick_delay


def test_polls_that_start_at_different_times_share_their_wakeups(monkeypatch):
    wakeups = set()
    for now in (100.0, 101.3, 102.7, 104.9):
        monkeypatch.setattr(time, "monotonic", lambda now=now: now)
        wakeups.add(round(now + compute_poll_delay(5.0), 3))
    assert len(wakeups) <= 2
    assert all(100 < each < 110 for each in wakeups)


def test_a_timer_that_fires_early_does_not_repeat_its_tick():
    assert compute_tick_delay(5.0, 9.999) == pytest.approx(5.001)
