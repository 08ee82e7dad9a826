"""Tests that an update's cost, in executed lines and allocated bytes, is independent of state
size."""

import functools
import gc
import tracemalloc
from collections.abc import Callable
from typing import Any

import pytest

from meshnet.crdt.base import Lattice
from meshnet.crdt.counter import Counter
from meshnet.crdt.dot_store import MAX_DOTS_PER_REMOVAL, MAX_DOTS_PER_WRITER
from meshnet.crdt.dots import Origin
from meshnet.crdt.lww import LwwMap
from meshnet.crdt.orset import OrMap, OrSet
from meshnet.ids import PeerName
from support.line_counter import count_lines
from support.samples import ALICE, BOB

SMALL, LARGE = 100, 10_000
MAX_BYTES = 20_000
"""Less than a copy of a large state's table or keys."""
A, B = Origin(ALICE.name, 1), Origin(BOB.name, 1)


def u64(number: int) -> bytes:
    return number.to_bytes(8, "big")


def text(number: int) -> bytes:
    return b"\x06%06d" % number


@functools.cache
def filled(kind: type[Lattice[Any]], size: int) -> Any:
    """Return a cached state with ``size`` entries by Alice. Callers must copy it."""
    write = {
        LwwMap: lambda n: (text(n), u64(n + 1) + b"\x01x"),
        OrSet: lambda n: (b"+" + u64(1) + u64(2 * n + 1), text(n)),
        OrMap: lambda n: (b"+" + u64(1) + u64(2 * n + 1), u64(1) + text(n) + b"x"),
        Counter: lambda n: (u64(n), u64(1) + u64(0)),
    }[kind]
    return kind.from_entries(dict(map(write, range(size))), A.peer)


CHANGES: dict[str, tuple[type[Lattice[Any]], Callable[[Any], Any]]] = {
    "put in an lww-map": (LwwMap, lambda state: state.put(B, "000050", b"y")),
    "remove from an lww-map": (LwwMap, lambda state: state.remove(B, "000050")),
    "add to an or-set": (OrSet, lambda state: state.add(A, "new")),
    "add again to an or-set": (OrSet, lambda state: state.add(A, "000050")),
    "remove from an or-set": (OrSet, lambda state: state.remove(B, "000050")),
    "put in an or-map": (OrMap, lambda state: state.put(B, "000050", b"y")),
    "count": (Counter, lambda state: state.add(A, 1)),
}


def measure_peak_bytes(action: Callable[[], object]) -> int:
    """Return the peak allocation of ``action``, which includes short-lived copies."""
    gc.collect()
    tracemalloc.start()
    try:
        action()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@pytest.mark.usefixtures("frozen_heap")
@pytest.mark.parametrize("what", CHANGES)
def test_update_cost_is_independent_of_state_size(what: str) -> None:
    kind, mutate = CHANGES[what]
    lines = {}
    for size in (SMALL, LARGE):
        state, own = filled(kind, size).copy(), filled(kind, size).copy()
        deltas: list[Any] = []

        def change() -> None:
            deltas.append(mutate(state))  # noqa: B023 -- called in this iteration
            state.apply(deltas[0])  # noqa: B023
            own.publish(deltas[0], A.peer)  # noqa: B023
            own.settle(state, A.peer, deltas[0])  # noqa: B023

        lines[size] = count_lines(change)
        taken = measure_peak_bytes(lambda: state.apply(mutate(state)))  # noqa: B023
        # A full list or dict is reallocated occasionally, but not on every update.
        again = measure_peak_bytes(lambda: state.apply(mutate(state)))  # noqa: B023
        assert min(taken, again) < MAX_BYTES
    assert lines[LARGE] == lines[SMALL]


def test_malicious_dot_range_is_not_iterated() -> None:
    everything = {b"-" + A.peer + u64(1) + u64(2 * LARGE): u64(2**64 - 2)}
    state = filled(OrSet, SMALL).copy()
    assert count_lines(lambda: state.apply(OrSet.from_entries(everything, B.peer))) < 300
    assert len(state) == SMALL


def test_malicious_incarnation_range_is_not_iterated() -> None:
    everything = {b"*" + u64(2): u64(2**64 - 2)}
    state = filled(OrSet, SMALL).copy()
    assert count_lines(lambda: state.apply(OrSet.from_entries(everything, A.peer))) < 300
    assert len(state) == SMALL


@pytest.mark.slow
@pytest.mark.parametrize("what", ["dots", "incarnations"])
def test_entry_that_removes_everything_is_merged_in_batches(what: str) -> None:
    if what == "dots":
        state = filled(OrSet, LARGE).copy()
        everything = {b"-" + A.peer + u64(1) + u64(1): u64(2**64 - 2)}
    else:
        live = {b"+" + u64(n // 10) + u64(n + 1): text(n) for n in range(LARGE)}
        state = OrSet.from_entries(live, A.peer)
        everything = {b"*" + u64(0): u64(2**64 - 2)}
    delta, lines, parts = OrSet.from_entries(everything, A.peer), [], 0
    while state:
        part = state.part_of(delta, 100)
        lines.append(count_lines(lambda: state.apply(part)))  # noqa: B023 -- called immediately
        parts += 1
    assert part is delta
    assert LARGE // 100 <= parts < LARGE // 50
    assert max(lines) < 100 * 100


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "put"), [(OrSet, b"\x01k"), (OrMap, u64(1) + b"\x01kx")])
def test_key_with_many_dots_costs_no_more_than_others(kind: type[Lattice[Any]], put: bytes) -> None:
    def puts(first: int, count: int) -> Any:
        dots = range(first, first + count)
        return kind.from_entries({b"+" + u64(1) + u64(n): put for n in dots}, A.peer)

    lines = {}
    for size in (SMALL, LARGE):
        state = puts(1000, size)
        batches = puts(1, 100), puts(1000 + size, 100)
        lines[size] = count_lines(lambda: [state.apply(delta) for delta in batches])  # noqa: B023
        assert state == puts(1, 100).merge(puts(1000, size + 100))
    # A chunk of the sorted list may have to be split.
    assert lines[LARGE] < 1.1 * lines[SMALL]


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "put"), [(OrSet, b"\x01k"), (OrMap, u64(1) + b"\x01kx")])
def test_writer_with_many_dots_on_a_key_causes_bounded_removals(
    kind: type[Lattice[Any]], put: bytes
) -> None:
    live = {b"+" + u64(1) + u64(2 * n + 1): put for n in range(LARGE)}
    state: Any = kind.from_entries(live, A.peer)
    ours = kind()
    for _ in range(3 * MAX_DOTS_PER_WRITER):
        delta = state.add(B, "k") if kind is OrSet else state.put(B, "k", b"ours")
        state.apply(delta)
        ours.publish(delta, B.peer)
        assert kind is OrSet or state["k"] == b"ours"
        # The writer's own put is always replaced.
        assert sum(key[:1] == b"+" for key in ours.to_entries(B.peer)) == 1
    assert count_lines(lambda: state.apply(state.remove(B, "k"))) < 200 * MAX_DOTS_PER_WRITER
    assert "k" in state


@pytest.mark.slow
@pytest.mark.parametrize("kind", [OrSet, OrMap])
def test_put_on_a_key_with_many_fake_writers_has_bounded_cost(
    kind: type[OrSet | OrMap],
) -> None:
    def put(state: Any, writer: Origin) -> Any:
        return state.add(writer, "k") if kind is OrSet else state.put(writer, "k", b"value")

    state: Any = kind()
    for number in range(2 * MAX_DOTS_PER_REMOVAL):
        state.apply(put(kind(), Origin(PeerName(number.to_bytes(16, "big")), 1)))
    ours = kind()
    for _ in range(2):
        delta = put(state, B)
        state.apply(delta)
        ours.publish(delta, B.peer)
    entries = ours.to_entries(B.peer)
    assert sum(key[:1] == b"+" for key in entries) == 1
    assert len(entries) <= 2 * MAX_DOTS_PER_REMOVAL + 2
    # The next removal covers the remaining dots.
    state.apply(state.remove(B, "k"))
    assert "k" not in state


def test_removal_covers_all_puts_of_honest_peers() -> None:
    state = OrSet()
    for number in range(100):
        peer = PeerName(number.to_bytes(16, "big"))
        for start in range(MAX_DOTS_PER_WRITER):
            state.apply(OrSet().add(Origin(peer, start), "k"))
    state.apply(state.copy().remove(B, "k"))
    assert "k" not in state
