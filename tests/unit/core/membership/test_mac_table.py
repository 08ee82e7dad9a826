"""Incremental reading of other peers' MAC lists while they keep changing."""

from meshnet.core.gossip.state.merkle import EMPTY, MerkleTree
from meshnet.core.membership.mac_table import MAX_MACS_PER_PEER, MacLists
from meshnet.core.switch.mac_owners import MacOwners, pack_moves
from meshnet.ids import PeerName
from meshnet.wire.cursor import MalformedError
from support.samples import ALICE, BOB, mac

BATCH = 500


def macs(count: int, first: int = 0) -> MerkleTree:
    return MerkleTree.from_entries(
        (mac(number), pack_moves(0)) for number in range(first, first + count)
    )


def lists() -> tuple[MacOwners, MacLists, list[PeerName]]:
    owners, malformed = MacOwners(), list[PeerName]()

    def on_malformed(writer: PeerName, _mac: bytes, _error: MalformedError) -> None:
        malformed.append(writer)

    others = MacLists(owners, on_malformed)
    others.update_reachable(frozenset((ALICE.name, BOB.name)))
    return owners, others, malformed


def read_all(others: MacLists) -> int:
    """Read until no backlog remains; return the number of entries processed."""
    read = 0
    while others.is_behind:
        batch = len(others.catch_up(BATCH))
        assert batch <= BATCH
        read += batch
    return read


def test_churning_list_builds_no_backlog() -> None:
    owners, others, _ = lists()
    longest = macs(MAX_MACS_PER_PEER)
    oversized = longest.updated([(mac(MAX_MACS_PER_PEER), pack_moves(0))])
    for _ in range(100):
        others.changed(ALICE.name, longest)
        others.catch_up(BATCH)
        others.changed(ALICE.name, oversized)
    # The read in progress finishes, and then the newest list is read.
    assert read_all(others) <= 2 * MAX_MACS_PER_PEER
    assert not owners
    others.changed(ALICE.name, longest)
    read_all(others)
    assert len(owners) == MAX_MACS_PER_PEER


def test_reachability_can_change_while_lists_are_read() -> None:
    owners, others, _ = lists()
    others.changed(ALICE.name, macs(2 * BATCH))
    others.changed(BOB.name, macs(2 * BATCH, BATCH))
    others.catch_up(BATCH)
    others.update_reachable(frozenset((BOB.name,)))
    read_all(others)
    assert set(owners.values()) == {BOB.name}
    assert len(owners) == 2 * BATCH
    others.update_reachable(frozenset((ALICE.name,)))
    read_all(others)
    assert owners == dict.fromkeys((mac(number) for number in range(2 * BATCH)), ALICE.name)


def test_churning_list_does_not_starve_removal_of_unreachable_peers() -> None:
    owners, others, _ = lists()
    others.changed(BOB.name, macs(10))
    read_all(others)
    others.update_reachable(frozenset((ALICE.name,)))
    for turn in range(10):
        others.changed(ALICE.name, macs(BATCH + 100, 1000 * (1 + turn % 2)))
        others.catch_up(BATCH)
    assert mac(0) not in owners


def test_malformed_entries_are_reported_and_the_rest_applied() -> None:
    owners, others, malformed = lists()
    others.changed(ALICE.name, macs(1).updated([(b"\xff" * 6, pack_moves(0)), (mac(7), b"")]))
    read_all(others)
    assert malformed == [ALICE.name, ALICE.name]
    assert list(owners) == [mac(0)]
    others.changed(ALICE.name, EMPTY)
    read_all(others)
    assert not owners
