"""A node with event-loop lag extends its timeouts."""

import pytest

from meshnet.core.local_health import MAX_LAG_S, RESPONSE_LAG_FACTOR, LocalHealth
from meshnet.core.sessions.handshakes import MIN_HANDSHAKE_BACKOFF_S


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


@pytest.mark.parametrize("stall_s", [0.6, 4.0, 3600.0])
def test_backlog_of_one_stall_is_not_overload(stall_s: float) -> None:
    health = LocalHealth()
    for number in range(100):
        health.record_lag(stall_s, 4000.0 + number / 1000)
    assert health.get_overload_backoff_s(4000.1) == 0.0
    assert health.estimate_lag_s(4003.0) < 0.1


def test_backoff_grows_while_overload_lasts_and_ends_after_it() -> None:
    health, backoffs = LocalHealth(), []
    for second in range(600):
        health.record_lag(1.0, second)
        backoffs.append(health.get_overload_backoff_s(second))
    assert 0.0 == backoffs[1] < backoffs[10] < backoffs[30] < backoffs[-1] < 60.0
    assert health.get_overload_backoff_s(675.0) == 0.0


def test_occasional_stalls_and_constant_short_lag_cause_no_backoff() -> None:
    health = LocalHealth()
    for tick in range(6000):
        health.record_lag(0.3 if tick % 100 == 0 else 0.05, tick / 20)
        assert health.get_overload_backoff_s(tick / 20) == 0.0


@pytest.mark.parametrize("stale_s", [3.0, 86400.0])
def test_time_before_the_last_sample_does_not_inflate_the_estimate(stale_s: float) -> None:
    health = LocalHealth()
    health.record_lag(0.5, 1e5)
    assert health.estimate_response_s(1e5 - stale_s) == health.estimate_response_s(1e5)
