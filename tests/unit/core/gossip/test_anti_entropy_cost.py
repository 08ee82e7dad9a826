"""Tests that the cost of anti-entropy depends on the difference, not on the size of the state."""

import functools

import pytest

from meshnet.core.gossip.state.fragments import Fragment, sign_fragment
from meshnet.core.gossip.state.merkle import MerkleTree
from meshnet.wire.messages import MessageType
from support.gossip_net import CHANNELS, IDENTITIES, GossipNetwork
from support.samples import NETWORK_ID, identity

ONE = CHANNELS[0]
A, B = (who.name for who in IDENTITIES[:2])
WRITERS = 1000
# Traffic budgets for equal states, and for one newer fragment among 10,000.
EQUAL_BYTES = 200
ONE_NEWER_BYTES = 20_000


@functools.cache
def build_fragment(number: int, sequence: int) -> Fragment:
    tree = MerkleTree.from_entries([(b"key", b"value %d" % sequence), (b"other", bytes(100))])
    who = identity(1000 + number)
    return sign_fragment(who, NETWORK_ID, ONE, tree, incarnation=1, sequence=sequence)


def run_sync(newer: int, writers: int = WRITERS) -> GossipNetwork:
    """Sync two peers whose states differ only in ``newer`` fragments."""
    net = GossipNetwork(2)
    for number in range(writers):
        net.nodes[A].publish(ONE, build_fragment(number, 1 + (number < newer)))
        net.nodes[B].publish(ONE, build_fragment(number, 1))
    for name in (A, B):
        net.drain_events(name)
    net.link(A, B)
    net.run()
    assert net.nodes[A].replica.index.digest == net.nodes[B].replica.index.digest
    for number in range(newer):
        stored = net.get_fragment(B, build_fragment(number, 1).head.writer)
        assert stored is not None
        assert stored.head == build_fragment(number, 2).head
    return net


def test_equal_states_exchange_only_two_digests() -> None:
    net = run_sync(0)
    assert [kind for *_, kind, _ in net.sent] == [MessageType.DIGEST] * 2
    assert net.sent_bytes <= EQUAL_BYTES


def test_one_newer_fragment_among_a_thousand_is_found_cheaply() -> None:
    net = run_sync(1)
    assert net.sent_bytes <= ONE_NEWER_BYTES
    # The cost is little higher than with a tenth of the writers.
    assert net.sent_bytes <= 2 * run_sync(1, WRITERS // 10).sent_bytes


@pytest.mark.parametrize("newer", [4, 16])
def test_cost_is_proportional_to_the_difference(newer: int) -> None:
    assert run_sync(newer).sent_bytes <= newer * run_sync(1).sent_bytes
