"""Tests of `ReplicaPersister`: journal records restore the fragments, also after failed writes."""

import random

import pytest

from meshnet.core.gossip.channels import persistence
from meshnet.core.gossip.channels.persistence import ReplicaPersister
from meshnet.core.gossip.state.fragments import MAX_FRAGMENT_BYTES, MAX_KEY_BYTES, Fragment
from meshnet.core.gossip.state.merkle import EMPTY, ENTRY_BYTES, MerkleTree
from meshnet.errors import StateError
from meshnet.ids import ChannelId, network_id
from meshnet.ports import MAX_JOURNAL_RECORD_BYTES
from support.channels import build_signed_fragment
from support.samples import ALICE, BOB, CAROL, NETWORK_ID

ONE, TWO = ChannelId("one", "or-set"), ChannelId("two", "or-set")
Versions = dict[tuple[ChannelId, object], Fragment]


def loaded(records: list[bytes], network: bytes = NETWORK_ID) -> list[tuple[ChannelId, Fragment]]:
    return list(ReplicaPersister().load(records, network, CAROL.name))


def same(fragment: Fragment, other: Fragment) -> bool:
    return (fragment.head, dict(fragment.tree)) == (other.head, dict(other.tree))


def test_replaying_records_restores_the_newest_versions() -> None:
    rng = random.Random(1)
    persister, records = ReplicaPersister(), []
    newest: Versions = {}
    for sequence in range(1, 60):
        who, channel = rng.choice((ALICE, BOB)), rng.choice((ONE, TWO))
        known = newest.get((channel, who.name))
        change = (b"key %d" % rng.randrange(9), rng.choice((None, rng.randbytes(9))))
        tree = (known.tree if known is not None else EMPTY).updated([change])
        newest[channel, who.name] = build_signed_fragment(who, channel, tree, sequence)
        records += persister.build_records(channel, newest[channel, who.name])
        persister.commit()
    for found in (loaded(records), loaded(persister.snapshot())):
        assert len(found) == len(newest) == 4
        for channel, fragment in found:
            assert same(fragment, newest[channel, fragment.head.writer])


def test_record_size_is_proportional_to_the_change() -> None:
    persister = ReplicaPersister()
    tree = MerkleTree.from_entries((b"key %d" % number, bytes(20)) for number in range(5000))
    [whole] = persister.build_records(ONE, build_signed_fragment(ALICE, ONE, tree))
    changed = build_signed_fragment(ALICE, ONE, tree.updated([(b"key 7", b"new")]), 2)
    assert len(persister.build_records(ONE, changed)[0]) < 400 < len(whole)


def test_record_after_failed_write_builds_on_the_persisted_version() -> None:
    persister = ReplicaPersister()
    first, second, third = (
        build_signed_fragment(ALICE, ONE, {b"n": b"%d" % number}, number) for number in (1, 2, 3)
    )
    records = persister.build_records(ONE, first)
    persister.commit()
    persister.build_records(ONE, second)
    persister.build_records(ONE, third)
    persister.build_records(TWO, build_signed_fragment(ALICE, TWO, {}, 4))
    persister.undo()
    assert persister.get(TWO, ALICE.name) is None
    assert persister.get(ONE, ALICE.name) is first
    records += persister.build_records(ONE, third)
    [(_, found)] = loaded(records)
    assert same(found, third)


def test_replacing_a_large_fragment_fits_in_one_journal_record(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The delta would exceed the record limit, which a remote writer must not be able to cause."""
    assert MAX_FRAGMENT_BYTES <= MAX_JOURNAL_RECORD_BYTES
    # Reproduce the case at a smaller scale.
    scale_bytes = 256 * 1024
    monkeypatch.setattr(persistence, "MAX_JOURNAL_RECORD_BYTES", scale_bytes)
    persister = ReplicaPersister()
    count = scale_bytes // (ENTRY_BYTES + MAX_KEY_BYTES)
    records = []
    for sequence in (1, 2):
        filler = bytes((sequence,)) * (MAX_KEY_BYTES - 8)
        tree = MerkleTree.from_entries(
            (number.to_bytes(8, "big") + filler, b"") for number in range(count)
        )
        fragment = build_signed_fragment(BOB, ONE, tree, sequence)
        records += persister.build_records(ONE, fragment)
    assert max(map(len, records)) <= scale_bytes
    [(_, found)] = loaded(records)
    assert found.head == fragment.head


def test_remote_fragments_of_another_network_are_skipped() -> None:
    records = ReplicaPersister().build_records(
        ONE, build_signed_fragment(ALICE, ONE, {b"key": b""})
    )
    persister = ReplicaPersister()
    assert list(persister.load(records, network_id("another"), BOB.name)) == []
    assert persister.snapshot() == []


def test_local_fragment_of_another_network_is_an_error() -> None:
    records = ReplicaPersister().build_records(
        ONE, build_signed_fragment(ALICE, ONE, {b"key": b""})
    )
    with pytest.raises(StateError, match=r"'one'.*--state-dir"):
        list(ReplicaPersister().load(records, network_id("another"), ALICE.name))


def test_invalid_records_raise_a_one_line_error() -> None:
    persister = ReplicaPersister()
    persister.build_records(ONE, build_signed_fragment(ALICE, ONE, {b"key": b"1"}))
    [later] = persister.build_records(
        ONE, build_signed_fragment(ALICE, ONE, {b"key": b"1", b"more": b""}, 2)
    )
    for records, line in (
        ([later], "inconsistent"),
        ([b"nonsense"], "malformed"),
    ):
        with pytest.raises(StateError, match=line) as caught:
            loaded(records)
        assert "\n" not in str(caught.value)


def test_record_can_be_built_incrementally() -> None:
    tree = MerkleTree.from_entries((b"key %d" % number, bytes(20)) for number in range(1000))
    fragment = build_signed_fragment(ALICE, ONE, tree)
    persister = ReplicaPersister()
    steps = 1
    while persister.prepare(ONE, fragment, 100) == 100:
        steps += 1
    assert steps == 11
    assert persister.build_records(ONE, fragment) == ReplicaPersister().build_records(ONE, fragment)
    assert persister.build_records(ONE, fragment) == []


def test_fragment_that_keeps_changing_is_serialised_in_a_bounded_number_of_steps() -> None:
    persister, steps = ReplicaPersister(), 0
    while True:
        steps += 1
        entries = {b"key %d" % number: b"%d" % steps for number in range(250)}
        fragment = build_signed_fragment(ALICE, ONE, entries, steps)
        if persister.prepare(ONE, fragment, 100) < 100:
            break
        assert steps < 20
    [(_, found)] = loaded(persister.build_records(ONE, fragment))
    assert same(found, fragment)


def test_prepared_record_is_rebuilt_when_its_base_is_rolled_back() -> None:
    first, second = (build_signed_fragment(ALICE, ONE, {b"n": b"%d" % n}, n) for n in (1, 2))
    persister = ReplicaPersister()
    persister.build_records(ONE, first)
    persister.prepare(ONE, second, 100)
    persister.undo()
    [(_, found)] = loaded(persister.build_records(ONE, second))
    assert same(found, second)


def test_removal_deletes_the_fragment_unless_the_write_fails() -> None:
    persister = ReplicaPersister()
    fragment = build_signed_fragment(ALICE, ONE, {b"n": b"1"}, 1)
    records = persister.build_records(ONE, fragment)
    persister.commit()
    assert persister.build_removal_record(TWO, ALICE.name) is None
    assert persister.build_removal_record(ONE, ALICE.name) is not None
    persister.undo()
    assert persister.get(ONE, ALICE.name) is fragment
    removal = persister.build_removal_record(ONE, ALICE.name)
    assert removal is not None
    persister.commit()
    records.append(removal)
    assert loaded(records) == []
    assert persister.snapshot() == []
    # The fragment can be written again.
    rewritten = build_signed_fragment(ALICE, ONE, {b"n": b"2"}, 2)
    records += persister.build_records(ONE, rewritten)
    [(_, found)] = loaded(records)
    assert same(found, rewritten)
