"""A summary shortens the exchange between members, and never withholds a record."""

from hashlib import blake2s

import pytest

from meshnet.core.roster.gate import Outbox
from meshnet.errors import CloseCode
from meshnet.wire.roster import Record
from meshnet.wire.roster_messages import RosterMessage, parse_ids
from support.rosters import (
    BASE,
    RECOVERY_KEY,
    RosterPeer,
    admit,
    admit_absent,
    build_name,
    build_roster,
    create_locked_engine,
    evict,
    promote,
)
from support.samples import ALICE, BOB, CAROL

SHARED = (*BASE, *admit_absent(ALICE, 100))
EXTRA = admit(ALICE, CAROL.name)


def hash_ids(records) -> bytes:
    return blake2s(b"".join(sorted(record.id for record in records))).digest()


def list_bucket(records, index: int) -> list[Record]:
    return [record for record in records if record.id[0] >> 3 == index]


def hash_buckets(records) -> bytes:
    buckets = (list_bucket(records, index) for index in range(32))
    return b"".join(map(hash_ids, filter(None, buckets)))


def pack_digest(records) -> bytes:
    """Return the first DIGEST between Alice and Bob, as wire.md section 8.3 specifies it."""
    buckets = hash_buckets(records)
    return blake2s(buckets).digest() + hash_ids(BASE[:2]) + buckets


def dial(*records: Record, who=BOB) -> RosterPeer:
    return RosterPeer(create_locked_engine([*SHARED, *records]), who).dial()


def test_only_a_member_gets_the_summary() -> None:
    assert dial().roster_messages == [(RosterMessage.DIGEST, pack_digest(SHARED))]
    assert dial(who=CAROL).roster_messages == [(RosterMessage.DIGEST, pack_digest(SHARED)[:32])]


def test_digest_follows_additions_and_removals() -> None:
    roster = build_roster(SHARED)
    for record in (EXTRA, evict(ALICE, CAROL.name)):
        before = roster.digest
        roster.merge([record])
        assert before != roster.digest == pack_digest(roster.records.values())[:32]
    assert EXTRA.id not in roster.records


def test_members_exchange_only_the_bucket_that_differs() -> None:
    peer, index = dial(EXTRA), EXTRA.id[0] >> 3
    peer.send(RosterMessage.DIGEST, pack_digest(SHARED))
    [(kind, body)] = peer.roster_messages[1:]
    equal = parse_ids(hash_buckets(set(SHARED) - set(list_bucket(SHARED, index))))
    ids = [record.id for record in list_bucket(SHARED, index)]
    assert (kind, set(parse_ids(body))) == (RosterMessage.LAST_IDS, {*equal, *ids, EXTRA.id})
    peer.send(RosterMessage.LAST_IDS, b"".join(equal + ids))
    assert (peer.records, peer.roster_messages[-1][0]) == ({EXTRA}, RosterMessage.ACCEPT)


def test_members_exchange_credentials_that_differ() -> None:
    peer = dial(promotion := promote(CAROL.name))
    peer.send(RosterMessage.DIGEST, pack_digest(SHARED))
    assert peer.records == {*BASE[:2], promotion}
    assert peer.roster_messages[-1][0] is RosterMessage.CREDENTIAL_END


@pytest.mark.parametrize("is_compared", [False, True])
def test_eviction_in_a_bucket_that_was_equal_precedes_accept(is_compared: bool) -> None:
    peer, buckets = dial(), hash_buckets(SHARED)
    peer.send(RosterMessage.DIGEST, pack_digest([*SHARED, EXTRA]))
    peer.send(RosterMessage.IDS, buckets if is_compared else b"")
    peer.engine.parts.gate.add_records([eviction := evict(ALICE, build_name(1))], peer.now)
    peer.send(RosterMessage.LAST_IDS, b"" if is_compared else buckets)
    assert eviction in peer.records
    assert peer.roster_messages[-1][0] is RosterMessage.ACCEPT


@pytest.mark.parametrize("records", [SHARED, (*SHARED, EXTRA)], ids=["equal", "differing"])
def test_host_that_is_evicted_after_the_summary_gets_its_eviction(records) -> None:
    peer = dial()
    peer.engine.parts.gate.add_records([eviction := evict(ALICE, BOB.name)], peer.now)
    peer.send(RosterMessage.DIGEST, pack_digest(records))
    assert peer.records == {BASE[0], eviction}
    assert peer.close_code is CloseCode.NOT_A_MEMBER


@pytest.mark.parametrize("count", [0, 127, 128, 129, 256])
def test_only_the_last_message_of_ids_requests_records(count: int) -> None:
    outbox, ids = Outbox(RECOVERY_KEY.name), [number.to_bytes(32) for number in range(count)]
    outbox.add_ids(ids)
    kinds, bodies = zip(*outbox.messages, strict=True)
    assert kinds == (RosterMessage.IDS,) * (count // 128) + (RosterMessage.LAST_IDS,)
    assert parse_ids(b"".join(bodies)) == ids
