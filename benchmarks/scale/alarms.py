"""Measures the failure detector's false-positive rate under packet loss, in virtual time.

The first method drives the real `FailureDetector` in isolation, one pair of peers at a time. Only
probe responses count as evidence of liveness, so it yields more false positives than a mesh would.
The second method runs full engines on an emulated network, and takes a thousand times as long.
"""

import math
import sys
from collections.abc import Callable
from functools import partial
from typing import Any

from meshnet.core.sessions.failure_detector import FailureDetector, Verdict
from meshnet.core.sessions.peer_state import PeerState
from meshnet.core.sessions.prober import PROBE_INTERVAL_S
from meshnet.events import SessionLost
from meshnet.ids import Endpoint, PeerName
from meshnet.testing import Cluster, SeededRng
from meshnet.wire.ciphers import CIPHERS, DEFAULT_PREFERENCE
from meshnet.wire.session import Session

PEER = PeerName(bytes(16))
DAY_S = 86400.0
RTT_S = 0.02
STREAM_INTERVAL_S = 0.1


class DetectorModel:
    """A model of one peer's failure detector that skips from one unanswered packet to the next."""

    def __init__(self, loss: float, seed: int) -> None:
        self._draw = SeededRng(seed, "model").draw
        self._probe_loss = 1.0 - (1.0 - loss) ** 2
        """The probability that a probe or its response is lost."""
        self.alarms = 0
        self.bursts = 0
        cipher = CIPHERS[DEFAULT_PREFERENCE[0]]
        self._session = Session(PEER, 1, 1, cipher, b"", b"", Endpoint("192.0.2.1", 1), 0.0)
        self._state = PeerState(PEER, b"", 0, current=self._session, rtt_s=RTT_S)
        self._states = {PEER: self._state}
        self._detector = FailureDetector()

    def idle(self, for_s: float) -> None:
        """Simulate an idle session, skipping over the keepalives that are answered immediately."""
        keepalives = 0
        while True:
            skipped = math.log(1.0 - self._draw.random()) / math.log(1.0 - self._probe_loss)
            keepalives += int(skipped) + 1
            if keepalives * PROBE_INTERVAL_S > for_s:
                return
            self._run_probe_burst(keepalives * PROBE_INTERVAL_S)

    def stream(self, for_s: float) -> None:
        """Simulate a one-way stream, in which the first frame after each response is unanswered
        again."""
        now = 0.0
        while now < for_s:
            now = self._run_probe_burst(now) + 0.01

    def _run_probe_burst(self, now: float) -> float:
        """Probe after an unanswered packet until the peer responds or is declared lost; return that
        time."""
        session, detector = self._session, self._detector
        session.unanswered_since, session.last_received_at = now, now - 1.0
        detector.sent(self._state)
        self.bursts += 1
        response_at = math.inf
        while True:
            deadline = detector.next_deadline()
            assert deadline is not None, "an unanswered packet must arm the detector"
            if response_at <= deadline:
                session.last_received_at = response_at
                detector.answered(self._state)
                return response_at
            now = deadline
            for _, verdict in detector.poll(self._states, now):
                if verdict is Verdict.LOST:
                    self.alarms += 1
                    detector.forget(PEER)
                    return now
                if self._draw.random() >= self._probe_loss:
                    response_at = min(response_at, now + RTT_S)


Put = Callable[[str, dict[str, Any]], None]


def measure(peers: int, loss: float, days: float, mesh_hours: float, seed: int, put: Put) -> None:
    """Run the requested false-positive measurements, and pass each result to ``put``."""
    label = f"{peers} peers, {loss * 100:g} % loss"
    if days:
        _record(put, f"alarms of the judge, {label}", measure_detector(peers, loss, days, seed))
    if mesh_hours:
        for busy in (False, True):
            name = f"alarms of a mesh {'with streams' if busy else 'idle'}, {label}"
            _record(put, name, measure_mesh(peers, loss, mesh_hours, seed, busy=busy))


def _record(put: Put, name: str, values: dict[str, Any]) -> None:
    put(name, values)
    sys.stdout.write(f"{name}: {values}\n")
    sys.stdout.flush()


def measure_detector(peers: int, loss: float, days: float, seed: int) -> dict[str, Any]:
    """Count the detector's false positives with all pairs idle and a one-way stream per peer."""
    idle, busy = DetectorModel(loss, seed), DetectorModel(loss, seed + 1)
    for _ in range(peers * (peers - 1)):
        idle.idle(days * DAY_S)
    for _ in range(peers):
        busy.stream(days * DAY_S)
    return {
        "days": days,
        "per_day": (idle.alarms + busy.alarms) / days,
        "idle_unanswered_packets": idle.bursts,
        "stream_unanswered_packets": busy.bursts,
    }


def measure_mesh(peers: int, loss: float, hours: float, seed: int, *, busy: bool) -> dict[str, Any]:
    """Count the false positives of full engines. With ``busy``, each peer streams to the next."""
    cluster = Cluster(seed=seed, delay_s=RTT_S / 2, keep_packets=0)
    hosts = cluster.add_many(peers)
    for host in hosts[1:]:
        host.connect(hosts[0])
    cluster.run_until(cluster.meshed, within_s=60.0, every_s=0.1)
    cluster.run_for(5.0)
    cluster.impair(loss=loss)
    macs = [bytes((2, 0, 0, 0, 0, number)) for number in range(peers)]
    for number, host in enumerate(hosts):
        host.send(b"\xff" * 6 + macs[number] + b"\x88\xb5" + bytes(46))
        cluster.run_for(0.1)
    for host in hosts:
        host.events.clear()

    def send(number: int) -> None:
        to = (number + 1) % peers
        hosts[number].send(macs[to] + macs[number] + b"\x88\xb5" + bytes(46))
        cluster.clock.call_after(STREAM_INTERVAL_S, partial(send, number))

    if busy:
        for number in range(peers):
            send(number)
    alarms = 0
    end = cluster.now + hours * 3600.0
    while (remaining_s := end - cluster.now) > 0.0:
        cluster.run_for(min(60.0, remaining_s))
        for host in hosts:
            alarms += len(host.events_of(SessionLost))
            host.events.clear()
            host.frames.clear()
        sys.stderr.write(
            f"{alarms} false positives, {max(0.0, end - cluster.now):.0f} s remaining\n"
        )
    return {"hours": hours, "alarms": alarms}
