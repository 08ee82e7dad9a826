"""Tests for throttling work that is slow on some hosts."""

from meshnet.node.host.network_state import Throttle


def create_throttle(took_s: float) -> Throttle:
    """Create a throttle whose work has run once, starting at time 0."""
    throttle = Throttle()
    assert throttle.is_due(0.0, is_needed=False)
    throttle.record_run(took_s, took_s)
    return throttle


def test_quick_work_runs_on_demand_and_periodically() -> None:
    throttle = create_throttle(0.01)
    assert not throttle.is_due(0.02, is_needed=False)
    assert throttle.is_due(0.02, is_needed=True)
    assert create_throttle(0.01).is_due(5.0, is_needed=False)


def test_slow_work_runs_only_on_demand_and_is_deferred() -> None:
    throttle = create_throttle(1.0)
    assert not throttle.is_due(3600.0, is_needed=False)
    throttle = create_throttle(1.0)
    assert throttle.wait_s(2.0) is None
    assert not throttle.is_due(2.0, is_needed=True)
    wait_s = throttle.wait_s(2.0)
    assert wait_s is not None
    assert not throttle.is_due(1.9 + wait_s, is_needed=False)
    assert throttle.is_due(2.0 + wait_s, is_needed=False)
    throttle.record_run(31.0, 1.0)
    assert not throttle.is_due(3600.0, is_needed=False)
