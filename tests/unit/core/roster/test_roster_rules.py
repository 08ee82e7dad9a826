"""The roster's rules that the model omits: quotas, expiry, nicknames and restarts."""

from unittest import mock

import pytest

from meshnet.core.roster import decisions, rules
from meshnet.core.roster.decisions import redeem
from meshnet.wire.roster import Admission, Eviction, Invitation, parse_record, sign_record
from meshnet.wire.roster_messages import JoinRefusal, sign_join
from support.rosters import (
    BASE,
    INVITATION_KEY,
    OWNER,
    RECOVERY_KEY,
    TOKEN,
    admit,
    admit_absent,
    build_name,
    build_roster,
    evict,
    promote,
    sign,
)
from support.samples import ALICE, BOB, CAROL

KEY = INVITATION_KEY.public_key
JOIN = sign_join(TOKEN, build_name(77), "new")


def test_record_of_another_mesh_is_invalid() -> None:
    foreign = sign_record(ALICE, BOB.public_key, Admission(CAROL.name, "", b"", ALICE.name))
    assert build_roster(BASE).select_valid([parse_record(foreign.raw, OWNER)]) == []


def test_token_expires() -> None:
    roster = build_roster([BASE[0], sign(ALICE, Invitation(KEY, expires_at=1000))])
    assert isinstance(redeem(roster, JOIN, 999), Admission)
    assert redeem(roster, JOIN, 1000) is JoinRefusal.EXPIRED


@pytest.mark.parametrize("nickname", ["bob", "BOB", "bob.example", "alice"])
def test_admin_refuses_a_nickname_that_is_taken(nickname: str) -> None:
    join = sign_join(TOKEN, CAROL.name, nickname)
    assert redeem(build_roster(BASE), join, 0) is JoinRefusal.NICKNAME_TAKEN


@mock.patch.object(rules, "MAX_RECORDS_PER_ADMIN", 8)
@mock.patch.object(decisions, "MAX_RECORDS_PER_ADMIN", 8)
def test_admin_stops_admitting_at_half_of_the_quota_that_hosts_enforce() -> None:
    roster = build_roster([*BASE, *admit_absent(ALICE, 1)])
    assert isinstance(redeem(roster, JOIN, 0), Admission)
    roster.merge(admit_absent(ALICE, 2))
    assert redeem(roster, JOIN, 0) is JoinRefusal.ROSTER_FULL
    roster.merge(roster.select_valid([evict(ALICE, CAROL.name, size_bytes=3 * 4096)]))
    assert CAROL.name in roster.evicted
    owners = evict(RECOVERY_KEY, BOB.name)
    assert roster.select_valid([evict(ALICE, BOB.name), owners]) == [owners]


def test_undone_eviction_refunds_no_use_across_a_restart() -> None:
    once = sign(ALICE, Invitation(KEY, uses=1))
    roster = build_roster([BASE[0], promote(BOB.name), once, admit(ALICE, CAROL.name, "", KEY)])
    roster.merge([sign(BOB, Eviction(frozenset({CAROL.name}), frozenset({KEY})))])
    restarted = build_roster(reversed(roster.stored.values()))
    restarted.merge([evict(RECOVERY_KEY, BOB.name), once])
    assert redeem(restarted, JOIN, 0) is JoinRefusal.USED_UP
