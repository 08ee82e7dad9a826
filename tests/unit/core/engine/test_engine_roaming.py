"""Roaming: only the source of a peer's newest authenticated datagram changes its address."""

import pytest

from meshnet.core.sessions.manager import ROAM_INTERVAL_S
from meshnet.errors import DropReason
from meshnet.events import SessionMoved
from meshnet.ids import Endpoint
from meshnet.testing import Cluster, Host
from meshnet.wire.datagram import DatagramType
from meshnet.wire.session import Session
from support.samples import BROADCAST, ethernet, mac

ELSEWHERE, ANOTHER = Endpoint("203.0.113.7", 9), Endpoint("203.0.113.8", 9)


class Interceptor:
    """Two peers; the test intercepts the data that ``one`` sends before it reaches ``other``."""

    def __init__(self) -> None:
        self.cluster = Cluster()
        self.one, self.other = self.cluster.add_many(2)
        self.other.connect(self.one)
        self.cluster.run_until(self.cluster.meshed, within_s=3.0)
        self.cluster.run_for(1.0)
        self.other.events.clear()
        self.datagrams: list[bytes] = []
        self.cluster.datagram_filter = self._pass

    def _pass(self, source: Endpoint, _to: Endpoint, data: bytes) -> bool:
        if source != self.one.address or data[0] != DatagramType.DATA:
            return True
        self.datagrams.append(data)
        return False

    def capture(self) -> bytes:
        """Send a frame from ``one`` and return the intercepted datagram."""
        self.datagrams.clear()
        self.one.send(ethernet(BROADCAST, mac(1), b"here"))
        return self.datagrams[0]

    def deliver(self, datagram: bytes, source: Endpoint) -> None:
        self.other.receive_datagram(datagram, source)

    @property
    def seen_at(self) -> object:
        return get_session(self.other, self.one).remote


def get_session(host: Host, other: Host) -> Session:
    [state] = [state for state in host.engine.parts.sessions if state.peer == other.name]
    assert state.current is not None
    return state.current


@pytest.fixture
def caught() -> Interceptor:
    return Interceptor()


def test_newest_datagram_updates_the_peers_address(caught: Interceptor) -> None:
    caught.deliver(caught.capture(), ELSEWHERE)
    assert caught.seen_at == ELSEWHERE
    assert caught.other.events_of(SessionMoved) == [SessionMoved(caught.one.name, ELSEWHERE)]


def test_replayed_datagram_does_not_cause_roaming(caught: Interceptor) -> None:
    datagram = caught.capture()
    caught.deliver(datagram, caught.one.address)
    caught.deliver(datagram, ELSEWHERE)
    assert caught.seen_at == caught.one.address
    assert caught.other.engine.counters.drops == {DropReason.REPLAYED: 1}
    assert caught.other.events_of(SessionMoved) == []


def test_forged_datagram_does_not_cause_roaming(caught: Interceptor) -> None:
    datagram = caught.capture()
    caught.deliver(datagram[:-1] + bytes([datagram[-1] ^ 1]), ELSEWHERE)
    assert caught.seen_at == caught.one.address


def test_reordered_datagram_does_not_revert_the_address(caught: Interceptor) -> None:
    late, early = caught.capture(), caught.capture()
    caught.deliver(early, ELSEWHERE)
    caught.deliver(late, caught.one.address)
    assert caught.seen_at == ELSEWHERE
    assert len(caught.other.frames) == 2, "its frame is still delivered"


def test_redirected_datagram_is_corrected_by_the_next_one(caught: Interceptor) -> None:
    caught.deliver(caught.capture(), ELSEWHERE)
    caught.deliver(caught.capture(), caught.one.address)
    assert caught.seen_at == caught.one.address


def test_datagram_on_a_previous_session_causes_roaming(caught: Interceptor) -> None:
    """After simultaneous handshakes, the two ends may send on different sessions."""
    datagram = caught.capture()
    [state] = [
        state for state in caught.other.engine.parts.sessions if state.peer == caught.one.name
    ]
    previous = state.current
    caught.cluster.datagram_filter = lambda _source, _to, _data: True
    caught.other.engine.parts.sessions._establisher.initiate(state, caught.cluster.now)
    caught.other.drain()
    caught.cluster.run_for(0.1)
    assert state.current is not previous
    caught.deliver(datagram, ELSEWHERE)
    assert caught.seen_at == ELSEWHERE


def test_roaming_events_are_rate_limited(caught: Interceptor) -> None:
    for number in range(100):
        caught.deliver(caught.capture(), (ELSEWHERE, ANOTHER)[number % 2])
    assert caught.seen_at == ANOTHER
    assert len(caught.other.events_of(SessionMoved)) == 1
    caught.cluster.run_for(ROAM_INTERVAL_S)
    caught.deliver(caught.capture(), ELSEWHERE)
    assert len(caught.other.events_of(SessionMoved)) == 2


def test_path_change_probes_all_peers_immediately() -> None:
    cluster = Cluster()
    one, *others = cluster.add_many(5)
    for other in others:
        other.connect(one)
    cluster.run_until(cluster.meshed, within_s=5.0)
    cluster.run_for(2.2)
    for other in others:
        other.frames.clear()
    sent: list[Endpoint] = []

    def record(source: Endpoint, to: Endpoint, _data: bytes) -> bool:
        if source == one.address:
            sent.append(to)
        return True

    cluster.datagram_filter = record
    one.engine.path_changed(cluster.now)
    one.drain()
    assert sorted(sent) == sorted(other.address for other in others)
    assert len(one.engine.links.by_peer) == 4
    cluster.run_for(5.0)
    assert len(one.engine.links.by_peer) == 4, "all links pass the liveness check"


def test_stopped_engine_ignores_a_path_change() -> None:
    cluster = Cluster()
    one, other = cluster.add_many(2)
    one.connect(other)
    cluster.run_until(cluster.meshed, within_s=5.0)
    one.engine.stop(cluster.now)
    one.drain()
    one.engine.path_changed(cluster.now)
    assert one.engine.dials_to_make() == []
    assert list(one.engine.datagrams_to_send()) == []
