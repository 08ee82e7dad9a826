"""A compacted fragment enters a replica only with the fragments on which it relies."""

import pytest

from meshnet.core.gossip.state import parked, replica
from meshnet.core.gossip.state.codec import pack_announcement, pack_delta
from meshnet.core.gossip.state.fragments import SEQUENCES_PER_EPOCH
from meshnet.core.gossip.state.merkle import EMPTY, MerkleTree
from meshnet.core.gossip.state.removals import pack_removal, sign_removal
from meshnet.ids import ChannelId
from meshnet.wire.identity import Identity
from meshnet.wire.messages import MessageType
from support.channels import build_signed_fragment
from support.gossip_net import CHANNELS, GossipNetwork
from support.samples import NETWORK_ID

ONE = CHANNELS[0]
BALLAST = 900


def build_tree(count, value=b"old"):
    return MerkleTree.from_entries((b"%d" % number, value.ljust(99)) for number in range(count))


@pytest.fixture
def network():
    """Four peers, of which `source` and `reader` hold the fragment of `old`, and have no link."""
    network = GossipNetwork(4)
    network.old, network.new, network.source, network.reader = network.nodes
    network.publish(network.old, build_tree(600))
    for peer in network.source, network.reader:
        pass_on(network, network.old, peer)
    network.publish(network.reader, build_tree(BALLAST), CHANNELS[1])
    network.nodes[network.source].publish(
        CHANNELS[1], network.get_fragment(network.reader, network.reader, CHANNELS[1])
    )
    return network


def pass_on(network, writer, peer):
    network.nodes[peer].publish(ONE, network.get_fragment(writer, writer))
    network.drain_events(peer)


def overwrite(network, *, count, is_collected):
    """Give `source` a fragment of `new`, and the compaction or the removal that relies on it."""
    network.publish(network.new, build_tree(count, b"new"))
    pass_on(network, network.new, network.source)
    if is_collected:
        network.nodes[network.source].remove(ONE, network.old, network.now)
    else:
        network.nodes[network.old].start_epoch(ONE)
        network.publish(network.old, build_tree(1, b"tombstone"))
        pass_on(network, network.old, network.source)


def run_checked(network, max_bytes):
    """Sync `reader`, which must always have the old entries or the new ones. Return the latter."""
    network.link(network.source, network.reader)
    for _ in range(3):
        while network.step() or network.advance_time():
            old = network.get_fragment(network.reader, network.old)
            assert (old and len(old.tree) == 600) or network.get_fragment(
                network.reader, network.new
            )
            assert network.nodes[network.reader].replica.size_bytes <= max_bytes
        network.send_digests()
    return network.get_fragment(network.reader, network.new)


@pytest.mark.parametrize("is_collected", [False, True])
@pytest.mark.parametrize("max_entries", [BALLAST + 700, 7000])
def test_replacement_arrives_whole_even_if_both_do_not_fit(
    network, is_collected, max_entries, monkeypatch
):
    overwrite(network, count=600, is_collected=is_collected)
    monkeypatch.setattr(replica, "MAX_TOTAL_BYTES", limit := build_tree(max_entries).size_bytes)
    assert run_checked(network, limit)
    digests = {
        network.nodes[each].replica.index.digest for each in (network.source, network.reader)
    }
    assert len(digests) == 1
    assert not network.nodes[network.reader].parked.fragments


@pytest.mark.parametrize("is_collected", [False, True])
@pytest.mark.parametrize("count", [800, 1500, 2000])
def test_full_replica_keeps_the_old_entries(network, is_collected, count, monkeypatch):
    overwrite(network, count=count, is_collected=is_collected)
    monkeypatch.setattr(replica, "MAX_TOTAL_BYTES", limit := build_tree(BALLAST + 700).size_bytes)
    assert not run_checked(network, limit)


@pytest.mark.parametrize("writers", [1, 40])
def test_neighbour_that_completes_no_walk_parks_a_bounded_amount(writers, monkeypatch):
    monkeypatch.setattr(replica, "MAX_TOTAL_BYTES", 100_000)
    monkeypatch.setattr(parked, "MAX_EARLIER_BYTES", 50_000)
    network = GossipNetwork(2)
    sender, victim = network.nodes
    network.link(sender, victim)
    for number in range(1, 200):
        writer = Identity.of_seed(bytes([number % writers]) * 32)
        tree = build_tree(50, b"%d" % number)
        fragment = build_signed_fragment(writer, ONE, tree, number * SEQUENCES_PER_EPOCH)
        network.nodes[victim].receive(
            sender, MessageType.DELTA, pack_delta(ONE, fragment, EMPTY), 0
        )
    versions = network.nodes[victim].parked._channels[ONE].values()
    assert sum(each.fragment.tree.size_bytes for held in versions for each in held) <= 150_000
    assert not network.nodes[victim].replica.fragments


def test_invented_channels_leave_nothing_behind(monkeypatch):
    monkeypatch.setattr(replica, "MAX_TOTAL_BYTES", 10_000)
    network = GossipNetwork(2)
    sender, victim = network.nodes
    network.link(sender, victim)
    gossip, writer = network.nodes[victim], Identity.of_seed(bytes(32))
    too_large = build_signed_fragment(writer, ONE, build_tree(500), 1).head
    for number in range(50):
        channel, refused = ChannelId(f"parked{number}", "x"), ChannelId(f"refused{number}", "x")
        fragment = build_signed_fragment(writer, channel, {}, SEQUENCES_PER_EPOCH)
        removal = sign_removal(writer, NETWORK_ID, channel, fragment.head)
        gossip.receive(sender, MessageType.DELTA, pack_delta(channel, fragment, EMPTY), 0)
        gossip.messages_to_send()
        gossip.receive(sender, MessageType.REMOVAL, pack_removal(removal), 0)
        gossip.receive(sender, MessageType.DELTA, pack_announcement(refused, too_large), 0)
    gossip.messages_to_send()
    assert not gossip._snapshots._wanted
    assert not gossip._remover._backlogs


def test_versions_of_a_lost_neighbour_are_dropped_after_the_next_walk():
    network = GossipNetwork(3)
    sender, victim, other = network.nodes
    for peer in sender, other:
        network.link(peer, victim)
    fragment = build_signed_fragment(Identity.of_seed(bytes(32)), ONE, {}, SEQUENCES_PER_EPOCH)
    network.nodes[victim].receive(sender, MessageType.DELTA, pack_delta(ONE, fragment, EMPTY), 0)
    assert network.nodes[victim].parked.fragments
    network.unlink(sender, victim)
    network.run()
    assert not network.nodes[victim].parked.fragments


def test_relayed_removal_follows_the_version_that_its_snapshot_has_stored():
    network = GossipNetwork(4)
    old, adopter, relay, reader = network.nodes
    network.publish(old, build_tree(5))
    network.publish(adopter, build_tree(1))
    for peer in adopter, relay, reader:
        pass_on(network, old, peer)
    for pair in (adopter, relay), (adopter, reader), (relay, reader):
        network.link(*pair)
    network.run()
    known = pack_announcement(ONE, network.get_fragment(reader, adopter).head)
    network.nodes[relay].receive(reader, MessageType.DELTA, known, network.now)
    network.nodes[adopter].set_writable(reader, False)
    network.nodes[adopter].start_epoch(ONE)
    network.publish(adopter, build_tree(5))
    network.nodes[adopter].remove(ONE, old, network.now)
    while network.step() or network.advance_time():
        has_copy = len(network.get_fragment(reader, adopter).tree) == 5
        assert has_copy or network.get_fragment(reader, old)
    assert not network.get_fragment(reader, old)


def test_older_head_does_not_release_a_deferred_removal(network):
    """A walk reads a pinned index, whose heads may precede those that were pushed since."""
    old, adopter, reader = network.old, network.source, network.reader
    network.link(adopter, reader)
    network.run()
    network.nodes[adopter].start_epoch(ONE)
    network.publish(adopter, build_tree(1))
    earlier = network.get_fragment(adopter, adopter)
    network.collect(adopter)
    network.nodes[adopter].start_epoch(ONE)
    network.publish(adopter, build_tree(5))
    network.nodes[adopter].remove(ONE, old, network.now)
    network.collect(adopter)
    while network.deliver(adopter, reader):
        pass
    announcement = pack_announcement(ONE, earlier.head)
    network.nodes[reader].receive(adopter, MessageType.DELTA, announcement, network.now)
    network.nodes[reader].publish(ONE, earlier)  # The walk's snapshot is complete.
    network.collect(reader)
    assert network.get_fragment(reader, old)
    network.run()
    assert not network.get_fragment(reader, old)
