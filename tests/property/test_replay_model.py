"""Tests the anti-replay window against a set of all accepted counters."""

from hypothesis import given
from hypothesis import strategies as st

from meshnet.wire.replay import WINDOW, ReplayWindow

# Offsets from the newest counter: near, across 1024-bit blocks, at the window's edges, far ahead.
STEPS = st.one_of(
    st.integers(-70, 70),
    st.integers(-WINDOW - 10, -WINDOW + 10),
    st.integers(-17_000, -16_000),
    st.integers(0, 20_000),
    st.sampled_from([1024, 16384, 17408, 2**32, 2**62]),
)


@given(st.lists(STEPS, max_size=200))
def test_replays_are_rejected_and_new_counters_in_the_window_accepted(steps: list[int]) -> None:
    window, newest = ReplayWindow(), 0
    seen: set[int] = set()
    for step in steps:
        counter = min(max(newest + step, 0), 2**64 - 1)
        predicted = not window.has_seen(counter)
        accepted = window.accept(counter)
        assert accepted == predicted
        if counter in seen:
            assert not accepted, "a replay was accepted"
        elif counter + WINDOW >= newest or not seen:
            assert accepted, "a new counter within the window was rejected"
        if accepted:
            seen.add(counter)
            newest = max(newest, counter)


@given(st.lists(st.tuples(STEPS, st.integers(0, 3000)), max_size=60))
def test_accept_run_matches_accepting_each_counter(runs: list[tuple[int, int]]) -> None:
    batched, one_by_one, newest = ReplayWindow(), ReplayWindow(), 0
    for step, count in runs:
        first = min(max(newest + step, 0), 2**62)
        if count and batched.accept_run(first, count):
            assert all(one_by_one.accept(first + number) for number in range(count))
            newest = first + count - 1
        else:
            assert batched.accept(first) == one_by_one.accept(first)
            newest = max(newest, first)
        for counter in range(max(0, newest - 80), newest + 2):
            assert batched.has_seen(counter) == one_by_one.has_seen(counter)


@given(st.permutations(range(200)))
def test_any_order_within_the_window_is_accepted_once(order: list[int]) -> None:
    window = ReplayWindow()
    assert all(window.accept(counter) for counter in order)
    assert not any(window.accept(counter) for counter in order)
