"""Any body is a removal that round-trips and applies only if signed, or is malformed.

The body is also passed to a `Gossip` instance that holds the fragments that some seeds remove. Only
those seeds may take effect.
"""

import contextlib
from collections.abc import Iterator

from meshnet.core.gossip.state.codec import pack_announcement
from meshnet.core.gossip.state.fragments import Fragment, sign_fragment
from meshnet.core.gossip.state.merkle import EMPTY, MerkleTree
from meshnet.core.gossip.state.removals import (
    pack_removal,
    parse_removal,
    sign_removal,
    verify_removal,
)
from meshnet.core.gossip.sync.context import WriterRules
from meshnet.core.gossip.sync.exchange import Gossip
from meshnet.errors import AuthenticationError
from meshnet.ids import ChannelId
from meshnet.wire.cursor import MalformedError
from meshnet.wire.identity import Identity
from meshnet.wire.messages import MessageType
from support.samples import ALICE, BOB, CAROL, NETWORK_ID

COVERS = (
    "meshnet.core.gossip.state.removals:parse_removal",
    "meshnet.core.gossip.state.removals:pack_removal",
    "meshnet.core.gossip.state.removals:verify_removal",
    "meshnet.core.gossip.sync.remover:Remover.receive",
)

_CHANNEL = ChannelId("fuzz", "opaque")


def check(data: bytes) -> None:
    with contextlib.suppress(MalformedError):
        removal = parse_removal(data)
        assert pack_removal(removal) == data
        with contextlib.suppress(AuthenticationError):
            verify_removal(removal, NETWORK_ID)
            assert data in _SIGNED, "an unsigned removal was verified"
    _receive(data)
    _receive_without_disk(data)
    _receive_from_outsider(data)
    _receive_before_copy(data)


def _alice(*, has_members: bool = True) -> Gossip:
    """Create Alice's `Gossip`, with Bob as a reachable neighbour and Carol unreachable."""
    gossip = Gossip(
        ALICE,
        NETWORK_ID,
        incarnation=1,
        first_sequence=0,
        announces_link=lambda _writer, _peer: False,
        is_alive=lambda peer: peer in (ALICE.name, BOB.name),
        rules=WriterRules(may_write=lambda _channel, _writer: has_members),
    )
    gossip.neighbour_up(BOB.name)
    return gossip


def _receive(data: bytes) -> None:
    """Check a removal that arrives while Alice holds the fragments of all three peers."""
    gossip = _alice()
    for who in (ALICE, BOB, CAROL):
        gossip.publish(_CHANNEL, _fragment(who, 2))
    with contextlib.suppress(MalformedError):
        gossip.receive(BOB.name, MessageType.REMOVAL, data, 0.0)
    assert gossip.replica.get(_CHANNEL, ALICE.name) is not None
    for who in (BOB, CAROL):
        removed = gossip.replica.get(_CHANNEL, who.name) is None
        assert removed == (data in _EFFECTIVE[who.name])
    gossip.messages_to_send()


def _receive_without_disk(data: bytes) -> None:
    """Check a removal that arrives while Alice is recovering her own lost fragment."""
    gossip = _alice()
    tree = MerkleTree.from_entries([(b"key", b"value")])
    head = sign_fragment(ALICE, NETWORK_ID, _CHANNEL, tree, incarnation=2, sequence=2).head
    gossip.receive(BOB.name, MessageType.DELTA, pack_announcement(_CHANNEL, head), 0.0)
    with contextlib.suppress(MalformedError):
        gossip.receive(BOB.name, MessageType.REMOVAL, data, 0.0)
    assert gossip.replica.fragments == 0
    wants = [kind for _, kind, _ in gossip.messages_to_send() if kind is MessageType.WANT]
    assert bool(wants) == (data != _SELF_REMOVAL)


def _receive_from_outsider(data: bytes) -> None:
    """Check that a removal has no effect if its signer is not a member of a locked mesh."""
    gossip = _alice(has_members=False)
    gossip.publish(_CHANNEL, _fragment(CAROL, 2))
    with contextlib.suppress(MalformedError):
        gossip.receive(BOB.name, MessageType.REMOVAL, data, 0.0)
    assert gossip.replica.get(_CHANNEL, CAROL.name) is not None


def _receive_before_copy(data: bytes) -> None:
    """Check that a removal waits for the fragment that its sender has announced before it."""
    gossip = _alice()
    gossip.publish(_CHANNEL, _fragment(CAROL, 2))
    tree = MerkleTree.from_entries([(b"key", b"value")])
    head = sign_fragment(BOB, NETWORK_ID, _CHANNEL, tree, incarnation=1, sequence=4).head
    gossip.receive(BOB.name, MessageType.DELTA, pack_announcement(_CHANNEL, head), 0.0)
    with contextlib.suppress(MalformedError):
        gossip.receive(BOB.name, MessageType.REMOVAL, data, 0.0)
    assert gossip.replica.get(_CHANNEL, CAROL.name) is not None


def _fragment(who: Identity, sequence: int) -> Fragment:
    return sign_fragment(who, NETWORK_ID, _CHANNEL, EMPTY, incarnation=1, sequence=sequence)


def _packed(
    remover: Identity, writer: Identity, sequence: int, network: bytes = NETWORK_ID
) -> bytes:
    return pack_removal(sign_removal(remover, network, _CHANNEL, _fragment(writer, sequence).head))


_ALL = {
    (by.name, of.name, sequence): _packed(by, of, sequence)
    for by in (ALICE, BOB, CAROL)
    for of in (ALICE, BOB, CAROL)
    for sequence in (1, 2, 3)
}
_SIGNED = frozenset(_ALL.values())
_EFFECTIVE = {
    CAROL.name: {p for (_, of, at), p in _ALL.items() if of == CAROL.name and at > 1},
    # A reachable peer can be removed only by itself.
    BOB.name: {p for (by, of, at), p in _ALL.items() if by == of == BOB.name and at > 1},
}
_SELF_REMOVAL = _ALL[ALICE.name, ALICE.name, 3]


def seeds() -> Iterator[bytes]:
    yield from _ALL.values()
    whole = _packed(BOB, CAROL, 2)
    yield _packed(BOB, CAROL, 2, b"another!")
    yield whole[:-1]
    yield whole + b"\0"
    yield whole[:20]
    yield b""
