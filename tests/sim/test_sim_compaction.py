"""A peer's channel state is bounded by its live data, not by its number of restarts."""

from typing import Any

import pytest

from meshnet.core.gossip.channels.manager import (
    OpenChannel,
)
from meshnet.core.gossip.channels.open_channel import (
    COMPACTION_GROWTH_FACTOR,
    COMPACTION_MIN_ENTRIES,
)
from meshnet.crdt import Counter, Lattice, OrMap, OrSet
from support.channels import Member, fold_from_scratch, get_visible_state
from support.matrix import sample
from support.object_counts import count_reachable_objects
from support.samples import ALICE, BOB, CAROL, NETWORK_ID

STARTS = 1000
LATER = 1000.0


class Peer:
    """A gossip member with a disk, which opens one channel at every start."""

    def __init__(self, identity: Any, kind: type[Lattice[Any]]) -> None:
        self.identity, self.kind, self.starts = identity, kind, 0
        self.disk: list[bytes] = []
        self.start()

    def start(self) -> None:
        self.starts += 1
        self.member = Member(self.identity, durable=True, generation=self.starts)
        self.member.channels.load(self.disk, NETWORK_ID)
        self.member.process_events()
        self.opened: OpenChannel[Any] = self.member.channels.open("names", self.kind)

    def flush(self) -> None:
        """Flush all pending changes, and snapshot the result to the disk."""
        self.member.catch_up(LATER * self.starts)
        while self.member.channels.can_flush:
            self.member.flush()
        self.disk = self.member.channels.snapshot()

    def sync_from(self, other: Peer) -> None:
        fragment = other.member.gossip.replica.get(self.opened.id, other.identity.name)
        if fragment is not None:
            self.member.receive_fragment(self.opened.id, fragment)
            self.member.catch_up(LATER * self.starts)

    @property
    def size_bytes(self) -> int:
        return self.opened.tree.size_bytes


def write(peer: Peer, number: int) -> None:
    """Write one element that this incarnation removes, and one that another peer removes."""
    if peer.kind is Counter:
        peer.member.update(peer.opened, Counter.add, 1 if number % 2 else -2)
        return
    for key in ("own", "left"):
        if peer.kind is OrMap:
            peer.member.update(peer.opened, OrMap.put, key, b"%d" % number)
        else:
            peer.member.update(peer.opened, OrSet.add, key)
    peer.member.update(peer.opened, peer.kind.remove, "own")  # type: ignore[attr-defined]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "remover_restarts"), sample([(Counter, False), (OrMap, True), (OrSet, False)], 1)
)
def test_state_stays_bounded_over_1000_restarts(
    kind: type[Lattice[Any]], remover_restarts: bool
) -> None:
    writer, remover, follower = (Peer(identity, kind) for identity in (ALICE, BOB, CAROL))
    entries: list[int] = []
    object_counts: list[int] = []
    for number in range(1, STARTS + 1):
        write(writer, number)
        writer.flush()
        remover.sync_from(writer)
        if kind is not Counter:
            remover.member.update(remover.opened, kind.remove, "left")  # type: ignore[attr-defined]
        remover.flush()
        entries += (len(writer.opened.tree), len(remover.opened.tree))
        if number % 10 == 0:
            follower.sync_from(writer)
            follower.sync_from(remover)
            object_counts.append(count_reachable_objects(follower.opened.value))
        writer.start()
        writer.sync_from(remover)
        if remover_restarts:
            remover.start()
    replica = follower.member.gossip.replica
    assert get_visible_state(follower.opened.value) == (
        {"": -STARTS // 2} if kind is Counter else {}
    )
    assert follower.opened.value == fold_from_scratch(replica, writer.opened.id, kind)
    # The writer's entries accumulate until the next compaction, and so do the remover's.
    assert (
        max(entries)
        <= COMPACTION_GROWTH_FACTOR * (COMPACTION_MIN_ENTRIES + 2) + COMPACTION_MIN_ENTRIES
    )
    half = len(object_counts) // 2
    assert max(object_counts[half:]) <= 1.1 * max(object_counts[:half]), object_counts
