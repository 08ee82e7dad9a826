"""Multicast reaches exactly the hosts that need it, and no sender starves another."""

import random

import pytest

from meshnet.core.datapath import multicast, tx
from meshnet.core.gossip.state.merkle import MerkleTree
from meshnet.core.multicast.directory import SHARD_KEYS
from meshnet.core.switch import storm
from meshnet.core.switch.mac_owners import MACS
from meshnet.errors import DropReason
from meshnet.testing import Cluster, Masquerade
from support.clusters import connect_star
from support.matrix import deep_only, seeds
from support.multicast import GROUPS, Station, build_data, build_query
from support.samples import mac

GROUP, CONTROL_GROUP = GROUPS[0], "224.0.0.18"


def build_mesh(count, seed=1, **config):
    """Start hosts that all dial the last one, and return the cluster and a station on each."""
    cluster = Cluster(seed=seed, config={"multicast_snooping": True, **config})
    hosts = connect_star(cluster.add_many(count), hub=-1)
    stations = [Station(host, mac(number + 1)) for number, host in enumerate(hosts)]
    converge(cluster)
    return cluster, stations


def converge(cluster):
    cluster.run_until(cluster.meshed, within_s=90, every_s=0.1)
    cluster.run_for(3)


def list_receivers(stations, group=GROUP, source=0, wait_s=0.3):
    """Send one frame, and return the index of the receiving station for each delivered copy."""
    host = stations[source].host
    frame = build_data(stations[source].mac, group, str(host.cluster.now).encode())
    host.send(frame)
    host.cluster.run_for(wait_s)
    return [index for index, each in enumerate(stations) for _ in range(each.count(frame))]


def restart(station, **config):
    station.host.stop()
    station.host.start(**config)


@pytest.fixture
def low_limits(monkeypatch):
    """Scale the flood limit down to 100 copies per second, so that a storm is cheap."""
    monkeypatch.setattr(storm, "FLOOD_COPIES_PER_S", 100.0)
    monkeypatch.setattr(storm, "FLOOD_BURST_COPIES", 200.0)


@pytest.mark.slow
@deep_only(cases=["1-full"])
@pytest.mark.parametrize("degree", [32, 3], ids=["full", "partial"])
@pytest.mark.parametrize("seed", seeds(1))
def test_receivers_follow_joins_leaves_restarts_and_partitions(seed, degree):
    cluster, stations = build_mesh(7, seed, degree=degree)
    rng = random.Random(seed)
    for action in rng.sample(["join"] * 6 + ["leave", "restart", "partition"] * 2, 12):
        station, group = rng.choice(stations), rng.choice(GROUPS)
        if action == "join":
            station.join(group)
            cluster.run_for(0.7)
        elif action == "leave":
            station.leave(group := min(station.groups, default=group))
            cluster.run_for(4)
        elif action == "restart":
            restart(station)
            converge(cluster)
        else:
            cluster.partition([station.host])
            station.join(group)
            cluster.run_for(30)
            cluster.mend()
            converge(cluster)
        source = rng.randrange(len(stations))
        expected = [n for n, each in enumerate(stations) if group in each.groups and n != source]
        assert list_receivers(stations, group, source, 2) == expected, action
    assert list_receivers(stations, CONTROL_GROUP) == [1, 2, 3, 4, 5, 6]


@pytest.mark.slow
def test_without_a_querier_live_members_cost_no_traffic_and_killed_ones_expire():
    cluster, stations = build_mesh(3)
    for station in stations[1:]:
        station.join(GROUP)
    cluster.run_for(1)

    def read_activity():
        return [
            (h.engine.counters.frames_sent, h.engine.gossip.replica.index.digest)
            for h in cluster.hosts
        ]

    before = read_activity()
    cluster.run_for(600)
    assert read_activity() == before
    stations[2].groups.clear()
    cluster.run_for(121)
    assert list_receivers(stations) == [1]


@pytest.mark.slow
@deep_only(cases=["restart-router", "crash-member", "upgrade-router"])
@pytest.mark.parametrize("role", ["member", "router"])
@pytest.mark.parametrize("event", ["restart", "crash", "upgrade"])
def test_traffic_resumes_with_the_session_after_a_restart(event, role):
    cluster, stations = build_mesh(3)
    station = stations[1]
    if event == "upgrade":
        restart(station, multicast_snooping=False)
    if role == "member":
        station.join(GROUP)
    else:
        station.host.send(build_query(station.mac, GROUP))
    converge(cluster)
    (station.host.crash if event == "crash" else station.host.stop)()
    cluster.run_for(2)
    station.host.start()
    cluster.run_until(cluster.meshed, within_s=10)
    for wait_s in [0.02] * 60 + [5] * 24:
        assert list_receivers(stations, wait_s=wait_s) == [1]
    cluster.run_for(150)
    assert list_receivers(stations, GROUPS[1]) == []


@pytest.mark.usefixtures("low_limits")
def test_only_the_copies_for_a_peer_without_snooping_are_limited():
    cluster, (source, subscriber, flooded, bystander) = build_mesh(4)
    restart(flooded, multicast_snooping=False)
    subscriber.join(GROUP)
    converge(cluster)
    source.host.send(*[frame := build_data(source.mac, GROUP)] * 500)
    cluster.run_for(0.1)
    assert [each.count(frame) for each in (subscriber, flooded, bystander)] == [500, 200, 0]


def test_a_group_with_too_many_recipients_uses_the_broadcast_tree(monkeypatch):
    monkeypatch.setattr(multicast, "MAX_ON_DEMAND_RECIPIENTS", 1)
    cluster, stations = build_mesh(6, degree=3)
    for index, expected in ((1, [1]), (2, [1, 2, 3, 4, 5])):
        stations[index].join(GROUP)
        cluster.run_for(1)
        assert list_receivers(stations) == expected


def test_a_peer_with_a_malformed_list_is_flooded():
    cluster, stations = build_mesh(3)
    gossip = stations[1].host.engine.gossip
    stations[1].host.engine.parts.macs.apply_change = lambda _change: None
    gossip.publish(MACS, gossip.sign(MACS, MerkleTree.from_entries([(SHARD_KEYS[0], b"\1\0\1")])))
    stations[1].host.drain()
    cluster.run_for(1)
    assert list_receivers(stations) == [1]
    assert stations[0].host.engine.counters.drops[DropReason.BAD_ENTRY] == 1


def test_a_migrated_station_is_queried_at_once():
    cluster, stations = build_mesh(3)
    _, before, after = stations
    before.join(GROUP)
    cluster.run_for(1)
    after.mac, after.groups, before.groups = before.mac, before.groups, set()
    list_receivers(stations, CONTROL_GROUP, source=2, wait_s=1)
    assert 2 in list_receivers(stations)


@pytest.mark.usefixtures("low_limits")
@pytest.mark.parametrize("evidence", ["query", "moves"])
def test_a_subscribed_stream_is_limited_in_a_bridging_loop(evidence):
    cluster, (source, subscriber) = build_mesh(2)
    subscriber.join(GROUP)
    frame = build_data(source.mac, GROUP)
    for station in (source, subscriber, source) if evidence == "moves" else ():
        station.host.send(build_data(source.mac, CONTROL_GROUP))
        cluster.run_for(0.5)
    if evidence == "query":
        source.host.send(Station.QUERY)
    cluster.run_for(1)
    source.host.send(*[frame] * 500)
    cluster.run_for(0.1)
    assert subscriber.count(frame) == 200


@pytest.mark.slow
@pytest.mark.usefixtures("low_limits")
@pytest.mark.parametrize("degree", [32, 3], ids=["full", "partial"])
@pytest.mark.parametrize("limiter", ["source", "others"])
def test_a_storm_does_not_starve_a_neighbours_heartbeats(degree, limiter):
    _, stations = build_mesh(5, degree=degree, discovery=False)
    if limiter == "others":
        stations[0].host.engine.data_path.forwarder.may_flood = lambda *_: True
    check_heartbeats(stations, DropReason.STORM)


@pytest.mark.usefixtures("low_limits")
def test_the_relay_limit_does_not_starve_heartbeats(monkeypatch):
    monkeypatch.setattr(tx, "RELAY_BYTES_PER_S", 5000.0)
    monkeypatch.setattr(tx, "RELAY_BURST_BYTES", 5000.0)
    check_heartbeats(build_mesh(5, degree=3, discovery=False)[1], DropReason.RELAY_RATE)


def check_heartbeats(stations, reason):
    assert list_receivers(stations, CONTROL_GROUP) == [1, 2, 3, 4]
    for _ in range(6):
        stations[0].host.send(*[build_data(mac(99), CONTROL_GROUP)] * 100)
        assert list_receivers(stations, CONTROL_GROUP) == [1, 2, 3, 4]
    assert any(each.host.engine.counters.drops[reason] for each in stations)


def test_a_persisted_group_list_does_not_bind_the_state_to_its_network():
    _, (station, _) = build_mesh(2)
    station.join(GROUP)
    station.host.cluster.run_for(1)
    for network, count in (("test", 1), ("another", 0)):
        restart(station, network=network)
        assert len(station.host.engine.reports.multicast_groups()["groups"]) == count


@pytest.mark.slow
@pytest.mark.usefixtures("low_limits")
def test_partial_mesh_of_mostly_older_peers_keeps_its_broadcast_tree():
    cluster, stations = build_mesh(14, degree=3, multicast_snooping=False)
    for station in stations[:2]:
        restart(station, multicast_snooping=True)
    cluster.run_for(140)
    for _ in range(80):
        assert set(list_receivers(stations, wait_s=0.05)) >= set(range(2, 14))


def test_join_gossips_only_a_part_of_a_long_group_list():
    cluster, stations = build_mesh(2)
    for number in range(400):
        stations[1].join(f"ff15::1:{number:x}")
    cluster.run_for(3)
    first = len(cluster.trace)
    stations[1].join(GROUP)
    cluster.run_for(0.5)
    assert sum(len(packet.data) for packet in list(cluster.trace)[first:]) < 2000
    assert list_receivers(stations) == [1]


def test_a_join_takes_effect_on_a_punched_path_while_the_only_public_host_is_down():
    cluster = Cluster(seed=1, config={"multicast_snooping": True})
    hub, *hosts = cluster.add_many(3)
    for number, host in enumerate(hosts, start=1):
        cluster.put_behind(Masquerade(f"203.0.113.{number}"), host)
        host.connect(hub)
    stations = [Station(host, mac(number + 1)) for number, host in enumerate(hosts)]
    cluster.run_for(10)
    assert list_receivers(stations) == []
    hub.stop()
    cluster.run_for(30)
    stations[1].join(GROUP)
    cluster.run_for(1)
    assert list_receivers(stations) == [1]
