"""`Gossip.has_synced` becomes true once a neighbour's whole state is stored, and no earlier."""

import random
from collections.abc import Callable

import pytest

from meshnet.core.gossip.state.events import Synced
from meshnet.core.gossip.state.merkle import MerkleTree
from meshnet.ids import ChannelId, PeerName
from meshnet.wire.messages import MessageType
from support.gossip_net import CHANNELS, GossipNetwork
from support.matrix import seeds

LARGE = MerkleTree.from_entries((b"%d" % number, bytes(200)) for number in range(120))
MANY_CHANNELS = [ChannelId(f"small {number}", "opaque") for number in range(20)]


def build_network() -> tuple[GossipNetwork, PeerName, PeerName, PeerName, PeerName]:
    """Return a network of a fresh peer, and of a writer whose state two other peers store."""
    network = GossipNetwork(4)
    fresh, first, second, writer = network.nodes
    network.publish(writer, LARGE)
    for channel in MANY_CHANNELS:
        network.write(writer, channel, b"key", b"value")
    network.link(writer, first)
    network.link(writer, second)
    network.run()
    return network, fresh, first, second, writer


def step_until(network: GossipNetwork, condition: Callable[[], object]) -> None:
    """Deliver messages until ``condition`` holds. No time passes, so no deferred sync runs."""
    for _ in range(200):
        if condition():
            return
        network.step()
    raise AssertionError("the condition does not hold")


def is_fetching(network: GossipNetwork, peer: PeerName) -> bool:
    return any(neighbour.pending.fragments for neighbour in network.nodes[peer].neighbours)


def test_a_peer_without_neighbours_has_not_synced() -> None:
    network, fresh, *_ = build_network()
    assert not network.nodes[fresh].has_synced


def test_equal_digests_complete_the_sync_once() -> None:
    network = GossipNetwork(2)
    network.link(*network.nodes)
    network.run()
    network.converge()
    assert list(network.events.values()) == [[Synced()], [Synced()]]
    assert {kind for _, _, kind, _ in network.sent} == {MessageType.DIGEST}


@pytest.mark.parametrize("seed", seeds(6, first=0))
def test_sync_completes_truthfully_while_the_state_keeps_changing(seed: int) -> None:
    network, fresh, first, second, writer = build_network()
    rng, node = random.Random(seed), network.nodes[fresh]
    network.write(fresh, CHANNELS[1], b"key", b"value")
    expected = {key: fragment.head.order for key, fragment in network.nodes[first].replica}
    network.link(fresh, first)
    network.link(fresh, second)
    for number in range(5000):
        if number % 10 == 0:
            channel = rng.choice((CHANNELS[0], rng.choice(MANY_CHANNELS)))
            network.write(writer, channel, b"%d" % rng.randrange(120), b"%d" % number)
        source, target = rng.choice(sorted(network.queues))
        network.collect(source)
        for _ in range(rng.randrange(8)):
            network.deliver(source, target)
        if node.has_synced:
            break
    assert node.has_synced
    stored = {key: fragment.head.order for key, fragment in node.replica}
    assert all(key in stored and stored[key] >= order for key, order in expected.items())


def test_the_first_sync_is_not_deferred() -> None:
    network, fresh, first, _, writer = build_network()
    network.write(first, CHANNELS[1], b"key", b"value")
    network.link(fresh, first)
    node = network.nodes[fresh]
    node.neighbour_up(first, was_reachable=True)
    # The neighbour's own update arrives before its digest, and starts the quiet period.
    network.collect(first)
    network.queues[first, fresh].rotate(-1)
    step_until(network, lambda: node.has_synced)
    assert network.get_fragment(fresh, writer) is not None


def test_a_deferred_neighbour_takes_over_when_the_first_is_lost() -> None:
    network, fresh, first, second, writer = build_network()
    network.write(first, CHANNELS[1], b"key", b"value")
    network.link(fresh, first)
    network.collect(first)
    while network.deliver(first, fresh):
        pass
    network.link(fresh, second)
    network.nodes[fresh].neighbour_up(second, was_reachable=True)
    network.collect(second)
    assert network.deliver(second, fresh)
    network.unlink(fresh, first)
    step_until(network, lambda: network.nodes[fresh].has_synced)
    assert network.get_fragment(fresh, writer) is not None


def test_a_link_that_is_lost_during_a_fetch_completes_nothing() -> None:
    network, fresh, first, _, _ = build_network()
    network.link(fresh, first)
    step_until(network, lambda: is_fetching(network, fresh))
    network.unlink(fresh, first)
    network.run()
    assert not network.nodes[fresh].has_synced


@pytest.mark.parametrize("is_announced", [True, False])
def test_a_fragment_that_disappears_does_not_block_the_sync(is_announced: bool) -> None:
    network, fresh, first, second, writer = build_network()
    network.unlink(writer, first)
    network.unlink(writer, second)
    network.link(fresh, first)
    step_until(network, lambda: network.get_fragment(fresh, writer, MANY_CHANNELS[0]))
    assert network.get_fragment(fresh, writer) is None
    if is_announced:
        network.nodes[first].remove(CHANNELS[0], writer, network.now)
    else:
        network.remove(first, CHANNELS[0], writer)
        network.run()
        assert not network.nodes[fresh].has_synced
        network.nodes[first].send_digest(fresh)
        network.write(fresh, CHANNELS[1], b"key", b"the digests differ")
    step_until(network, lambda: network.nodes[fresh].has_synced)


def test_an_outdated_copy_does_not_stand_in_for_an_abandoned_fetch() -> None:
    network, fresh, first, _, writer = build_network()
    network.nodes[fresh].publish(CHANNELS[0], network.get_fragment(first, writer))
    network.publish(writer, LARGE.updated((key, b"new" * 70) for key, _ in LARGE))
    network.run()
    network.link(fresh, first)
    step_until(network, lambda: network.get_fragment(fresh, writer, MANY_CHANNELS[0]))
    network.remove(first, CHANNELS[0], writer)
    network.run()
    assert network.get_fragment(fresh, writer).tree.digest == LARGE.digest
    assert not network.nodes[fresh].has_synced
