"""An example for each clause of the roster's five rules (wire.md section 8.4)."""

import pytest

from meshnet.core.roster import rules
from meshnet.core.roster.decisions import (
    build_eviction,
    check_join,
    find_invitations,
    list_redeemers,
    redeem,
)
from meshnet.core.roster.rules import MAX_OWN_ADMISSIONS, RosterChange
from meshnet.wire.roster import Admission, Eviction, Invitation, Lock, Promotion, parse_record
from meshnet.wire.roster_messages import JoinRefusal, sign_join
from support.rosters import (
    BASE,
    INVITATION,
    INVITATION_KEY,
    LOCK,
    OWNER,
    RECOVERY_KEY,
    TOKEN,
    admit,
    build_name,
    build_roster,
    evict,
    promote,
    sign,
)
from support.samples import ALICE, BOB, CAROL, identity

DAVE = identity(4)
HOST = build_name(1)
KEY = INVITATION_KEY.public_key
JOIN = sign_join(TOKEN, HOST, "new")
TWO_ADMINS = (*BASE, promote(DAVE.name, "dave"))
"""Alice and Dave are admins, Bob is a member, and Carol is an outsider."""


def revoke(signer, hosts=(), invitations=(), keep=()):
    kept = frozenset(record.id for record in keep)
    return sign(signer, Eviction(frozenset(hosts), frozenset(invitations), kept))


def forge(record):
    return parse_record(record.raw[:-64] + bytes(64), OWNER)


@pytest.fixture(params=["together", "one by one", "reversed"])
def merge(request):
    """Return a function that builds an uninvolved host's roster, in one order of arrival."""

    def merge(*records, base=TWO_ADMINS):
        if request.param == "together":
            return build_roster([*records, *base], build_name(99))
        roster = build_roster(base, build_name(99))
        # Anti-entropy repeats a record that did not count when it first arrived.
        for record in 2 * (records[::-1] if request.param == "reversed" else records):
            roster.merge([record])
        return roster

    return merge


@pytest.mark.parametrize("signer", [ALICE, BOB, CAROL], ids=["admin", "member", "outsider"])
def test_only_the_owner_locks_the_mesh(merge, signer):
    roster = merge(sign(signer, Lock()), base=BASE[:2])
    assert not roster.is_locked
    assert set(roster.stored.values()) == set(BASE[:2])
    assert merge(LOCK, base=BASE[:2]).is_locked


@pytest.mark.parametrize(
    "record",
    [
        pytest.param(sign(ALICE, Promotion(BOB.name)), id="admin promotes"),
        pytest.param(admit(BOB, HOST), id="member admits"),
        pytest.param(sign(BOB, Admission(HOST, "", KEY, ALICE.name)), id="member redeems"),
        pytest.param(sign(BOB, Invitation(b"k" * 32)), id="member invites"),
        pytest.param(revoke(BOB, [BOB.name], [KEY]), id="member evicts"),
        pytest.param(admit(RECOVERY_KEY, HOST), id="owner admits"),
    ],
)
def test_record_beyond_its_signers_role_is_void(merge, record):
    roster = merge(record)
    assert set(roster.stored.values()) == set(TWO_ADMINS)
    assert roster.admins == {ALICE.name, DAVE.name}
    assert roster.members.keys() == {ALICE.name, BOB.name, DAVE.name}
    assert roster.merge([record]) == RosterChange()


def test_admin_evicts_a_member_but_no_admin(merge):
    roster = merge(revoke(ALICE, [BOB.name, DAVE.name]), admit(DAVE, HOST))
    assert roster.evicted == {BOB.name}
    assert roster.members.keys() == {ALICE.name, DAVE.name, HOST}
    assert roster.find_about(DAVE.name) == []


def test_owners_eviction_is_permanent(merge):
    returns = promote(DAVE.name, "again"), admit(ALICE, DAVE.name), admit(ALICE, BOB.name, "again")
    roster = merge(evict(RECOVERY_KEY, DAVE.name), evict(RECOVERY_KEY, BOB.name), *returns)
    assert roster.admins == roster.members.keys() == {ALICE.name}
    assert roster.evicted == {BOB.name, DAVE.name}


def test_keep_list_does_not_save_the_evicted_host_itself(merge):
    assert BOB.name not in merge(revoke(ALICE, [BOB.name], keep=BASE)).members


@pytest.mark.parametrize("keeps", [(0, 0), (0, 1), (1, 0), (1, 1)])
def test_evicted_admins_eviction_counts_if_any_eviction_keeps_it(merge, keeps):
    eviction = evict(DAVE, BOB.name)
    owners = [
        revoke(RECOVERY_KEY, [DAVE.name, build_name(n)], keep=[eviction] * keep)
        for n, keep in enumerate(keeps)
    ]
    assert (BOB.name in merge(eviction, *owners).evicted) == any(keeps)


def test_keep_list_gives_no_authority_to_a_host_that_was_never_an_admin(merge):
    void = evict(CAROL, BOB.name), admit(CAROL, HOST)
    roster = merge(*void, revoke(RECOVERY_KEY, [CAROL.name], keep=void))
    assert roster.members.keys() == {ALICE.name, BOB.name, DAVE.name}


@pytest.mark.parametrize("keeps", [(0, 1), (1, 0), (1, 1)])
@pytest.mark.parametrize(
    ("hosts", "invitations"),
    [([DAVE.name], []), ([ALICE.name], []), ([], [KEY])],
    ids=["signer", "issuer", "invitation"],
)
def test_admission_counts_if_every_eviction_keeps_it(merge, hosts, invitations, keeps):
    admission = sign(DAVE, Admission(CAROL.name, "", KEY, ALICE.name))
    evictions = [
        revoke(RECOVERY_KEY, [*hosts, build_name(n)], invitations, [admission] * keep)
        for n, keep in enumerate(keeps)
    ]
    assert (CAROL.name in merge(admission, *evictions).members) == all(keeps)


def test_admission_needs_all_of_its_dependencies(merge):
    admission = admit(DAVE, HOST, "", KEY)
    evictions = revoke(RECOVERY_KEY, [DAVE.name], keep=[admission]), revoke(ALICE, [], [KEY])
    assert HOST not in merge(admission, *evictions).members


@pytest.mark.parametrize(
    ("eviction", "refusal"),
    [
        (revoke(DAVE, [], [KEY], BASE), JoinRefusal.CLOSED),
        (revoke(RECOVERY_KEY, [ALICE.name], keep=BASE), JoinRefusal.UNKNOWN_INVITATION),
    ],
)
def test_invitation_ends_with_its_closure_or_its_issuer(merge, eviction, refusal):
    roster = merge(eviction)
    assert roster.invitations == {}
    assert INVITATION.id not in roster.stored
    assert check_join(roster, JOIN) is redeem(roster, JOIN, 0) is refusal
    assert list_redeemers(roster, KEY) == []


def test_least_id_wins_among_invitations_with_one_key(merge):
    rivals = [sign(ALICE, Invitation(KEY, uses=uses)) for uses in range(3)]
    roster = merge(*rivals, base=BASE[:1])
    assert roster.invitations == {KEY: min(rivals, key=lambda record: record.id)}


def test_nickname_is_that_of_the_promotion_or_else_of_the_earliest_admission(merge):
    def admit_at(time):
        return [sign(ALICE, Admission(HOST, f"{time}{n}", b"", ALICE.name, time)) for n in range(8)]

    earliest = min(admit_at(5), key=lambda record: record.id)
    assert merge(*admit_at(6), *admit_at(5)).get_nickname(HOST) == earliest.body.nickname
    assert merge(*admit_at(0), promote(HOST, "admin")).get_nickname(HOST) == "admin"
    assert merge().get_nickname(HOST) == ""


def test_nickname_is_unique_until_another_member_has_it_in_any_case():
    roster = build_roster([*BASE, admit(ALICE, HOST)])
    assert roster.unique_nicknames == {ALICE.name: "alice", BOB.name: "bob"}
    assert roster.taken_nicknames == {"alice", "bob"}
    roster.merge([admit(ALICE, CAROL.name, "BOB"), admit(ALICE, DAVE.name, "Dave")])
    assert roster.unique_nicknames == {ALICE.name: "alice", DAVE.name: "Dave"}
    assert roster.taken_nicknames == {"alice", "bob", "dave"}


@pytest.mark.parametrize(
    ("record", "joined", "left"),
    [
        (admit(ALICE, HOST), (HOST,), ()),
        (admit(ALICE, BOB.name, "again"), (), ()),
        (promote(HOST), (HOST,), ()),
        (promote(BOB.name), (), ()),
        (evict(ALICE, BOB.name), (), (BOB.name,)),
        (evict(RECOVERY_KEY, ALICE.name), (), tuple(sorted([ALICE.name, BOB.name]))),
    ],
)
def test_merge_reports_each_change_once(record, joined, left):
    roster = build_roster(BASE, HOST)
    assert roster.merge([*BASE, record, record]) == RosterChange((record,), joined, left)
    assert roster.merge([*BASE, record]) == RosterChange()


def test_undone_eviction_restores_the_hosts_own_admission_and_is_reported():
    roster = build_roster(TWO_ADMINS, BOB.name)
    roster.merge([evict(DAVE, BOB.name)])
    assert roster.merge(BASE) == RosterChange()
    assert roster.undone == set()
    assert roster.merge([evict(RECOVERY_KEY, DAVE.name)]).joined == (BOB.name,)
    roster.merge([promote(HOST)])
    assert roster.undone == {BOB.name}
    roster.merge([evict(ALICE, BOB.name)])
    assert roster.undone == set()


def test_host_retains_a_limited_number_of_its_void_admissions_and_each_that_counts():
    roster = build_roster([*TWO_ADMINS, evict(RECOVERY_KEY, DAVE.name)], HOST)
    assert roster.merge([admit(BOB, HOST), admit(DAVE, CAROL.name)]) == RosterChange()
    void = tuple(admit(DAVE, HOST, str(n)) for n in range(MAX_OWN_ADMISSIONS + 1))
    assert roster.merge(void) == RosterChange(void[:-1])
    roster.merge([counting := admit(ALICE, HOST)])
    roster.merge([evict(ALICE, HOST)])
    own = [each for each in roster.list_credential(CAROL.name) if isinstance(each.body, Admission)]
    assert own == [*void[1:-1], counting]


@pytest.mark.parametrize(("issuer", "uses"), [(ALICE, 2), (ALICE, 0), (DAVE, 2)])
def test_only_the_issuer_of_a_counted_invitation_retains_its_own_uses(issuer, uses):
    invitation = sign(issuer, Invitation(KEY, uses=uses))
    ours, theirs = admit(ALICE, HOST, "", KEY), admit(DAVE, CAROL.name, "", KEY)
    roster = build_roster([BASE[0], promote(DAVE.name), invitation, ours, theirs])
    assert roster.count_uses() == {KEY: 2}
    roster.merge([revoke(ALICE, [], [KEY])])
    retained = {invitation.id, ours.id} if issuer is ALICE and uses else set()
    assert roster.stored.keys() - roster.records.keys() == retained
    assert set(roster.list_credential(BOB.name)) == {BASE[0], promote(DAVE.name)}


def test_credential_has_the_owners_records_and_those_about_the_two_ends():
    shown = [evict(RECOVERY_KEY, DAVE.name), evict(ALICE, BOB.name), admit(ALICE, CAROL.name)]
    roster = build_roster([*BASE, *shown, admit(ALICE, HOST)], BOB.name)
    assert set(roster.list_credential(CAROL.name)) == {*BASE[:2], *shown}
    assert roster.find_about(DAVE.name) == shown[:1]


def test_host_gets_only_the_closure_of_its_own_invitation():
    roster = build_roster([*BASE, closure := revoke(ALICE, [], [KEY])])
    presented = [*BASE, admit(ALICE, HOST, "", KEY)]
    assert list(roster.find_closures(HOST, presented)) == [closure]
    assert list(roster.find_closures(BOB.name, presented)) == []


@pytest.mark.parametrize(
    "invalid",
    [LOCK, admit(BOB, HOST), admit(CAROL, HOST), forge(admit(ALICE, HOST)), forge(promote(HOST))],
    ids=["known", "member", "outsider", "forged admin", "forged owner"],
)
def test_invalid_record_does_not_hide_the_next_one(invalid):
    valid = admit(ALICE, DAVE.name)
    assert build_roster(BASE).select_valid([invalid, valid]) == [valid]


def test_only_an_authentic_promotion_by_the_owner_validates_the_rest_of_its_batch():
    roster, admission = build_roster(BASE), admit(CAROL, HOST)
    assert admission in roster.select_valid([promote(CAROL.name), admission])
    for void in (forge(promote(CAROL.name)), sign(ALICE, Promotion(CAROL.name))):
        assert admission not in roster.select_valid([void, admission])


def test_evicted_admins_kept_record_may_arrive_late():
    admission = admit(DAVE, HOST)
    roster = build_roster([*TWO_ADMINS, revoke(RECOVERY_KEY, [DAVE.name], keep=[admission])])
    assert roster.merge(roster.select_valid([admission])).joined == (HOST,)


@pytest.mark.parametrize(("quota", "is_valid"), [(2, False), (3, True)])
def test_quota_limits_an_admin_but_not_the_owner(monkeypatch, quota, is_valid):
    monkeypatch.setattr(rules, "MAX_RECORDS_PER_ADMIN", quota)
    roster = build_roster(TWO_ADMINS)
    assert bool(roster.select_valid([admit(ALICE, HOST)])) == is_valid
    assert len(roster.select_valid([promote(HOST), admit(DAVE, HOST)])) == 2


def test_large_record_counts_once_per_started_4_kib():
    roster = build_roster([BASE[0], evict(ALICE, HOST, size_bytes=8192)])
    assert roster.usage == {RECOVERY_KEY.name: 1, ALICE.name: 3}


def test_any_admin_redeems_an_unlimited_invitation_but_only_the_issuer_a_counted_one():
    roster = build_roster(TWO_ADMINS, DAVE.name)
    assert list_redeemers(roster, KEY) == sorted([ALICE.name, DAVE.name])
    assert redeem(roster, JOIN, 7) == Admission(HOST, "new", KEY, ALICE.name, 7)
    assert redeem(build_roster(BASE, BOB.name), JOIN, 7) is JoinRefusal.NO_ADMIN
    counted = BASE[0], promote(DAVE.name), sign(ALICE, Invitation(KEY, uses=1))
    assert redeem(build_roster(counted, DAVE.name), JOIN, 7) is JoinRefusal.NO_ADMIN
    assert isinstance(redeem(build_roster(counted), JOIN, 7), Admission)


def test_evicted_host_cannot_redeem_a_token():
    assert redeem(build_roster([*BASE, evict(ALICE, HOST)]), JOIN, 0) is JoinRefusal.EVICTED


def test_eviction_keeps_the_known_records_that_depend_on_what_it_ends():
    kept = [
        sign(DAVE, Admission(build_name(2), "", b"", ALICE.name)),
        sign(ALICE, Admission(build_name(3), "", b"", DAVE.name)),
        admit(ALICE, build_name(4), "", KEY),
        evict(DAVE, build_name(5)),
    ]
    others = admit(DAVE, HOST, "", KEY), evict(ALICE, CAROL.name)
    roster = build_roster([*TWO_ADMINS, *kept, *others])
    assert find_invitations(roster, [HOST, BOB.name, CAROL.name]) == {KEY}
    ended = [DAVE.name, HOST], [KEY]
    assert build_eviction(roster, *ended) == revoke(RECOVERY_KEY, *ended, kept).body


def test_empty_roster_accepts_only_the_owners_records():
    assert build_roster([]).select_valid(BASE[1:]) == [LOCK]
