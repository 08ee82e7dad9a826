"""Tests of removals: encoding, signatures, limits and their handling by `Gossip`."""

import pytest

from meshnet.core.gossip.state import removals
from meshnet.core.gossip.state.codec import pack_announcement, pack_nodes
from meshnet.core.gossip.state.events import Ignored, Removed, WrittenElsewhere
from meshnet.core.gossip.state.fragments import HEAD_BYTES, Fragment, sign_fragment
from meshnet.core.gossip.state.merkle import MerkleTree
from meshnet.core.gossip.state.removals import (
    REMOVAL_TTL_S,
    Removal,
    Removals,
    pack_removal,
    parse_removal,
    sign_removal,
    verify_removal,
)
from meshnet.errors import AuthenticationError, DropReason
from meshnet.ids import PeerName
from meshnet.wire.crypto import SIGNATURE_BYTES
from meshnet.wire.cursor import MalformedError
from meshnet.wire.identity import Identity
from meshnet.wire.messages import MessageType
from support.gossip_net import CHANNELS, IDENTITIES, GossipNetwork
from support.samples import ALICE, BOB, CAROL, NETWORK_ID, flip, identity

ONE = CHANNELS[0]


def fragment(who: Identity = CAROL, sequence: int = 1, value: bytes = b"value") -> Fragment:
    tree = MerkleTree.from_entries([(b"key", value)])
    return sign_fragment(who, NETWORK_ID, ONE, tree, incarnation=1, sequence=sequence)


def removal(by: Identity = ALICE, of: Identity = CAROL, sequence: int = 1) -> Removal:
    return sign_removal(by, NETWORK_ID, ONE, fragment(of, sequence).head)


def test_removal_round_trips_and_names_remover_and_writer() -> None:
    ours = removal()
    packed = pack_removal(ours)
    assert len(packed) == 1 + 3 + 1 + 6 + HEAD_BYTES + 32 + SIGNATURE_BYTES
    assert parse_removal(packed) == ours
    assert (ours.by, ours.key) == (ALICE.name, (ONE, CAROL.name))
    assert not ours.is_self_signed
    assert removal(by=CAROL).is_self_signed
    verify_removal(ours, NETWORK_ID)


@pytest.mark.parametrize("cut", [0, 1, 100, 200, -1])
def test_truncated_or_padded_removal_is_malformed(cut: int) -> None:
    packed = pack_removal(removal())
    with pytest.raises(MalformedError):
        parse_removal(packed[:cut])
    with pytest.raises(MalformedError):
        parse_removal(packed + b"\0")


def test_removal_signature_covers_network_channel_and_head() -> None:
    ours = removal()
    others = (
        ours.replaced(signature=flip(ours.signature, 7)),
        ours.replaced(remover_key=BOB.public_key),
        ours.replaced(channel=CHANNELS[1]),
        ours.replaced(head=fragment(CAROL, 2).head),
    )
    for other in others:
        with pytest.raises(AuthenticationError):
            verify_removal(other, NETWORK_ID)
    with pytest.raises(AuthenticationError):
        verify_removal(ours, b"another!")


def test_removals_are_bounded_and_expire() -> None:
    store = Removals()
    several = [removal(of=identity(number)) for number in range(3)]
    for at, one in enumerate(several):
        store.add(one, float(at))
    assert len(store) == 3
    assert store.find_covering(ONE, several[0].head) == several[0]
    assert store.find_covering(CHANNELS[1], several[0].head) is None
    assert store.find_covering(ONE, fragment(identity(0), 2).head) is None
    store.expire(REMOVAL_TTL_S + 0.5)
    assert list(store) == several[1:]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(removals, "MAX_REMOVALS", 2)
        store.add(several[0], 3.0)
    assert list(store) == [several[2], several[0]]


class Pair:
    """A `Gossip` instance, ``us``, and a neighbour that the test scripts."""

    def __init__(self) -> None:
        self.net = GossipNetwork(2)
        self.us, self.them = self.net.nodes
        self.node = self.net.nodes[self.us]
        self.net.link(self.us, self.them)
        self.net.run()
        self.net.sent.clear()

    def publish(self, stored: Fragment) -> None:
        self.node.publish(ONE, stored)
        self.net.drain_events(self.us)

    def receive_removal(self, message: Removal) -> None:
        self.node.receive(self.them, MessageType.REMOVAL, pack_removal(message), self.net.now)
        self.net.drain_events(self.us)

    def collect_sent(self) -> list[tuple[MessageType, bytes]]:
        self.net.collect(self.us)
        return [(kind, body) for _, _, kind, body in self.net.sent]

    def reasons(self) -> list[DropReason]:
        return [e.reason for e in self.net.events[self.us] if isinstance(e, Ignored)]

    def has_fragment(self, writer: PeerName) -> bool:
        return self.net.get_fragment(self.us, writer) is not None


def test_removal_updates_the_digest_and_reports_the_remover() -> None:
    pair = Pair()
    before = pair.node.replica.index.digest
    pair.publish(fragment())
    pair.receive_removal(removal(by=BOB))
    assert not pair.has_fragment(CAROL.name)
    assert pair.node.replica.index.digest == before
    [removed] = [e for e in pair.net.events[pair.us] if isinstance(e, Removed)]
    assert (removed.writer, removed.by) == (CAROL.name, BOB.name)


def test_neighbour_offering_a_removed_fragment_is_sent_the_removal() -> None:
    pair = Pair()
    pair.publish(fragment(sequence=3))
    tombstone = removal(by=BOB, sequence=3)
    pair.receive_removal(tombstone)
    for sequence in (1, 3):
        body = pack_announcement(ONE, fragment(sequence=sequence).head)
        pair.node.receive(pair.them, MessageType.DELTA, body, 0.0)
        assert (MessageType.REMOVAL, pack_removal(tombstone)) in pair.collect_sent()
        pair.net.sent.clear()
    body = pack_announcement(ONE, fragment(sequence=4).head)
    pair.node.receive(pair.them, MessageType.DELTA, body, 0.0)
    assert [kind for kind, _ in pair.collect_sent()] == [MessageType.WANT]


def test_fragment_newer_than_the_removal_is_kept_and_sent_back() -> None:
    pair = Pair()
    pair.publish(fragment(sequence=5))
    pair.receive_removal(removal(by=BOB, sequence=4))
    assert pair.has_fragment(CAROL.name)
    assert MessageType.DELTA in [kind for kind, _ in pair.collect_sent()]


@pytest.mark.parametrize("broken", ["signature", "head"])
def test_forged_removal_is_ignored(broken: str) -> None:
    pair = Pair()
    pair.publish(fragment(sequence=1))
    forged = removal(by=BOB, sequence=2)
    if broken == "signature":
        forged = forged.replaced(signature=flip(forged.signature, 3))
    else:
        # Removing a future version requires the writer's signature on its head.
        raw = forged.head.raw[:40] + bytes((0, *b"\xff" * 7)) + forged.head.raw[48:]
        forged = parse_removal(pack_removal(forged).replace(forged.head.raw, raw))
    pair.receive_removal(forged)
    assert pair.has_fragment(CAROL.name)
    assert pair.reasons() == [DropReason.BAD_FRAGMENT]


def test_removal_of_unknown_fragment_is_neither_stored_nor_relayed() -> None:
    pair = Pair()
    for number in range(50):
        pair.receive_removal(removal(of=identity(number)))
    assert not pair.node.removals
    assert pair.collect_sent() == []


def test_live_peer_can_only_be_removed_by_itself() -> None:
    pair = Pair()
    them = IDENTITIES[1]
    assert them.name == pair.them
    pair.publish(fragment(them))
    pair.receive_removal(removal(by=CAROL, of=them))
    assert pair.has_fragment(them.name)
    assert pair.reasons() == [DropReason.NOT_GONE]
    pair.receive_removal(removal(by=them, of=them))
    assert not pair.has_fragment(them.name)
    # A self-signed removal stays valid although the writer is still linked.
    pair.node.revive()
    assert len(pair.node.removals) == 1


def test_rolled_back_peer_writes_above_its_own_removal() -> None:
    pair = Pair()
    us = IDENTITIES[0]
    assert us.name == pair.us
    pair.publish(fragment(us, 1))
    pair.receive_removal(removal(by=us, of=us, sequence=9))
    assert pair.has_fragment(us.name)
    [elsewhere] = [e for e in pair.net.events[pair.us] if isinstance(e, WrittenElsewhere)]
    assert elsewhere.fragment.head.sequence == 10
    assert elsewhere.fragment.tree.digest == fragment(us, 1).tree.digest


def test_self_signed_removal_ends_the_fetch_of_an_older_fragment() -> None:
    pair = Pair()
    us, written = IDENTITIES[0], fragment(IDENTITIES[0], 5)
    body = pack_announcement(ONE, written.head)
    pair.node.receive(pair.them, MessageType.DELTA, body, pair.net.now)
    assert MessageType.WANT in [kind for kind, _ in pair.collect_sent()]
    pair.receive_removal(removal(by=us, of=us, sequence=5))
    assert pair.node.sign(ONE, written.tree).head.sequence == 6


def test_old_self_signed_removal_does_not_block_recovery_of_newer_fragment() -> None:
    pair = Pair()
    us, written = IDENTITIES[0], fragment(IDENTITIES[0], 5)
    pair.node.receive(pair.them, MessageType.DELTA, pack_announcement(ONE, written.head), 0.0)
    pair.collect_sent()
    pair.receive_removal(removal(by=us, of=us, sequence=4))
    nodes = pack_nodes((ONE, us.name), written.head.root, [("", written.tree.root)])
    pair.node.receive(pair.them, MessageType.NODES, nodes, pair.net.now)
    pair.collect_sent()
    assert any(isinstance(event, WrittenElsewhere) for event in pair.net.events[pair.us])


def test_rejected_removal_is_resent_once_the_writer_is_unreachable() -> None:
    net = GossipNetwork(3)
    us, other, writer = net.nodes
    net.link(us, other)
    net.link(other, writer)
    net.write(writer, ONE, b"key", b"value")
    net.run()
    net.nodes[us]._remover._is_alive = lambda _peer: False
    net.nodes[us].remove(ONE, writer, net.now)
    net.drain_events(us)
    for _ in range(3):
        net.converge()
    assert net.get_fragment(other, writer) is not None
    net.unlink(other, writer)
    for _ in range(2):
        net.converge()
    assert net.get_fragment(other, writer) is None


def test_other_peers_cannot_remove_the_local_fragment() -> None:
    pair = Pair()
    pair.publish(fragment(IDENTITIES[0]))
    pair.receive_removal(removal(by=CAROL, of=IDENTITIES[0]))
    assert pair.has_fragment(pair.us)
    assert pair.reasons() == [DropReason.NOT_GONE]
