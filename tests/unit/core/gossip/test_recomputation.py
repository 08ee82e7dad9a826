"""Tests of value recomputation, which runs in batches and takes effect atomically."""

import random
from typing import Any

import pytest

from meshnet.core.gossip.channels import manager as channels_module
from meshnet.core.gossip.channels import open_channel
from meshnet.core.gossip.channels.open_channel import REFOLD_INTERVAL_S, OpenChannel
from meshnet.core.gossip.state.merkle import MerkleTree
from meshnet.crdt import Counter, Lattice, LwwMap, LwwRegister, Origin, OrMap, OrSet
from meshnet.errors import StateError
from meshnet.events import ChannelReady
from support.channels import (
    ALL_TYPES,
    Member,
    build_signed_fragment,
    fold_from_scratch,
    get_visible_state,
    replay,
)
from support.line_counter import count_lines
from support.matrix import deep_only
from support.samples import ALICE, BOB, CAROL, NETWORK_ID

LATER = 1000.0
FULL = "cannot write: No space left on device"


def build_delta(value: Lattice[Any], origin: Origin, key: str, text: bytes, remove: bool) -> Any:
    if isinstance(value, LwwRegister):
        return value.put(origin, None if remove else text)
    if isinstance(value, Counter):
        return value.add(origin, -1 if remove else len(text))
    if isinstance(value, OrSet):
        return value.remove(origin, key) if remove else value.add(origin, key)
    assert isinstance(value, LwwMap | OrMap)
    return value.remove(origin, key) if remove else value.put(origin, key, text)


def build_tree(kind: type[Lattice[Any]], origin: Origin, keys: range, text: bytes) -> MerkleTree:
    value = kind()
    for key in keys:
        value.apply(build_delta(value, origin, f"{key}", text, remove=False))
    return MerkleTree.from_entries(value.to_entries(origin.peer).items())


def build_reader(
    kind: type[Lattice[Any]], size: int
) -> tuple[Member, OpenChannel[Any], MerkleTree]:
    """Return a member that has merged ``size`` elements of Bob's, its channel and Bob's entries."""
    member = Member()
    opened = member.channels.open("names", kind)
    tree = build_tree(kind, Origin(BOB.name, 1), range(size), b"x")
    member.receive_fragment(opened.id, build_signed_fragment(BOB, opened.id, tree))
    member.catch_up()
    return member, opened, tree


def measure_max_lines_per_call(member: Member, opened: OpenChannel[Any]) -> int:
    """Run `work` to completion and return the most lines that one call executed."""
    peak = 0
    for now in LATER, LATER + REFOLD_INTERVAL_S:  # A retraction awaits the second recomputation.
        while (at := member.channels.next_work_at(now)) is not None and at <= now:
            peak = max(peak, count_lines(member.channels.work, now))
    return peak


@pytest.mark.slow
@deep_only(cases=["OrMap-one retracted", "OrSet-all replaced", "LwwMap-one retracted"])
@pytest.mark.parametrize("all_gone", [False, True], ids=["one retracted", "all replaced"])
@pytest.mark.parametrize("kind", [LwwMap, OrSet, OrMap])
def test_large_value_is_recomputed_in_batches(kind: type[Lattice[Any]], all_gone: bool) -> None:
    peak = {}
    for size in (500, 5000):
        member, opened, tree = build_reader(kind, size)
        if all_gone:
            tree = build_tree(kind, Origin(BOB.name, 2), range(size // 2, size + size // 2), b"y")
        else:
            tree = tree.updated([(next(iter(tree))[0], None)])
        member.receive_fragment(opened.id, build_signed_fragment(BOB, opened.id, tree, 2))
        while opened.refold is None:
            member.channels.work(LATER)
        member.process_events()
        view, reported = get_visible_state(opened.value), len(member.changes)
        peak[size] = measure_max_lines_per_call(member, opened)
        member.process_events()
        for change in member.changes[reported:]:
            replay(view, change)
        assert view == get_visible_state(opened.value)
        assert opened.value == fold_from_scratch(member.gossip.replica, opened.id, kind)
    assert peak[5000] < 1.5 * peak[500]


@pytest.mark.slow
@pytest.mark.parametrize("kind", [OrSet, OrMap])
def test_bulk_removal_is_merged_in_batches(kind: type[Lattice[Any]]) -> None:
    peak = {}
    for size in (500, 5000):
        member, opened, tree = build_reader(kind, size)
        run = b"-" + BOB.name + (1).to_bytes(8, "big") + (1).to_bytes(8, "big")
        tree = MerkleTree.from_entries([(run, size.to_bytes(8, "big"))])
        member.receive_fragment(opened.id, build_signed_fragment(BOB, opened.id, tree, 2))
        peak[size] = measure_max_lines_per_call(member, opened)
        assert get_visible_state(opened.value) == {}
        assert opened.value == fold_from_scratch(member.gossip.replica, opened.id, kind)
    assert peak[5000] < 1.5 * peak[500]


@pytest.mark.slow
@deep_only(cases=["OrSet"])
@pytest.mark.parametrize("kind", [LwwMap, OrSet])
def test_lost_local_entries_are_recovered_in_batches(
    kind: type[Lattice[Any]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(channels_module, "OPEN_ENTRIES", 100)
    peak = {}
    for size in (500, 5000):
        member = Member(durable=True, generation=3)
        opened = member.channels.open("names", kind)
        member.update(opened, build_delta, "here", b"x", remove=False)
        records = member.flush()
        tree = build_tree(kind, Origin(ALICE.name, 2), range(size), b"x")
        fragment = build_signed_fragment(ALICE, opened.id, tree, 2**50)
        member.gossip._signer.advance_sequence(opened.id, fragment.head.sequence)
        member.channels.recover(opened.id, fragment)
        with pytest.raises(StateError, match="loading"):
            member.update(opened, build_delta, "now", b"x", remove=False)
        assert not member.channels.can_flush, "a partial recovery must not be published"
        assert member.channels.is_recovering(opened.id, fragment), "a resend is not key reuse"
        member.events.clear()
        peak[size] = measure_max_lines_per_call(member, opened)
        member.process_events()
        assert member.get_events(ChannelReady) == [ChannelReady(opened.id)]
        member.update(opened, build_delta, "now", b"x", remove=False)
        records += member.flush()
        assert not member.channels.is_recovering(opened.id, fragment)
        assert len(get_visible_state(opened.value)) == size + 2
        assert opened.value == fold_from_scratch(member.gossip.replica, opened.id, kind)
        again = Member(durable=True, generation=4)
        again.channels.load(records, NETWORK_ID)
        assert fold_from_scratch(again.gossip.replica, opened.id, kind) == opened.value
    assert peak[5000] < 1.5 * peak[500]


class Churn:
    """A random workload of retractions and local and remote writes."""

    def __init__(self, kind: type[Lattice[Any]], seed: int) -> None:
        self.rng = random.Random(seed)
        self.kind = kind
        self.member = Member(durable=True)
        self.opened = self.member.channels.open("names", kind)
        self.view = get_visible_state(self.opened.value)
        self.reported = 0
        self.sequence = 0
        self.carols = kind()

    def watch(self) -> None:
        self.member.process_events()
        changes = self.member.changes
        for change in changes[self.reported :]:
            replay(self.view, change)
        self.reported = len(changes)
        assert self.view == get_visible_state(self.opened.value), (
            "the reported changes must match the value"
        )

    def receive(self, who: Any, tree: MerkleTree) -> None:
        self.sequence += 1
        self.member.receive_fragment(
            self.opened.id, build_signed_fragment(who, self.opened.id, tree, self.sequence)
        )

    def step(self, now: float) -> None:
        rng, member = self.rng, self.member
        key, text, remove = f"{rng.randrange(12)}", rng.randbytes(1), rng.random() < 0.4
        act = rng.random()
        if act < 0.7:
            member.channels.work(now)
        elif act < 0.85:
            origin = member.channels.origin
            delta = build_delta(self.opened.value, origin, key, text, remove)
            try:
                member.channels.update(self.opened, delta)
            except StateError:
                assert self.opened.is_undoing or self.opened.is_taking_up
        elif act < 0.93:
            who = Origin(CAROL.name, 1)
            self.carols.apply(build_delta(self.carols, who, key, text, remove))
            self.receive(CAROL, MerkleTree.from_entries(self.carols.to_entries(CAROL.name).items()))
        elif act < 0.97:
            first = rng.randrange(10)
            keys = range(first, rng.randrange(first, 12))
            who = Origin(BOB.name, rng.randrange(3))
            self.receive(BOB, build_tree(self.kind, who, keys, text))
        elif act < 0.98:
            lost = build_tree(self.kind, Origin(ALICE.name, 2), range(3), text)
            fragment = build_signed_fragment(ALICE, self.opened.id, lost, 2**50 + self.sequence)
            member.gossip._signer.advance_sequence(self.opened.id, fragment.head.sequence)
            member.channels.recover(self.opened.id, fragment)
        else:
            member.flush(write_error=FULL if rng.random() < 0.5 else "")
        self.watch()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ALL_TYPES)
def test_writes_during_recomputation_are_visible_and_reported_once(
    kind: type[Lattice[Any]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(channels_module, "BATCH_ENTRIES", 1)
    monkeypatch.setattr(channels_module, "OPEN_ENTRIES", 1)
    monkeypatch.setattr(open_channel, "KEYS_PER_ENTRY", 1)
    recomputations = while_comparing = 0
    for seed in range(20):
        run = Churn(kind, seed)
        for number in range(300):
            fold, diff = run.opened.fold, run.opened._diff
            run.step(float(number))
            recomputations += run.opened.fold is not fold
            while_comparing += diff is not None and run.opened._diff is diff
        run.member.catch_up(now=LATER)
        run.member.flush()  # After a failed write, other peers' state is written first.
        run.member.flush()
        run.member.catch_up(now=2 * LATER)
        run.watch()
        assert run.opened.value == fold_from_scratch(run.member.gossip.replica, run.opened.id, kind)
    assert recomputations > 40
    assert while_comparing > 100 or kind in (LwwRegister, Counter)


@pytest.mark.slow
def test_continuously_retracting_writer_does_not_grow_the_value(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(open_channel, "REFOLD_INTERVAL_S", 1.0)
    member = Member()
    opened = member.channels.open("names", LwwMap)
    peak = 0
    others: set[str] = set()
    for turn in range(1, 201):
        # Each step adds more entries than one call of `work` merges.
        keys = range(200 * turn, 200 * turn + 150)
        tree = build_tree(LwwMap, Origin(BOB.name, turn), keys, b"x")
        member.receive_fragment(opened.id, build_signed_fragment(BOB, opened.id, tree, turn))
        if turn % 40 == 0:
            tree = build_tree(LwwMap, Origin(CAROL.name, 1), range(turn // 40), b"x")
            member.receive_fragment(opened.id, build_signed_fragment(CAROL, opened.id, tree, turn))
        member.channels.work(turn / 20)
        member.process_events()
        peak = max(peak, len(get_visible_state(opened.value)))
        visible = {f"{key}" for key in range(turn // 40)} & get_visible_state(opened.value).keys()
        assert visible >= others, "other writers' entries must stay visible"
        others = visible
    assert len(others) == 4
    assert peak < 5000
    for now in (LATER, 2 * LATER):
        member.catch_up(now)
    assert opened.value == fold_from_scratch(member.gossip.replica, opened.id, LwwMap)


def test_replaced_value_is_not_modified_afterwards() -> None:
    member = Member()
    opened = member.channels.open("names", OrMap)
    who = Origin(BOB.name, 1)
    trees = [build_tree(OrMap, who, range(count), b"x") for count in (3000, 1)]
    member.receive_fragment(opened.id, build_signed_fragment(BOB, opened.id, trees[0]))
    member.catch_up()
    old_value = opened.value
    member.receive_fragment(opened.id, build_signed_fragment(BOB, opened.id, trees[1], 2))
    member.catch_up()  # The first recomputation only finds the retraction.
    while opened.value is old_value:
        member.channels.work(LATER)
        member.process_events()
    before = old_value.copy()
    member.catch_up(now=LATER)
    assert old_value == before
    assert member.channels.next_work_at(LATER) is None
    assert len(opened.value) == 1
