"""Each step of the roster exchange (wire.md section 8.3), on links without encryption."""

from types import SimpleNamespace

import pytest

from meshnet.core.roster import gate as gate_module
from meshnet.core.roster.gate import MAX_VOID_RECORDS, RosterGate
from meshnet.core.roster.rules import RosterChange
from meshnet.errors import CloseCode
from meshnet.events import JoinRequested, MembersChanged
from meshnet.wire.cursor import MalformedError
from meshnet.wire.link import ROSTER
from meshnet.wire.messages import MessageType, pack_batch, parse_batch
from meshnet.wire.roster import Lock, parse_record
from meshnet.wire.roster_messages import (
    JoinRefusal,
    pack_join,
    parse_ids,
    parse_roster_message,
    sign_join,
)
from meshnet.wire.roster_messages import RosterMessage as Kind
from support.rosters import (
    BASE,
    LOCK,
    OWNER,
    RECOVERY_KEY,
    ROSTER_PSK,
    TOKEN,
    admit,
    build_name,
    build_roster,
    evict,
    promote,
    sign,
)
from support.samples import ALICE, BOB, CAROL, PSK, identity

NOW = 100.0
DAVE = identity(4)
UNLOCKED = [record for record in BASE if record != LOCK]
JOIN = sign_join(TOKEN, CAROL.name, "carol")
ADMISSION = admit(ALICE, CAROL.name, "carol")
EXTRA = admit(ALICE, build_name(1))
LARGE = evict(ALICE, build_name(2), size_bytes=40 * 4096)
"""A record of 41 messages, which take three bursts."""
OTHER_DIGEST = bytes(32)


class Host:
    """A gate, and a fake of its link manager."""

    def __init__(self, records=BASE, who=ALICE, join=None, *, has_password=False):
        self.by_peer = {}
        self.changes = []
        self.roster = build_roster(records, who.name)
        self.gate = RosterGate(self.roster, self, lambda *call: self.changes.append(call), join)
        if has_password:
            self.gate.requires_lock = True

    def dial(self, who=BOB, psk=ROSTER_PSK, theirs=ROSTER, ours=ROSTER):
        link = FakeLink(self.gate, who, psk, theirs, ours)
        self.gate.link_authenticated(link, NOW)
        return link

    def connect(self, who=BOB, psk=ROSTER_PSK):
        link = self.dial(who, psk).send(Kind.DIGEST, self.roster.digest).send(Kind.ACCEPT)
        assert (link.take(), link.state) == ([Kind.DIGEST, Kind.ACCEPT], "up")
        return link

    def add(self, *records):
        self.gate.add_records(records, NOW)

    def send_on(self, link, kind, body):
        assert kind is MessageType.ROSTER
        if not isinstance(link.state, CloseCode):
            link.received.append(parse_roster_message(body))

    def establish(self, link, now):
        assert (link.state, now) == ("pending", NOW)
        link.peer = link.pending.peer
        link.pending = None
        link.state = "up"
        self.by_peer[link.peer] = link

    def close(self, link, code, reason, now):
        assert (bool(reason), now) == (True, NOW)
        link.state = code
        link.reason = reason
        self.by_peer.pop(link.peer, None)
        self.gate.link_closed(link)


class FakeLink:
    """A link after Noise, whose methods act as the peer. ``state`` ends as a close code."""

    def __init__(self, gate, who, psk, theirs, ours):
        self.gate = gate
        self.id = object()
        self.peer = None
        self.pending = SimpleNamespace(peer=who.name, capabilities=theirs)
        self.protocol = SimpleNamespace(matched_psk=psk, capabilities=ours)
        self.is_vouched_for = False
        self.state = "pending"
        self.received = []

    def send(self, kind, body=b""):
        self.gate.receive(self, bytes((kind,)) + body, NOW)
        return self

    def send_records(self, *records):
        return self.send(Kind.RECORDS, pack_batch([record.raw for record in records]))

    def send_credential(self):
        return self.send(Kind.DIGEST, OTHER_DIGEST).send(Kind.CREDENTIAL_END)

    def request_admission(self):
        return self.send(Kind.JOIN, pack_join(JOIN)).send_credential()

    def set_writable(self, writable):
        self.gate.set_writable(self.id, writable, NOW)

    def take(self):
        """Return the gate's new messages: a set of records for a batch, and otherwise the type."""
        received, self.received = self.received, []
        return [
            {parse_record(raw, OWNER) for raw in parse_batch(body)}
            if kind is Kind.RECORDS
            else kind
            for kind, body in received
        ]


@pytest.mark.parametrize(
    ("records", "has_password", "is_enforcing"),
    [(BASE, True, True), (BASE, False, True), (UNLOCKED, False, True), (UNLOCKED, True, False)],
)
@pytest.mark.parametrize("psk", [PSK, ROSTER_PSK], ids=["password", "public key of the owner"])
def test_outsider_links_only_with_the_password_of_an_unlocked_mesh(
    records, has_password, is_enforcing, psk
):
    host = Host(records, has_password=has_password)
    assert host.gate.permits(BOB.name)
    assert host.gate.permits(CAROL.name) != is_enforcing
    expected = "up" if psk == PSK and not is_enforcing else CloseCode.NOT_A_MEMBER
    assert host.dial(CAROL, psk, theirs=~ROSTER, ours=-1).state == expected
    assert host.dial(CAROL, psk, ours=0).state == expected
    link = host.dial(CAROL, psk).send(Kind.DIGEST, host.roster.digest)
    assert link.is_vouched_for == (expected == "up")
    if link.state == "pending":
        link.send(Kind.ACCEPT)
    assert link.state == expected


@pytest.mark.parametrize("is_digest_sent", [False, True])
def test_only_the_owners_lock_closes_the_links_that_rest_on_the_password(is_digest_sent):
    host = Host([*UNLOCKED, admit(ALICE, DAVE.name)], has_password=True)
    member, outsider = host.connect(BOB, PSK), host.connect(CAROL, PSK)
    without_owner = host.dial(DAVE, PSK, theirs=0)
    if is_digest_sent:
        host.gate.send_digest(without_owner)
    assert without_owner.take() == [Kind.DIGEST] * is_digest_sent
    member.send_records(sign(ALICE, Lock()), EXTRA)
    assert outsider.state == without_owner.state == "up"
    member.send_records(LOCK)
    assert outsider.state == without_owner.state == CloseCode.NOT_A_MEMBER
    assert member.state == "up"


@pytest.mark.parametrize("is_digest_sent", [False, True])
def test_member_that_gets_its_owner_later_keeps_its_link_through_the_lock(is_digest_sent):
    host = Host(UNLOCKED, has_password=True)
    link = host.dial(BOB, PSK, theirs=0)
    if is_digest_sent:
        host.gate.send_digest(link)
        link.take()
    link.send(Kind.DIGEST, host.roster.digest)
    host.add(LOCK)
    assert (link.take(), link.state) == ([Kind.DIGEST, {LOCK}], "up")


def test_link_is_established_after_the_missing_records_and_both_accepts():
    link = Host().dial()
    assert link.is_vouched_for
    assert link.take() == [Kind.DIGEST]
    assert link.send(Kind.DIGEST, OTHER_DIGEST).take() == [set(BASE[:2]), Kind.CREDENTIAL_END]
    assert link.send(Kind.CREDENTIAL_END).take() == [Kind.LAST_IDS]
    assert link.send(Kind.IDS, BASE[0].id).take() == []
    assert link.send(Kind.LAST_IDS, BASE[1].id).take() == [set(BASE[2:]), Kind.ACCEPT]
    assert link.state == "pending"
    assert (link.send(Kind.ACCEPT).take(), link.state) == ([], "up")
    assert link.send(Kind.LAST_IDS).take() == [set(BASE)]


def test_peers_accept_does_not_replace_its_credential():
    link = Host().dial().send(Kind.DIGEST, OTHER_DIGEST).send(Kind.LAST_IDS).send(Kind.ACCEPT)
    assert link.state == "pending"
    assert link.send(Kind.CREDENTIAL_END).state == "up"


def test_accept_waits_for_the_queued_records():
    link = Host().dial().send_credential()
    link.take()
    link.set_writable(False)
    link.send(Kind.ACCEPT).send(Kind.LAST_IDS)
    assert (link.take(), link.state) == ([], "pending")
    link.set_writable(True)
    assert (link.take(), link.state) == ([set(BASE), Kind.ACCEPT], "up")


def test_record_that_follows_an_equal_digest_precedes_accept():
    host = Host()
    link, digest = host.dial(), host.roster.digest
    host.add(EXTRA)
    assert link.send(Kind.DIGEST, digest).take() == [Kind.DIGEST, {*BASE, EXTRA}, Kind.ACCEPT]


def test_new_record_is_persisted_reported_and_flooded_to_the_other_informed_members():
    host = Host([*BASE, ADMISSION])
    source, other, uninformed = host.connect(), host.connect(CAROL), host.dial()
    source.send_records(EXTRA).send_records(EXTRA)
    assert (source.take(), other.take(), uninformed.take()) == ([], [{EXTRA}], [Kind.DIGEST])
    assert list(host.gate.events) == [MembersChanged((build_name(1),), ())]
    assert host.changes == [(RosterChange((EXTRA,), (build_name(1),)), NOW)]
    host.add(promotion := promote(DAVE.name))
    assert host.gate.unsaved == [EXTRA, promotion]


def test_own_void_admission_is_persisted_but_not_flooded():
    host = Host([*BASE, promote(DAVE.name), evict(RECOVERY_KEY, DAVE.name)])
    link = host.connect()
    host.add(void := admit(DAVE, ALICE.name))
    assert (host.gate.unsaved, link.take()) == ([void], [])


def test_forged_record_is_ignored_from_a_member_and_from_an_rpc():
    host, forged = Host(), ADMISSION.raw[:-64] + bytes(64)
    link = host.connect()
    link.send(Kind.RECORDS, pack_batch([forged] * (MAX_VOID_RECORDS + 1)))
    link.send(Kind.LAST_PART, forged)
    host.gate.receive_records([forged, EXTRA.raw], NOW)
    assert (host.gate.unsaved, link.state) == ([EXTRA], "up")


@pytest.mark.parametrize(("ours", "theirs"), [(ALICE, BOB), (BOB, ALICE)])
def test_eviction_of_either_end_closes_the_link_and_reveals_only_the_credential(ours, theirs):
    host = Host(who=ours)
    link, accepting = host.connect(theirs), host.dial(theirs).send_credential()
    host.add(EXTRA, eviction := evict(ALICE, BOB.name))
    [records] = link.take()
    assert records - {BASE[1]} == {BASE[0], eviction}
    assert link.state == accepting.state == CloseCode.NOT_A_MEMBER


def test_host_that_is_evicted_before_its_credential_ends_gets_no_further_record():
    host = Host()
    link = host.dial().send(Kind.DIGEST, OTHER_DIGEST).send(Kind.LAST_IDS)
    link.take()
    host.add(EXTRA, evict(ALICE, BOB.name))
    assert link.take() == []


def test_links_of_former_members_are_closed_before_the_change_is_reported():
    host, linked = Host(), []
    host.gate = RosterGate(host.roster, host, lambda *_: linked.append(set(host.by_peer)), None)
    host.connect()
    host.add(evict(ALICE, BOB.name))
    assert linked == [set()]


def test_anti_entropy_compares_each_pair_of_different_digests_once():
    host = Host()
    link = host.connect()
    host.gate.send_digest(link)
    assert link.received == [(Kind.DIGEST, host.roster.digest)]
    assert link.send(Kind.DIGEST, host.roster.digest).take() == [Kind.DIGEST]
    link.send(Kind.DIGEST, OTHER_DIGEST).send(Kind.DIGEST, OTHER_DIGEST)
    assert set(parse_ids(link.received[0][1])) == {record.id for record in BASE}
    assert link.take() == [Kind.LAST_IDS]
    host.add(EXTRA)
    assert link.send(Kind.DIGEST, OTHER_DIGEST).take() == [{EXTRA}, Kind.LAST_IDS]
    assert link.send(Kind.DIGEST, b"\1" * 32).take() == [Kind.LAST_IDS]


def test_anti_entropy_does_not_accumulate_on_a_stalled_link():
    link = Host().connect()
    link.set_writable(False)
    for number in range(3):
        link.send(Kind.DIGEST, number.to_bytes(32))
        link.gate.send_digest(link)
    link.set_writable(True)
    assert link.take() == [Kind.LAST_IDS]


def test_large_record_is_sent_in_bursts_while_the_link_is_writable():
    host = Host()
    link = host.connect()
    host.add(LARGE)
    link.set_writable(False)
    assert not host.gate.has_more_to_send
    link.set_writable(True)
    for _ in range(2):
        assert (link.take(), host.gate.has_more_to_send) == ([Kind.PART] * 16, True)
        host.gate.handle_timer(NOW)
    assert (link.take()[-1], host.gate.has_more_to_send) == (Kind.LAST_PART, False)


def test_closed_link_leaves_no_work():
    host = Host()
    link = host.connect()
    host.add(LARGE)
    host.add(evict(RECOVERY_KEY, BOB.name, size_bytes=40 * 4096))
    link.set_writable(True)
    host.gate.refuse_join(link.id, JoinRefusal.EXPIRED, NOW)
    assert (link.state, host.gate.has_more_to_send) == (CloseCode.NOT_A_MEMBER, False)


def test_consecutive_records_are_reassembled_from_their_parts():
    link = Host().connect()
    for raw in (EXTRA.raw, ADMISSION.raw):
        link.send(Kind.PART, raw[:10]).send(Kind.PART, raw[10:20]).send(Kind.LAST_PART, raw[20:])
    assert link.gate.unsaved == [EXTRA, ADMISSION]


def test_record_may_reach_but_not_exceed_the_size_limit(monkeypatch):
    monkeypatch.setattr(gate_module, "MAX_RECORD_BYTES", 100)
    link = Host().connect().send(Kind.PART, bytes(100))
    with pytest.raises(MalformedError):
        link.send(Kind.PART, b"x")


def test_shared_buffer_evicts_outsiders_before_members_and_spares_idle_links(monkeypatch):
    monkeypatch.setattr(gate_module, "MAX_PENDING_BYTES", 80)
    host = Host()
    established = host.connect().send(Kind.PART, bytes(100))
    idle, small, member, large = (
        host.dial(who).send(Kind.DIGEST, OTHER_DIGEST).send(Kind.PART, bytes(size_bytes))
        for who, size_bytes in ((CAROL, 0), (CAROL, 10), (BOB, 40), (CAROL, 30))
    )
    for victim, size_bytes in ((large, 1), (small, 30), (member, 10)):
        assert victim.state == "pending"
        member.send(Kind.PART, bytes(size_bytes))
        assert victim.state is CloseCode.TIMEOUT
    assert (idle.state, established.state) == ("pending", "up")


def test_token_is_redeemed_once_and_the_admission_continues_the_exchange():
    host = Host()
    link = host.dial(CAROL).request_admission().send(Kind.ACCEPT)
    assert list(host.gate.events) == [JoinRequested(link.id, CAROL.name, pack_join(JOIN))]
    assert link.take() == [Kind.DIGEST, {BASE[0]}, Kind.CREDENTIAL_END]
    assert link.is_vouched_for
    host.gate.receive_records([ADMISSION.raw], NOW)
    host.gate.refuse_join(link.id, JoinRefusal.NO_ADMIN, NOW)
    assert link.take() == [{BASE[0], ADMISSION}, Kind.LAST_IDS]
    assert link.send(Kind.LAST_IDS).state == "up"


def test_credential_vouches_for_an_unknown_member():
    link = Host().dial(CAROL).send(Kind.DIGEST, OTHER_DIGEST)
    assert not link.is_vouched_for
    assert link.send_records(ADMISSION).send(Kind.CREDENTIAL_END).is_vouched_for


def test_evicted_hosts_token_reaches_no_admin():
    link = Host([*BASE, evict(ALICE, CAROL.name)]).dial(CAROL).request_admission()
    assert link.received[-1] == (Kind.JOIN_REFUSED, bytes((JoinRefusal.EVICTED,)))
    assert (link.state, list(link.gate.events)) == (CloseCode.NOT_A_MEMBER, [])


each_refusal = pytest.mark.parametrize(
    ("refusal", "code"),
    [
        (JoinRefusal.NO_ADMIN, CloseCode.JOIN_DEFERRED),
        (JoinRefusal.EXPIRED, CloseCode.NOT_A_MEMBER),
    ],
)


@each_refusal
def test_first_refusal_is_final_and_precedes_the_close(refusal, code):
    host = Host()
    link = host.dial(CAROL).request_admission()
    link.take()
    link.set_writable(False)
    for each in (refusal, JoinRefusal.USED_UP):
        host.gate.refuse_join(link.id, each, NOW)
    link.send_records(EXTRA)
    host.add(ADMISSION)
    assert (link.state, host.gate.unsaved) == ("pending", [ADMISSION])
    link.set_writable(True)
    assert (link.received, link.state) == ([(Kind.JOIN_REFUSED, bytes((refusal,)))], code)


@each_refusal
def test_joining_host_records_its_refusal(refusal, code):
    link = Host([], CAROL, JOIN).dial(ALICE).send(Kind.DIGEST, OTHER_DIGEST)
    link.send(Kind.JOIN_REFUSED, bytes((refusal,)))
    assert (link.gate.join_refusal, link.state) == (refusal, code)


def test_host_that_is_not_joining_ignores_a_refusal():
    admitted = Host([*BASE, ADMISSION], CAROL, JOIN).connect()
    for link, state in ((admitted, "up"), (Host().dial().send_credential(), "pending")):
        link.send(Kind.JOIN_REFUSED, bytes((JoinRefusal.EVICTED,)))
        assert (link.gate.join_refusal, link.state) == (None, state)


def test_joining_host_sends_its_request_first_and_waits_for_its_admission():
    link = Host(BASE, CAROL, JOIN).dial(ALICE)
    assert link.received == [(Kind.JOIN, pack_join(JOIN)), (Kind.DIGEST, link.gate.roster.digest)]
    link.send(Kind.JOIN, pack_join(sign_join(TOKEN, ALICE.name, "")))
    link.send_credential().send(Kind.LAST_IDS).send(Kind.ACCEPT)
    assert (link.state, list(link.gate.events)) == ("pending", [])
    assert link.send_records(ADMISSION).state == "up"


@pytest.mark.parametrize(("join", "peer"), [(None, ALICE), (JOIN, DAVE)])
def test_outsider_waits_only_with_a_token_and_only_for_a_member(join, peer):
    assert Host(BASE, CAROL, join).dial(peer).send_credential().state is CloseCode.NOT_A_MEMBER


def test_joining_host_waits_for_a_member_that_has_no_token():
    assert Host(BASE, CAROL, JOIN).dial(ALICE).send_credential().state == "pending"


def test_promotion_never_precedes_the_owners_eviction_that_ends_it():
    eviction = evict(RECOVERY_KEY, DAVE.name)
    link = Host([*BASE, promote(DAVE.name), eviction]).dial().send(Kind.DIGEST, OTHER_DIGEST)
    assert parse_batch(link.received[1][1])[0] == eviction.raw


def test_close_reason_distinguishes_an_evicted_host_from_an_unknown_one():
    host = Host([*BASE, evict(ALICE, BOB.name)])
    reasons = [host.dial(who).send_credential().reason for who in (BOB, CAROL)]
    assert ["evicted" in reason for reason in reasons] == [True, False]
