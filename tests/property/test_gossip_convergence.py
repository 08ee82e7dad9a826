"""Tests that gossip converges despite concurrent writes, link churn and stalled neighbours."""

import itertools
import random

from hypothesis import given, note
from hypothesis import strategies as st

from meshnet.core.gossip.state.events import Changed, Synced
from meshnet.core.gossip.state.merkle import MerkleTree
from meshnet.ids import PeerName
from support.gossip_net import CHANNELS, GossipNetwork


@given(st.integers(2, 6), st.integers(0, 2**32))
def test_digests_converge_after_any_schedule(peers: int, seed: int) -> None:
    rng = random.Random(seed)
    net = GossipNetwork(peers)
    names = list(net.nodes)
    for _ in range(rng.randrange(150)):
        a, b = rng.choice(names), rng.choice(names)
        roll = rng.random()
        if roll < 0.25:
            key = b"key%d" % rng.randrange(40)
            value = None if rng.random() < 0.2 else rng.randbytes(rng.choice((1, 20, 3000)))
            net.write(a, rng.choice(CHANNELS), key, value)
        elif roll < 0.4:
            net.link(a, b)
        elif roll < 0.47:
            net.unlink(a, b)
        elif roll < 0.55:
            net.nodes[a].set_writable(b, rng.random() < 0.5)
        elif roll < 0.75:
            net.collect(a)
        else:
            net.deliver(a, b)
    for one, other in itertools.pairwise(names):
        net.link(one, other)
    net.converge()
    # Anti-entropy repairs updates that a writer was expected to send directly but did not.
    net.converge()
    note(str(net.queues))
    assert len({node.replica.index.digest for node in net.nodes.values()}) == 1
    for name, node in net.nodes.items():
        assert all(isinstance(event, Changed | Synced) for event in net.events[name])
        stored = {key: dict(fragment.tree) for key, fragment in node.replica}
        assert stored == net.seen[name]
        assert len({node.replica.digest(channel) for channel in CHANNELS}) <= 2


def fill(net: GossipNetwork, who: PeerName, entries: int) -> None:
    net.publish(
        who, MerkleTree.from_entries((b"entry %d" % n, b"value %d" % n) for n in range(entries))
    )


def test_anti_entropy_between_equal_states_costs_only_digests() -> None:
    net = GossipNetwork(2)
    a, b = net.nodes
    net.link(a, b)
    fill(net, a, 10_000)
    net.converge()
    net.unlink(a, b)
    # A reconnect costs only the heads of each end's own fragments.
    net.sent.clear()
    net.link(a, b)
    net.converge()
    net.sent.clear()
    net.converge()
    assert 0 < net.sent_bytes <= 200


def test_one_changed_entry_of_10000_syncs_cheaply_after_a_partition() -> None:
    net = GossipNetwork(2)
    a, b = net.nodes
    net.link(a, b)
    fill(net, a, 10_000)
    net.converge()
    net.unlink(a, b)
    net.write(a, CHANNELS[0], b"entry 5000", b"another")
    net.sent.clear()
    net.link(a, b)
    net.converge()
    fragment = net.get_fragment(b, a)
    assert fragment is not None
    assert fragment.tree.get(b"entry 5000") == b"another"
    assert net.sent_bytes <= 20_000


def test_stalled_neighbour_receives_coalesced_changes() -> None:
    net = GossipNetwork(2)
    a, b = net.nodes
    net.link(a, b)
    net.converge()
    net.nodes[a].set_writable(b, False)
    for number in range(1000):
        net.write(a, CHANNELS[0], b"counter", b"%d" % number)
        net.collect(a)
    assert not net.queues[a, b]
    net.nodes[a].set_writable(b, True)
    net.collect(a)
    assert len(net.queues[a, b]) == 1
    net.deliver(a, b)
    fragment = net.get_fragment(b, a)
    assert fragment is not None
    assert dict(fragment.tree) == {b"counter": b"999"}
