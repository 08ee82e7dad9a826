"""Tests that a state rollback neither resurrects nor loses CRDT updates, despite retirement.

One peer writes and restarts repeatedly, sometimes from a backup of its disk. A second peer
replicates it and removes some elements. After a rollback, the first peer starts up to `RETAINED`
times before the two synchronise.
"""

import copy
from unittest.mock import patch

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, precondition, rule

from meshnet.crdt import Counter, Origin, OrSet, incarnations
from meshnet.ids import PeerName

pytestmark = pytest.mark.slow

RETAINED = 2
WRITER, OBSERVER = PeerName(b"h" * 16), PeerName(b"t" * 16)


class Peer:
    """One peer's own fragments and its merged values."""

    def __init__(self, name: PeerName) -> None:
        self.name = name
        self.own_set, self.own_count = OrSet(), Counter()
        self.set, self.count = OrSet(), Counter()

    def publish(self, elements: OrSet, count: Counter) -> None:
        self.own_set.publish(elements, self.name)
        self.own_count.publish(count, self.name)
        self.set.apply(elements)
        self.count.apply(count)

    def merge(self, other: Peer) -> None:
        """Merge ``other``'s fragments from their serialised entries, as a newly joined peer
        would."""
        for mine, theirs in ((self.set, other.own_set), (self.count, other.own_count)):
            entries = theirs.to_entries(other.name)
            mine.apply(type(theirs).from_entries(entries, other.name))  # type: ignore[arg-type]
        self.own_set.settle(self.set, self.name, self.own_set)


class RollbackMachine(RuleBasedStateMachine):
    """Checks against a model that is a set of strings, each added once, and an integer."""

    def __init__(self) -> None:
        super().__init__()
        self.retention_patch = patch.object(incarnations, "RETAINED_INCARNATIONS", RETAINED)
        self.retention_patch.start()
        self.writer, self.observer = Peer(WRITER), Peer(OBSERVER)
        self.replicated = Peer(WRITER)
        """The writer's latest fragments that the observer holds."""
        self.backup = copy.deepcopy(self.writer)
        self.starts = 1
        self.unsynced_starts = self.backup_unsynced_starts = 0
        """The number of starts since the last unsynchronised rollback, including the current
        one."""
        self.added = 0
        self.live: set[str] = set()
        self.total = 0

    @property
    def origin(self) -> Origin:
        return Origin(WRITER, self.starts)

    @rule()
    def add(self) -> None:
        self.added += 1
        element = f"{self.added}"
        self.live.add(element)
        self.writer.publish(self.writer.set.add(self.origin, element), Counter())

    @rule(amount=st.integers(-3, 3))
    def increment(self, amount: int) -> None:
        self.total += amount
        self.writer.publish(OrSet(), self.writer.count.add(self.origin, amount))

    @rule(data=st.data(), where=st.booleans())
    def remove(self, data: st.DataObject, where: bool) -> None:
        peer = self.writer if where else self.observer
        if peer.set:
            element = data.draw(st.sampled_from(sorted(peer.set)))
            self.live.discard(element)
            peer.publish(peer.set.remove(self.origin, element), Counter())

    @rule()
    def retire(self) -> None:
        before = set(self.writer.set), self.writer.count.value
        elements, count = self.writer.set.retire(self.origin), self.writer.count.retire(self.origin)
        self.writer.publish(elements, count)
        assert (set(self.writer.set), self.writer.count.value) == before

    @rule()
    def sync(self) -> None:
        # Mirrors how `OpenChannel` recovers the local peer's fragments from the mesh.
        self.writer.own_set.apply(self.replicated.own_set)
        self.writer.own_count.apply(self.replicated.own_count)
        self.writer.merge(self.writer)
        self.writer.merge(self.observer)
        self.replicated = copy.deepcopy(self.writer)
        self.observer.merge(self.replicated)
        self.unsynced_starts = 0

    @rule()
    def back_up(self) -> None:
        self.backup, self.backup_unsynced_starts = copy.deepcopy(self.writer), self.unsynced_starts

    @precondition(lambda self: self.unsynced_starts < RETAINED)
    @rule()
    def start(self) -> None:
        self.starts += 1
        self.unsynced_starts += self.unsynced_starts > 0

    @precondition(lambda self: self.backup_unsynced_starts < RETAINED)
    @rule()
    def roll_back(self) -> None:
        # Synchronise first, because a rollback loses updates that were never replicated.
        self.sync()
        self.writer = copy.deepcopy(self.backup)
        self.starts += 1
        self.unsynced_starts = self.backup_unsynced_starts + 1

    def teardown(self) -> None:
        try:
            for _ in range(2):
                self.sync()
            for peer in (self.writer, self.observer):
                assert set(peer.set) == self.live
                assert peer.count.value == self.total
            assert self.writer.set == self.observer.set
        finally:
            self.retention_patch.stop()


TestRollbackMachine = RollbackMachine.TestCase
