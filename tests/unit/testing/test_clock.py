"""The virtual clock runs actions in order, and detects livelocks."""

import pytest

from meshnet.testing.clock import Clock, TimeStandsStillError


def test_actions_run_at_their_deadlines_in_order() -> None:
    clock, seen = Clock(100.0), list[tuple[float, str]]()

    def schedule(delay_s: float, name: str) -> None:
        clock.call_after(delay_s, lambda: seen.append((clock.now, name)))

    for delay_s, name in ((3.0, "c"), (1.0, "a"), (2.0, "b"), (1.0, "a too")):
        schedule(delay_s, name)
    clock.run_for(2.5)
    assert seen == [(101.0, "a"), (101.0, "a too"), (102.0, "b")]
    assert clock.now == 102.5
    assert clock.next_at() == 103.0


def test_past_deadline_is_due_immediately() -> None:
    clock, seen = Clock(100.0), list[float]()
    clock.call_at(1.0, lambda: seen.append(clock.now))
    clock.run_for(0.0)
    assert seen == [100.0]


def test_cancelled_timer_does_not_fire() -> None:
    clock, seen = Clock(), list[int]()
    timer = clock.call_after(1.0, lambda: seen.append(1))
    clock.call_after(2.0, lambda: seen.append(2))
    timer.cancel()
    clock.run_for(5.0)
    timer.cancel()
    assert seen == [2]


def test_action_may_schedule_other_actions() -> None:
    clock, seen = Clock(0.0), list[float]()

    def reschedule() -> None:
        seen.append(clock.now)
        if len(seen) < 3:
            clock.call_after(1.0, reschedule)

    clock.call_after(1.0, reschedule)
    clock.run_for(10.0)
    assert seen == [1.0, 2.0, 3.0]


def test_step_stops_at_limit_and_does_nothing_when_idle() -> None:
    clock = Clock(0.0)
    assert not clock.step()
    assert clock.now == 0.0
    clock.call_at(5.0, lambda: None)
    assert not clock.step(4.0)
    assert clock.now == 4.0
    assert clock.step(5.0)


def test_livelock_is_detected() -> None:
    clock = Clock(max_actions_at_once=50)

    def spin() -> None:
        clock.call_after(0.0, spin)

    spin()
    with pytest.raises(TimeStandsStillError):
        clock.run_for(1.0)


def test_many_actions_over_time_are_not_a_livelock() -> None:
    clock = Clock(max_actions_at_once=50)
    for number in range(500):
        clock.call_after(number // 50 * 0.001, lambda: None)
    clock.run_for(1.0)
    assert clock.next_at() is None


def test_actions_within_one_tick_run_together_at_its_end() -> None:
    clock, seen = Clock(10.0, tick_s=0.001), list[tuple[str, float]]()
    for name, at in (("late", 10.0019), ("early", 10.0011), ("next", 10.0021)):
        clock.call_at(at, lambda name=name: seen.append((name, round(clock.now, 6))))  # type: ignore[misc]
    clock.run_for(0.1)
    assert seen == [("late", 10.002), ("early", 10.002), ("next", 10.003)]


def test_tick_rounding_never_fires_early() -> None:
    clock = Clock(1000.0, tick_s=0.001)
    for number in range(10_000):
        at = 1000.0 + number * 0.000317
        assert clock.call_at(at, lambda: None).at >= at
