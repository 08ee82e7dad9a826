"""Many peers that join together establish only the links and sessions that they will keep."""

from ipaddress import IPv4Address

import pytest

from meshnet.core.discovery.join_burst import MAX_BURST_S, MIN_BURST_PEERS
from meshnet.core.switch.announce import build_gratuitous_arp
from meshnet.events import LinkEstablished, SessionLost
from meshnet.ids import PeerName
from meshnet.testing import Cluster, Host, Transport
from support.matrix import IS_DEEP, deep_only, seeds
from support.samples import mac

pytestmark = pytest.mark.slow

SEEDS = seeds(1)


def join(cluster: Cluster, first: Host, count: int, interval_s: float, **config) -> list[Host]:
    hosts = []
    for _ in range(count):
        host = cluster.add(f"h{len(cluster.hosts) + 1}", **config)
        host.scheduling_delay_s = first.scheduling_delay_s
        host.connect(first)
        hosts.append(host)
        cluster.run_for(interval_s)
    return hosts


def set_address(host: Host, number: int) -> bytes:
    """Give a host an overlay address, and return the frame that announces it."""
    address = IPv4Address("10.32.0.0") + number
    host.engine.set_own_addresses(mac(number), [address], router=False, now=host.cluster.now)
    host.drain()
    return build_gratuitous_arp(address, mac(number))


@deep_only
@pytest.mark.parametrize("delay_s", [0.0, 0.2])
@pytest.mark.parametrize("seed", SEEDS)
def test_mesh_that_outgrows_its_degree_does_not_become_a_full_mesh_first(seed, delay_s):
    cluster = Cluster(seed=seed, delay_s=0.0002, keep_packets=100)
    first = cluster.add("h1")
    first.scheduling_delay_s = delay_s
    others = join(cluster, first, 39, 0.25)
    cluster.run_until(cluster.meshed, within_s=60.0, every_s=0.5)
    cluster.run_for(30.0)
    kept = sum(len(host.engine.links.by_peer) for host in others)
    assert kept >= 12 * len(others)
    assert sum(len(host.events_of(LinkEstablished)) for host in others) < 1.3 * kept
    assert sum(len(host.engine.data_path.sessions.by_peer) for host in others) < 1.3 * kept
    assert not [event for host in cluster.hosts for event in host.events_of(SessionLost)]


@pytest.mark.parametrize("seed", SEEDS)
def test_burst_within_the_degree_ends_in_a_full_mesh_that_knows_every_address(seed):
    cluster = Cluster(seed=seed, keep_packets=100)
    first = cluster.add("h1")
    others = join(cluster, first, MIN_BURST_PEERS + 3, 0.0)
    announcements = {host: set_address(host, number) for number, host in enumerate(others, 1)}
    cluster.run_for(10.0)
    for host in cluster.hosts:
        assert len(host.engine.links.by_peer) == len(others)
        assert not host.engine.data_path.sessions.on_demand
        expected = {frame for source, frame in announcements.items() if source is not host}
        assert expected <= set(host.frames)


@pytest.mark.parametrize("seed", SEEDS)
def test_peer_that_joins_a_large_mesh_alone_announces_its_address_promptly(seed):
    cluster = Cluster(seed=seed, keep_packets=100)
    first = cluster.add("h1", degree=8)
    others = join(cluster, first, MIN_BURST_PEERS + 3, 0.0, degree=8)
    cluster.run_for(30.0)
    [newcomer] = join(cluster, first, 1, 0.0, degree=8)
    announcement = set_address(newcomer, 1)
    cluster.run_for(4.0)
    assert all(announcement in host.frames for host in (first, *others))


def test_peers_reach_each_other_when_their_only_neighbour_fails_during_the_burst():
    cluster = Cluster(seed=1, keep_packets=100)
    first = cluster.add("h1")
    others = join(cluster, first, MIN_BURST_PEERS + 3, 0.0)
    cluster.run_until(
        lambda: all(len(host.engine.routes()) == len(others) for host in others),
        within_s=5.0,
        every_s=0.05,
    )
    assert others[0].engine.data_path.sessions.on_demand
    first.crash()
    cluster.run_until(cluster.meshed, within_s=30.0)


@deep_only
def test_peers_that_keep_joining_do_not_prevent_links(monkeypatch):
    limit_s = MAX_BURST_S if IS_DEEP else 30.0  # The real limit takes over a hundred peers.
    monkeypatch.setattr("meshnet.core.discovery.join_burst.MAX_BURST_S", limit_s)
    cluster = Cluster(seed=1, keep_packets=100)
    first = cluster.add("h1", degree=4)
    *_, deferred = join(cluster, first, MIN_BURST_PEERS + 1, 0.0, degree=4)
    join(cluster, first, int(limit_s / 0.9) + 3, 0.9, degree=4)
    assert len(deferred.engine.links.by_peer) > 1


@deep_only
def test_small_mesh_with_a_host_without_udp_leaves_the_burst_completely():
    cluster = Cluster(seed=1, keep_packets=100, config={"tcp_fallback": False})
    first = cluster.add("h1")
    announcer, *others, blocked = join(cluster, first, MIN_BURST_PEERS + 2, 0.0)
    for host in cluster.hosts[:-1]:
        cluster.cut(host, blocked, only=Transport.UDP)
    announcement = set_address(announcer, 1)
    for _ in range(20):
        cluster.run_for(0.5)
        assert not blocked.engine.views.reachable_peers()
    assert not any(host.engine.data_path.sessions.is_partial_mesh for host in others)
    [newcomer] = join(cluster, first, 1, 5.0)
    assert announcement in newcomer.frames


@deep_only
def test_established_host_announces_its_address_to_a_burst_of_newcomers():
    cluster = Cluster(seed=1, keep_packets=100)
    first = cluster.add("h1")
    join(cluster, first, MIN_BURST_PEERS + 1, 0.0)
    announcement = set_address(first, 1)
    cluster.run_for(10.0)
    newcomers = join(cluster, cluster.hosts[1], MIN_BURST_PEERS, 0.0)
    cluster.run_for(10.0)
    assert all(announcement in host.frames for host in newcomers)


def test_neighbour_that_keeps_inventing_links_causes_one_burst(monkeypatch):
    cluster = Cluster(seed=1, keep_packets=100)
    first = cluster.add("h1")
    [victim] = join(cluster, first, 1, 5.0)
    local_state = first.engine.local_state
    on_demand = []
    for turn in range(int(3 * MAX_BURST_S)):
        invented = [PeerName(bytes((1, *divmod(turn, 256), n)) * 4) for n in range(MIN_BURST_PEERS)]
        monkeypatch.setattr(local_state, "_linked", [victim.name, *invented])
        local_state.link_lost(cluster.now)
        first.drain()
        cluster.run_for(1.0)
        on_demand.append(victim.engine.data_path.sessions.on_demand)
    assert any(on_demand)
    assert not any(on_demand[int(MAX_BURST_S) + 1 :])
