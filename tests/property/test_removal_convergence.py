"""Tests that any order of removals, writes and partitions converges without losing live data."""

import itertools
import random

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from meshnet.core.gossip.state.events import Ignored
from meshnet.core.gossip.state.removals import pack_removal, sign_removal
from meshnet.errors import DropReason
from meshnet.ids import PeerName
from meshnet.wire.identity import Identity
from meshnet.wire.messages import MessageType
from support.gossip_net import CHANNELS, GossipNetwork
from support.samples import NETWORK_ID

pytestmark = pytest.mark.slow

ATTACKER = Identity.of_seed(b"\x99" * 32)


class Mesh:
    """A gossip network whose peers fail, rejoin and remove each other, validly or maliciously."""

    def __init__(self, peers: int, seed: int) -> None:
        self.rng = random.Random(seed)
        self.net = GossipNetwork(peers)
        self.down: set[PeerName] = set()

    @property
    def up(self) -> list[PeerName]:
        return [name for name in self.net.nodes if name not in self.down]

    def random_step(self) -> None:
        rng, net, up = self.rng, self.net, self.up
        a, b = rng.choice(up), rng.choice(up)
        roll = rng.random()
        if roll < 0.2:
            net.write(a, rng.choice(CHANNELS), b"key%d" % rng.randrange(9), rng.randbytes(9))
        elif roll < 0.35:
            net.link(a, b)
        elif roll < 0.42:
            net.unlink(a, b)
        elif roll < 0.5 and len(up) > 2:
            if rng.random() < 0.3:
                # The peer leaves permanently and removes its own fragments, but may still rejoin.
                for channel in CHANNELS:
                    net.nodes[a].remove(channel, a, net.now)
                net.collect(a)
                for other in net.nodes:
                    while net.deliver(a, other):
                        pass
            self.down.add(a)
            for other in net.nodes:
                net.unlink(a, other)
        elif roll < 0.56 and self.down:
            self.down.remove(rng.choice(sorted(self.down)))
        elif roll < 0.66:
            self.remove(a)
        elif roll < 0.7:
            self.remove_maliciously(a, b)
        elif roll < 0.85:
            net.collect(a)
        else:
            net.deliver(a, b)

    def remove(self, remover: PeerName) -> None:
        """Remove a peer that is unreachable from the remover, as `meshnet rmpeer` does."""
        net = self.net
        unreachable = [name for name in net.nodes if not net.is_reachable(remover, name)]
        if unreachable:
            net.nodes[remover].remove(
                self.rng.choice(CHANNELS), self.rng.choice(unreachable), net.now
            )
            net.drain_events(remover)

    def remove_maliciously(self, victim: PeerName, receiver: PeerName) -> None:
        """Send ``receiver`` a removal of the victim's latest fragment, signed by an attacker."""
        channel = self.rng.choice(CHANNELS)
        fragment = self.net.get_fragment(victim, victim, channel)
        senders = [a for a, b in self.net.queues if b == receiver]
        if fragment is not None and senders:
            sender = self.rng.choice(senders)
            removal = sign_removal(ATTACKER, NETWORK_ID, channel, fragment.head)
            self.net.queues[sender, receiver].append((MessageType.REMOVAL, pack_removal(removal)))

    def heal(self) -> None:
        """Connect all running peers and run until they converge."""
        for one, other in itertools.pairwise(self.up):
            self.net.link(one, other)
        for _ in range(3):
            self.net.converge()


class LossyMesh(Mesh):
    """A mesh whose neighbours also withhold one queued message or all of them."""

    def random_step(self) -> None:
        queues = self.net.queues
        if queues and self.rng.random() < 0.08:
            queue = queues[self.rng.choice(sorted(queues))]
            if self.rng.random() < 0.5:
                queue.clear()
            elif queue:
                del queue[self.rng.randrange(len(queue))]
        super().random_step()


@given(st.integers(2, 6), st.integers(0, 2**32))
@example(2, 1725)
def test_anti_entropy_repairs_loss_during_removals(peers: int, seed: int) -> None:
    mesh = LossyMesh(peers, seed)
    for _ in range(mesh.rng.randrange(200)):
        mesh.random_step()
    mesh.heal()
    assert len({mesh.net.nodes[name].replica.index.digest for name in mesh.up}) == 1


@given(st.integers(2, 6), st.integers(0, 2**32))
@example(3, 1)
def test_removals_in_any_order_converge(peers: int, seed: int) -> None:
    mesh = Mesh(peers, seed)
    for _ in range(mesh.rng.randrange(200)):
        mesh.random_step()
    mesh.heal()
    nodes = {name: mesh.net.nodes[name] for name in mesh.up}
    assert len({node.replica.index.digest for node in nodes.values()}) == 1
    for name, node in nodes.items():
        # Every peer holds every fragment of every running peer.
        own = {key: fragment for key, fragment in node.replica if key[1] == name}
        for key, fragment in own.items():
            for other in nodes.values():
                stored = other.replica.get(*key)
                assert stored is not None
                assert stored.head == fragment.head
        contents = {key: dict(fragment.tree) for key, fragment in node.replica}
        assert contents == mesh.net.seen[name]
        ignored = [event for event in mesh.net.events[name] if isinstance(event, Ignored)]
        assert {event.reason for event in ignored} <= {DropReason.NOT_GONE}


@given(st.integers(3, 6), st.integers(0, 2**32))
def test_removed_fragment_stays_removed_until_its_writer_returns(peers: int, seed: int) -> None:
    mesh = Mesh(peers, seed)
    names = list(mesh.net.nodes)
    unreachable = names[-1]
    mesh.net.write(unreachable, CHANNELS[0], b"key", b"value")
    mesh.heal()
    mesh.down.add(unreachable)
    for name in names:
        mesh.net.unlink(unreachable, name)
    for one in names[:-1]:
        for other in names[:-1]:
            if mesh.rng.random() < 0.5:
                mesh.net.unlink(one, other)
    # Some peers are partitioned during the removal, and two may remove it concurrently.
    removers = mesh.rng.sample(names[:-1], mesh.rng.randint(1, 2))
    for remover in removers:
        mesh.net.nodes[remover].remove(CHANNELS[0], unreachable, mesh.net.now)
        mesh.net.drain_events(remover)
    mesh.net.run()
    mesh.heal()
    assert all(mesh.net.get_fragment(name, unreachable) is None for name in names[:-1])
    # The removed peer rejoins, either by writing again or by becoming reachable.
    mesh.down.clear()
    if mesh.rng.random() < 0.5:
        mesh.net.write(unreachable, CHANNELS[0], b"key", b"other")
    mesh.heal()
    own = mesh.net.get_fragment(unreachable, unreachable)
    assert own is not None
    for name in names:
        stored = mesh.net.get_fragment(name, unreachable)
        assert stored is not None
        assert stored.head == own.head
