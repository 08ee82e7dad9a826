"""Tests that a large fragment is fetched and kept current while its writer keeps writing."""

import pytest

from meshnet.core.gossip.state.codec import pack_behind, parse_delta
from meshnet.core.gossip.state.fragments import Fragment
from meshnet.core.gossip.state.merkle import MerkleTree
from meshnet.core.gossip.sync import applier
from meshnet.core.gossip.sync.neighbour import Neighbour
from meshnet.ids import PeerName
from meshnet.wire.messages import MessageType
from support.gossip_net import CHANNELS, IDENTITIES, GossipNetwork

ONE = CHANNELS[0]
A, B, C = (who.name for who in IDENTITIES[:3])
BIG = MerkleTree.from_entries((b"key %d" % number, bytes(200)) for number in range(2000))


def pair() -> GossipNetwork:
    """Link ``B`` to ``A``, which has written a large fragment."""
    net = GossipNetwork(2)
    net.publish(A, BIG)
    net.link(A, B)
    return net


def keep_writing(net: GossipNetwork, times: int, *, keys: int = 1) -> None:
    """Make ``A`` write repeatedly, faster than two round trips complete."""
    for time in range(times):
        value = b"%d" % time + bytes(1000)
        net.publish(
            A, get_copy(net, A).tree.updated((b"key %d" % key, value) for key in range(keys))
        )
        for _ in range(3):
            net.step()


def get_copy(net: GossipNetwork, who: PeerName) -> Fragment:
    """Return ``who``'s copy of A's fragment."""
    stored = net.get_fragment(who, A)
    assert stored is not None
    return stored


def get_neighbour(net: GossipNetwork, who: PeerName, peer: PeerName) -> Neighbour:
    [neighbour] = [n for n in net.nodes[who].neighbours if n.peer == peer]
    return neighbour


def test_new_peer_catches_up_with_a_continuous_writer() -> None:
    net = pair()
    keep_writing(net, 100)
    assert get_copy(net, A).head.sequence - get_copy(net, B).head.sequence <= 1
    net.sent.clear()
    keep_writing(net, 20)
    assert {kind for *_, kind, _ in net.sent} == {MessageType.DELTA}, "no fetch is needed"


def test_consecutive_oversized_deltas_still_arrive() -> None:
    net = pair()
    net.run()
    sequences = set()
    for _ in range(40):
        keep_writing(net, 1, keys=50)
        sequences.add(get_copy(net, B).head.sequence)
    assert len(sequences) > 5


def test_newer_version_from_another_neighbour_is_requested_after_the_fetch() -> None:
    net = GossipNetwork(3, announces_link=lambda _writer, _peer: True)
    net.link(A, C)
    net.publish(A, BIG)
    net.run()
    net.unlink(A, C)
    net.link(C, B)
    net.send_digests()
    while not net.nodes[B]._context.fetches.buffered_bytes:
        net.step()
    # C, the source of the fetch, does not get this update, so only A can send it to B.
    net.write(A, ONE, b"key", b"newest")
    net.link(A, B)
    for _ in range(300):
        net.step()
    assert get_copy(net, B).head == get_copy(net, A).head


def test_lagging_neighbour_is_sent_the_delta_from_its_version() -> None:
    net = pair()
    net.run()
    old = get_copy(net, A)
    for value in (b"1", b"2"):
        net.write(A, ONE, b"key", value)
        net.run()
    net.sent.clear()
    net.nodes[A].receive(B, MessageType.DELTA, pack_behind(ONE, old.head), net.now)
    net.collect(A)
    [(*_, kind, body)] = net.sent
    assert kind is MessageType.DELTA
    parsed = parse_delta(body)
    assert parsed.head == get_copy(net, A).head
    assert (parsed.base, parsed.changes) == (old.head.root, ((b"key", b"2"),))


def test_pinned_version_is_evicted_at_the_memory_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(applier, "MAX_REPLACED_BYTES", 300_000)
    net = pair()
    while not get_neighbour(net, A, B).serving:
        net.step()
    first = get_neighbour(net, A, B).serving[ONE, A]
    net.nodes[A].set_writable(B, False)
    keep_writing(net, 5, keys=10)
    assert get_neighbour(net, A, B).serving[ONE, A] is first
    keep_writing(net, 5, keys=100)
    assert not get_neighbour(net, A, B).serving
    # The fetch continues with the current version.
    net.converge()
    assert get_copy(net, B).head == get_copy(net, A).head


def test_pinned_version_is_dropped_when_the_fragment_is_removed() -> None:
    net = pair()
    while not get_neighbour(net, A, B).serving:
        net.step()
    net.nodes[A].remove(ONE, A, net.now)
    assert not get_neighbour(net, A, B).serving
