"""Under sustained overload, a peer defers the work that would load the others."""

from ipaddress import IPv4Address

import pytest

from meshnet.core.engine import routing
from meshnet.core.engine.diagnostics import find_troubles
from meshnet.core.engine.symptoms import Symptoms
from meshnet.core.switch.announce import build_gratuitous_arp
from meshnet.core.topology.cost import HOP_COST
from meshnet.events import LinkLost, SessionLost
from meshnet.testing import Cluster, Host, Transport
from support.clusters import connect_star, get_record_head
from support.matrix import deep_only, seeds
from support.samples import mac

pytestmark = pytest.mark.slow

SEEDS = seeds(1)
RECOVERY_S = 90.0


def build_cluster(count: int, seed: int = 1, **config) -> Cluster:
    cluster = Cluster(seed=seed, delay_s=0.0002, keep_packets=100)
    connect_star([cluster.add(f"h{number}", **config) for number in range(count)])
    cluster.run_for(20.0)
    return cluster


def overload(host: Host, duration_s: int) -> None:
    """Run the mesh while the driver of ``host`` reports that its input always waits."""
    for _ in range(2 * duration_s):
        host.engine.record_input_delay(0.5, host.cluster.now)
        host.cluster.run_for(0.5)


def test_first_lost_link_is_published_promptly_and_later_ones_together():
    cluster = build_cluster(6)
    busy, survivor, first, *others = cluster.hosts
    overload(busy, 60)
    first.crash()
    overload(busy, 1)
    assert first.name not in survivor.engine.parts.records[busy.name].links
    sequence = get_record_head(busy).sequence
    for host in others:
        host.crash()
        cluster.run_for(0.5)
    overload(busy, 4)
    assert get_record_head(busy).sequence == sequence + 1
    assert survivor.engine.parts.records[busy.name].links == {survivor.name}


def test_link_to_a_new_peer_is_published_despite_the_backoff():
    cluster = build_cluster(2, discovery=False)
    busy, other = cluster.hosts
    overload(busy, 60)
    for number in range(3):
        newcomer = cluster.add(f"new{number}", discovery=False)
        newcomer.connect(busy)
        overload(busy, 6)
        assert newcomer.name in other.engine.routes()


@deep_only
@pytest.mark.parametrize("seed", SEEDS)
def test_overloaded_peer_reaches_all_over_few_links_and_dials_the_rest_later(seed):
    cluster = build_cluster(15, seed, discovery=False)
    busy = cluster.add("busy")
    overload(busy, 30)
    busy.connect(cluster.hosts[0])
    overload(busy, 20)
    assert len(busy.engine.routes()) == 15
    assert len(busy.engine.links.by_peer) <= 2
    cluster.run_for(RECOVERY_S)
    assert len(busy.engine.links.by_peer) == 15


def test_addresses_are_broadcast_late_although_the_overload_continues():
    cluster = build_cluster(8, degree=4)
    busy, *others = cluster.hosts
    overload(busy, 30)
    address = IPv4Address("10.32.0.1")
    busy.engine.set_own_addresses(mac(1), [address], router=False, now=cluster.now)
    overload(busy, 10)
    assert busy.engine.counters.broadcasts_sent == 0
    overload(busy, 60)
    assert all(build_gratuitous_arp(address, mac(1)) in host.frames for host in others)


@pytest.mark.parametrize("seed", SEEDS)
def test_backlog_of_the_udp_socket_is_neither_loss_nor_failure(seed):
    """Timers fire on time, while datagrams wait longer and longer in the socket."""
    cluster = build_cluster(5, seed)
    started_at = cluster.now

    def queue_datagrams(host):
        def read(data, source, arrived_at):
            host.engine.data_path.receiver.get_arrival_time = lambda _now: arrived_at
            host.engine.receive_datagrams([(data, source)], cluster.now)
            host.drain()

        def receive(data, source):
            now = cluster.now
            wait_s = min((now - started_at) / 20, 6.0)
            cluster.clock.call_at(now + wait_s, lambda: read(data, source, now))

        host.receive_datagram = receive

    for host in cluster.hosts:
        queue_datagrams(host)
    cluster.run_for(300.0)
    for host in cluster.hosts:
        assert not host.events_of(SessionLost)
        assert set(host.engine.parts.records[host.name].costs.values()) == {HOP_COST}
        assert not any(state.loss for state in host.engine.parts.sessions)


def test_overloaded_peer_waits_longer_for_a_silent_link_but_not_for_ever():
    cluster = build_cluster(2)
    busy, other = cluster.hosts
    overload(busy, 60)
    other.engine.links.handle_timer = lambda _now: None
    other.engine.links.next_deadline = lambda: None
    cluster.cut(busy, other, only=Transport.TCP)
    overload(busy, 45)
    assert not busy.events_of(LinkLost)
    overload(busy, 45)
    assert busy.events_of(LinkLost)


def test_overloaded_peer_still_detects_a_dead_neighbour():
    busy, other = build_cluster(2).hosts
    overload(busy, 120)
    other.crash(silent=True)
    overload(busy, 45)
    assert busy.events_of(SessionLost)
    assert not busy.engine.routes()


def test_relayed_broadcasts_complete_the_trees_although_no_timer_runs(monkeypatch):
    cluster = build_cluster(10, degree=4)
    source, relay, *_ = cluster.hosts
    monkeypatch.setattr(routing, "LINKS_PER_BATCH", 20)
    trees = [relay.engine.parts.router.tree_children(source.name, cluster.now) for _ in range(50)]
    assert trees[1] is None
    assert trees[-1] is not None


def test_overload_is_a_trouble_while_it_lasts():
    cluster = build_cluster(2)
    busy = cluster.hosts[0]
    overload(busy, 30)
    [trouble] = find_troubles(busy.engine.parts, Symptoms(), cluster.now)
    assert trouble.id == "cpu-starved"
    cluster.run_for(RECOVERY_S)
    assert not find_troubles(busy.engine.parts, Symptoms(), cluster.now)


@pytest.mark.parametrize("seed", SEEDS)
def test_partition_heals_although_all_peers_stay_overloaded(seed):
    cluster = build_cluster(7, seed)
    configured, *hosts = cluster.hosts
    configured.crash()
    for host in hosts:
        host.scheduling_delay_s = 1.0
    cluster.partition(hosts[:3])
    cluster.run_for(180.0)
    for host in hosts:
        assert host.engine.parts.sessions.local_health.get_overload_backoff_s(cluster.now)
        assert len(host.engine.routes()) == 2
    cluster.mend()
    cluster.run_until(
        lambda: all(len(host.engine.routes()) == 5 for host in hosts), within_s=60.0, every_s=1.0
    )


def test_socket_that_traffic_keeps_full_is_not_overload():
    cluster = build_cluster(2)
    busy, other = cluster.hosts
    busy.engine.data_path.receiver.get_arrival_time = lambda now: now - 0.2

    def receive(data, source):
        busy.engine.receive_datagrams([(data, source)], cluster.now)
        busy.drain()

    busy.receive_datagram = receive
    for _ in range(200):
        other.engine.ping(busy.name, cluster.now)
        other.drain()
        cluster.run_for(0.3)
    health = busy.engine.parts.sessions.local_health
    assert health.estimate_lag_s(cluster.now) > 0.1
    assert health.get_overload_backoff_s(cluster.now) == 0.0
