"""The mesh recovers from each fault that the emulator can inject.

Every check also runs with its recovery mechanism disabled. That run must fail, which proves that
the check exercises the mechanism.
"""

import itertools
from collections.abc import Callable
from typing import Any

import pytest

from meshnet.core.discovery import backoff, dial_queue
from meshnet.core.sessions import establishment, failure_detector, handshakes, prober
from meshnet.events import LinkEstablished, SessionLost
from meshnet.testing import BurstLoss, Cluster, Host, Transport
from meshnet.wire import replay
from meshnet.wire.link import LinkProtocol
from support.clusters import connect_star, form_mesh
from support.matrix import deep_only
from support.samples import BROADCAST, ethernet, mac

NEVER_S = 1e9
FRAMES = [ethernet(BROADCAST, mac(1), number.to_bytes(2, "big") * 25) for number in range(300)]

Disabler = Callable[[pytest.MonkeyPatch], None]


def build_mesh(count: int, seed: int = 1, **config: Any) -> list[Host]:
    cluster = Cluster(seed=seed, config=config)
    return form_mesh(cluster.add_many(count), within_s=5.0, settle_s=1.0)


def build_impaired_cluster(count: int, **conditions: Any) -> Cluster:
    """Return a cluster whose hosts first connect under the given impairments."""
    cluster = Cluster(seed=3, config={"tcp_fallback": False})  # UDP itself must recover.
    cluster.impair(**conditions)
    connect_star(cluster.add_many(count))
    return cluster


def no_handshake_retries(patch: pytest.MonkeyPatch) -> None:
    for name in ("MIN_HANDSHAKE_BACKOFF_S", "MAX_HANDSHAKE_BACKOFF_S"):
        patch.setattr(handshakes, name, NEVER_S)
    patch.setattr(establishment, "HANDSHAKE_FALLBACK_S", NEVER_S)


def no_handshake_backoff(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(handshakes, "MAX_HANDSHAKE_BACKOFF_S", handshakes.MIN_HANDSHAKE_BACKOFF_S)
    patch.setattr(establishment, "HANDSHAKE_FALLBACK_S", NEVER_S)


def no_probe_grace_period(patch: pytest.MonkeyPatch) -> None:
    for name in ("LOST_S", "LOST_IDLE_S", "LOST_LOSSY_S"):
        patch.setattr(failure_detector, name, failure_detector.SILENT_S + 0.1)
    patch.setattr(failure_detector, "LOST_RTTS", 0.0)


def no_replay_window(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(replay.ReplayWindow, "accept", lambda self, counter: True)


def no_reordering_tolerance(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(replay, "_SPAN", 1)


def no_redialling(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(backoff, "MIN_DIAL_BACKOFF_S", NEVER_S)
    patch.setattr(backoff, "MAX_DIAL_BACKOFF_S", NEVER_S)
    patch.setattr(dial_queue, "UNREACHABLE_INTERVAL_S", NEVER_S)


def no_failure_detection(patch: pytest.MonkeyPatch) -> None:
    for name in ("LOST_S", "LOST_LOSSY_S"):
        patch.setattr(failure_detector, name, NEVER_S)


def no_stream_reassembly(patch: pytest.MonkeyPatch) -> None:
    """Disable reassembly, as if each read returned exactly one write of the other end."""
    receive = LinkProtocol.receive

    def receive_whole(self: LinkProtocol, data: bytes, now: float) -> None:
        self._buffer.clear()
        receive(self, data, now)

    patch.setattr(LinkProtocol, "receive", receive_whole)


# The property that must hold under each fault.


def sessions_form_despite_loss() -> None:
    cluster = build_impaired_cluster(6, loss=0.3)
    cluster.run_until(cluster.meshed, within_s=30.0, every_s=0.1)


def sessions_form_despite_burst_loss() -> None:
    cluster = build_impaired_cluster(6, burst_loss=BurstLoss(enter=0.1, leave=0.3))
    cluster.run_until(cluster.meshed, within_s=30.0, every_s=0.1)


def sessions_form_when_rtt_exceeds_initial_timeout() -> None:
    cluster = build_impaired_cluster(2, delay_s=0.5)
    cluster.run_until(cluster.meshed, within_s=30.0)


def sessions_survive_jitter() -> None:
    hosts = build_mesh(3)
    cluster = hosts[0].cluster
    cluster.impair(jitter_s=0.8)
    cluster.run_for(120.0)
    assert [host.events_of(SessionLost) for host in hosts] == [[], [], []]


def duplicated_datagrams_are_delivered_once() -> None:
    one, other = build_mesh(2)
    one.cluster.impair(duplicate=1.0)
    one.send(*FRAMES)
    one.cluster.run_for(1.0)
    assert other.frames == FRAMES


def reordered_datagrams_are_all_delivered() -> None:
    one, other = build_mesh(2)
    one.cluster.impair(reorder=0.3, reorder_s=0.05)
    for frame in FRAMES:
        one.send(frame)
        one.cluster.run_for(0.001)
    one.cluster.run_for(1.0)
    assert other.frames != FRAMES, "some frames must have been reordered"
    assert sorted(other.frames) == FRAMES


def sessions_form_despite_congestion() -> None:
    cluster = build_impaired_cluster(2, rate_bytes_per_s=3000.0, queue_bytes=300)
    one, other = cluster.hosts
    paths = [
        cluster.network.way(source.address, to.address)
        for source, to in ((one, other), (other, one))
    ]

    def send_cross_traffic() -> None:
        for path in paths:
            path.send_datagram(50, cluster.now)

    # Cross traffic saturates both directions for two seconds.
    for number in range(400):
        cluster.clock.call_after(number * 0.005, send_cross_traffic)
    cluster.run_until(cluster.meshed, within_s=20.0)


def partition_heals() -> None:
    hosts = build_mesh(4)
    cluster = hosts[0].cluster
    cluster.partition(hosts[:2])
    cluster.run_for(60.0)
    assert hosts[0].peers == {hosts[1].name}
    cluster.mend()
    cluster.run_until(cluster.meshed, within_s=10.0)


def one_way_udp_block_is_detected() -> None:
    """The direction that still works must not keep the session alive."""
    one, other = build_mesh(2, tcp_fallback=False)
    one.cluster.cut(one, other, one_way=True, only=Transport.UDP)
    one.cluster.run_until(
        lambda: one.peers == other.peers == set(), within_s=3 * prober.KEEPALIVE_S
    )
    one.cluster.mend()
    one.cluster.run_until(one.cluster.meshed, within_s=10.0)


def reset_links_reconnect() -> None:
    hosts = build_mesh(3)
    cluster = hosts[0].cluster
    for host in hosts:
        host.events.clear()
    for one, other in itertools.combinations(hosts, 2):
        cluster.reset(one, other)
    cluster.run_until(
        lambda: all(len(host.events_of(LinkEstablished)) >= 2 for host in hosts), within_s=5.0
    )


def links_form_despite_small_segments() -> None:
    cluster = build_impaired_cluster(2, segment_bytes=11)
    cluster.run_until(cluster.meshed, within_s=5.0)


PROPERTIES: list[tuple[Callable[[], None], Disabler]] = [
    (sessions_form_despite_loss, no_handshake_retries),
    (sessions_form_despite_burst_loss, no_handshake_retries),
    (sessions_form_when_rtt_exceeds_initial_timeout, no_handshake_backoff),
    (sessions_survive_jitter, no_probe_grace_period),
    (duplicated_datagrams_are_delivered_once, no_replay_window),
    (reordered_datagrams_are_all_delivered, no_reordering_tolerance),
    (sessions_form_despite_congestion, no_handshake_retries),
    (partition_heals, no_redialling),
    (one_way_udp_block_is_detected, no_failure_detection),
    (reset_links_reconnect, no_redialling),
    (links_form_despite_small_segments, no_stream_reassembly),
]
NAMES = [check.__name__ for check, _ in PROPERTIES]


@pytest.mark.parametrize("check", [check for check, _ in PROPERTIES], ids=NAMES)
def test_mesh_recovers(check: Callable[[], None]) -> None:
    check()


@deep_only(
    cases=[
        "sessions_form_despite_loss",
        "sessions_form_despite_burst_loss",
        "sessions_survive_jitter",
    ]
)
@pytest.mark.parametrize(("check", "disable"), PROPERTIES, ids=NAMES)
def test_mesh_does_not_recover_without_its_mechanism(
    check: Callable[[], None], disable: Disabler, monkeypatch: pytest.MonkeyPatch
) -> None:
    disable(monkeypatch)
    with pytest.raises(AssertionError):
        check()
