"""Failure detection: a silently dead host is detected quickly, without false positives."""

from functools import partial

import pytest

from meshnet.core.sessions.failure_detector import LOST_IDLE_S
from meshnet.core.sessions.prober import KEEPALIVE_LATE_FALLBACK_S, KEEPALIVE_S
from meshnet.events import LinkLost, SessionLost
from meshnet.testing import Cluster, Host, Transport
from meshnet.wire.key_lifetime import KeyLifetime
from support.clusters import STREAM_INTERVAL_S, announce_macs, stream
from support.matrix import deep_only, sample
from support.samples import BROADCAST, ethernet, mac
from support.sparse import build_sparse_mesh, line, wait_for_convergence

# The detection target for an active neighbour, which the control-plane benchmark also gates.
LOST_WITHIN_S = 1.0


def build_mesh(count: int, *, ring: bool = False, loss: float = 0.0) -> list[Host]:
    cluster = Cluster(seed=4)
    hosts = cluster.add_many(count)
    for number, host in enumerate(hosts):
        host.connect(hosts[(number + 1) % count])
        if ring:
            for other in hosts[number + 2 : count - (number == 0)]:
                cluster.cut(host, other)
    cluster.run_until(cluster.meshed, within_s=30.0)
    cluster.run_for(5.0)
    announce_macs(hosts)
    cluster.impair(loss=loss)
    return hosts


def exchange_traffic(one: Host, other: Host, *, for_s: float) -> None:
    stream(one, other, for_s=for_s)
    stream(other, one, for_s=for_s)


def test_cut_between_neighbours_interrupts_traffic_for_one_second() -> None:
    """Traffic fails over to the other side of the ring, once the cut has been propagated."""
    hosts = build_mesh(4, ring=True)
    one, other = hosts[:2]
    cluster = one.cluster
    stream(one, other, for_s=4.0)
    cluster.run_for(0.5)
    cluster.cut(one, other)
    longest_s, received_at = 0.0, cluster.now
    for _ in range(300):
        other.frames.clear()
        cluster.run_for(0.01)
        if other.frames:
            longest_s, received_at = max(longest_s, cluster.now - received_at), cluster.now
    assert cluster.now - received_at < 0.1
    assert longest_s < LOST_WITHIN_S + 0.2


@pytest.mark.slow
@deep_only(cases=["2.0-3", "4.0-3", "4.0-32", "8.0-32", "20.0-3", "20.0-32"])
@pytest.mark.parametrize("degree", [3, 32])
@pytest.mark.parametrize("cut_s", [2.0, 4.0, 8.0, 20.0])
def test_traffic_resumes_promptly_after_cut_heals(cut_s: float, degree: int) -> None:
    """Handshakes that failed during the cut must not delay recovery through backoff."""
    one, second, third, *others = hosts = wait_for_convergence(
        build_sparse_mesh(line(5), 5, degree=degree)
    )
    cluster = one.cluster
    announce_macs(hosts)
    for host in (third, *others):
        exchange_traffic(one, host, for_s=cut_s + 5.0)
    cluster.run_for(1.0)
    cluster.cut(second, third)
    cluster.run_for(cut_s)
    for host in (third, *others):
        host.frames.clear()
    cluster.mend(second, third)
    cluster.run_until(lambda: all(host.frames for host in (third, *others)), within_s=2.0)


def test_silent_death_of_active_neighbour_is_detected_within_a_second() -> None:
    one, other, *_ = build_mesh(4)
    cluster = one.cluster
    exchange_traffic(one, other, for_s=5.0)
    cluster.run_for(1.0)
    other.crash(silent=True)
    lost_s = cluster.run_until(lambda: other.name not in one.peers, within_s=5.0)
    assert lost_s <= LOST_WITHIN_S + STREAM_INTERVAL_S
    # The link is closed too, although TCP alone would take 15 minutes.
    assert other.name not in one.engine.links.by_peer
    [event] = one.events_of(SessionLost)
    assert "nothing received" in event.reason


@deep_only
def test_silent_death_on_a_lossy_path_is_detected_within_three_seconds() -> None:
    one, other = build_mesh(2, loss=0.2)
    exchange_traffic(one, other, for_s=65.0)
    one.cluster.run_for(60.0)
    other.crash(silent=True)
    one.cluster.run_until(lambda: other.name not in one.peers, within_s=3.0)
    assert other.name not in one.engine.links.by_peer


def test_idle_peers_detect_death_by_next_keepalive() -> None:
    one, other, *others = build_mesh(5)
    other.crash(silent=True)
    one.cluster.run_until(
        lambda: not any(other.name in host.peers for host in (one, *others)),
        within_s=KEEPALIVE_S + KEEPALIVE_LATE_FALLBACK_S + LOST_IDLE_S + 1.5,
    )


def test_idle_peers_probe_peer_that_another_has_lost() -> None:
    one, other, *others = build_mesh(5)
    exchange_traffic(one, other, for_s=5.0)
    one.cluster.run_for(2.0)
    other.crash(silent=True)
    one.cluster.run_until(
        lambda: not any(other.name in host.peers for host in (one, *others)),
        within_s=2 * LOST_WITHIN_S + 0.2,
    )


def test_traffic_bypasses_dead_relay_within_1500_ms() -> None:
    one, relay, other, *_ = build_mesh(6, ring=True)
    cluster = one.cluster
    exchange_traffic(one, other, for_s=6.0)
    cluster.run_for(1.0)
    assert one.engine.routes()[other.name].via == relay.name
    relay.crash(silent=True)
    other.frames.clear()
    cluster.run_until(lambda: bool(other.frames), within_s=1.5)
    assert one.events_of(SessionLost) == one.events_of(SessionLost)[:1], "only the relay is lost"


def test_blocked_udp_does_not_close_link() -> None:
    one, other, *_ = build_mesh(3)
    cluster = one.cluster
    exchange_traffic(one, other, for_s=3.0)
    cluster.run_for(1.0)
    cluster.cut(one, other, only=Transport.UDP)
    cluster.run_until(lambda: bool(one.events_of(SessionLost)), within_s=LOST_WITHIN_S)
    cluster.run_for(5.0)
    assert one.events_of(LinkLost) == other.events_of(LinkLost) == []


@deep_only
@pytest.mark.parametrize("loss", [0.0, 0.05, 0.2])
def test_live_peers_are_not_declared_dead_under_loss(loss: float) -> None:
    hosts = build_mesh(6, loss=loss)
    one, other, third, *_ = hosts
    exchange_traffic(one, other, for_s=60.0)
    # Unidirectional traffic, so no return frames show that the receiver is alive.
    stream(one, third, for_s=60.0)
    one.cluster.run_for(60.0)
    assert [host.events_of(SessionLost) for host in hosts] == [[]] * 6
    assert len(third.frames) >= 6000 * (1 - loss) * 0.9


@pytest.mark.slow
def test_latency_above_base_timeout_is_not_a_failure() -> None:
    hosts = build_mesh(3)
    one, other, _ = hosts
    cluster = one.cluster
    for step in range(1, 21):
        cluster.impair(delay_s=0.04 * step)
        cluster.run_for(30.0)
    exchange_traffic(one, other, for_s=30.0)
    cluster.run_for(30.0)
    assert [host.events_of(SessionLost) for host in hosts] == [[]] * 3


@pytest.mark.slow
@deep_only(cases=["20.0", "3.0"])
@pytest.mark.parametrize("pause_s", [0.5, 3.0, 20.0])
def test_stalled_peer_declares_no_other_peer_dead(pause_s: float) -> None:
    one, *others = hosts = build_mesh(5)
    cluster = one.cluster
    for other in others:
        exchange_traffic(one, other, for_s=60.0)
    cluster.run_for(2.0)
    for host in hosts:
        host.events.clear()
    one.pause_for(pause_s)
    cluster.run_for(pause_s - 0.001)
    lost_by_others = [other for other in others if one.name not in other.peers]
    cluster.run_for(3.0)
    # Its sessions end only because the others time out and start new handshakes.
    timed_out = [
        event for event in one.events_of(SessionLost) if "nothing received" in event.reason
    ]
    assert timed_out == []
    assert len(lost_by_others) == (4 if pause_s > LOST_WITHIN_S + 0.1 else 0)
    assert cluster.meshed()
    # The others do not suspect each other either.
    assert all(event.peer == one.name for other in others for event in other.events_of(SessionLost))


@pytest.mark.slow
def test_one_way_traffic_with_rekeying_does_not_make_link_suspect() -> None:
    cluster = Cluster(seed=4)
    lifetime = KeyLifetime(rekey_after_s=0.4)
    one, other = hosts = [cluster.add(name, key_life=lifetime) for name in ("one", "other")]
    one.connect(other)
    cluster.run_until(cluster.meshed, within_s=10.0)
    for number, host in enumerate(hosts):
        host.send(ethernet(BROADCAST, mac(number), b"here"))
    stream(one, other, for_s=20.0)
    for _ in range(200):
        cluster.run_for(0.1)
        assert one.engine.links.by_peer[other.name].suspected_at is None
    assert len(other.frames) >= 2000
    assert one.events_of(LinkLost) == one.events_of(SessionLost) == []


@deep_only
@pytest.mark.parametrize("lag_s", [0.15, 0.9])
def test_overloaded_peer_causes_no_false_positives(lag_s: float) -> None:
    """Each event-loop iteration takes so long that all timers fire late."""
    one, *others = hosts = build_mesh(5, loss=0.02)
    cluster = one.cluster
    for other in others:
        exchange_traffic(one, other, for_s=10.0)
    exchange_traffic(others[0], others[1], for_s=10.0)
    for host in hosts:
        host.events.clear()
    for number in range(round(10.0 / lag_s)):
        cluster.clock.call_after(number * lag_s, partial(one.pause_for, lag_s * 0.98))
    cluster.run_for(12.0)
    assert [host.events_of(SessionLost) for host in hosts] == [[]] * 5
    assert [host.events_of(LinkLost) for host in hosts] == [[]] * 5
    assert cluster.meshed()


@pytest.mark.slow
def test_overloaded_peer_still_detects_death() -> None:
    one, other, *others = hosts = build_mesh(5)
    cluster = one.cluster
    for host in (other, *others):
        exchange_traffic(one, host, for_s=12.0)
    for number in range(30):
        cluster.clock.call_after(number * 0.4, partial(one.pause_for, 0.3))
    cluster.run_for(2.0)
    other.crash(silent=True)
    for host in hosts:
        host.events.clear()
    cluster.run_until(lambda: other.name not in one.peers, within_s=6.0)
    cluster.run_for(2.0)
    assert {event.peer for event in one.events_of(SessionLost)} == {other.name}


def ping_steadily(one: Host, other: Host, *, for_s: float) -> None:
    """Ping in both directions four times a second, as nodes do while a live view is open."""
    for _ in range(round(for_s * 4)):
        for host, peer in (one, other), (other, one):
            if host.up:
                host.when_running(
                    lambda h=host, p=peer: (
                        h.engine.ping(p.name, h.cluster.now, passive=True),
                        h.drain(),
                    )
                )
        one.cluster.run_for(0.25)


@pytest.mark.slow
@pytest.mark.parametrize("phase_s", sample(range(10), 3))
def test_steady_pings_do_not_make_a_short_stall_end_an_idle_session(phase_s: int) -> None:
    one, other = build_mesh(2)
    one.cluster.run_for(120.0)
    ping_steadily(one, other, for_s=20.0 + phase_s)
    before = len(one.events)
    other.pause_for(1.5)
    ping_steadily(one, other, for_s=10.0)
    assert "Lost" not in repr(one.events[before:])

    one.cluster.cut(one, other)
    ping_steadily(one, other, for_s=5.0)
    assert other.name not in one.peers


def test_pings_lost_on_a_failed_path_are_not_loss_of_the_relayed_path() -> None:
    """The sender detects the failure first, and replaces the session at both ends."""
    one, other, _ = build_mesh(3)
    ping_steadily(one, other, for_s=3.0)
    one.cluster.cut(one, other, only=Transport.UDP)
    stream(other, one, for_s=2.0)
    ping_steadily(one, other, for_s=4.0)
    [row] = (row for row in one.engine.reports.connections() if row["peer"] == str(other.name))
    assert (row["path"], row["loss"]) == ("relay", 0.0)
