"""Tests of the PN-counter CRDT."""

import pytest

from meshnet.crdt.base import MAX_COUNTER, CounterExhausted, ValueChange
from meshnet.crdt.counter import Counter
from meshnet.crdt.dots import Origin
from meshnet.crdt.incarnations import RETAINED_INCARNATIONS
from meshnet.wire.cursor import MalformedError
from support.samples import ALICE, BOB

A, A_RESTARTED, B = Origin(ALICE.name, 1), Origin(ALICE.name, 2), Origin(BOB.name, 1)


def u64(*numbers: int) -> bytes:
    return b"".join(number.to_bytes(8, "big") for number in numbers)


def test_counts_of_all_origins_add_up() -> None:
    counter = Counter()
    assert counter.value == 0
    for origin, amount in [(A, 5), (B, -7), (A, -1), (A_RESTARTED, 2)]:
        before = counter.value
        assert counter.apply(counter.add(origin, amount)) == [ValueChange(before, before + amount)]
    assert counter.value == -1


def test_concurrent_counts_are_each_counted_once() -> None:
    one, two = Counter().add(A, 5), Counter().add(B, 6)
    assert one.merge(two).merge(one).value == 11


def test_cancelling_counts_report_no_change() -> None:
    both = Counter().add(A, 1).merge(Counter().add(B, -1))
    assert Counter().apply(both) == []


def test_adding_zero_yields_an_empty_delta() -> None:
    assert Counter().add(A, 0) == Counter()


def test_totals_stay_below_the_maximum() -> None:
    full = Counter().add(A, MAX_COUNTER - 1)
    for amount in (1, MAX_COUNTER):
        with pytest.raises(CounterExhausted):
            full.add(A, amount)
    with pytest.raises(CounterExhausted):
        full.add(B, -MAX_COUNTER)
    assert full.add(A, -1).to_entries(A.peer) == {u64(1): u64(MAX_COUNTER - 1, 1)}


def test_adopted_totals_count_once() -> None:
    own = Counter().add(B, -6)
    adopter = Counter.from_entries(Counter().add(A, 5).merge(own).to_entries(A.peer), A.peer)
    assert adopter.value == adopter.merge(own).value == -1
    assert adopter.merge(own.add(B, 10)).value == 9


def test_only_the_owning_peer_can_retire_all_its_incarnations() -> None:
    with pytest.raises(MalformedError):
        Counter.from_entries({b"=" + A.peer + b"<": u64(2**63, 1, 0)}, B.peer)


def test_retired_incarnations_become_one_entry_in_any_merge_order() -> None:
    counter, follower = Counter(), Counter()
    origins = [Origin(ALICE.name, number << 20) for number in range(1, RETAINED_INCARNATIONS + 4)]
    for origin in origins:
        counter.apply(counter.add(origin, 3))
        counter.apply(counter.add(origin, -1))
    late = counter.copy()
    assert late.apply(late.retire(origins[-1])) == []
    entries = late.to_entries(ALICE.name)
    assert len(entries) == RETAINED_INCARNATIONS + 2
    assert entries[b"<"] == u64(origins[1].incarnation, 6, 2)
    # Neither merge order counts them twice.
    follower.apply(late)
    assert follower.apply(counter) == []
    assert counter.apply(late) == []
    assert counter == follower == late


def test_add_works_after_the_wall_clock_stepped_back() -> None:
    retired = Counter.from_entries({b"<": u64(5 << 20, 7, 0)}, ALICE.name)
    early = Origin(ALICE.name, 3 << 20 | 9)
    for value in (8, 9):
        retired.apply(retired.add(early, 1))
        assert retired.value == value
    assert retired.to_entries(ALICE.name) == {b"<": u64(5 << 20, 7, 0), u64(6 << 20 | 9): u64(2, 0)}


def test_peer_that_retired_the_last_incarnation_cannot_add() -> None:
    hostile = Counter.from_entries({b"<": u64(MAX_COUNTER - 1, 1, 0)}, ALICE.name)
    with pytest.raises(CounterExhausted, match="incarnation numbers"):
        hostile.add(A, 1)
    assert hostile.merge(hostile.add(B, 1)).value == 2


@pytest.mark.parametrize(
    ("key", "value"),
    [
        (b"", u64(1, 0)),
        (u64(1) + b"\x00", u64(1, 0)),
        (u64(1), b""),
        (u64(1), u64(0, 0)),
        (u64(1), u64(MAX_COUNTER, 0)),
        (u64(1), u64(0, MAX_COUNTER)),
        (u64(1), u64(1, 0) + b"\x00"),
        (b"<", u64(1, 0)),
        (b"<", u64(1, 0, 0)),
        (b"<", u64(MAX_COUNTER, 1, 0)),
        (b"<" + u64(1), u64(1, 0)),
    ],
)
def test_invalid_entry_is_rejected_and_valid_one_is_merged(key: bytes, value: bytes) -> None:
    with pytest.raises(MalformedError):
        Counter.from_entries({key: value}, A.peer)
    bad: list[bytes] = []
    entries = {key: value, u64(9): u64(3, 1)}
    assert Counter.from_entries(entries, A.peer, lambda at, _: bad.append(at)).value == 2
    assert bad == [key]
