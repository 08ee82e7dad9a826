"""Tests that Plumtree disseminates updates to all peers with few eager links."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshnet.wire.messages import MessageType
from support.gossip_net import CHANNELS, IDENTITIES, GossipNetwork


def create_network(rng: random.Random, peers: int, rings: int) -> GossipNetwork:
    """Create a gossip network whose topology is a union of random rings."""
    net = GossipNetwork(peers)
    for _ in range(rings):
        ring = rng.sample(list(net.nodes), peers)
        for one, other in zip(ring, [*ring[1:], ring[0]], strict=True):
            net.link(one, other)
    net.run()
    return net


def write_random(net: GossipNetwork, rng: random.Random, times: int) -> None:
    for number in range(times):
        who = rng.choice(list(net.nodes))
        net.write(who, CHANNELS[0], b"key %d" % rng.randrange(5), b"%d" % number)
        for _ in range(rng.randrange(4)):
            net.step()
            if rng.random() < 0.5:
                net.advance_time()


def digests(net: GossipNetwork) -> set[bytes]:
    return {node.replica.index.digest for node in net.nodes.values()}


@pytest.mark.slow
@given(st.integers(2, 30), st.integers(1, 4), st.integers(0, 2**32))
def test_updates_converge_without_anti_entropy_if_nothing_is_lost(
    peers: int, rings: int, seed: int
) -> None:
    rng = random.Random(seed)
    net = create_network(rng, peers, rings)
    write_random(net, rng, 20)
    net.run()
    assert len(digests(net)) == 1


@pytest.mark.slow
def test_update_costs_a_fraction_of_flooding() -> None:
    rng = random.Random(1)
    net = create_network(rng, len(IDENTITIES), 6)
    degree = len(net.queues) / len(net.nodes)
    for _ in range(40):
        write_random(net, rng, 1)
        net.run()
    net.sent.clear()
    times = 20
    for _ in range(times):
        write_random(net, rng, 1)
        net.run()
    assert len(digests(net)) == 1
    full = [to for _, to, kind, _ in net.sent if kind is MessageType.DELTA]
    per_peer = len(full) / times / len(net.nodes)
    assert per_peer < 0.6 * degree, f"{per_peer:.1f} of {degree:.1f} neighbours"
