"""`NatTraversal`, the engine's entry point to this package (wire.md section 4.5).

It answers other peers' checks, and delegates to these components:

- `HolePuncher`: finds direct paths for relayed sessions.
- `NatClassifier`: determines the kind of this host's NAT.
- `Observations`: tracks which peers are behind NAT.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from meshnet.core.datapath.datapath import DataPath
from meshnet.core.nat.classifier import NatClassifier
from meshnet.core.nat.messages import (
    Message,
    Offer,
    Reflect,
    Request,
    Response,
    Status,
    parse_message,
)
from meshnet.core.nat.observations import Observations
from meshnet.core.nat.puncher import HolePuncher
from meshnet.core.nat.spare_ports import SparePorts, bind_endpoint
from meshnet.core.nat.transport import TraversalTransport
from meshnet.core.sessions.manager import SessionManager
from meshnet.core.timers import earliest
from meshnet.core.topology.records import PeerRecord
from meshnet.errors import DropReason
from meshnet.ids import Endpoint, PeerName
from meshnet.ports import Rng
from meshnet.wire.cursor import MalformedError
from meshnet.wire.session import Session


class NatTraversal:
    """Dispatches traversal messages, session changes and timers."""

    def __init__(
        self,
        records: Mapping[PeerName, PeerRecord],
        sessions: SessionManager,
        data_path: DataPath,
        rng: Rng,
        *,
        is_local_host: Callable[[str], bool],
        ping_link: Callable[[PeerName, float], None],
    ) -> None:
        self._sessions = sessions
        self._receiver = data_path.receiver
        self._drops = data_path.counters.drops
        self._transport = transport = TraversalTransport(data_path)
        self.ports = ports = SparePorts(rng)
        self.observations = observations = Observations(
            records, sessions, transport, rng, is_local_host=is_local_host, ping_link=ping_link
        )
        self._classifier = NatClassifier(observations, transport, ports)
        self.puncher = HolePuncher(
            data_path.our_name, records, sessions, observations, transport, ports
        )
        # The spare ports for other peers' tests. They differ, because an unsolicited packet from
        # one would make Linux's masquerade look symmetric to that port.
        self._mapping_port = self._filtering_port = 0

    def process_signals(self, now: float) -> None:
        """Apply the session changes and the TRAVERSAL parts since the last call."""
        signals, receiver = self._sessions.signals, self._receiver
        if not (signals.forgotten or signals.path_changed or receiver.traversal):
            return
        for peer in signals.forgotten:
            self.puncher.forget(peer)
            if self.observations.forget(peer):
                self._classifier.update(now)
        for peer in signals.path_changed:
            self.observations.path_changed(peer, now)
            self.puncher.restart(peer, now)
        for session, body in receiver.traversal:
            state = self._sessions.get_state(session.peer)
            if state is not None and session in state.sessions:
                self._receive_part(session, body, now)
        for drained in (signals.forgotten, signals.path_changed, receiver.traversal):
            drained.clear()

    def _receive_part(self, session: Session, body: bytes, now: float) -> None:
        match self._parse(session, body):
            case Status() as status:
                self._receive_status(session.peer, status, now)
            case Offer() as offer:
                self.puncher.receive_offer(session, offer, now)
            case Reflect(transaction, target):
                self._filtering_port = self.ports.lease(now, self._filtering_port)
                if self._filtering_port:
                    to = bind_endpoint(target, self._filtering_port)
                    self._transport.send_limited_check(session, Response(transaction, to), to, now)

    def _receive_status(self, peer: PeerName, status: Status, now: float) -> None:
        observations, former_kind = self.observations, self.observations.our_kind
        if not observations.receive(peer, status, now):
            return
        self._classifier.update(now)
        self.puncher.nat_detected(peer, now)
        if observations.our_kind is not former_kind:
            for session in observations.list_sessions():
                self.puncher.nat_detected(session.peer, now)

    def receive_check(self, datagram: bytes, source: Endpoint, now: float) -> None:
        """Process a CHECK datagram, which neither moves its session nor proves that path alive."""
        if (opened := self._transport.open_check(datagram, now)) is None:
            return
        session, plaintext = opened
        match self._parse(session, plaintext):
            case Request(transaction, wants_other_port):
                other_port = 0
                if wants_other_port:
                    other_port = self._mapping_port = self.ports.lease(now, self._mapping_port)
                self._transport.send_response(
                    session, Response(transaction, source, other_port), now
                )
                self.puncher.receive_request(session.peer, source, now)
            case Response() as response:
                self._classifier.receive(response, source, now)
                self.puncher.receive_response(session.peer, response, source, now)

    def _parse(self, session: Session, data: bytes) -> Message | None:
        try:
            return parse_message(data) if session.accepts_checks else None
        except MalformedError:
            self._drops[DropReason.MALFORMED_PART] += 1
            return None

    def next_deadline(self) -> float | None:
        return earliest(
            self.observations.next_deadline(),
            self._classifier.deadline,
            self.puncher.next_deadline(),
            self.ports.sweep_at,
        )

    def handle_timer(self, now: float) -> None:
        self._classifier.handle_timer(now)
        self.observations.handle_timer(now)
        self.puncher.handle_timer(now)
        if self.ports.sweep_at is not None and now >= self.ports.sweep_at:
            remotes = (each.remote for state in self._sessions for each in state.sessions)
            self.ports.sweep(remotes, now)
