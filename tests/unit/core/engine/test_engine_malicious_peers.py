"""A malicious peer can harm at most its own link, whatever it sends.

Every type of message, part and datagram must have a valid sample here. The tests send each sample
truncated, extended, and in a hundred mutations that include extreme lengths. A malformed message
closes the link that delivered it (wire.md section 6.3); nothing else closes anything.
"""

import random
from collections.abc import Iterator

import pytest

from fuzz.parsers import traversal
from meshnet.core.datapath.broadcast import MAX_UNVERIFIED
from meshnet.core.datapath.messaging import MAX_BULK_PAYLOAD_BYTES
from meshnet.core.engine.engine import Engine
from meshnet.core.gossip.state.codec import (
    Feed,
    Have,
    Want,
    pack_feed,
    pack_have,
    pack_nodes,
    pack_want,
)
from meshnet.core.gossip.state.merkle import EMPTY_DIGEST, MerkleTree
from meshnet.core.gossip.state.removals import pack_removal, sign_removal
from meshnet.core.gossip.sync.plumtree import MAX_MISSING
from meshnet.wire.ciphers import CipherId
from meshnet.wire.datagram import (
    BROADCAST_HEADER,
    HEADER,
    RELAY_HEADER,
    DatagramType,
    PartType,
    pack_part,
)
from meshnet.wire.fast_path import FastPathEnd
from meshnet.wire.fragmentation import FRAGMENT_HEADER
from meshnet.wire.lanes import LaneEnd
from meshnet.wire.messages import MessageType
from support.broadcasts import get_broadcaster
from support.inner_frames import super_frame
from support.mutations import mutate
from support.records import TOPOLOGY, UNKNOWN, build_entries, fragment, parse_delta_head, record
from support.samples import ALICE, BOB, BROADCAST, CAROL, NETWORK_ID, endpoint, ethernet, mac
from support.scripted_peer import ScriptedPeer, create_engine

MUTATIONS = 100
FRAME = ethernet(BROADCAST, mac(1))
ENTRIES = {b"key %d" % number: bytes(200) for number in range(40)}
CAROLS = fragment(CAROL, ENTRIES, sequence=7, channel=UNKNOWN)
CAROLS_HEAD = parse_delta_head(CAROLS, UNKNOWN)
CAROLS_TREE = (UNKNOWN, CAROL.name)
NODES = pack_nodes(
    CAROLS_TREE,
    CAROLS_HEAD.root,
    [("", MerkleTree.from_entries(ENTRIES.items()).node_at("")), ("0", None)],
)
SUBTREES = [(path, MerkleTree.from_entries(ENTRIES.items()).node_at(path)) for path in "0123"]
BULK_NODES = [
    pack_nodes(tree, CAROLS_HEAD.root, SUBTREES, is_bulk=True) for tree in (CAROLS_TREE, None)
]
RELAYED = RELAY_HEADER.pack(BOB.name, ALICE.name, 3)
INITIATION = HEADER.pack(DatagramType.INITIATION, 0, 0, 9, 0) + bytes(147)
SEALED = HEADER.pack(DatagramType.BROADCAST, 0, 0, 9, 0) + bytes(60)
BULK_HEADER = bytes(15) + b"\1\x0bmeshnet.ask"

MESSAGES: dict[MessageType, list[bytes]] = {
    MessageType.PING: [bytes(8)],
    MessageType.PONG: [bytes(8)],
    MessageType.DELTA: [
        CAROLS,
        fragment(CAROL, {b"key": b"older"}, sequence=3, channel=UNKNOWN),
        fragment(CAROL, {b"key": b"other"}, sequence=7, channel=UNKNOWN)[:-3] + b"!!!",
        record(BOB, sequence=9, links=[ALICE.name]),
        fragment(BOB, build_entries(trailing=b"later"), sequence=2**64 - 2),
    ],
    MessageType.RELAYED: [RELAYED + INITIATION, RELAYED + bytes(16)],
    MessageType.DIGEST: [bytes(32)],
    MessageType.WANT: [
        pack_want(Want(None, EMPTY_DIGEST, ("", "0", "f" * 64))),
        pack_want(Want(CAROLS_TREE, CAROLS_HEAD.root, ("", "ab"))),
        pack_want(Want(CAROLS_TREE, CAROLS_HEAD.root, ("", "ab"), is_bulk=True)),
    ],
    MessageType.NODES: [NODES, *BULK_NODES, pack_nodes(None, EMPTY_DIGEST, ())],
    MessageType.HAVE: [pack_have(Have(tuple((bytes((n,)) * 8, 2**64 - 1) for n in range(256))))],
    MessageType.FEED: [pack_feed(Feed(True, (bytes(8),) * 256)), pack_feed(Feed(False, ()))],
    MessageType.UNNEEDED: [b""],
    MessageType.DATAGRAMS: [b"", b"\0\x40" + bytes(64)],
    MessageType.ABSENCES: [bytes(29), 58 * b"\xff"],
    MessageType.REFERRAL: [bytes(32) + 2 * (CAROL.name + bytes((4, 192, 0, 2, 9, 26, 127)))],
    MessageType.BULK_MESSAGE: [BULK_HEADER + bytes(size) for size in (0, MAX_BULK_PAYLOAD_BYTES)],
    MessageType.ROSTER: [b"\x01" + bytes(32)],
    MessageType.REMOVAL: [
        pack_removal(sign_removal(BOB, NETWORK_ID, UNKNOWN, CAROLS_HEAD)),
        pack_removal(sign_removal(BOB, NETWORK_ID, TOPOLOGY, CAROLS_HEAD)),
    ],
}
PARTS: dict[PartType, list[bytes]] = {
    PartType.FRAME: [FRAME, FRAME[:13], FRAME + bytes(9000)],
    PartType.SEGMENT: [super_frame(bytes(100)) + bytes(100), FRAME],
    PartType.PROBE: [bytes(8)],
    PartType.PROBE_ACK: [bytes(8)],
    PartType.TRAVERSAL: list(traversal.seeds()),
    PartType.ACK_DELAY: [bytes(4), b"\xff" * 4],
    PartType.RELAY: [
        RELAYED + HEADER.pack(DatagramType.DATA, 0, 0, 1, 1) + bytes(32),
        RELAY_HEADER.pack(BOB.name, CAROL.name, 255)
        + HEADER.pack(DatagramType.DATA, 0, 0, 1, 1)
        + bytes(32),
    ],
    PartType.MESSAGE: [bytes(15) + b"\1\5topic" + bytes(100)],
    PartType.MESSAGE_ACK: [bytes(17)],
    PartType.BROADCAST: [
        BROADCAST_HEADER.pack(CAROL.name, 255) + SEALED,
        BROADCAST_HEADER.pack(ALICE.name, 0) + SEALED,
    ],
    PartType.KEY_WANT: [CAROL.name + bytes(4)],
    PartType.KEY: [CAROL.name + bytes(113)],
    PartType.PIECE: [FRAGMENT_HEADER.pack(7, 0, 200) + bytes(150)],
    PartType.PAD: [bytes(100)],
    PartType.UNLINKED: [b""],
    PartType.FAST_PATH: [FastPathEnd(5, 6784, bytes(8), bytes(8)).pack()],
    PartType.LANE: [LaneEnd(1, CipherId.AEGIS_128L, 5, 0, 6784, bytes(32)).pack()],
    PartType.RUN: [super_frame(bytes(100)) + bytes(100)],
    PartType.TRAIN_LIMIT: [b"\x10", b"\0", b"\xff"],
}
DATAGRAMS: dict[DatagramType, list[bytes]] = {
    kind: [HEADER.pack(kind, 0, 0, 0x600D, 2**63) + bytes(120)] for kind in DatagramType
}


def bodies(samples: list[bytes], seed: object) -> Iterator[bytes]:
    """Yield the valid samples, and truncated, extended and mutated variants of them."""
    generator = random.Random(f"hostile {seed}")
    for body in samples:
        yield body
        yield from (body[:size] for size in {0, 1, len(body) // 2, max(len(body) - 1, 0)})
        yield body + b"\0"
        yield (body + bytes(65000))[:65000]
    for _ in range(MUTATIONS):
        yield mutate(generator.choice(samples), samples, generator)[:65000]


class Scenario:
    """Alice's engine, linked to Bob, who is malicious, and to Carol, who has written data."""

    def __init__(self) -> None:
        self.bob = ScriptedPeer(create_engine()).dial()
        self.carol = self.bob.add_peer(CAROL, at=endpoint(3)).dial()
        self.carol.send_message(MessageType.DELTA, CAROLS)
        self.session = self.bob.open_session()
        self.check()

    @property
    def engine(self) -> Engine:
        return self.bob.engine

    def check(self) -> None:
        """Assert the invariants that must hold whatever Bob has sent."""
        engine = self.engine
        assert self.carol.established(), "another peer's link is unaffected"
        stored = engine.gossip.replica.get(UNKNOWN, CAROL.name)
        assert stored is not None
        assert stored.head == CAROLS_HEAD, "another peer's data is unaffected"
        assert dict(stored.tree) == ENTRIES
        pongs = len(self.carol.messages(MessageType.PONG))
        self.carol.send_message(MessageType.PING, b"12345678")
        assert len(self.carol.messages(MessageType.PONG)) == pongs + 1, "valid messages are served"
        for neighbour in engine.gossip.neighbours:
            assert len(neighbour.push.missing) + len(neighbour.push.to_want) <= MAX_MISSING
            lists = (
                neighbour.requests,
                neighbour.unread,
                neighbour.to_request,
                neighbour.removals_due,
            )
            assert max(map(len, lists)) <= 64
        assert len(engine.gossip._context.fetches) <= MUTATIONS
        assert len(get_broadcaster(engine)._unverified) <= MAX_UNVERIFIED
        assert len(list(engine.parts.sessions)) <= 2
        assert len(engine.data_path.sessions.by_index) <= 10
        assert not engine.data_path.receiver.messages


def test_every_kind_has_a_sample() -> None:
    assert set(MESSAGES) == set(MessageType)
    assert set(PARTS) == set(PartType)
    assert set(DATAGRAMS) == set(DatagramType)


@pytest.mark.slow
@pytest.mark.parametrize("kind", MessageType, ids=lambda kind: kind.name)
def test_malformed_messages_harm_at_most_their_own_link(kind: MessageType) -> None:
    scenario = Scenario()
    for body in bodies(MESSAGES[kind], kind):
        if not scenario.bob.established():
            scenario.check()
            scenario = Scenario()
        scenario.bob.send_message(kind, body)
    scenario.bob.wait(3.0)
    scenario.check()


@pytest.mark.parametrize(
    "kind", [kind for kind in MessageType if kind is not MessageType.UNNEEDED], ids=lambda k: k.name
)
def test_well_formed_messages_harm_no_link(kind: MessageType) -> None:
    scenario = Scenario()
    for body in MESSAGES[kind] * 3:
        # Unsolicited NODES are meaningless, except for the index.
        if kind is not MessageType.NODES:
            scenario.bob.send_message(kind, body)
    scenario.bob.send_message(MessageType.NODES, NODES)
    assert scenario.bob.established()
    scenario.check()


@pytest.mark.parametrize(
    "body",
    [
        pytest.param(BULK_HEADER[:-1], id="truncated"),
        pytest.param(BULK_HEADER + bytes(MAX_BULK_PAYLOAD_BYTES + 1), id="oversized"),
        pytest.param(bytes(15) + b"\1\5topic" + bytes(2000), id="other topic"),
    ],
)
def test_invalid_bulk_message_closes_its_link(body: bytes) -> None:
    scenario = Scenario()
    scenario.bob.send_message(MessageType.BULK_MESSAGE, body)
    assert not scenario.bob.established()
    scenario.check()


@pytest.mark.parametrize("kind", PartType, ids=lambda kind: kind.name)
def test_parts_of_every_type_harm_no_link(kind: PartType) -> None:
    scenario = Scenario()
    for body in bodies(PARTS[kind], kind):
        scenario.bob.send_datagram(scenario.session.seal(pack_part(kind, body)))
    payloads = [pack_part(kind, body) for body in PARTS[kind]]
    for payload in bodies(payloads, f"payload {kind}"):
        scenario.bob.send_datagram(scenario.session.seal(payload))
    assert scenario.bob.established()
    scenario.check()
    scenario.bob.frames.clear()
    scenario.bob.wait(5.0)
    scenario.bob.send_datagram(scenario.session.seal(pack_part(PartType.FRAME, FRAME)))
    assert scenario.bob.frames == [FRAME]


@pytest.mark.parametrize("kind", DatagramType, ids=lambda kind: kind.name)
def test_datagrams_of_every_type_harm_no_link(kind: DatagramType) -> None:
    scenario = Scenario()
    for datagram in bodies(DATAGRAMS[kind], kind):
        scenario.bob.send_datagram(datagram)
    assert scenario.bob.established()
    scenario.check()
    scenario.bob.frames.clear()
    scenario.bob.send_datagram(scenario.session.seal(pack_part(PartType.FRAME, FRAME)))
    assert scenario.bob.frames == [FRAME]
