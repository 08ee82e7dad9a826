"""Tests that two rounds of anti-entropy repair any loss of gossip messages."""

import itertools
import math
import random
from collections import deque

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshnet.core.gossip.state.merkle import MerkleTree
from meshnet.ids import PeerName
from meshnet.wire.messages import MessageType
from support.gossip_net import CHANNELS, GossipNetwork

ROUNDS = 2
ANTI_ENTROPY_INTERVAL_S = 10.0
"""The anti-entropy interval that links use (wire.md section 6.3)."""
KINDS = [
    MessageType.DELTA,
    MessageType.DIGEST,
    MessageType.WANT,
    MessageType.NODES,
    MessageType.HAVE,
    MessageType.FEED,
]


class LossyNetwork(GossipNetwork):
    """A gossip network whose peers write while messages, links and link directions are lost."""

    def __init__(self, peers: int, rings: int, seed: int) -> None:
        super().__init__(peers)
        self.rng = random.Random(seed)
        self.names = list(self.nodes)
        self.lost: dict[tuple[PeerName, PeerName], set[MessageType]] = {}
        """The message types that are dropped, by link direction."""
        self.rings = [self.rng.sample(self.names, peers) for _ in range(rings)]
        self.link_all()
        if self.rng.random() < 0.5:
            self.run()

    def link_all(self) -> None:
        for ring in self.rings:
            for one, other in zip(ring, [*ring[1:], ring[0]], strict=True):
                self.link(one, other)

    def deliver(self, a: PeerName, b: PeerName) -> bool:
        queue = self.queues.get((a, b))
        if queue and queue[0][0] in self.lost.get((a, b), ()):
            queue.popleft()
            return True
        return super().deliver(a, b)

    def random_step(self) -> None:
        self.write_random(self.rng.choice(self.names))
        for _ in range(self.rng.randrange(4)):
            self.step()
            if self.rng.random() < 0.5:
                self.advance_time()
        if self.rng.random() < 0.1:
            self.send_digests()
        if self.queues:
            self.lose(*self.rng.choice(sorted(self.queues)))

    def write_random(self, who: PeerName) -> None:
        rng, channel = self.rng, self.rng.choice(CHANNELS)
        roll = rng.random()
        if roll < 0.1:
            # Large enough to be announced and then fetched node by node.
            big = MerkleTree.from_entries(
                (b"key %d" % n, rng.randbytes(2) * 400) for n in range(30)
            )
            self.publish(who, big, channel)
        else:
            value = None if roll < 0.2 else rng.randbytes(8)
            self.write(who, channel, b"key %d" % rng.randrange(5), value)

    def lose(self, a: PeerName, b: PeerName) -> None:
        rng, queue = self.rng, self.queues[a, b]
        roll = rng.random()
        if roll < 0.2:
            self.unlink(a, b)
            if roll < 0.15:
                self.link(a, b)
        elif roll < 0.4:
            queue.clear()  # Simulates a neighbour that withholds messages.
        elif roll < 0.6:
            surviving = [message for message in queue if rng.random() < 0.5]
            self.queues[a, b] = deque(surviving)
        elif roll < 0.7:
            self.lost[a, b] = set(rng.sample(KINDS, rng.randint(1, len(KINDS))))
        elif roll < 0.8:
            self.lost.pop((a, b), None)
        elif roll < 0.85:
            self.nodes[a].set_writable(b, rng.random() < 0.5)

    def stop_losing(self) -> None:
        """Restore all links and make them writable.

        One redundant link may be lossy in one direction.
        """
        self.lost.clear()
        self.link_all()
        for node in self.nodes.values():
            for peer in self.names:
                node.set_writable(peer, True)
        needed = {frozenset(pair) for pair in itertools.pairwise(self.rings[0])}
        redundant = [pair for pair in sorted(self.queues) if frozenset(pair) not in needed]
        if redundant and self.rng.random() < 0.5:
            kinds = self.rng.sample(KINDS, self.rng.randint(1, len(KINDS)))
            self.lost[self.rng.choice(redundant)] = set(kinds)

    def round(self) -> None:
        """Start anti-entropy on all links and run for one interval."""
        until = self.now + ANTI_ENTROPY_INTERVAL_S
        self.send_digests()
        while self.step() or (self.next_deadline() <= until and self.advance_time()):
            pass
        self.now = until

    def next_deadline(self) -> float:
        deadlines = [node.next_deadline() for node in self.nodes.values()]
        return min((at for at in deadlines if at is not None), default=math.inf)

    @property
    def digests(self) -> set[bytes]:
        return {node.replica.index.digest for node in self.nodes.values()}


@pytest.mark.slow
@given(st.integers(2, 12), st.integers(1, 4), st.integers(0, 2**32))
def test_anti_entropy_repairs_any_message_loss(peers: int, rings: int, seed: int) -> None:
    net = LossyNetwork(peers, rings, seed)
    for _ in range(30):
        net.random_step()
    net.stop_losing()
    for _ in range(ROUNDS):
        net.round()
    assert len(net.digests) == 1
