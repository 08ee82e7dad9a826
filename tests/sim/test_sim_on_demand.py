"""On-demand sessions in a mesh larger than `--degree`: lossless setup, and expiry when idle."""

import itertools

import pytest

from meshnet.core.datapath import pending_frames
from meshnet.core.sessions.establishment import MIN_UPGRADE_BACKOFF_S
from meshnet.errors import DropReason
from meshnet.events import (
    MessageAnswered,
    MessageReceived,
    ProbeAnswered,
    SessionLost,
    SessionRested,
)
from meshnet.testing import Cluster, Host
from meshnet.wire.key_lifetime import KeyLifetime
from support.matrix import deep_only
from support.samples import BROADCAST, ethernet
from support.sparse import (
    Edges,
    build_sparse_mesh,
    chordal_ring,
    get_host_mac,
    has_converged,
    line,
    ring,
    wait_for_convergence,
)

pytestmark = pytest.mark.slow


def send_unicast(hosts: list[Host], one: Host, other: Host, payload: bytes) -> None:
    """Send a unicast frame from a station behind ``one`` to a station behind ``other``."""
    one.send(ethernet(get_host_mac(hosts, other), get_host_mac(hosts, one), payload))


def resolve_address(hosts: list[Host], one: Host, other: Host) -> None:
    """Simulate ARP: a broadcast request from ``one``, and a unicast reply from ``other``."""
    one.send(ethernet(BROADCAST, get_host_mac(hosts, one), b"who has it?"))
    one.cluster.run_for(1.0)
    send_unicast(hosts, other, one, b"I")
    one.cluster.run_for(1.0)


def list_non_neighbours(host: Host, hosts: list[Host]) -> list[Host]:
    linked = host.engine.links.by_peer
    return [other for other in hosts if other is not host and other.name not in linked]


def assert_no_drops(hosts: list[Host]) -> None:
    assert [dict(host.engine.counters.drops) for host in hosts] == [{}] * len(hosts)


@deep_only(cases=["edges0-8", "edges1-9"])
@pytest.mark.parametrize(
    ("edges", "count"), [(line(8), 8), (ring(9), 9), (chordal_ring(12, 4), 12)]
)
def test_any_pair_exchanges_frames_without_loss_after_arp(edges: Edges, count: int) -> None:
    hosts = wait_for_convergence(build_sparse_mesh(edges, count))
    cluster = hosts[0].cluster
    for host in hosts:
        assert host.peers == host.engine.links.by_peer.keys(), "only neighbours have sessions"
    first, last = hosts[0], hosts[count // 2]
    resolve_address(hosts, first, last)
    assert first.frames[-1].endswith(b"I")
    for number in range(20):
        send_unicast(hosts, first, last, b"there %d" % number)
        send_unicast(hosts, last, first, b"back %d" % number)
    cluster.run_for(2.0)
    assert [frame[14:] for frame in last.frames[-20:]] == [b"there %d" % n for n in range(20)]
    assert [frame[14:] for frame in first.frames[-20:]] == [b"back %d" % n for n in range(20)]
    assert last.engine.counters.frames_held >= 1
    assert last.name in first.peers
    assert_no_drops(hosts)


def test_all_pairs_establish_sessions_concurrently() -> None:
    hosts = wait_for_convergence(build_sparse_mesh(chordal_ring(9, 7), 9))
    cluster = hosts[0].cluster
    for host in hosts:
        host.send(ethernet(BROADCAST, get_host_mac(hosts, host), b"here"))
    cluster.run_for(1.0)
    for one in hosts:
        for other in hosts:
            if one is not other:
                for number in range(5):
                    send_unicast(hosts, one, other, b"%d" % number)
    cluster.run_for(3.0)
    for host in hosts:
        received = [frame for frame in host.frames if frame[:6] != BROADCAST]
        for other in hosts:
            if other is not host:
                from_other = [f[14:] for f in received if f[6:12] == get_host_mac(hosts, other)]
                assert from_other == [b"%d" % number for number in range(5)]
    assert_no_drops(hosts)


def test_idle_session_expires_at_both_ends_and_is_recreated() -> None:
    hosts = wait_for_convergence(build_sparse_mesh(ring(8), 8))
    cluster = hosts[0].cluster
    one, other = hosts[0], hosts[4]
    resolve_address(hosts, one, other)
    assert other.name in one.peers
    # The session is rekeyed once because it carried frames, and then expires unused.
    cluster.run_for(500.0)
    assert other.name not in one.peers
    assert one.name not in other.peers
    assert [event.peer for event in one.events_of(SessionRested)] == [other.name]
    assert one.events_of(SessionLost) == other.events_of(SessionLost) == []
    assert one.engine.parts.sessions.get_state(other.name) is None, "no state may remain"
    one.frames.clear()
    other.frames.clear()
    resolve_address(hosts, one, other)
    for number in range(5):
        send_unicast(hosts, one, other, b"%d" % number)
    cluster.run_for(1.0)
    assert [frame[14:] for frame in other.frames] == [b"who has it?", *b"0 1 2 3 4".split()]
    assert_no_drops(hosts)


def test_rolled_back_peer_is_accepted_despite_handshake_replay_check() -> None:
    hosts = wait_for_convergence(build_sparse_mesh(ring(8), 8))
    cluster = hosts[0].cluster
    one, other = hosts[0], hosts[4]
    one.restart()
    wait_for_convergence(hosts)
    other.send(ethernet(BROADCAST, get_host_mac(hosts, other), b"here"))
    cluster.run_for(1.0)
    send_unicast(hosts, one, other, b"before")
    cluster.run_for(1.0)
    one.set_back()
    wait_for_convergence(hosts)
    cluster.run_for(15.0)
    assert one.name not in other.peers
    other.send(ethernet(BROADCAST, get_host_mac(hosts, other), b"here"))
    cluster.run_for(1.0)
    send_unicast(hosts, one, other, b"after")
    cluster.run_for(1.0)
    assert [frame[14:] for frame in other.frames if frame[:6] != BROADCAST] == [b"before", b"after"]


@deep_only
def test_frame_is_delivered_at_any_session_age() -> None:
    """Even around key expiry, neither end sends with a key that the other has discarded."""
    lifetime = KeyLifetime(rekey_after_s=12.0)
    cluster = Cluster(seed=5)
    hosts = [cluster.add(f"host{n}", degree=2, key_life=lifetime) for n in range(5)]
    for one, other in itertools.pairwise(hosts):
        other.connect(one)
    for one in hosts:
        for other in hosts:
            if abs(hosts.index(one) - hosts.index(other)) > 1:
                cluster.cut(one, other)
    wait_for_convergence(hosts)
    one, other = hosts[0], hosts[4]
    resolve_address(hosts, one, other)
    pause_s = 0.0
    for number in range(60):
        pause_s = pause_s + 0.73
        cluster.run_for(pause_s % 40.0)
        sender, receiver = (one, other) if number % 3 else (other, one)
        receiver.frames.clear()
        send_unicast(hosts, sender, receiver, b"%d" % number)
        cluster.run_for(1.0)
        assert [frame[14:] for frame in receiver.frames] == [b"%d" % number], number
    assert_no_drops(hosts)
    assert one.events_of(SessionRested)


def test_messages_and_pings_also_establish_sessions() -> None:
    hosts = wait_for_convergence(build_sparse_mesh(line(7), 7))
    cluster = hosts[0].cluster
    one, other, third = hosts[0], hosts[6], hosts[3]
    other.engine.messaging.subscribed_topics.add("topic")
    one.engine.messaging.send(other.name, "topic", b"hello", timeout_s=5.0, now=cluster.now)
    one.drain()
    cluster.run_for(2.0)
    assert [event.payload for event in other.events_of(MessageReceived)] == [b"hello"]
    assert [event.reason for event in one.events_of(MessageAnswered)] == [""]
    probe_id = one.engine.ping(third.name, cluster.now)
    one.drain()
    cluster.run_for(1.0)
    [answered] = one.events_of(ProbeAnswered)
    assert (answered.peer, answered.probe_id) == (third.name, probe_id)
    assert answered.rtt_s < 0.1
    assert_no_drops(hosts)


def test_reports_show_peers_reachable_without_session() -> None:
    hosts = wait_for_convergence(build_sparse_mesh(line(7), 7))
    one, other = hosts[0], hosts[6]
    reports = one.engine.reports
    assert all(row["reachable"] for row in reports.peers(one.cluster.now))
    assert {row["peer"] for row in reports.connections() if row["state"] == "established"} == {
        str(hosts[1].name)
    }
    [cause, *_] = reports.explain(other.name, one.cluster.now)["causes"]
    assert cause["cause"] == "on_demand"
    assert set(one.engine.views.reachable_peers()) == {host.name for host in hosts[1:]}
    assert one.engine.views.find_peers("host6") == [other.name]


def test_frames_pending_for_unresponsive_peer_are_dropped_and_counted() -> None:
    hosts = wait_for_convergence(build_sparse_mesh(ring(8), 8))
    cluster = hosts[0].cluster
    one, other = hosts[0], hosts[4]
    resolve_address(hosts, other, one)  # `one` learns the MAC address, and establishes a session.
    other.crash(silent=True)
    cluster.run_for(0.05)
    state = one.engine.parts.sessions.get_state(other.name)
    assert state is not None
    one.engine.parts.sessions._peer_table.forget(state)
    for number in range(pending_frames.MAX_PENDING_FRAMES_PER_PEER + 10):
        send_unicast(hosts, one, other, b"%d" % number)
    assert one.engine.counters.drops == {DropReason.HOLD_LIMIT: 10}
    cluster.run_for(pending_frames.PENDING_TIMEOUT_S + 0.1)
    assert (
        one.engine.counters.drops[DropReason.NO_SESSION]
        == pending_frames.MAX_PENDING_FRAMES_PER_PEER
    )
    assert len(one.engine.data_path.forwarder.pending) == 0
    cluster.run_for(60.0)
    assert one.engine.parts.sessions.get_state(other.name) is None, "handshakes must stop"
    # The MAC address is unknown by now, so the frame is flooded.
    sent = one.engine.counters.broadcasts_sent
    send_unicast(hosts, one, other, b"anybody?")
    assert one.engine.counters.broadcasts_sent == sent + 1


def test_restarted_peer_gets_new_session() -> None:
    hosts = wait_for_convergence(build_sparse_mesh(ring(8), 8))
    cluster = hosts[0].cluster
    one, other = hosts[1], hosts[5]
    resolve_address(hosts, one, other)
    other.restart()
    cluster.run_until(lambda: has_converged(hosts), within_s=20, every_s=0.1)
    send_unicast(hosts, one, other, b"still there?")
    cluster.run_for(1.0)
    assert [frame[14:] for frame in other.frames] == [b"still there?"]


def test_first_frames_are_lost_without_pending_queue(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pending_frames, "MAX_PENDING_FRAMES_PER_PEER", 0)
    hosts = wait_for_convergence(build_sparse_mesh(line(7), 7))
    resolve_address(hosts, hosts[0], hosts[6])
    assert hosts[6].engine.counters.drops == {DropReason.HOLD_LIMIT: 1}


def test_session_upgrades_to_direct_path() -> None:
    hosts = wait_for_convergence(build_sparse_mesh(line(6), 6))
    cluster = hosts[0].cluster
    cluster.mend(hosts[0], hosts[5])
    resolve_address(hosts, hosts[0], hosts[5])
    for _ in range(10):
        send_unicast(hosts, hosts[0], hosts[5], b"on")
        cluster.run_for(MIN_UPGRADE_BACKOFF_S)
    state = hosts[0].engine.parts.sessions.get_state(hosts[5].name)
    assert state is not None
    assert state.path == "direct"
