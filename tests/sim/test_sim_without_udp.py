"""Links on which a firewall passes TCP but blocks UDP."""

import itertools

import pytest

from meshnet.core.topology.cost import NO_UDP_COST
from meshnet.errors import DropReason
from meshnet.events import SessionEstablished
from meshnet.ids import Endpoint
from meshnet.testing import Cluster, Host, Transport
from meshnet.wire.datagram import DatagramType
from support.clusters import form_mesh
from support.matrix import seeds
from support.samples import ethernet, mac

MAX_IDLE_DATAGRAMS_PER_MINUTE = 200


def measure_one_minute(cluster: Cluster) -> tuple[int, int]:
    """Run for a minute, and count the datagrams received and those dropped at the hop limit."""

    def count() -> tuple[int, int]:
        counters = [host.engine.counters for host in cluster.hosts]
        received = sum(each.datagrams_received for each in counters)
        return received, sum(each.drops[DropReason.HOP_LIMIT] for each in counters)

    before = count()
    cluster.run_for(60.0)
    received, looped = count()
    return received - before[0], looped - before[1]


def get_paths_to(host: Host, others: list[Host]) -> set[str]:
    return {
        row["path"]
        for other in others
        for row in other.engine.reports.connections()
        if row["peer"] == host.name.hex()
    }


@pytest.mark.slow
@pytest.mark.parametrize(("fallback", "path"), [(True, "tcp"), (False, "")])
def test_host_without_udp_causes_no_routing_loops(fallback, path) -> None:
    cluster = Cluster(seed=4, config={"tcp_fallback": fallback})
    firewalled, *others = cluster.add_many(5)
    for other in others:
        cluster.cut(firewalled, other, only=Transport.UDP)
        other.connect(firewalled if other is others[0] else others[0])
    cluster.run_for(30.0)
    received, looped = measure_one_minute(cluster)
    assert received < MAX_IDLE_DATAGRAMS_PER_MINUTE
    assert looped == 0
    assert get_paths_to(firewalled, others) == {path}
    assert get_paths_to(others[0], others[1:]) == {"direct"}


@pytest.mark.slow
def test_later_udp_block_causes_no_loops_and_mesh_recovers() -> None:
    cluster = Cluster(seed=4)
    firewalled, *others = form_mesh(cluster.add_many(5), within_s=10.0, settle_s=10.0)
    for other in others:
        cluster.cut(firewalled, other, only=Transport.UDP)
    cluster.run_for(10.0)
    received, looped = measure_one_minute(cluster)
    assert received < MAX_IDLE_DATAGRAMS_PER_MINUTE
    assert looped == 0
    cluster.mend()
    cluster.run_for(60.0)
    assert get_paths_to(firewalled, others) == {"direct"}
    assert max(firewalled.engine.routes()[other.name].cost for other in others) < NO_UDP_COST


def test_frames_bypass_link_without_udp() -> None:
    """The best route would be a-b-c-d, but b-c blocks UDP, so the slow a-e-d is used."""
    cluster = Cluster(seed=4)
    a, b, c, d, e = hosts = [cluster.add(name) for name in "abcde"]
    edges = [(a, b), (b, c), (c, d), (a, e), (e, d)]
    for one, other in itertools.combinations(hosts, 2):
        if (one, other) not in edges and (other, one) not in edges:
            cluster.cut(one, other)
    cluster.cut(b, c, only=Transport.UDP)
    for one, other in edges[3:]:
        cluster.impair(one, other, delay_s=0.02)
    for one, other in edges:
        one.connect(other)
    cluster.run_for(30.0)
    d.send(ethernet(b"\xff" * 6, mac(4)))
    cluster.run_for(1.0)
    frames = [ethernet(mac(4), mac(1), b"%d" % number) for number in range(20)]
    for frame in frames:
        a.send(frame)
        cluster.run_for(0.1)
    assert [frame for frame in d.frames if frame in frames] == frames


def build_line(seed: int = 1, **config) -> tuple[Host, Host, Host]:
    """Build a line of three hosts, in which the second connects the first and the last."""
    cluster = Cluster(seed=seed, config=config)
    first, second, last = cluster.add_many(3)
    cluster.cut(first, last)
    first.connect(second)
    second.connect(last)
    return first, second, last


@pytest.mark.parametrize("outage_s", [1.5, 3.0])
def test_relayed_peer_is_reachable_soon_after_udp_outage(outage_s: float) -> None:
    """The recovery of UDP is announced as promptly as its failure."""
    first, second, last = build_line(tcp_fallback=False)
    cluster = first.cluster
    cluster.run_for(30.0)
    last.send(ethernet(b"\xff" * 6, mac(4)))
    cluster.run_for(1.0)

    def arrives() -> bool:
        last.frames.clear()
        first.send(ethernet(mac(4), mac(1)))
        cluster.run_for(0.05)
        return bool(last.frames)

    assert arrives()
    cluster.cut(second, last, only=Transport.UDP)
    for _ in range(round(outage_s / 0.05)):
        arrives()
    cluster.mend(second, last)
    cluster.run_until(arrives, within_s=2.0)


def test_peer_behind_link_without_udp_gets_no_session() -> None:
    """Otherwise the handshake would repeatedly succeed over links, and the session then fail."""
    first, second, last = build_line(tcp_fallback=False)
    cluster = first.cluster
    cluster.cut(second, last, only=Transport.UDP)
    cluster.run_for(30.0)
    for host in cluster.hosts:
        host.events.clear()
    cluster.run_for(60.0)
    assert [host.events_of(SessionEstablished) for host in cluster.hosts] == [[]] * 3
    assert get_paths_to(last, [first, second]) == {""}


@pytest.mark.parametrize("seed", seeds(1, first=0))
def test_one_lost_datagram_does_not_mark_link_as_without_udp(seed: int) -> None:
    cluster = Cluster(seed=seed, delay_s=0.02, loss=0.05)
    hosts = cluster.add_many(5)
    for one, other in itertools.permutations(hosts, 2):
        one.connect(other)
    for _ in range(200):
        cluster.run_for(0.05)
        announced = [host.engine.parts.records[host.name].costs.values() for host in hosts]
        assert max(itertools.chain([0], *announced)) < NO_UDP_COST


def test_direct_path_resumes_soon_after_udp_outage() -> None:
    """The last working address is tried first, however many addresses a peer announces."""
    cluster = Cluster(seed=1)
    one, other, third = (
        cluster.add(name, private=tuple(Endpoint(f"172.17.{n}.{k}", 6783) for n in range(3)))
        for k, name in enumerate("abc", start=1)
    )
    one.connect(other)
    third.connect(one)
    third.connect(other)
    cluster.run_until(cluster.meshed, within_s=20.0)
    cluster.run_for(20.0)
    other.send(ethernet(b"\xff" * 6, mac(4)))
    cluster.cut(one, other, only=Transport.UDP)
    for _ in range(40):
        one.send(ethernet(mac(4), mac(1)))
        cluster.run_for(0.05)
    assert get_paths_to(other, [one]) == {"relay"}
    cluster.mend(one, other)
    cluster.run_until(lambda: get_paths_to(other, [one]) == {"direct"}, within_s=4.0)


@pytest.mark.parametrize("size_bytes", [1316, 1343, 1376])
def test_relay_forwards_a_full_size_frame_without_reassembly(size_bytes: int) -> None:
    first, second, last = build_line()
    cluster, frame = first.cluster, ethernet(mac(4), mac(1), bytes(size_bytes))
    cluster.datagram_filter = lambda _source, _to, data: len(data) <= 1400
    cluster.run_for(5.0)
    last.send(ethernet(b"\xff" * 6, mac(4)))
    for _ in range(50):
        cluster.run_for(0.1)
        sent = len(cluster.trace)
        first.send(frame)
    one, other = (packet.data for packet in list(cluster.trace)[sent:])
    assert (one[0], len(one), len(one) % 8) == (DatagramType.RELAYED, len(other), 0)
    cluster.run_for(0.1)
    assert last.frames.count(frame) == 50
    assert frame not in second.frames
