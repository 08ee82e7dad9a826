"""No stream of roster messages raises, and a peer without an admission gets only the credential.

The first byte selects the two ends. Each step then sends a message with any body, sends a signed
record whole or in parts, echoes the digest or the summary, toggles backpressure, or lets time pass.
"""

from collections.abc import Iterator

from fuzz.plan import Plan, pack_sized
from meshnet.core.links.manager import LINK_TIMEOUT_S
from meshnet.wire.messages import pack_batch
from meshnet.wire.roster import Eviction, Invitation, Lock
from meshnet.wire.roster_messages import (
    MAX_BATCH_BYTES,
    JoinRefusal,
    RosterMessage,
    pack_join,
    sign_join,
)
from support.rosters import (
    BASE,
    INVITATION_KEY,
    RECOVERY_KEY,
    TOKEN,
    RosterPeer,
    admit,
    build_name,
    create_locked_engine,
    evict,
    sign,
)
from support.samples import ALICE, BOB, CAROL, identity

COVERS = tuple(
    f"meshnet.core.roster.gate:RosterGate.{name}"
    for name in (
        *("receive", "_receive_digest", "_receive_batch", "_receive_ids", "_receive_join"),
        *("_advance", "_decide", "_receive_part"),
    )
)

_NEWCOMER = identity(4)
_OUTSIDER, _MEMBER, _JOINING = range(3)
_RECORD, _PARTS, _TOGGLE, _WAIT, _ECHO, _SUMMARY = range(11, 17)
_ADMISSION = admit(ALICE, CAROL.name, "carol")
_SECRET = admit(ALICE, build_name(1), "secret")
_RECORDS = (
    *BASE,
    _ADMISSION,
    admit(ALICE, _NEWCOMER.name),
    admit(CAROL, CAROL.name),
    evict(ALICE, BOB.name),
    evict(RECOVERY_KEY, ALICE.name),
    sign(ALICE, Eviction(frozenset(), frozenset({INVITATION_KEY.public_key}))),
)


def check(data: bytes) -> None:
    plan = Plan(data)
    role = plan.read_int() % 3
    if role == _JOINING:
        engine = create_locked_engine((), _NEWCOMER, sign_join(TOKEN, _NEWCOMER.name, "new"))
    else:
        engine = create_locked_engine([*BASE, _SECRET])
    peer = RosterPeer(engine, CAROL if role == _OUTSIDER else BOB).dial()
    roster, was_member = engine.parts.gate.roster, False
    while not plan.exhausted and peer.established():
        _step(peer, plan)
        was_member |= peer.who.name in roster.members
        assert not engine.links.by_peer or {peer.who.name, engine.name} <= roster.members.keys()
    assert set(roster.stored.values()) <= {*_RECORDS, _SECRET}
    if not was_member:
        assert _SECRET not in peer.records
        assert not any(isinstance(each.body, Invitation | Lock) for each in peer.records)
        assert len(peer.roster_messages) == len(peer.end.records)
        peer.wait(LINK_TIMEOUT_S)
        assert peer.closed()


def _step(peer: RosterPeer, plan: Plan) -> None:
    step = plan.read_int() % 17
    if step == _RECORD:
        raw = _RECORDS[plan.read_int() % len(_RECORDS)].raw
        peer.send(RosterMessage.RECORDS, pack_batch([raw]))
    elif step == _PARTS:
        raw, at = _RECORDS[plan.read_int() % len(_RECORDS)].raw, plan.read_int()
        peer.send(RosterMessage.PART, raw[:at])
        peer.send(RosterMessage.LAST_PART, raw[at:])
    elif step == _TOGGLE:
        peer.engine.link_writable(peer.link, bool(plan.read_int() % 2), peer.now)
        peer.drain()
    elif step == _WAIT:
        peer.wait(plan.read_int() % 12)
    elif step == _ECHO:
        peer.send(RosterMessage.DIGEST, peer.engine.parts.gate.roster.digest)
    elif step == _SUMMARY:
        if plan.read_int() % 2:  # The roster changes while the summaries are in flight.
            peer.engine.parts.gate.add_records(
                [_RECORDS[plan.read_int() % len(_RECORDS)]], peer.now
            )
        digest = dict(reversed(peer.roster_messages))[RosterMessage.DIGEST]
        peer.send(RosterMessage.DIGEST, bytes(32) + digest[32:])
    else:
        peer.send(step, plan.read_sized(2)[: MAX_BATCH_BYTES + 1])


def _message(kind: RosterMessage, body: bytes = b"") -> bytes:
    return bytes((kind,)) + pack_sized(body, 2)


def seeds() -> Iterator[bytes]:
    digest, end = _message(RosterMessage.DIGEST, bytes(32)), _message(RosterMessage.CREDENTIAL_END)
    ids = _message(RosterMessage.IDS, BASE[0].id) + _message(RosterMessage.LAST_IDS)
    accept, wait = _message(RosterMessage.ACCEPT), bytes((_WAIT, 11))
    join = _message(RosterMessage.JOIN, pack_join(sign_join(TOKEN, CAROL.name, "carol")))
    refused = _message(RosterMessage.JOIN_REFUSED, bytes((JoinRefusal.NO_ADMIN,)))
    record = [bytes((_RECORD, number)) for number in range(len(_RECORDS))]
    blocked, writable = bytes((_TOGGLE, 0)), bytes((_TOGGLE, 1))
    credential = digest + record[0] + record[1] + end
    for role in (_OUTSIDER, _MEMBER, _JOINING):
        for steps in (
            credential + ids + accept + digest + digest + wait + record[7],
            credential + record[5] + ids + accept + record[8],
            bytes((_ECHO,)) + accept + bytes((_ECHO,)),
            bytes((_SUMMARY, 0)) + ids + accept,
            bytes((_SUMMARY, 1, 7)) + ids + accept,
            join + credential + accept + bytes((_PARTS, 4, 50)) + ids + accept,
            join + digest + record[9] + end,
            join + credential + ids,
            blocked + credential + ids + writable + accept,
            credential + refused,
            digest + record[6] * 17,
            digest + digest,
            digest + join,
            end,
        ):
            yield bytes((role,)) + steps
