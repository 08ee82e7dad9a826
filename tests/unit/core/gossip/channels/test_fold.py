"""Tests of `Fold`: batched merging of fragments and detection of retractions."""

from typing import Any

import pytest

from meshnet.core.gossip.channels.fold import Fold
from meshnet.core.gossip.state.merkle import EMPTY, MerkleTree
from meshnet.crdt import Counter, ElementChange, Lattice, LwwMap, LwwRegister, Origin, OrMap, OrSet
from meshnet.ids import PeerName
from meshnet.wire.cursor import MalformedError
from support.samples import ALICE, BOB

A, B = ALICE.name, BOB.name


def build_tree(state: Lattice[Any], writer: PeerName = A) -> MerkleTree:
    return MerkleTree.from_entries(state.to_entries(writer).items())


def build_set(count: int, writer: PeerName = A) -> OrSet:
    value = OrSet()
    for number in range(count):
        value.apply(value.add(Origin(writer, 1), f"{writer.short} {number}"))
    return value


class Counted(OrSet):
    """A set that counts the entries that it merges."""

    merged = 0

    def join_entry(self, writer: PeerName, key: bytes, value: bytes | None) -> None:
        Counted.merged += 1
        super().join_entry(writer, key, value)


def test_batches_respect_the_limit_and_merge_all_entries() -> None:
    trees = {A: build_tree(build_set(250)), B: build_tree(build_set(130, B), B)}
    fold = Fold(Counted, trees, None)
    batches: list[int] = []
    changes: list[Any] = []
    while fold.is_behind:
        Counted.merged = 0
        changes += fold.catch_up(100)
        batches.append(Counted.merged)
    assert max(batches) == 100
    assert sum(batches) == 380
    assert {change.element for change in changes} == set(fold.value)
    assert len(fold.value) == 380
    assert fold.is_monotonic


def test_only_changed_entries_are_merged() -> None:
    state = build_set(1000)
    trees = {A: build_tree(state)}
    fold = Fold(Counted, trees, None)
    fold.catch_up(10_000)
    state.apply(state.add(Origin(A, 1), "one more"))
    trees[A] = build_tree(state)
    fold.mark_changed(A)
    Counted.merged = 0
    assert fold.catch_up(100) == [ElementChange("one more", True)]
    assert Counted.merged == 1


def test_removal_with_tombstone_is_monotonic() -> None:
    state = build_set(3)
    trees = {A: build_tree(state)}
    fold = Fold(OrSet, trees, None)
    fold.catch_up(100)
    state.apply(state.remove(Origin(A, 1), f"{A.short} 1"))
    trees[A] = build_tree(state)
    fold.mark_changed(A)
    assert fold.catch_up(100) == [ElementChange(f"{A.short} 1", False)]
    assert fold.is_monotonic
    assert fold.value == state


def build_two_versions(kind: type[Lattice[Any]]) -> tuple[MerkleTree, MerkleTree]:
    """Return a writer's entries before and after one more write."""
    origin = Origin(A, 1)
    value = kind()
    trees = []
    for number in range(2):
        if isinstance(value, LwwRegister):
            value.apply(value.put(origin, b"%d" % number))
        elif isinstance(value, LwwMap):
            value.apply(value.put(origin, "key", b"%d" % number))
        elif isinstance(value, OrMap):
            value.apply(value.put(origin, "other key", b"%d" % number))
        elif isinstance(value, OrSet):
            value.apply(value.add(origin, "element"))
        else:
            assert isinstance(value, Counter)
            value.apply(value.add(origin, 1))
        trees.append(build_tree(value))
    return trees[0], trees[1]


@pytest.mark.parametrize("kind", [LwwRegister, LwwMap, OrSet, OrMap, Counter])
def test_retraction_is_detected(kind: type[Lattice[Any]]) -> None:
    first, second = build_two_versions(kind)
    trees = {A: first}
    fold = Fold(kind, trees, None)
    for tree, is_monotonic in ((first, True), (second, True), (first, False)):
        trees[A] = tree
        fold.mark_changed(A)
        fold.catch_up(100)
        assert fold.is_monotonic is is_monotonic


def test_dot_deleted_without_tombstone_is_a_retraction() -> None:
    """A peer that joins later never sees the dot, so it must not stay removed here."""
    whole, part = build_tree(build_set(2)), build_tree(build_set(1))
    trees = {A: whole}
    fold = Fold(OrSet, trees, None)
    fold.catch_up(100)
    trees[A] = part
    fold.mark_changed(A)
    fold.catch_up(100)
    assert not fold.is_monotonic


def test_deleting_an_invalid_entry_triggers_recomputation() -> None:
    [(key, _)] = list(build_tree(build_set(1)))
    trees = {A: MerkleTree.from_entries([(key, b"\xff no element")])}
    reported: list[bytes] = []
    fold = Fold(OrSet, trees, lambda _writer, bad, _error: reported.append(bad))
    fold.catch_up(100)
    assert reported == [key]
    trees[A] = EMPTY
    fold.mark_changed(A)
    fold.catch_up(100)
    assert reported == [key], "the deletion must not be reported as an invalid entry"
    assert not fold.is_monotonic


def test_invalid_entries_are_reported_with_writer_and_do_not_hide_valid_ones() -> None:
    good = build_set(5, B)
    reported: list[tuple[PeerName, bytes]] = []

    def bad(writer: PeerName, key: bytes, error: MalformedError) -> None:
        reported.append((writer, key))

    trees = {
        A: MerkleTree.from_entries([(b"?", b"")]),
        B: build_tree(good, B).updated([(b"!", b"")]),
    }
    fold = Fold(OrSet, trees, bad)
    while fold.is_behind:
        fold.catch_up(2)
    assert sorted(reported) == sorted([(A, b"?"), (B, b"!")])
    assert fold.value == good


def test_write_before_catch_up_does_not_skip_unmerged_entries() -> None:
    state = build_set(50)
    before = build_tree(state)
    trees = {A: before}
    fold = Fold(OrSet, trees, None)
    fold.catch_up(10)
    delta = state.add(Origin(A, 1), "inline")
    state.apply(delta)
    trees[A] = build_tree(state)
    assert fold.write(A, delta, before, trees[A]) == [ElementChange("inline", True)]
    assert fold.is_behind
    fold.catch_up(1000)
    assert fold.value == state


def test_write_on_merged_state_needs_no_further_work() -> None:
    fold = Fold(OrSet, {}, None)
    state = build_set(1)
    fold.write(A, state, EMPTY, build_tree(state))
    assert not fold.is_behind
    assert fold.value == state
