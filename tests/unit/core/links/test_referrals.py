"""Which peers a referrer names, and when a host gives up a configured link."""

from unittest.mock import MagicMock, Mock, call

import pytest

from meshnet.core.discovery.join_burst import MAX_BURST_S
from meshnet.core.discovery.link_limits import EAGER_DIAL_LINKS
from meshnet.core.links.referrals import Referrals
from meshnet.ids import ENFORCES_POLICY, TRANSIENT
from meshnet.wire.link import ACCEPTS_REFERRAL, REFERRALS
from support.rosters import build_name
from support.samples import endpoint, identity, rng

DIGEST = b"d" * 32
US, NEWCOMER, REFERRER = (identity(number).name for number in (100, 101, 102))
PEERS = [identity(number).name for number in range(EAGER_DIAL_LINKS)]
HUB, RELAY = PEERS[:2]


class Host:
    """A host with a mocked inbound link from each of `PEERS`, of which it has configured `HUB`."""

    def __init__(self):
        self.links, self.records, self.targets = {}, {}, Mock()
        for number, peer in enumerate([*PEERS, NEWCOMER]):
            link = self.links[peer] = Mock(peer=peer, outbound=False, remote=endpoint(number))
            link.authenticated = link.protocol
            link.protocol.configure_mock(peer=peer, capabilities=REFERRALS | ACCEPTS_REFERRAL)
            self.records[peer] = Mock(endpoints=[link.remote], links={US})
            self.records[peer].description.capabilities = 0
        self.newcomer = self.links.pop(NEWCOMER)
        self.neighbours = Mock(degree=len(PEERS), ring_links=4, ring_neighbours={RELAY})
        self.neighbours.always_wants = self.neighbours.is_configured = lambda peer: peer == HUB
        manager = MagicMock(by_peer=self.links)
        self.referrals = Referrals(
            US, manager, self.records, self.neighbours, self.targets, lambda: DIGEST, rng(0), 0
        )

    def build_referral(self):
        return self.referrals.build_referral(self.newcomer, 0)

    def list_referred(self):
        body = self.build_referral() or b""
        return [peer for peer in PEERS if peer in body]


@pytest.mark.parametrize("usable", [1, 2])
@pytest.mark.parametrize("kind", ["program", "behind a NAT"])
def test_referral_needs_two_peers_that_are_neither_programs_nor_behind_a_nat(kind, usable):
    host = Host()
    for record in map(host.records.get, PEERS[usable:]):
        if kind == "program":
            record.description.capabilities = TRANSIENT | ENFORCES_POLICY
        else:
            record.endpoints = [endpoint(999)]
    assert host.list_referred() == (PEERS[:2] if usable == 2 else [])


def test_host_below_its_degree_refers_nobody():
    host = Host()
    host.neighbours.degree += 1
    assert not host.list_referred()


def test_wanted_peer_is_not_referred():
    host = Host()
    host.neighbours.always_wants = lambda peer: peer == NEWCOMER
    assert not host.list_referred()


@pytest.mark.parametrize(
    "obstacle",
    [None, "no detour", "few links", "no capability", "discovered", "ring link", "broken ring"],
)
def test_only_a_redundant_configured_link_to_a_crowded_peer_is_released(obstacle):
    host = Host()
    host.records[HUB].links = {US, RELAY, *map(build_name, range(20))}
    host.records[RELAY].links = {US, HUB}
    match obstacle:
        case "no detour":
            host.records[RELAY].links = {US}
        case "few links":
            host.records[HUB].links = {US, RELAY}
        case "no capability":
            host.links[HUB].authenticated = Mock(peer=HUB, capabilities=0)
        case "discovered":
            host.neighbours.is_configured = lambda _peer: False
        case "ring link":
            host.neighbours.ring_neighbours.add(HUB)
        case "broken ring":
            host.neighbours.ring_neighbours.add(NEWCOMER)
    assert host.referrals.release_if_redundant(host.links[HUB], 0) == (obstacle is None)
    assert host.targets.release.called == (obstacle is None)


@pytest.mark.parametrize(("failures", "now"), [(0, 1), (1, 1), (0, MAX_BURST_S)])
def test_newcomer_insists_once_the_referred_peers_fail_or_take_too_long(failures, now):
    host = Host()
    host.neighbours.reaches.return_value = False
    host.targets.find_by_peer.return_value = [Mock(consecutive_failures=failures)]
    host.referrals.receive_referral(REFERRER, Host().build_referral(), 0)
    host.referrals.poll(now)
    expected = [call(REFERRER, now, insists=True)] if failures or now == MAX_BURST_S else []
    assert host.targets.resume.mock_calls == expected


@pytest.mark.parametrize("digest", [DIGEST, bytes(32)], ids=["equal", "different"])
def test_periodic_redial_insists_if_the_referrer_has_another_state(digest):
    host, body = Host(), Host().build_referral()
    host.referrals.receive_referral(REFERRER, body, 0)
    host.referrals.poll(3600)
    host.referrals.receive_referral(REFERRER, body.replace(DIGEST, digest), 3600)
    assert host.targets.resume.call_args == call(REFERRER, 3600, insists=digest != DIGEST)


def test_newcomer_redials_once_it_loses_its_route_to_the_referrer():
    host = Host()
    host.referrals.receive_referral(REFERRER, Host().build_referral(), 0)
    assert not host.targets.set_priority.called, "a reachable referrer needs no further links"
    host.neighbours.reaches.return_value = False
    host.referrals.poll(1)
    assert host.targets.resume.call_args == call(REFERRER, 1, insists=False)
