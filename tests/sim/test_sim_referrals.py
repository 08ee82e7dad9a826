"""A host that all others have configured hands them on, and they return when they need it."""

import itertools
import statistics
from collections import Counter
from ipaddress import IPv4Address

import pytest

from meshnet.core.engine.config import EngineConfig
from meshnet.core.engine.link_handler import LinkHandler
from meshnet.core.links.referrals import REDIAL_INTERVAL_PER_PEER_S, Referrals
from meshnet.core.membership.manager import AbsenceExchange
from meshnet.core.switch.announce import build_gratuitous_arp
from meshnet.crdt import LwwMap
from meshnet.errors import CloseCode
from meshnet.events import LinkEstablished, LinkLost
from meshnet.ids import mac_of
from meshnet.testing import Cluster
from meshnet.wire.link import ABSENCES
from support.locked_cluster import add_host, add_members
from support.matrix import deep_only, seeds
from support.samples import mac

pytestmark = pytest.mark.slow

SEEDS = seeds(1)
DEGREE = 8


def create_hosts(count, seed=1, degree=DEGREE):
    cluster = Cluster(seed=seed, keep_packets=100, config={"degree": degree})
    first, *others = cluster.add_many(count)
    return cluster, first, others


def form(cluster, first, others, settle_s=30.0):
    for host in others:
        host.connect(first)
    wait_for_routes(cluster)
    cluster.run_for(settle_s)


def wait_for_routes(cluster, within_s=60.0):
    hosts = [host for host in cluster.hosts if host.up]
    cluster.run_until(
        lambda: all(len(host.engine.routes()) == len(hosts) - 1 for host in hosts),
        within_s=within_s,
        every_s=0.25,
    )


def is_linked(one, other):
    return other.name in one.engine.links.by_peer


@pytest.mark.parametrize("seed", SEEDS)
def test_work_of_a_cold_start_is_linear_on_every_host(seed, monkeypatch):
    messages, receive = Counter(), LinkHandler.message_received

    def count_message(handler, link, *arguments):
        messages.update((handler._components.name, link.peer))
        receive(handler, link, *arguments)

    monkeypatch.setattr(LinkHandler, "message_received", count_message)
    busiest = []
    for count in 16, 64:
        messages.clear()
        cluster, first, others = create_hosts(count, seed)
        for number, host in enumerate(others, 1):
            address = IPv4Address("10.32.0.0") + number
            host.engine.set_own_addresses(mac(number), [address], router=False, now=cluster.now)
        form(cluster, first, others)
        assert len(first.events_of(LinkEstablished)) <= 2 * DEGREE
        assert messages[first.name] <= 4 * statistics.median(messages.values())
        busiest.append(max(messages.values()))
    assert busiest[1] <= 6 * busiest[0]
    # Each broadcast reaches every peer, so they must wait until the mesh has formed.
    assert sum(host.engine.counters.broadcasts_sent for host in others) <= count / 4
    cluster.run_for(60.0)
    assert sum(host.engine.counters.broadcasts_sent for host in others) <= 1.25 * count


@pytest.mark.parametrize("seed", SEEDS)
def test_referred_host_is_synced_only_once_it_has_the_state_of_the_mesh(seed):
    cluster, first, others = create_hosts(24, seed)
    for number in range(200):
        first.update(first.channel("policy", LwwMap), LwwMap.put, f"rule {number}", bytes(500))
    cluster.run_for(1.0)
    channel = first.channel("policy", LwwMap).id
    for host in others:
        cluster.impair(first, host, delay_s=0.3)
        host.connect(first)
    for _ in range(200):
        cluster.run_for(0.05)
        referred = [host.engine for host in others if not is_linked(host, first)]
        synced = [engine.gossip for engine in referred if engine.gossip.has_synced]
        assert all(gossip.replica.get(channel, first.name) for gossip in synced)
    assert len(synced) > DEGREE


def test_hosts_that_cannot_dial_each_other_keep_their_configured_links():
    cluster, first, others = create_hosts(2 * DEGREE)
    for pair in itertools.combinations(others, 2):
        cluster.cut(*pair)
    form(cluster, first, others)
    cluster.run_for(120.0)
    assert all(is_linked(host, first) for host in others)
    assert len(first.events_of(LinkEstablished)) == len(others)


@pytest.mark.parametrize("is_first_old", [True, False])
def test_links_of_a_peer_without_referrals_stay(is_first_old, monkeypatch):
    build = EngineConfig.link_config.fget

    def build_without_referrals(config):
        is_old = config.nickname == "old"
        return build(config).replaced(capabilities=ABSENCES) if is_old else build(config)

    monkeypatch.setattr(EngineConfig, "link_config", property(build_without_referrals))
    cluster, first, others = create_hosts(2 * DEGREE)
    old = cluster.add("old")
    if is_first_old:
        form(cluster, old, [first, *others])
        assert all(is_linked(host, old) for host in others)
    else:
        form(cluster, first, [*others, old])
        assert is_linked(old, first)


def test_first_host_sheds_its_links_once_the_others_can_dial_each_other():
    cluster, first, others = create_hosts(3 * DEGREE)
    for pair in itertools.combinations(others, 2):
        cluster.cut(*pair)
    form(cluster, first, others)
    cluster.mend()
    cluster.run_for(150.0)
    assert len(first.engine.links.by_peer) <= 1.5 * DEGREE
    wait_for_routes(cluster, within_s=1.0)


def test_periodic_redials_of_a_quiet_mesh_create_no_link():
    cluster, first, others = create_hosts(2 * DEGREE)
    form(cluster, first, others)
    host = next(host for host in others if not is_linked(host, first))
    [target] = host.engine.parts.targets.list_configured()
    dials, links = target.dials, len(first.events_of(LinkEstablished))
    cluster.run_for(2 * REDIAL_INTERVAL_PER_PEER_S * len(cluster.hosts))
    assert dials < target.dials <= dials + 5
    assert len(first.events_of(LinkEstablished)) == links


def test_periodic_redial_fetches_the_state_that_all_neighbours_withhold(monkeypatch):
    cluster, first, others = create_hosts(2 * DEGREE)
    form(cluster, first, others)
    victim = next(host for host in others if not is_linked(host, first))
    receive = victim.engine.gossip.receive
    monkeypatch.setattr(
        victim.engine.gossip,
        "receive",
        lambda peer, *message: receive(peer, *message) if peer == first.name else None,
    )
    first.update(first.channel("policy", LwwMap), LwwMap.put, "rule", b"deny")
    opened = victim.channel("policy", LwwMap)
    within_s = 2 * REDIAL_INTERVAL_PER_PEER_S * len(cluster.hosts)
    cluster.run_until(lambda: "rule" in opened.value, within_s=within_s, every_s=1.0)


def test_isolated_host_redials_its_released_address_immediately():
    cluster, first, others = create_hosts(2 * DEGREE)
    form(cluster, first, others)
    host = next(host for host in others if not is_linked(host, first))
    [target] = host.engine.parts.targets.list_configured()
    dials = target.dials
    for other in others:
        if other is not host:
            other.crash()
    cluster.run_until(lambda: is_linked(host, first), within_s=1.0, every_s=0.05)
    assert target.dials > dials


@pytest.mark.parametrize("seed", SEEDS)
def test_starved_hosts_form_and_survive_the_first_host(seed):
    cluster, first, others = create_hosts(3 * DEGREE, seed)
    for host in cluster.hosts:
        host.scheduling_delay_s = 0.5
    for host in others:
        host.connect(first)
    wait_for_routes(cluster, within_s=120.0)
    assert any(host.engine.views.get_formation(cluster.now).is_congested for host in others)
    first.crash()
    cluster.run_for(10.0)
    wait_for_routes(cluster, within_s=60.0)


@deep_only
def test_first_host_keeps_few_links_after_a_restart_of_all_hosts():
    cluster, first, others = create_hosts(4 * DEGREE)
    form(cluster, first, others)
    for host in cluster.hosts:
        host.crash()
    for host in cluster.hosts:
        host.start()
    form(cluster, first, others)
    assert len(first.engine.links.by_peer) <= 1.5 * DEGREE


def test_operator_can_insist_on_a_released_link():
    cluster, first, others = create_hosts(2 * DEGREE)
    form(cluster, first, others)
    host = next(host for host in others if not is_linked(host, first))
    host.connect(first)
    cluster.run_until(lambda: is_linked(host, first), within_s=2.0)


def test_changed_address_is_announced_during_a_cold_start():
    cluster, first, others = create_hosts(3 * DEGREE)
    form(cluster, first, others, settle_s=10.0)
    host = others[0]
    for address in IPv4Address("10.32.0.1"), IPv4Address("10.32.0.2"):
        host.engine.set_own_addresses(mac(1), [address], router=False, now=cluster.now)
        host.drain()
        cluster.run_for(5.0)
    assert host.engine.parts.neighbours.cold_start.is_unsettled(cluster.now)
    assert all(build_gratuitous_arp(address, mac(1)) in each.frames for each in others[1:])


def test_first_addresses_are_broadcast_once_after_a_cold_start():
    """DNS and `meshnet peers` learn the address of a host without IPAM only in this way."""
    cluster, first, others = create_hosts(3 * DEGREE)
    addresses = {host: IPv4Address("10.32.0.1") + number for number, host in enumerate(others)}
    for host, address in addresses.items():
        host.engine.set_own_addresses(mac_of(host.name), [address], router=False, now=cluster.now)
    form(cluster, first, others, settle_s=150.0)
    for host, address in addresses.items():
        announcement = build_gratuitous_arp(address, mac_of(host.name))
        assert all(announcement in each.frames for each in others if each is not host)
    assert statistics.median(host.engine.counters.broadcasts_sent for host in others) == 1


def test_newcomer_stops_waiting_for_a_mesh_that_died_after_the_referral():
    cluster, first, others = create_hosts(2 * DEGREE)
    for host in others:
        host.connect(first)
    cluster.run_until(
        lambda: others[-1].engine.parts.referrals.is_following, every_s=0.001, within_s=5.0
    )
    for host in cluster.hosts[:-1]:
        host.crash()
    cluster.run_for(100.0)
    assert not others[-1].engine.views.get_formation(cluster.now).is_forming


def test_hosts_with_a_token_are_admitted_and_then_referred():
    cluster = Cluster(keep_packets=100, config={"degree": DEGREE})
    [admin] = add_members(cluster, 1)
    token = admin.invite()
    others = [add_host(cluster, f"new{number}", token=token) for number in range(2 * DEGREE)]
    form(cluster, admin, others)
    assert len(admin.engine.links.by_peer) <= 1.5 * DEGREE


def test_malformed_referral_only_delays_the_link(monkeypatch):
    bodies = iter([b"", bytes(60)])
    monkeypatch.setattr(Referrals, "build_referral", lambda *_: next(bodies, None))
    form(*create_hosts(2))


def test_neighbours_cannot_postpone_the_comparison_by_withdrawing_the_route(monkeypatch):
    cluster, first, others = create_hosts(2 * DEGREE)
    form(cluster, first, others)
    victim = next(host for host in others if not is_linked(host, first))
    gossip, neighbours = victim.engine.gossip, victim.engine.parts.neighbours
    receive, reaches = gossip.receive, neighbours.reaches
    monkeypatch.setattr(
        gossip, "receive", lambda peer, *rest: receive(peer, *rest) if peer == first.name else None
    )
    monkeypatch.setattr(
        neighbours,
        "reaches",
        lambda peer: reaches(peer) and (peer != first.name or cluster.now % 30 >= 15),
    )
    first.update(first.channel("policy", LwwMap), LwwMap.put, "rule", b"deny")
    opened = victim.channel("policy", LwwMap)
    within_s = 2 * REDIAL_INTERVAL_PER_PEER_S * len(cluster.hosts)
    cluster.run_until(lambda: "rule" in opened.value, within_s=within_s, every_s=1.0)


def test_starved_hosts_keep_their_links_until_they_have_recovered():
    cluster, first, others = create_hosts(5 * DEGREE)
    for host in others:
        host.connect(first)

    def count_pruned():
        losses = (event for host in others for event in host.events_of(LinkLost))
        return sum(
            e.reason == CloseCode.UNNEEDED_LINK.text and e.peer != first.name for e in losses
        )

    for _ in range(20):
        for host in cluster.hosts:
            host.engine.parts.sessions.local_health.record_lag(0.5, cluster.now)
        cluster.run_for(20.0)
    wait_for_routes(cluster, within_s=1.0)
    assert count_pruned() == 0
    health = first.engine.parts.sessions.local_health
    assert health.estimate_lag_s(cluster.now) < 0.01
    assert health.get_min_timeout_s(cluster.now) > 2.0
    cluster.run_until(lambda: count_pruned() > 0, within_s=200.0, every_s=5.0)


@pytest.mark.parametrize(("degree", "settle_s"), [(32, 20.0), (DEGREE, 150.0)])
def test_stall_after_a_cold_start_does_not_delay_failure_detection(degree, settle_s):
    cluster, first, others = create_hosts(20, degree=degree)
    form(cluster, first, others, settle_s)
    for host in cluster.hosts:
        host.engine.parts.sessions.local_health.record_lag(1.0, cluster.now)
    cluster.run_for(10.0)
    host = others[0]
    victim = next(each for each in others if is_linked(host, each))
    for each in cluster.hosts:
        if each is not victim:
            cluster.cut(each, victim)
    host.engine.messaging.send(victim.name, "topic", b"request", timeout_s=5.0, now=cluster.now)
    host.drain()
    cluster.run_until(lambda: not is_linked(host, victim), within_s=1.5, every_s=0.05)


def test_late_newcomers_are_referred_to_neighbours_and_not_to_each_other():
    cluster, first, others = create_hosts(3 * DEGREE)
    form(cluster, first, others, settle_s=200.0)
    neighbours = set(first.engine.links.by_peer)
    newcomers = cluster.add_many(DEGREE)
    for host in newcomers:
        host.connect(first)
    cluster.run_for(0.1)
    referrals = [host.engine.parts.referrals for host in newcomers]
    assert any(each.is_following for each in referrals)
    for each in referrals:
        assert {host.name for host in cluster.hosts if each.is_referred_to(host.name)} <= neighbours


def test_starved_hosts_defer_their_absence_reports(monkeypatch):
    messages, receive = [], AbsenceExchange.receive

    def record_message(exchange, link, body, now):
        messages.append(body)
        receive(exchange, link, body, now)

    monkeypatch.setattr(AbsenceExchange, "receive", record_message)
    cluster, first, others = create_hosts(3 * DEGREE)
    for host in cluster.hosts:
        host.scheduling_delay_s = 0.5
    for host in others:
        host.connect(first)
    wait_for_routes(cluster, within_s=120.0)
    assert len(messages) <= 5 * len(cluster.hosts)
