"""Tests of the limits of `SupersededFragments`, which a member could fill by restarting."""

import pytest

from meshnet.core.gossip.state import replica
from meshnet.core.gossip.state.merkle import MerkleTree
from meshnet.core.gossip.state.replica import SupersededFragments
from meshnet.ids import ChannelId
from support.channels import build_signed_fragment
from support.samples import ALICE, identity

CHANNEL = ChannelId("one", "or-set")


def test_latest_fragment_of_each_writer_is_stored() -> None:
    store = SupersededFragments()
    for sequence in (1, 2):
        tree = MerkleTree.from_entries([(b"key", b"%d" % sequence)])
        fragment = build_signed_fragment(ALICE, CHANNEL, tree, sequence)
        store.add((CHANNEL, ALICE.name), fragment)
        assert store.get((CHANNEL, ALICE.name)) is fragment
    assert len(store) == 1


@pytest.mark.parametrize(("number", "size_bytes"), [(3, 10**9), (10**9, 3 * 100)])
def test_oldest_fragments_are_evicted_at_the_count_or_size_limit(
    monkeypatch: pytest.MonkeyPatch, number: int, size_bytes: int
) -> None:
    monkeypatch.setattr(replica, "MAX_SUPERSEDED", number)
    monkeypatch.setattr(replica, "MAX_SUPERSEDED_BYTES", size_bytes)
    store, writers = SupersededFragments(), [identity(n) for n in range(50, 60)]
    for who in writers:
        tree = MerkleTree.from_entries([(b"key", bytes(100 - 64 - 3))])
        assert tree.size_bytes == 100
        store.add((CHANNEL, who.name), build_signed_fragment(who, CHANNEL, tree, 1))
    assert [store.get((CHANNEL, who.name)) is not None for who in writers] == [False] * 7 + [
        True
    ] * 3


def test_fragment_above_the_total_limit_is_not_stored(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replica, "MAX_SUPERSEDED_BYTES", 10)
    store = SupersededFragments()
    store.add(
        (CHANNEL, ALICE.name),
        build_signed_fragment(ALICE, CHANNEL, MerkleTree.from_entries([(b"k", b"")]), 1),
    )
    assert len(store) == 0
