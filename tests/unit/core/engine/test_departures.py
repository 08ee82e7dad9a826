"""Which departed peers a host releases, with a real roster and a mocked topology."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from meshnet.core.engine.components import Components
from meshnet.core.engine.departures import (
    MIN_QUORUM_TIMEOUT_S,
    DepartureTracker,
    compute_expiry,
    find_superseded,
    has_left,
)
from meshnet.core.membership.leases import Leases
from meshnet.core.roster.decisions import build_ephemeral_mark, build_release
from meshnet.core.topology.records import TOPOLOGY
from meshnet.ids import ENFORCES_POLICY, EPHEMERAL, TRANSIENT
from support.rosters import BASE, INVITATION_KEY, admit, build_name, build_roster, promote, sign
from support.samples import ALICE, BOB, CAROL, rng

LEASE_S = 100
KEY, WEB = INVITATION_KEY.public_key, CAROL.name
PERMANENT = (*BASE, admit(ALICE, WEB, "web", KEY))
INVITED = (*PERMANENT, sign(ALICE, build_ephemeral_mark(KEY)))
MARKED = (*PERMANENT, sign(ALICE, build_release((), [WEB])))
PROMOTED = (*INVITED, promote(WEB, "web"))


class Records(dict):
    def has_shut_down(self, peer):
        return False


class Observer:
    """One host's view of a mesh of Alice, Bob and `WEB`, which is locked if it has a roster."""

    is_ephemeral = Components.is_ephemeral

    def __init__(self, roster=(), capabilities=0, name=ALICE.name):
        self.name, self.now, self.alive, self.records = name, 0, set(), Records()
        self.gate = SimpleNamespace(roster=build_roster(roster, name)) if roster else None
        self.config = Mock(capabilities=0, peer_lease_s=None, started_ms=0)
        self.gossip = Mock(has_synced=True, removals={})
        self.membership = Mock(is_alive=self.alive.__contains__, leases=Leases(None, {}, rng(0)))
        self.tracker = DepartureTracker(self, LEASE_S, 0)
        for peer in ALICE.name, BOB.name, WEB:
            self.add(peer, capabilities if peer == WEB else 0)

    def add(self, peer, capabilities=0):
        self.records[peer] = Mock(description=Mock(capabilities=capabilities))
        self.alive.add(peer)
        self.tracker.observe(peer)

    def remove(self, peer, *, is_self_signed):
        self.alive.remove(peer)
        del self.records[peer]
        self.gossip.removals[TOPOLOGY, peer] = Mock(is_self_signed=is_self_signed)

    def run(self, duration_s=2 * LEASE_S):
        """Poll every 10 s, and return the names of the actions that have become due."""
        actions = set()
        for _ in range(duration_s // 10):
            self.now += 10
            self.membership.leases.update(self.records, self.alive, self.now)
            releases = self.tracker.poll(self.now)
            actions.update(a for a in ("remove", "evict", "mark") if getattr(releases, f"to_{a}"))
        return actions


@pytest.mark.parametrize(
    ("roster", "capabilities", "actions"),
    [
        pytest.param((), 0, set(), id="permanent host"),
        pytest.param(PERMANENT, 0, set(), id="permanent member"),
        pytest.param(PERMANENT, EPHEMERAL, {"remove"}, id="ephemeral by option"),
        pytest.param(INVITED, 0, {"evict"}, id="ephemeral by invitation"),
        pytest.param(INVITED, EPHEMERAL, {"evict"}, id="ephemeral by both"),
        pytest.param(PROMOTED, EPHEMERAL, set(), id="admin"),
    ],
)
def test_only_an_unreachable_ephemeral_host_is_released(roster, capabilities, actions):
    host = Observer(roster, capabilities)
    assert host.is_ephemeral(WEB) == bool(actions)
    assert not host.run()
    host.alive.remove(WEB)
    assert not host.run(LEASE_S)
    assert host.run() == actions


def test_invited_program_that_leaves_is_removed_after_its_shorter_lease():
    host = Observer(INVITED, TRANSIENT)
    host.remove(WEB, is_self_signed=True)
    assert not host.run(20)
    assert "remove" in host.run(30)


def test_member_whose_record_returns_after_it_left_gets_a_full_lease():
    host = Observer(INVITED)
    host.remove(WEB, is_self_signed=True)
    host.run(10)
    host.add(WEB)
    host.alive.remove(WEB)
    assert not host.run(LEASE_S)


def test_leaver_that_is_linked_again_has_not_left_although_its_record_is_missing():
    host = Observer(PERMANENT)
    host.remove(WEB, is_self_signed=True)
    assert has_left(host, WEB)
    host.alive.add(WEB)
    assert not has_left(host, WEB)


def test_only_an_ephemeral_host_has_the_shorter_lease():
    absence = SimpleNamespace(since=5, until=None)
    for capabilities, expiry in (0, None), (EPHEMERAL, 5 + LEASE_S):
        host = Observer(capabilities=capabilities)
        host.config.ephemeral_lease_s = LEASE_S
        assert compute_expiry(host, WEB, absence) == expiry


def test_host_that_restarts_as_a_permanent_one_is_not_released():
    host = Observer(capabilities=EPHEMERAL)
    host.add(WEB)
    host.alive.remove(WEB)
    assert not host.run()


@pytest.mark.parametrize(
    ("roster", "is_self_signed", "actions"),
    [
        (INVITED, True, {"evict"}),
        (INVITED, False, set()),
        (PERMANENT, True, {"mark"}),
        (PERMANENT, False, set()),
        (MARKED, True, set()),
        ((*BASE, admit(ALICE, WEB)), True, set()),  # A program has no nickname to pass on.
        (PROMOTED, True, set()),
    ],
)
def test_only_a_members_own_announcement_ends_its_lease_early(roster, is_self_signed, actions):
    host = Observer(roster)
    host.remove(WEB, is_self_signed=is_self_signed)
    assert host.run(LEASE_S // 2) == actions


@pytest.mark.parametrize(("who", "has_quota"), [(BOB, True), (ALICE, False)])
def test_only_an_admin_with_quota_evicts(who, has_quota, monkeypatch):
    host = Observer(INVITED, name=who.name)
    monkeypatch.setattr(type(host.gate.roster), "has_release_quota", lambda *_: has_quota)
    host.alive.remove(WEB)
    assert not host.run()


@pytest.mark.parametrize("obstacle", ["minority", "initial sync"])
def test_release_waits_for_the_quorum_and_the_sync_and_then_for_the_hold_down(obstacle):
    host = Observer(capabilities=EPHEMERAL)
    host.add(build_name(1), TRANSIENT)  # A program has no vote.
    host.alive -= {WEB, BOB.name} if obstacle == "minority" else {WEB}
    host.gossip.has_synced = obstacle == "minority"
    assert not host.run()
    host.alive.add(BOB.name)
    host.gossip.has_synced = True
    assert not host.run(50)
    assert host.run(30) == {"remove"}


@pytest.mark.parametrize("others", ["shut down", "left", "were programs"])
def test_peers_that_are_not_lost_hosts_do_not_prevent_a_quorum(others):
    host, peers = Observer(INVITED), [build_name(1), build_name(2)]
    host.alive.remove(WEB)
    host.run(LEASE_S)
    for peer in peers:
        host.add(peer, TRANSIENT if others == "were programs" else EPHEMERAL)
        if others != "shut down":
            host.remove(peer, is_self_signed=True)
    host.records.has_shut_down = peers.__contains__
    host.alive -= set(peers)
    assert "evict" in host.run(20)


def test_isolated_host_releases_nobody_however_long_it_waits():
    host = Observer(capabilities=EPHEMERAL)
    host.config.peer_lease_s = LEASE_S
    host.alive -= {WEB, BOB.name}
    assert not host.run()
    host.now += MIN_QUORUM_TIMEOUT_S
    assert not host.run()


def test_eviction_includes_no_member_whose_lease_still_runs():
    host = Observer((*INVITED, admit(ALICE, late := build_name(1), "late", KEY)))
    host.add(late)
    host.alive.remove(WEB)
    host.run(LEASE_S // 2)
    host.alive.remove(late)
    host.run(LEASE_S - 20)
    assert host.tracker.poll(host.now).to_evict == [WEB]


def test_program_that_reaches_no_node_releases_nobody():
    host = Observer(capabilities=TRANSIENT)
    host.add(ALICE.name, TRANSIENT)
    host.add(BOB.name, ENFORCES_POLICY)
    host.records.has_shut_down = lambda peer: peer == BOB.name
    host.alive -= {WEB, BOB.name}
    assert not host.run()


@pytest.mark.parametrize(
    ("roster", "state", "passes"),
    [
        (INVITED, "lost", True),
        (INVITED, "alive", False),
        (INVITED, "other invitation", False),
        (INVITED, "not synced", False),
        (INVITED, "removed", False),
        (PERMANENT, "lost", False),
        (PERMANENT, "left", True),
        (MARKED, "removed", True),
        (PERMANENT, "returned", False),
        (PROMOTED, "left", False),
    ],
)
def test_nickname_passes_only_from_a_leaver_or_a_lost_sibling(roster, state, passes):
    host = Observer(roster)
    if state in ("left", "returned", "removed"):
        host.remove(WEB, is_self_signed=state != "removed")
    if state == "returned":
        host.add(WEB)
    if state != "alive":
        host.alive.discard(WEB)
    host.gossip.has_synced = state != "not synced"
    join = Mock(nickname="Web", invitation=bytes(32) if state == "other invitation" else KEY)
    assert find_superseded(host, join, unix_time_s=1) == ([WEB] if passes else [])
