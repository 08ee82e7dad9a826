"""Keyed deadlines: one per key, each returned once and in order."""

from meshnet.core.timers import Timers, floor_to_second


def test_empty_timers_have_nothing_due() -> None:
    timers: Timers[str] = Timers()
    assert timers.next_deadline() is None
    assert timers.pop_due(1e9) == []


def test_due_keys_are_returned_in_order_and_once() -> None:
    timers: Timers[str] = Timers()
    for key, deadline in (("late", 3.0), ("early", 1.0), ("middle", 2.0), ("never", 9.0)):
        timers.set(key, deadline)
    assert timers.next_deadline() == 1.0
    assert timers.pop_due(3.0) == ["early", "middle", "late"]
    assert timers.pop_due(3.0) == []
    assert timers.next_deadline() == 9.0


def test_deadline_is_inclusive() -> None:
    timers: Timers[str] = Timers()
    timers.set("a", 1.0)
    assert timers.pop_due(0.999) == []
    assert timers.pop_due(1.0) == ["a"]


def test_equal_deadlines_keep_insertion_order() -> None:
    timers: Timers[object] = Timers()
    keys = [object(), "b", 3, None]  # Keys need not be comparable.
    for key in keys:
        timers.set(key, 1.0)
    assert timers.pop_due(1.0) == keys


def test_setting_a_key_again_replaces_its_deadline() -> None:
    timers: Timers[str] = Timers()
    timers.set("a", 1.0)
    timers.set("a", 5.0)
    assert timers.next_deadline() == 5.0
    assert timers.pop_due(4.0) == []
    timers.set("a", 2.0)
    assert timers.pop_due(4.0) == ["a"]
    assert timers.next_deadline() is None


def test_cancelled_key_is_not_due_and_can_be_set_again() -> None:
    timers: Timers[str] = Timers()
    timers.set("a", 1.0)
    timers.cancel("a")
    timers.cancel("was never set")
    assert timers.next_deadline() is None
    timers.set("a", 2.0)
    assert timers.pop_due(5.0) == ["a"]


def test_set_if_unset_does_not_postpone_a_deadline() -> None:
    timers: Timers[str] = Timers()
    for now in range(100):
        timers.set_if_unset("key", now + 10)
    assert timers.next_deadline() == 10
    assert timers.pop_due(10) == ["key"]
    timers.set_if_unset("key", 20)
    assert timers.next_deadline() == 20


def test_floor_to_second_is_never_late_and_less_than_a_second_early() -> None:
    for deadline in (5.0, 5.001, 5.999):
        assert floor_to_second(deadline) == 5.0


def test_superseded_deadlines_do_not_grow_the_heap() -> None:
    timers: Timers[int] = Timers()
    for number in range(10_000):
        timers.set(number % 10, 1e6 - number)
    assert len(timers) == 10
    assert len(timers._heap) < 100
    assert timers.pop_due(1e6) == [9, 8, 7, 6, 5, 4, 3, 2, 1, 0]
