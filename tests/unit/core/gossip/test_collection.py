"""Superseded fragments are collected without hiding a value or undoing a deletion."""

from __future__ import annotations

import pytest

from meshnet.core.gossip.channels.collector import COLLECTION_INTERVAL_S
from meshnet.core.gossip.channels.manager import ChannelManager
from meshnet.core.gossip.channels.open_channel import MAX_HOLD_S
from meshnet.core.gossip.state import replica
from meshnet.core.gossip.state.merkle import MerkleTree
from meshnet.crdt import Batch, KeyChange, LwwMap, Origin, OrMap
from meshnet.crdt.dot_store import DotStore
from meshnet.errors import LocalProtocolError
from meshnet.ids import ADDRESS_OWNERS, ChannelId
from meshnet.wire.identity import Identity
from support.channels import Member, build_signed_fragment, fold_from_scratch
from support.gossip_net import CHANNELS, GossipNetwork
from support.matrix import IS_DEEP
from support.samples import ALICE, BOB, CAROL


def build_tree(count):
    return MerkleTree.from_entries((b"%d" % number, bytes(99)) for number in range(count))


def start_job(number, kind, fragments, *, durable=False):
    """Return a peer for which all other writers have departed, and its loaded channel."""
    job = Member(Identity.of_seed(number.to_bytes(32, "big")))
    job.channels = ChannelManager(
        job.gossip,
        job.channels.origin,
        durable=durable,
        select_departed=lambda writers: [each for each in writers if each != job.who.name],
    )
    for fragment in fragments.values():
        job.receive_fragment(ChannelId("c", kind.name), fragment)
    opened = job.channels.open("c", kind)
    job.catch_up()
    return job, opened


def run_job(number, kind, fragments, items):
    """Return the channel's fragments after one writer has set ``items``; None removes a key."""
    (job, opened), batch = start_job(number, kind, fragments), Batch()
    for key, value in items.items():
        batch.add(*((kind.remove, key) if value is None else (kind.put, key, value)))
    job.update(opened, batch)
    job.flush()
    return dict(job.gossip.replica.channel(opened.id))


@pytest.mark.timeout(3600)
@pytest.mark.parametrize(("kind", "size"), [(OrMap, 1), (OrMap, 1000), (LwwMap, 1000)])
def test_storage_follows_the_live_data(kind, size):
    # Each writer loads the dots of all earlier ones, so the time of an OrMap is quadratic.
    fragments, writers = {}, {OrMap: 1500, LwwMap: 5000}[kind] if IS_DEEP else 70
    for number in range(writers):
        items = dict.fromkeys("abcdefghij", bytes([number % 256]) * size)
        fragments = run_job(number, kind, fragments, items)
    assert start_job(writers, kind, fragments)[1].value == items
    assert sum(each.tree.size_bytes for each in fragments.values()) <= 20 * size + 500 * writers
    assert len(fragments) <= 1 + writers / 30


@pytest.mark.parametrize("kind", [OrMap, LwwMap])
def test_collected_fragments_that_return_undo_no_deletion(kind):
    fragments, history = {}, []
    for number, items in enumerate([{"a": b"1"}, {"a": None, "b": b"2"}, {"b": b"3"}, {"b": b"4"}]):
        history.append(fragments := run_job(number, kind, fragments, items))
    assert fragments.keys().isdisjoint(history[0])
    for returning in history:
        assert start_job(9, kind, returning | fragments)[1].value == {"b": b"4"}


@pytest.mark.parametrize("kind", [OrMap, LwwMap])
def test_fragment_with_one_live_value_stays(kind):
    fragments = run_job(1, kind, run_job(0, kind, {}, {"a": b"1", "b": b"1"}), {"a": b"2"})
    assert start_job(9, kind, fragments)[1].value == {"a": b"2", "b": b"1"}


def test_fragment_stays_if_the_disk_refuses_the_overwrite():
    job, opened = start_job(1, OrMap, run_job(0, OrMap, {}, {"a": b"1"}), durable=True)
    job.update(opened, OrMap.put, "a", b"2")
    job.flush(write_error="the disk is full")
    job.catch_up()
    for key in "bc":
        job.update(opened, OrMap.put, key, b"3")
        job.flush()
    assert fold_from_scratch(job.gossip.replica, opened.id, OrMap)["a"] == b"1"


@pytest.mark.parametrize("is_partitioned", [False, True])
def test_removal_does_not_overtake_the_fragment_that_supersedes_it(is_partitioned):
    network = GossipNetwork(4)
    departed, writer, relay, reader = network.nodes
    for pair in (departed, writer), (writer, relay), (relay, reader):
        network.link(*pair)
    network.write(departed, CHANNELS[0], b"key", b"old")
    network.converge()
    network.unlink(departed, writer)
    if is_partitioned:
        network.unlink(relay, reader)
    network.publish(writer, build_tree(999))
    network.nodes[writer].remove(CHANNELS[0], departed, network.now)
    for _ in range(2):
        while network.step() or network.advance_time():
            assert all(network.nodes[each].replica.channel(CHANNELS[0]) for each in (relay, reader))
        network.link(relay, reader)
    assert network.nodes[reader].replica.channel(CHANNELS[0]).keys() == {writer}


@pytest.mark.parametrize("kind", [OrMap, LwwMap])
@pytest.mark.parametrize("does_arrive", [True, False])
def test_compaction_hides_no_key_while_its_new_value_is_in_transit(kind, does_arrive):
    reader, in_transit = Member(), []
    reader.gossip.is_receiving = lambda _channel: bool(in_transit)
    opened = reader.channels.open("c", kind)

    def receive(who, state, sequence):
        entries = state.to_entries(who.name)
        reader.receive_fragment(opened.id, build_signed_fragment(who, opened.id, entries, sequence))
        reader.catch_up()

    receive(BOB, old := kind().put(Origin(BOB.name, 1), "a", b"old"), 1)
    in_transit.append(new := old.put(Origin(CAROL.name, 1), "a", b"new"))
    old.settle(old.merge(new), BOB.name, old.copy())
    receive(BOB, old, 2)
    assert opened.value == {"a": b"old"}
    if does_arrive:
        receive(CAROL, in_transit.pop(), 1)
    reader.catch_up(MAX_HOLD_S)
    assert reader.changes[1:] == [KeyChange("a", b"old", b"new" if does_arrive else None)]


@pytest.mark.parametrize("limit", ["MAX_TOTAL_BYTES", "MAX_FRAGMENTS"])
def test_applications_cannot_exhaust_the_quota_of_built_in_channels(limit, monkeypatch):
    fragment = build_signed_fragment(ALICE, CHANNELS[0], {b"key": b"value"})
    monkeypatch.setattr(replica, limit, fragment.tree.size_bytes if "BYTES" in limit else 1)
    (stored := replica.Replica()).put(CHANNELS[0], fragment)
    assert not stored.has_capacity_for(CHANNELS[1], fragment.head)
    assert stored.has_capacity_for(ADDRESS_OWNERS, fragment.head)


def test_refused_update_makes_room_for_the_next_one(monkeypatch):
    history = fragments = {}
    for number in range(3):
        history = history | (fragments := run_job(number, OrMap, fragments, {"a": bytes(9000)}))
    monkeypatch.setattr(replica, "MAX_TOTAL_BYTES", 30_000)
    job, opened = start_job(9, OrMap, history)
    with pytest.raises(LocalProtocolError):
        job.update(opened, OrMap.put, "a", bytes(8000))
    job.flush()
    job.update(opened, OrMap.put, "a", bytes(8000))
    assert opened.value == {"a": bytes(8000)}


def test_overwrite_does_not_wait_for_fragments_in_transit():
    reader, state = Member(), OrMap()
    reader.gossip.is_receiving = lambda _channel: True
    opened = reader.channels.open("c", OrMap)
    for sequence, value in enumerate([b"old", b"new"], 1):
        state.apply(state.put(Origin(BOB.name, 1), "a", value))
        fragment = build_signed_fragment(BOB, opened.id, state.to_entries(BOB.name), sequence)
        reader.receive_fragment(opened.id, fragment)
        reader.catch_up()
        assert opened.value == {"a": value}


def test_relay_that_still_fetches_the_removed_fragment_does_not_forward_its_removal():
    network = GossipNetwork(4)
    departed, writer, relay, reader = network.nodes
    network.publish(departed, build_tree(999))
    for peer in writer, reader:
        network.nodes[peer].publish(CHANNELS[0], network.get_fragment(departed, departed))
        network.link(peer, relay)
    while (CHANNELS[0], departed) not in network.nodes[relay]._context.fetches:
        network.step()
    network.publish(writer, build_tree(1500))
    network.nodes[writer].remove(CHANNELS[0], departed, network.now)
    while network.step() or network.advance_time():
        assert network.nodes[reader].replica.channel(CHANNELS[0])


def test_fragment_stays_if_its_successor_does_not_fit(monkeypatch):
    network = GossipNetwork(3)
    departed, writer, reader = network.nodes
    network.publish(departed, build_tree(300))
    network.nodes[writer].publish(CHANNELS[0], network.get_fragment(departed, departed))
    network.link(writer, reader)
    network.converge()
    monkeypatch.setattr(replica, "MAX_TOTAL_BYTES", build_tree(500).size_bytes)
    network.publish(writer, build_tree(600))
    network.nodes[writer].remove(CHANNELS[0], departed, network.now)
    network.run()
    assert network.get_fragment(reader, departed)


def test_compaction_scans_a_map_only_once_it_has_tombstones(monkeypatch):
    scans = []
    monkeypatch.setattr(DotStore, "collect_ranges", lambda dots: scans.extend(dots.by_key) or {})
    items = {f"{number}": b"" for number in range(100)}
    fragments = run_job(1, OrMap, {}, items)
    assert not scans
    run_job(2, OrMap, fragments, items)
    assert scans


def test_fragment_stays_until_the_write_with_its_tombstones_is_on_disk():
    job, opened = start_job(1, OrMap, run_job(0, OrMap, {}, {"a": b"1"}), durable=True)
    job.update(opened, OrMap.put, "b", b"2")
    job.channels.flush()
    job.update(opened, OrMap.put, "a", b"2")
    job.catch_up(COLLECTION_INTERVAL_S)
    job.channels.write_done()
    assert fold_from_scratch(job.gossip.replica, opened.id, OrMap) == {"a": b"1", "b": b"2"}
    job.flush()
    assert job.gossip.replica.channel(opened.id).keys() == {job.who.name}


@pytest.mark.parametrize("event", [None, "writes", "returns"])
def test_selected_fragment_stays_if_its_writer_writes_or_returns(event):
    job, departed = Member(), [BOB.name]
    job.channels = ChannelManager(
        job.gossip, job.channels.origin, durable=True, select_departed=lambda _: departed
    )
    opened, state = job.channels.open("c", OrMap), OrMap()

    def receive(key):
        state.apply(state.put(Origin(BOB.name, 1), key, b"1"))
        fragment = build_signed_fragment(BOB, opened.id, state.to_entries(BOB.name), len(state))
        job.receive_fragment(opened.id, fragment)
        job.catch_up()

    receive("a")
    job.update(opened, OrMap.put, "a", b"2")
    job.channels.flush()
    if event == "writes":
        receive("b")
    elif event == "returns":
        departed.clear()
    job.channels.write_done()
    assert (BOB.name in job.gossip.replica.channel(opened.id)) == bool(event)


def test_fragment_stays_if_updates_overtake_the_rollback_of_its_overwrite():
    job, opened = start_job(1, OrMap, run_job(0, OrMap, {}, {"a": b"1"}), durable=True)
    job.update(opened, OrMap.put, "a", b"2")
    job.flush(write_error="the disk is full")
    job.catch_up()
    for key in "bcdef":
        job.update(opened, OrMap.put, key, b"3")
    job.flush()
    assert fold_from_scratch(job.gossip.replica, opened.id, OrMap)["a"] == b"1"


def test_nothing_is_collected_while_the_value_lacks_a_received_fragment():
    job, opened = start_job(1, OrMap, {})
    entries = OrMap().put(Origin(BOB.name, 1), "a", b"1").to_entries(BOB.name)
    job.update(opened, OrMap.put, "b", b"2")
    job.receive_fragment(opened.id, build_signed_fragment(BOB, opened.id, entries))
    job.flush()
    assert fold_from_scratch(job.gossip.replica, opened.id, OrMap) == {"a": b"1", "b": b"2"}
