"""The replay window accepts each counter once, in any order within the window."""

import pickle
from itertools import product

import pytest

from meshnet.wire.replay import WINDOW, ReplayWindow


def test_each_counter_is_accepted_once() -> None:
    window = ReplayWindow()
    assert all(window.accept(counter) for counter in range(1000))
    assert not any(window.accept(counter) for counter in range(1000))


def test_counters_may_come_in_any_order_within_the_window() -> None:
    window = ReplayWindow()
    assert all(window.accept(counter) for counter in reversed(range(WINDOW)))
    assert not any(window.accept(counter) for counter in range(WINDOW))


@pytest.mark.parametrize(
    "newest", [WINDOW, 100_000, 1024 * 17 * 3, 1024 * 17 * 3 - 1, 2**63, 2**64 - 1]
)
def test_full_window_is_available_after_a_jump(newest: int) -> None:
    window = ReplayWindow()
    assert window.accept(newest)
    assert all(window.accept(newest - back) for back in range(1, WINDOW + 1) if newest >= back)
    assert not any(window.accept(newest - back) for back in range(WINDOW + 1) if newest >= back)


def test_counter_behind_the_window_is_rejected_even_if_unseen() -> None:
    window = ReplayWindow()
    assert window.accept(0)
    assert window.accept(1_000_000)
    assert not window.accept(1)
    assert not window.accept(1_000_000 - 20_000)
    assert window.is_too_old(1_000_000 - 20_000)
    assert not window.is_too_old(1_000_000 - WINDOW)
    assert not window.is_too_old(2_000_000)


def test_advancing_preserves_counters_within_the_window() -> None:
    window = ReplayWindow()
    for counter in range(0, 5 * WINDOW, 7):
        assert window.accept(counter)
        if counter >= 7 * 100:
            assert not window.accept(counter - 7 * 100)
            assert window.accept(counter - 7 * 100 + 1)


def test_maximum_counter_is_handled_normally() -> None:
    window = ReplayWindow()
    assert window.accept(2**64 - 1)
    assert not window.accept(2**64 - 1)
    assert window.accept(2**64 - 2)


def build_window(*counters: int) -> ReplayWindow:
    window = ReplayWindow()
    assert all(map(window.accept, counters))
    return window


@pytest.mark.parametrize("first", range(6))
def test_window_agrees_with_a_set_on_every_short_sequence(first: int) -> None:
    for others in product(range(6), repeat=3):
        window, seen = ReplayWindow(), set()
        for counter in (first, *others):
            assert window.accept(counter) is (counter not in seen)
            seen.add(counter)
        assert set(filter(window.has_seen, range(8))) == seen
        assert list(filter(window.is_newest, range(8))) == list(range(max(seen), 8))
        assert window.count_gaps() == (max(seen) + 1, max(seen) + 1 - len(seen))


@pytest.mark.parametrize("run_length", [1, 100])
def test_window_tracks_exactly_twice_the_specified_size(run_length: int) -> None:
    window = ReplayWindow()
    assert window.accept_run(100_000 - run_length, run_length)
    oldest = 100_000 - 2 * 8192
    assert (window.is_too_old(oldest - 1), window.is_too_old(oldest)) == (True, False)
    assert (window.accept(oldest - 1), window.accept(oldest)) == (False, True)


def test_gap_and_replay_are_remembered_until_they_are_too_old() -> None:
    window = build_window(1, 3, 2 * WINDOW - 1)
    assert [window.accept(counter) for counter in range(5)] == [True, False, True, False, True]


@pytest.mark.parametrize(
    ("first", "added"), [(0, ()), (3, ()), (4, (4, 5, 6)), (5, (5, 6, 7)), (7, (7, 8, 9))]
)
def test_run_is_accepted_only_after_the_newest_counter(first: int, added: tuple[int, ...]) -> None:
    window = build_window(3)
    assert window.accept_run(first, 3) is bool(added)
    assert list(filter(window.has_seen, range(12))) == [3, *added]


def test_each_gap_is_counted_once() -> None:
    window = build_window(0, 3)
    assert window.count_gaps() == (4, 2)
    assert window.count_gaps() == (0, 0)
    assert all(map(window.accept, (4, 9, 6)))
    assert window.count_gaps() == (6, 3)
    assert window.accept(2**63)
    assert window.count_gaps() == (2**63 - 9, 2 * WINDOW)


def test_memory_is_bounded_however_many_gaps_occur() -> None:
    window = build_window(*range(0, 50 * WINDOW, WINDOW))
    assert len(pickle.dumps(window)) < WINDOW // 2
