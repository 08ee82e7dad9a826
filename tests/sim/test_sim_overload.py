"""Peers that wait for the CPU: the mesh gets slower, but its control plane stays calm."""

import pytest

from meshnet.core.links.manager import HANDSHAKE_TIMEOUT_S
from meshnet.core.topology.cost import HOP_COST, NO_UDP_COST, step_to_cost
from meshnet.errors import CloseCode
from meshnet.events import LinkEstablished, LinkLost, LinkRefused, SessionLost, SessionRenewed
from meshnet.ids import Endpoint
from meshnet.testing import Cluster, Host, Transport
from meshnet.wire.datagram import DatagramType
from support.clusters import form_mesh, get_record_head
from support.matrix import IS_DEEP, deep_only, seeds

pytestmark = pytest.mark.slow

PEERS = 12 if IS_DEEP else 6
SEEDS = seeds(1)
SATURATED_S = 600.0 if IS_DEEP else 240.0
# A probe and its ack wait for the CPU up to five times, so RTTs reach 0.25 s and 1.5 s.
DELAYS_S = (0.05, 0.3)


def build_cluster(count: int, seed: int, scheduling_delay_s: float) -> Cluster:
    cluster = Cluster(seed=seed, delay_s=0.0002, keep_packets=100)
    set_load(cluster.add_many(count), scheduling_delay_s)
    form_mesh(cluster.hosts, within_s=60.0, every_s=0.5, settle_s=30.0)
    return cluster


def set_load(hosts: list[Host], scheduling_delay_s: float) -> None:
    for host in hosts:
        host.scheduling_delay_s = scheduling_delay_s


def get_record_heads(cluster: Cluster) -> list[object]:
    return [get_record_head(host) for host in cluster.hosts]


def get_costs(host: Host) -> set[int]:
    return set(host.engine.parts.records[host.name].costs.values())


def list_losses(cluster: Cluster) -> list[object]:
    return [
        event
        for host in cluster.hosts
        for event in host.events
        if isinstance(event, LinkLost | SessionLost)
        and event.reason != CloseCode.DUPLICATE_LINK.text
    ]


def count_handshakes(cluster: Cluster) -> int:
    return sum(host.engine.counters.handshakes_started for host in cluster.hosts)


def measure_sent_bytes(cluster: Cluster, duration_s: float) -> int:
    for host in cluster.hosts:
        host.sent_on_wire.clear()
    cluster.run_for(duration_s)
    return sum(host.sent_on_wire.bytes for host in cluster.hosts)


@deep_only(cases=["1-0.05"])
@pytest.mark.parametrize("delay_s", DELAYS_S)
@pytest.mark.parametrize("seed", SEEDS)
def test_saturated_mesh_forms_and_stays_calm(seed: int, delay_s: float) -> None:
    cluster = build_cluster(PEERS, seed, delay_s)
    heads = get_record_heads(cluster)
    saturated_bytes = measure_sent_bytes(cluster, SATURATED_S)
    assert [get_costs(host) for host in cluster.hosts] == [{HOP_COST}] * PEERS
    set_load(cluster.hosts, 0.0)
    idle_bytes = measure_sent_bytes(cluster, SATURATED_S)
    assert get_record_heads(cluster) == heads
    assert list_losses(cluster) == []
    assert cluster.meshed()
    assert saturated_bytes < 1.25 * idle_bytes


def test_liveness_checks_during_formation_do_not_change_link_costs() -> None:
    cluster = build_cluster(12, 17, DELAYS_S[1])
    assert [get_costs(host) for host in cluster.hosts] == [{HOP_COST}] * 12


@pytest.mark.parametrize("seed", seeds(2, found=[35]))
def test_mesh_forms_although_timers_fire_seconds_late(seed: int) -> None:
    cluster = build_cluster(4, seed, 2.0)
    cluster.run_for(60.0)
    assert cluster.meshed()
    assert list_losses(cluster) == []


@pytest.mark.parametrize("seed", seeds(1, found=[5]))
def test_saturated_peers_still_measure_latency_and_loss(seed: int) -> None:
    cluster = build_cluster(3, seed, DELAYS_S[0])
    one, slow, lossy = cluster.hosts
    cluster.impair(one, slow, delay_s=0.015)
    cluster.impair(one, lossy, loss=0.2)
    costs = []
    for _ in range(30):
        cluster.run_for(10.0)
        costs.append(one.engine.parts.records[one.name].costs)
    assert costs[-1][slow.name] in map(step_to_cost, (3, 4, 5)), "10 ms + 30 ms, within a step"
    assert max(each[lossy.name] for each in costs) > HOP_COST
    assert slow.engine.parts.records[slow.name].costs[lossy.name] == HOP_COST


@pytest.mark.parametrize("seed", seeds(1, first=2, found=[5, 17]))
def test_saturated_peers_keep_a_lossy_link_and_its_session(seed: int) -> None:
    cluster = build_cluster(3, seed, DELAYS_S[0])
    one, slow, lossy = cluster.hosts
    cluster.impair(one, slow, delay_s=0.015)
    cluster.impair(one, lossy, loss=0.2)
    cluster.run_for(300.0)
    assert list_losses(cluster) == []


def test_both_ends_measure_an_idle_path_although_one_probes_it_frequently() -> None:
    cluster = build_cluster(2, 1, 0.0)
    one, other = cluster.hosts
    cluster.impair(one, other, delay_s=0.015)
    for _ in range(150):
        other.engine.ping(one.name, cluster.now)
        other.drain()
        cluster.run_for(2.0)
    assert min(get_costs(one)) > HOP_COST


@pytest.mark.parametrize("delay_s", DELAYS_S)
@pytest.mark.parametrize("seed", SEEDS)
def test_load_does_not_change_the_cost_of_a_link_without_udp(seed: int, delay_s: float) -> None:
    cluster = build_cluster(3, seed, 0.0)
    one, other, _ = cluster.hosts
    cluster.cut(one, other, only=Transport.UDP)
    cluster.run_for(60.0)
    assert get_costs(one) == {HOP_COST, HOP_COST + NO_UDP_COST}
    heads = get_record_heads(cluster)
    set_load(cluster.hosts, delay_s)
    cluster.run_for(SATURATED_S)
    assert get_record_heads(cluster) == heads


def test_link_without_udp_measures_latency_again_after_the_load() -> None:
    cluster = build_cluster(3, 1, DELAYS_S[1])
    one, other, _ = cluster.hosts
    cluster.impair(one, other, delay_s=0.015)
    cluster.cut(one, other, only=Transport.UDP)
    set_load(cluster.hosts, 0.0)
    cluster.run_for(900.0)
    assert max(get_costs(one)) - NO_UDP_COST in map(step_to_cost, (3, 4, 5))


def test_probe_whose_ack_waits_in_the_socket_is_not_lost() -> None:
    cluster = build_cluster(2, 1, 0.0)
    one, other = cluster.hosts
    state = one.engine.parts.sessions.get_state(other.name)
    cluster.run_until(lambda: bool(state.probes), within_s=30.0)
    other.pause_for(14.0)
    one.pause_for(14.1)
    cluster.run_for(20.0)
    assert state.loss == 0.0
    assert one.engine.parts.link_costs.is_stable(other.name)


def test_session_with_a_slow_peer_takes_one_handshake() -> None:
    cluster = Cluster(seed=1, delay_s=0.5)
    one, other = cluster.add_many(2)
    other.connect(one)
    cluster.run_until(cluster.meshed, within_s=30.0)
    assert count_handshakes(cluster) == 1


def test_lost_rekey_responses_do_not_move_the_session_to_another_address() -> None:
    cluster = Cluster(seed=1)
    one, other = cluster.add_many(2)
    for number, host in enumerate(cluster.hosts, 1):
        host.engine.set_endpoints([host.address, Endpoint(f"10.9.9.{number}", host.address.port)])
    other.connect(one)
    cluster.run_for(10.0)
    initiations = []

    def drop_two_responses(_source: Endpoint, to: Endpoint, data: bytes) -> bool:
        if data[0] == DatagramType.INITIATION:
            initiations.append(to)
        return data[0] != DatagramType.RESPONSE or len(initiations) > 2

    cluster.datagram_filter = drop_two_responses
    cluster.run_until(lambda: bool(one.events_of(SessionRenewed)), within_s=180.0, every_s=1.0)
    assert len(set(initiations)) == 1
    assert count_handshakes(cluster) == 1 + len(initiations)


def test_dialler_waits_longer_for_a_peer_that_was_too_slow_to_accept() -> None:
    cluster = Cluster(seed=1)
    slow, dialler = cluster.add_many(2)
    slow.pause_for(4 * HANDSHAKE_TIMEOUT_S)
    dialler.connect(slow)
    cluster.run_until(cluster.meshed, within_s=30.0)
    assert len(dialler.events_of(LinkRefused)) == 1


@pytest.mark.parametrize("turn_s", [15.0, 20.0, 30.0])
def test_dialler_links_to_a_peer_that_serves_each_handshake_step_late(turn_s) -> None:
    cluster = Cluster(seed=1)
    slow, dialler = cluster.add_many(2)
    dialler.connect(slow)
    # Each pause delays one of the three steps. The first dial times out in the accept queue.
    for pause_s in (turn_s * 0.8, turn_s, turn_s):
        slow.pause_for(pause_s)
        cluster.run_for(pause_s + 1e-6)
    # The load that delayed the handshake also delays the response to the first liveness check.
    slow.pause_for(4.0)
    cluster.run_for(0.1)
    dialler.engine.links.suspect(slow.name, cluster.now)
    dialler.drain()
    cluster.run_for(10.0)
    assert dialler.events_of(LinkEstablished)
    assert len(dialler.events_of(LinkRefused)) == 1
    assert not dialler.events_of(LinkLost)


def test_stall_during_a_link_handshake_delays_failure_detection_only_briefly() -> None:
    cluster = Cluster(seed=1)
    slow, dialler = cluster.add_many(2)
    slow.pause_for(4 * HANDSHAKE_TIMEOUT_S)
    dialler.connect(slow)
    sessions = dialler.engine.data_path.sessions.by_peer
    cluster.run_until(lambda: bool(sessions), within_s=30.0, every_s=0)
    slow.crash(silent=True)
    cluster.run_until(lambda: not sessions, within_s=7.0)
