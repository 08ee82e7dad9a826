"""The limits on a peer that knows the owner, but that a locked mesh has not admitted."""

from unittest import mock

import pytest

from meshnet.core.links.manager import (
    HANDSHAKE_TIMEOUT_S,
    LINK_TIMEOUT_S,
    MAX_HALF_OPEN,
    MAX_HALF_OPEN_PER_SOURCE,
)
from meshnet.core.roster.gate import MAX_PENDING_BYTES, MAX_VOID_RECORDS
from meshnet.core.roster.rules import Roster
from meshnet.errors import CloseCode
from meshnet.events import JoinRequested
from meshnet.wire.messages import MessageType, pack_batch
from meshnet.wire.roster import MAX_RECORD_BYTES, Eviction
from meshnet.wire.roster_messages import (
    MAX_BATCH_BYTES,
    JoinRefusal,
    RosterMessage,
    pack_join,
    sign_join,
)
from meshnet.wire.tokens import Token
from support.rosters import (
    BASE,
    INVITATION_KEY,
    OWNER,
    RECOVERY_KEY,
    TOKEN,
    RosterPeer,
    admit,
    admit_absent,
    build_name,
    create_locked_engine,
    evict,
    promote,
    sign,
)
from support.samples import ALICE, BOB, CAROL, identity

KIB = 1024
DAVE = identity(4)
LARGE = evict(RECOVERY_KEY, build_name(99), size_bytes=512 * KIB)
"""One of the owner's records, which makes the credential larger than a socket's buffer."""


def dial(*records, who=CAROL) -> RosterPeer:
    return RosterPeer(create_locked_engine([*BASE, *records]), who).dial()


def send_parts(peer: RosterPeer, size_bytes: int) -> None:
    for _ in range(size_bytes // MAX_BATCH_BYTES):
        peer.send(RosterMessage.PART, bytes(MAX_BATCH_BYTES))


@pytest.mark.parametrize("has_token", [False, True])
def test_outsider_sees_only_the_digest_and_the_credential(has_token: bool) -> None:
    engine = create_locked_engine([*BASE, *admit_absent(ALICE, 5)], BOB)
    peer = RosterPeer(engine, CAROL).dial()
    if has_token:
        peer.send_join()
    peer.send_digest()
    engine.parts.gate.add_records([evict(ALICE, build_name(1))], peer.now)
    peer.send(RosterMessage.CREDENTIAL_END)
    peer.accept_roster()
    assert peer.records == set(BASE[:2])
    assert len(peer.roster_messages) == len(peer.end.records) == 3
    assert (peer.close_code, peer.datagrams) == (CloseCode.NOT_A_MEMBER, [])


def test_outsider_that_echoes_the_digest_is_refused() -> None:
    peer = dial()
    peer.send(*peer.roster_messages[0])
    assert (peer.close_code, peer.records) == (CloseCode.NOT_A_MEMBER, set())


@pytest.mark.parametrize("kind", sorted(set(MessageType) - {MessageType.ROSTER}))
def test_pending_link_rejects_other_messages(kind: MessageType) -> None:
    peer = dial(who=BOB)
    peer.send_message(kind, bytes(8))
    assert peer.close_code is CloseCode.PROTOCOL_ERROR


def test_pending_links_count_as_half_open_per_source() -> None:
    engine, peers = create_locked_engine(), {}
    for _ in range(MAX_HALF_OPEN_PER_SOURCE + 1):
        RosterPeer(engine, CAROL, peers, source=2).dial()
    assert [link for link, peer in peers.items() if peer.closed()] == [len(peers)]


def test_member_links_although_pending_links_fill_the_half_open_limit() -> None:
    engine, peers = create_locked_engine(), {}
    for _ in range(MAX_HALF_OPEN):
        RosterPeer(engine, CAROL, peers).dial()
    RosterPeer(engine, BOB, peers).dial().send_credential().accept_roster()
    assert [link for link, peer in peers.items() if peer.closed()] == [1]
    assert list(engine.links.by_peer) == [BOB.name]


@pytest.mark.parametrize(
    ("who", "has_token", "limit_s"),
    [
        (CAROL, False, HANDSHAKE_TIMEOUT_S),
        (CAROL, True, LINK_TIMEOUT_S),
        (BOB, False, LINK_TIMEOUT_S),
    ],
    ids=["outsider", "token", "member with a slow credential"],
)
def test_repeated_messages_gain_neither_time_nor_responses(who, has_token, limit_s) -> None:
    peer = dial(who=who)
    if has_token:
        peer.send_join().send_credential()
    else:
        peer.send_digest()
    responses = len(peer.end.records)
    for _ in range(round(limit_s)):
        assert peer.established()
        assert len(peer.end.records) == responses
        peer.send_records(BASE)
        peer.send(RosterMessage.ACCEPT)
        peer.send(RosterMessage.PART)
        peer.wait(1.0)
    assert peer.close_code is CloseCode.TIMEOUT
    assert sum(isinstance(event, JoinRequested) for event in peer.events) == has_token


@pytest.mark.parametrize(
    "kinds",
    [
        (RosterMessage.DIGEST, RosterMessage.DIGEST),
        (RosterMessage.JOIN, RosterMessage.JOIN),
        (RosterMessage.DIGEST, RosterMessage.JOIN),
        (RosterMessage.CREDENTIAL_END,),
    ],
)
def test_message_out_of_order_closes_the_link(kinds) -> None:
    peer = dial()
    join = pack_join(sign_join(TOKEN, CAROL.name, "new"))
    for kind in kinds:
        peer.send(kind, join if kind is RosterMessage.JOIN else bytes(32))
    assert peer.close_code is CloseCode.PROTOCOL_ERROR


def test_join_of_another_host_is_rejected() -> None:
    peer = dial()
    peer.send(RosterMessage.JOIN, pack_join(sign_join(TOKEN, DAVE.name, "new")))
    assert peer.close_code is CloseCode.PROTOCOL_ERROR


def test_unknown_token_reaches_no_admin() -> None:
    peer = dial().send_join(Token(OWNER, bytes(32))).send_credential()
    refusal = RosterMessage.JOIN_REFUSED, bytes((JoinRefusal.UNKNOWN_INVITATION,))
    assert (peer.roster_messages[-1], peer.close_code) == (refusal, CloseCode.JOIN_DEFERRED)
    assert not any(isinstance(event, JoinRequested) for event in peer.events)


def test_oversized_record_closes_the_link() -> None:
    send_parts(peer := dial().send_digest(), MAX_RECORD_BYTES)
    assert peer.established()
    peer.send(RosterMessage.PART, b"x")
    assert peer.close_code is CloseCode.PROTOCOL_ERROR


def test_pending_link_does_not_buffer_an_oversized_message() -> None:
    peer = dial().send_digest()
    peer.queue(RosterMessage.PART, bytes(MAX_BATCH_BYTES))
    *start, last = peer.end.protocol.data_to_send()
    peer.send_raw_bytes(bytes(start))
    peer.send_raw_bytes(bytes((last,)))
    assert peer.established()
    peer.send_raw_bytes(b"\xff\xff" + bytes(2 * MAX_BATCH_BYTES))
    assert peer.close_code is CloseCode.PROTOCOL_ERROR


def test_full_shared_buffer_closes_the_largest_outsider_first() -> None:
    engine, peers = create_locked_engine(), {}
    idle, member, large, small = (
        RosterPeer(engine, who, peers).dial().send_digest() for who in (CAROL, BOB, CAROL, CAROL)
    )
    for peer, eighths in ((member, 4), (large, 3), (small, 1)):
        send_parts(peer, eighths * MAX_PENDING_BYTES // 8)
    assert not any(peer.closed() for peer in peers.values())
    small.send(RosterMessage.PART, b"x")
    assert [peer for peer in peers.values() if peer.closed()] == [large]
    assert idle.established()


def test_members_cannot_exceed_the_shared_buffer_at_the_expense_of_idle_links() -> None:
    engine, peers = create_locked_engine(), {}
    _, first, second, third = (
        RosterPeer(engine, who, peers).dial().send_digest() for who in (CAROL, BOB, BOB, BOB)
    )
    for peer in (first, second):
        send_parts(peer, MAX_PENDING_BYTES // 2)
    third.send(RosterMessage.PART, b"x")
    assert [peer for peer in peers.values() if peer.closed()] == [first]


@pytest.mark.parametrize(
    "build",
    [
        lambda name: admit(CAROL, name).raw,
        lambda name: promote(name).raw[:-64] + bytes(64),
        lambda name: evict(DAVE, name).raw,
    ],
    ids=["no admin", "forged", "evicted admin"],
)
def test_void_records_are_limited_and_cost_no_evaluation(build) -> None:
    peer = dial(promote(DAVE.name), evict(RECOVERY_KEY, DAVE.name)).send_digest()
    gate = peer.engine.parts.gate
    stored = gate.roster.stored
    with mock.patch.object(Roster, "_evaluate") as evaluate:
        for number in range(MAX_VOID_RECORDS + 1):
            assert peer.established()
            peer.send(RosterMessage.RECORDS, pack_batch([build(build_name(number))]))
    assert peer.close_code is CloseCode.NOT_A_MEMBER
    assert (gate.roster.stored, gate.unsaved, evaluate.call_count) == (stored, [], 0)


def test_peer_that_never_reads_gets_one_burst_however_much_it_sends() -> None:
    peer = dial(LARGE)
    peer.queue(RosterMessage.DIGEST, bytes(32))
    for _ in range(100):
        peer.queue(RosterMessage.ACCEPT)
    peer.pump()
    peer.engine.link_writable(peer.link, False, peer.now)
    peer.send(RosterMessage.CREDENTIAL_END)
    peer.wait(HANDSHAKE_TIMEOUT_S)
    assert peer.closed()
    assert len(peer.received_bytes) < 68 * KIB


@pytest.mark.parametrize("has_token", [False, True])
def test_evicted_host_gets_its_eviction_behind_a_large_credential(has_token: bool) -> None:
    peer = dial(LARGE, eviction := evict(ALICE, BOB.name), who=BOB)
    if has_token:
        peer.send_join()
    peer.send_credential(BASE[1])
    assert eviction in peer.records
    assert peer.close_code is CloseCode.NOT_A_MEMBER


def test_host_learns_why_its_admission_has_lapsed() -> None:
    key = INVITATION_KEY.public_key
    closure = sign(ALICE, Eviction(frozenset({DAVE.name}), frozenset({key})))
    peer = dial(closure).send_credential(admit(ALICE, CAROL.name, "carol", key))
    assert closure in peer.records
    assert peer.close_code is CloseCode.NOT_A_MEMBER


def test_credential_admits_a_host_whose_token_is_refused() -> None:
    peer = dial().send_join(Token(OWNER, bytes(32))).send_credential(admit(ALICE, CAROL.name))
    peer.accept_roster()
    assert list(peer.engine.links.by_peer) == [CAROL.name]


def test_eviction_does_not_corrupt_a_partly_sent_record() -> None:
    peer = dial(who=BOB).send_credential().accept_roster()
    gate = peer.engine.parts.gate
    gate.add_records([evict(ALICE, build_name(1), size_bytes=80 * KIB)], peer.now)
    gate.add_records([eviction := evict(ALICE, BOB.name, size_bytes=8 * KIB)], peer.now)
    peer.drain()
    assert eviction in peer.records
    assert peer.close_code is CloseCode.NOT_A_MEMBER
