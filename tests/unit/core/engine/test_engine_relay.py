"""Peers without a direct path communicate via relays, which cannot read the traffic."""

import itertools

import pytest

from meshnet.errors import DropReason
from meshnet.events import SessionEstablished
from meshnet.report import ConnectionReport
from meshnet.testing import Cluster, Host, Transport
from support.samples import BROADCAST, ethernet, mac

MARKER = b"a marker of thirty-two bytes, yes"


def connected(edges: list[tuple[int, int]], count: int, *, seed: int = 1) -> list[Host]:
    """Return ``count`` hosts that can reach, and dial, each other only along ``edges``."""
    cluster = Cluster(seed=seed)
    hosts = cluster.add_many(count)
    for one, other in itertools.combinations(range(count), 2):
        if (one, other) in edges:
            address = hosts[one].address
            hosts[other].engine.connect(address.host, address.port, cluster.now)
            hosts[other].drain()
        else:
            cluster.cut(hosts[one], hosts[other])
    return hosts


def line(count: int) -> list[Host]:
    return connected(list(itertools.pairwise(range(count))), count)


def ring(count: int) -> list[Host]:
    return connected([*itertools.pairwise(range(count)), (0, count - 1)], count)


def row(host: Host, other: Host) -> ConnectionReport:
    [found] = [r for r in host.engine.reports.connections() if r["peer"] == str(other.name)]
    return found


def hops(host: Host, other: Host) -> int:
    return host.engine.routes()[other.name].hops


@pytest.mark.parametrize("count", [3, 5])
def test_the_ends_of_a_line_reach_each_other(count: int) -> None:
    hosts = line(count)
    hosts[0].cluster.run_until(hosts[0].cluster.meshed, within_s=10)
    first, last = hosts[0], hosts[-1]
    assert hops(first, last) == count - 1
    assert (row(first, last)["state"], row(first, last)["path"]) == ("established", "relay")
    assert row(first, last)["address"] == f"via {hosts[1].nickname}"
    assert row(first, hosts[1])["path"] == "direct"
    frame = ethernet(BROADCAST, mac(1), MARKER)
    first.send(frame)
    first.cluster.run_for(1.0)
    for host in hosts[1:]:
        assert host.frames == [frame]


def test_relay_cannot_read_relayed_frames() -> None:
    hosts = line(3)
    cluster = hosts[0].cluster
    cluster.run_until(cluster.meshed, within_s=10)
    first, middle, last = hosts
    last.send(ethernet(BROADCAST, mac(3), b"here"))
    first.send(ethernet(BROADCAST, mac(1), b"here too"))
    cluster.run_for(1.0)
    before = middle.engine.counters.datagrams_relayed
    middle.frames.clear()
    first.send(ethernet(mac(3), mac(1), MARKER))
    cluster.run_for(1.0)
    assert last.frames[-1] == ethernet(mac(3), mac(1), MARKER)
    assert middle.engine.counters.datagrams_relayed > before
    assert middle.frames == []
    # The relay decapsulates with its own session keys; the inner datagram stays encrypted.
    assert not any(MARKER in sent.data for sent in cluster.trace)


def test_relayed_session_reports_why_and_upgrades_to_direct() -> None:
    hosts = line(3)
    cluster = hosts[0].cluster
    cluster.run_until(cluster.meshed, within_s=10)
    first, _, last = hosts
    cluster.run_until(lambda: str(last.address) in row(first, last)["reason"], within_s=60)
    cluster.mend()
    cluster.run_until(lambda: row(first, last)["path"] == "direct", within_s=60)
    cluster.run_until(lambda: row(last, first)["path"] == "direct", within_s=60)
    # TCP is retried too, so the link follows.
    cluster.run_until(lambda: hops(first, last) == 1, within_s=60)


def test_traffic_is_rerouted_when_a_relay_fails() -> None:
    hosts = ring(4)
    cluster = hosts[0].cluster
    cluster.run_until(cluster.meshed, within_s=10)
    first, opposite = hosts[0], hosts[2]
    via = first.engine.routes()[opposite.name].via
    relay = next(host for host in hosts if host.name == via)
    other = next(host for host in (hosts[1], hosts[3]) if host is not relay)
    relay.crash()

    def is_rerouted(one: Host, far: Host) -> bool:
        route = one.engine.routes().get(far.name)
        return route is not None and route.via == other.name

    cluster.run_until(
        lambda: is_rerouted(first, opposite) and is_rerouted(opposite, first), within_s=0.5
    )
    first.frames.clear()
    opposite.send(ethernet(BROADCAST, mac(9), b"other way"))
    cluster.run_for(0.5)
    assert first.frames == [ethernet(BROADCAST, mac(9), b"other way")]


def test_lost_link_falls_back_to_a_relay() -> None:
    hosts = connected([(0, 1), (0, 2), (1, 2)], 3)
    cluster = hosts[0].cluster
    cluster.run_until(cluster.meshed, within_s=10)
    cluster.cut(hosts[0], hosts[1])
    cluster.run_until(lambda: row(hosts[0], hosts[1])["path"] == "relay", within_s=40)
    assert row(hosts[0], hosts[1])["state"] == "established"


def test_restarted_peer_behind_a_relay_rejoins_soon() -> None:
    hosts = line(3)
    cluster = hosts[0].cluster
    cluster.run_until(cluster.meshed, within_s=10)
    hosts[2].crash()
    cluster.run_for(2.0)
    hosts[2].start()
    hosts[2].engine.connect(hosts[1].address.host, hosts[1].address.port, cluster.now)
    hosts[2].drain()
    cluster.run_until(cluster.meshed, within_s=5)


def test_relayed_session_is_reported_with_the_peer_name_as_remote() -> None:
    hosts = line(3)
    hosts[0].cluster.run_until(hosts[0].cluster.meshed, within_s=10)
    remotes = {event.peer: event.remote for event in hosts[0].events_of(SessionEstablished)}
    assert remotes[hosts[2].name] == hosts[2].name
    assert remotes[hosts[1].name] == hosts[1].address


def test_stable_line_topology_drops_nothing() -> None:
    hosts = line(4)
    cluster = hosts[0].cluster
    cluster.run_until(cluster.meshed, within_s=10)
    cluster.run_for(1.0)
    before = [dict(host.engine.counters.drops) for host in hosts]
    for number in range(20):
        hosts[number % 4].send(ethernet(BROADCAST, mac(number), bytes(100)))
        cluster.run_for(0.1)
    after = [dict(host.engine.counters.drops) for host in hosts]
    assert before == after
    assert all(DropReason.NO_ROUTE not in drops for drops in after)


def test_frames_reach_a_neighbour_with_tcp_but_no_udp() -> None:
    # The two have a relayed session. When a link between them comes up, neither may become the
    # other's next hop, or relayed datagrams would be dropped (NO_ROUTE) while the session is shown
    # as established.
    hosts = line(3)
    cluster, first, last = hosts[0].cluster, hosts[0], hosts[2]
    cluster.run_until(cluster.meshed, within_s=10)
    cluster.mend(first, last)
    cluster.cut(first, last, only=Transport.UDP)
    linked = first.engine.links.by_peer, last.engine.links.by_peer
    cluster.run_until(lambda: last.name in linked[0] and first.name in linked[1], within_s=60)
    cluster.run_for(0.1)
    assert row(first, last)["state"] == "established"
    assert hops(first, last) == hops(last, first) == 2, "routes follow the UDP path"
    frame = ethernet(BROADCAST, mac(1), MARKER)
    first.send(frame)
    cluster.run_for(1.0)
    assert last.frames == [frame]


def test_neighbours_that_never_had_udp_use_a_relay() -> None:
    cluster = Cluster()
    hosts = cluster.add_many(3)
    first, _, last = hosts
    cluster.cut(first, last, only=Transport.UDP)
    for host in hosts[1:]:
        host.connect(first)
    last.connect(hosts[1])
    cluster.run_until(cluster.meshed, within_s=20)
    assert hops(first, last) == hops(last, first) == 2
    assert row(first, last)["path"] == "relay"
    cluster.run_for(1.0)
    frame = ethernet(BROADCAST, mac(1), MARKER)
    first.send(frame)
    cluster.run_for(1.0)
    assert last.frames == [frame]
    # The direct path is found once UDP works.
    cluster.mend()
    cluster.run_until(lambda: row(first, last)["path"] == "direct", within_s=60)
