"""A node with event-loop lag extends its timeouts."""

from __future__ import annotations

from meshnet.core.sessions.handshakes import MIN_HANDSHAKE_BACKOFF_S
from meshnet.core.sessions.local_health import MAX_LAG_S, RESPONSE_LAG_FACTOR, LocalHealth


def test_no_lag_adds_no_timeout() -> None:
    health = LocalHealth()
    health.record_lag(0.0, 1.0)
    health.record_lag(-1.0, 1.0)
    assert health.estimate_response_s(1.0) == 0.0


def test_response_time_is_a_multiple_of_the_peak_lag() -> None:
    health = LocalHealth()
    health.record_lag(0.5, 1.0)
    health.record_lag(0.1, 1.0)
    assert health.estimate_response_s(1.0) == RESPONSE_LAG_FACTOR * 0.5


def test_lag_decays_within_seconds() -> None:
    health = LocalHealth()
    health.record_lag(0.5, 1.0)
    assert (
        health.estimate_response_s(3.0)
        < health.estimate_response_s(2.0)
        < health.estimate_response_s(1.0)
    )
    assert health.estimate_response_s(4.0) < MIN_HANDSHAKE_BACKOFF_S


def test_recurring_long_lag_is_remembered_for_longer_than_a_single_stall() -> None:
    stalled, overloaded = LocalHealth(), LocalHealth()
    overloaded.record_lag(1.5, 7.0)
    for health in (stalled, stalled, overloaded):  # Several timers are late after one stall.
        health.record_lag(1.5, 10.0)
    assert stalled.estimate_lag_s(13.0) < 0.1 < overloaded.estimate_lag_s(13.0)
    assert overloaded.estimate_lag_s(30.0) < 0.1


def test_lag_is_capped() -> None:
    health = LocalHealth()
    health.record_lag(4.0, 10.0)
    assert health.estimate_response_s(10.0) == RESPONSE_LAG_FACTOR * MAX_LAG_S


def test_suspend_does_not_count_as_lag() -> None:
    health = LocalHealth()
    health.record_lag(3600.0, 4000.0)
    assert health.estimate_response_s(4000.0) == 0.0
