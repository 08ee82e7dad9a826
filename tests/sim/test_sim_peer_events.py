"""Peer status events, and the moment at which a peer counts as connected, in simulated meshes."""

import pytest

from meshnet.core.engine.peer_status import DEBOUNCE_S, PeerEvent, PeerStatusTracker
from meshnet.events import Event, PeerGone, PeerReachable, PeerRelayed
from meshnet.testing import Cluster, Host, Transport
from support.clusters import form_mesh
from support.sparse import build_sparse_mesh, line, wait_for_convergence


class Listener(list[Event]):
    """Replaces a host's event list, and feeds each new event to a `PeerStatusTracker`."""

    def __init__(self, host: Host) -> None:
        super().__init__(host.events)
        self._others, host.events = host.events, self
        self._clock = host.cluster.clock
        self.tracker = PeerStatusTracker(host.engine.parts)
        self.emitted: list[tuple[float, PeerEvent]] = []
        self._record(self.tracker.current())

    def append(self, event: Event) -> None:
        super().append(event)
        self._others.append(event)
        self._record(self.tracker.handle_event(event, self._clock.now))

    def get_event_types(self, peer: Host) -> list[type[PeerEvent]]:
        return [type(event) for _, event in self.emitted if event.peer == peer.name]

    def _record(self, events: list[PeerEvent]) -> None:
        self.emitted += [(self._clock.now, event) for event in events]
        deadline = self.tracker.next_deadline()
        if deadline is not None:
            self._clock.call_at(max(deadline, self._clock.now), self._on_timer)

    def _on_timer(self) -> None:
        self._record(self.tracker.handle_timer(self._clock.now))


def build_mesh() -> tuple[Cluster, list[Host]]:
    """Return a full mesh of three hosts, in which the first is the others' only dial target."""
    cluster = Cluster(seed=1, delay_s=0.005)
    hosts = form_mesh(cluster.add_many(3), within_s=2.0, settle_s=3.0)
    return cluster, hosts


@pytest.mark.parametrize("dialler", [0, 1])
def test_connected_peer_is_reachable_from_both_ends(dialler: int) -> None:
    cluster = Cluster(seed=1, delay_s=0.02)
    hosts = cluster.add_many(2)
    hosts[dialler].connect(hosts[1 - dialler])
    for one, other in (hosts, hosts[::-1]):
        cluster.run_until(lambda one=one: one.engine.views.reaches(1), within_s=2.0)
        assert other.engine.views.reachable_peers() == [one.name]
        assert one.engine.views.find_peers(other.nickname) == [other.name]
        assert not one.engine.views.reaches(2)


def test_frames_flow_before_session_is_confirmed() -> None:
    cluster = Cluster(seed=1, delay_s=0.02)
    one, other = cluster.add_many(2)
    one.connect(other)
    cluster.run_until(lambda: one.engine.views.reachable_peers() == [other.name], within_s=2.0)
    assert not one.engine.views.reaches(1)
    frame = bytes.fromhex("ffffffffffff 020000000001 88b5") + bytes(46)
    one.send(frame)
    cluster.run_for(0.021)
    assert other.frames == [frame]


def test_new_listener_first_receives_current_peers() -> None:
    _, (one, *others) = build_mesh()
    emitted = [event for _, event in Listener(one).emitted]
    assert emitted == [PeerReachable(other.name, other.nickname) for other in others]


def test_shutdown_crash_and_return_emit_events() -> None:
    cluster, (one, leaver, dead) = build_mesh()
    listener = Listener(one)
    listener.emitted.clear()
    leaver.stop()
    cluster.run_for(0.1)
    assert [event for _, event in listener.emitted] == [
        PeerGone(leaver.name, leaver.nickname, "goodbye")
    ]
    dead.crash(silent=True)
    crashed_at = cluster.now
    one.engine.ping(dead.name, cluster.now)
    one.drain()
    cluster.run_for(20.0)
    at, event = listener.emitted[-1]
    assert event == PeerGone(dead.name, dead.nickname, "lost")
    assert at - crashed_at < 3.0
    dead.start()
    cluster.run_for(5.0)
    assert listener.get_event_types(dead) == [PeerGone, PeerReachable]


@pytest.mark.parametrize("reason", ["goodbye", "lost"])
def test_crash_before_first_link_is_published_differs_from_shutdown(reason: str) -> None:
    cluster = Cluster(seed=1, delay_s=0.001)
    one, other = cluster.add_many(2)
    other.connect(one)
    listener = Listener(one)
    cluster.run_until(lambda: one.engine.views.reaches(1), within_s=2.0)
    assert not one.engine.parts.records[other.name].links
    (other.stop if reason == "goodbye" else other.crash)()
    cluster.run_for(20.0)
    assert listener.emitted[-1][1] == PeerGone(other.name, other.nickname, reason)


def test_relayed_status_is_debounced_and_cleared() -> None:
    cluster, (one, other, _) = build_mesh()
    listener = Listener(one)
    listener.emitted.clear()
    cluster.cut(one, other)
    cut_at = cluster.now
    cluster.run_for(30.0)
    assert [event for _, event in listener.emitted] == [PeerRelayed(other.name, other.nickname)]
    assert listener.emitted[0][0] - cut_at >= DEBOUNCE_S
    late = Listener(one)
    assert late.get_event_types(other) == [PeerReachable, PeerRelayed]
    cluster.mend()
    cluster.run_for(60.0)
    assert listener.get_event_types(other) == [PeerRelayed, PeerReachable]


def test_peer_without_data_path_is_gone_despite_its_link() -> None:
    cluster = Cluster(seed=1, delay_s=0.005, config={"tcp_fallback": False})
    one, other = cluster.add_many(2)
    one.connect(other)
    cluster.run_for(3.0)
    listener = Listener(one)
    cluster.cut(one, other, only=Transport.UDP)
    cluster.run_for(30.0)
    assert listener.get_event_types(other) == [PeerReachable, PeerGone]
    assert other.name in one.engine.links.by_peer


@pytest.mark.slow
def test_on_demand_session_churn_emits_no_events() -> None:
    hosts = wait_for_convergence(build_sparse_mesh(line(7), 7))
    cluster, one, last = hosts[0].cluster, hosts[0], hosts[6]
    listener = Listener(one)
    assert {event.peer for _, event in listener.emitted} == {host.name for host in hosts[1:]}
    listener.emitted.clear()
    for _ in range(3):
        one.engine.ping(last.name, cluster.now)
        one.drain()
        cluster.run_for(300.0)
    assert listener.get_event_types(last) == [PeerRelayed], "there is no direct path"
    last.crash(silent=True)
    cluster.run_for(60.0)
    assert listener.get_event_types(last) == [PeerRelayed, PeerGone]


@pytest.mark.parametrize("fault", ["power loss", "kill", "no path for frames"])
def test_peer_is_gone_for_calls_as_soon_as_the_event_reports_it(fault: str) -> None:
    cluster = Cluster(seed=1, delay_s=0.005, config={"tcp_fallback": False})
    a, b, _ = form_mesh(cluster.add_many(3), within_s=2.0, settle_s=3.0)
    listener, views = Listener(a), a.engine.views
    if fault == "no path for frames":
        cluster.datagram_filter = lambda source, to, _data: b.address not in (source, to)
    else:
        b.crash(silent=fault == "power loss")
    a.engine.messaging.send(b.name, "topic", b"", timeout_s=60, now=cluster.now)
    a.drain()
    assert not views.is_gone(b.name, cluster.now)
    cluster.run_until(lambda: PeerGone in listener.get_event_types(b), within_s=5)
    for _ in range(20):
        assert views.is_gone(b.name, cluster.now)
        cluster.run_for(1)
