"""Tests of `Replica`: storage, index digests and limits."""

import pytest

from meshnet.core.gossip.state import replica as replica_module
from meshnet.core.gossip.state.codec import parse_index_entry
from meshnet.core.gossip.state.fragments import Fragment, sign_fragment
from meshnet.core.gossip.state.merkle import EMPTY, EMPTY_DIGEST, MerkleTree
from meshnet.core.gossip.state.replica import Replica
from meshnet.ids import ChannelId
from meshnet.wire.identity import Identity
from support.samples import ALICE, BOB, CAROL, NETWORK_ID

ONE, TWO = ChannelId("one", "opaque"), ChannelId("two", "opaque")


def fragment(
    who: Identity = ALICE, size: int = 10, *, sequence: int = 1, channel: ChannelId = ONE
) -> Fragment:
    """Build a fragment whose accounted size is ``size`` bytes."""
    tree = MerkleTree.from_entries([(b"k", bytes(size - 65))]) if size >= 65 else EMPTY
    return sign_fragment(who, NETWORK_ID, channel, tree, incarnation=1, sequence=sequence)


def test_replica_stores_one_fragment_per_writer_and_channel() -> None:
    replica = Replica()
    first, second = fragment(size=70), fragment(sequence=2, size=100)
    other = fragment(channel=TWO)
    assert replica.get(ONE, ALICE.name) is None
    assert replica.put(ONE, first) is EMPTY
    assert replica.put(ONE, second) is first.tree
    assert replica.put(TWO, other) is EMPTY
    assert replica.get(ONE, ALICE.name) is second
    assert replica.channel(TWO) == {ALICE.name: other}
    assert replica.channels() == [ONE, TWO]
    assert dict(replica) == {(ONE, ALICE.name): second, (TWO, ALICE.name): other}
    assert (replica.fragments, replica.size_bytes) == (2, 100)


def test_removed_fragment_is_no_longer_counted_or_indexed() -> None:
    replica = Replica()
    replica.put(ONE, fragment(size=100))
    before = replica.index.digest
    replica.put(ONE, fragment(BOB, size=200))
    replica.put(TWO, fragment(BOB, channel=TWO))
    assert replica.index.digest != before
    replica.remove(ONE, BOB.name)
    replica.remove(TWO, BOB.name)
    replica.remove(TWO, BOB.name)
    assert replica.channels() == [ONE]
    assert (replica.fragments, replica.size_bytes) == (1, 100)
    assert replica.index.digest == before


def test_fragment_removed_before_indexing_is_not_in_the_index() -> None:
    replica = Replica()
    replica.put(ONE, fragment())
    replica.remove(ONE, ALICE.name)
    assert replica.index.digest == EMPTY_DIGEST


def test_index_contains_the_newest_head_of_each_fragment() -> None:
    replica = Replica()
    for number in (1, 2):
        for who in (ALICE, BOB):
            replica.put(ONE, fragment(who, sequence=number))
        replica.put(TWO, fragment(BOB, sequence=number, channel=TWO))
    found = {
        (channel, head.writer): head.sequence
        for channel, head in map(parse_index_entry, replica.index)
    }
    assert found == {(ONE, ALICE.name): 2, (ONE, BOB.name): 2, (TWO, BOB.name): 2}


def test_digests_are_independent_of_insertion_order() -> None:
    fragments = [fragment(who, sequence=n) for who in (ALICE, BOB) for n in (1, 2)]
    digests = set()
    for order in (fragments, [fragments[0], fragments[2], fragments[1], fragments[3]]):
        replica = Replica()
        for each in order:
            replica.put(ONE, each)
        digests.add((replica.index.digest, replica.digest(ONE)))
    assert len(digests) == 1


def test_channel_digest_depends_only_on_that_channel() -> None:
    replica = Replica()
    assert replica.digest(ONE) == EMPTY_DIGEST
    replica.put(ONE, fragment())
    before = replica.digest(ONE)
    replica.put(TWO, fragment(channel=TWO))
    assert replica.digest(ONE) == before
    replica.put(ONE, fragment(BOB))
    assert replica.digest(ONE) != before


# Limits.


def test_number_of_fragments_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replica_module, "MAX_FRAGMENTS", 2)
    replica = Replica()
    for who in (ALICE, BOB):
        assert replica.has_capacity_for(ONE, fragment(who).head)
        assert not replica.has_capacity_for(ONE, fragment(who).head, pending=2)
        replica.put(ONE, fragment(who))
    assert not replica.has_capacity_for(ONE, fragment(CAROL).head)
    assert replica.has_capacity_for(ONE, fragment(ALICE, sequence=2).head), "a replacement fits"
    replica.remove(ONE, BOB.name)
    assert replica.has_capacity_for(ONE, fragment(CAROL).head)


def test_system_channels_have_separate_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    size_bytes = fragment().head.size_bytes
    for name in ("MAX_FRAGMENTS", "MAX_SYSTEM_FRAGMENTS"):
        monkeypatch.setattr(replica_module, name, 1)
    monkeypatch.setattr(replica_module, "MAX_TOTAL_BYTES", size_bytes)
    replica = Replica(system_channels=(TWO,))
    replica.put(ONE, fragment())
    assert not replica.has_capacity_for(ONE, fragment(BOB).head)
    assert replica.has_capacity_for(TWO, fragment(channel=TWO).head, pending_bytes=10 * size_bytes)
    replica.put(TWO, fragment(channel=TWO))
    assert not replica.has_capacity_for(TWO, fragment(BOB, channel=TWO).head)
    # Fetches in progress are limited too.
    assert replica.get_free_bytes(TWO, 1 << 40) < 0
    monkeypatch.setattr(replica_module, "MAX_SYSTEM_FRAGMENT_BYTES", size_bytes - 1)
    assert not replica.has_capacity_for(TWO, fragment(ALICE, sequence=2, channel=TWO).head)


def test_fragment_limit_spans_the_channels(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replica_module, "MAX_FRAGMENTS", 1)
    replica = Replica()
    replica.put(ONE, fragment())
    assert not replica.has_capacity_for(TWO, fragment(channel=TWO).head)
    replica.remove(ONE, ALICE.name)
    assert replica.has_capacity_for(TWO, fragment(channel=TWO).head)


def test_total_size_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replica_module, "MAX_TOTAL_BYTES", 300)
    replica = Replica()
    replica.put(ONE, fragment(ALICE, 200))
    assert replica.has_capacity_for(ONE, fragment(BOB, 100).head)
    assert not replica.has_capacity_for(ONE, fragment(BOB, 101).head)
    assert not replica.has_capacity_for(ONE, fragment(BOB, 100).head, pending_bytes=1)
    assert replica.has_capacity_for(ONE, fragment(ALICE, 300, sequence=2).head), (
        "a replacement fits"
    )
    assert not replica.has_capacity_for(ONE, fragment(ALICE, 301, sequence=2).head)


def test_shrinking_fragment_is_always_accepted(monkeypatch: pytest.MonkeyPatch) -> None:
    replica = Replica()
    replica.put(ONE, fragment(ALICE, 200))
    monkeypatch.setattr(replica_module, "MAX_TOTAL_BYTES", 100)
    assert replica.has_capacity_for(ONE, fragment(ALICE, 199, sequence=2).head)
