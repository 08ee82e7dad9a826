"""Tracks which peers are behind NAT, from the addresses at which other peers see them.

wire.md section 4.5 defines these *observers*. The `Status` messages are soft state, repeated with
backoff instead of being acknowledged. A mesh without NAT sends none.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from meshnet._util.backoff import compute_backoff_s
from meshnet.core.nat.messages import MAX_CANDIDATES, Status
from meshnet.core.nat.transport import TraversalTransport
from meshnet.core.sessions.manager import SessionManager
from meshnet.core.timers import Timers, earliest, floor_to_second
from meshnet.core.topology.records import PeerRecord
from meshnet.ids import Endpoint, PeerName
from meshnet.ports import Rng
from meshnet.report import NatKind
from meshnet.wire.session import Session

MIN_STATUS_BACKOFF_S = 0.25
MAX_STATUS_BACKOFF_S = 60.0
STATUS_BACKOFF_FACTOR = 3.0
# A status that reports no NAT is sent only to withdraw another, and only this many times.
WITHDRAWALS = 4
# A host whose NAT has lost its mappings is unreachable until it sends, so one observer gets a
# status and a ping on its link this often. If it reports another address, all sessions are probed.
NAT_KEEPALIVE_S = 4.0

_NO_NAT = Status(NatKind.NONE, None)


class Observations:
    """Exchanges `Status` messages, and holds the latest one of each peer."""

    def __init__(
        self,
        records: Mapping[PeerName, PeerRecord],
        sessions: SessionManager,
        transport: TraversalTransport,
        rng: Rng,
        *,
        is_local_host: Callable[[str], bool],
        ping_link: Callable[[PeerName, float], None],
    ) -> None:
        self._is_local_host = is_local_host
        self._ping_link = ping_link
        """Pings the TCP link to a peer, if there is one."""
        self.our_kind = NatKind.NONE
        self._records = records
        self._sessions = sessions
        self._transport = transport
        self._rng = rng
        self._received: dict[PeerName, Status] = {}
        self._sent: dict[PeerName, tuple[Status, int]] = {}
        """The last status sent to each peer, and how often it was sent."""
        self._keepalive_at: float | None = None
        self._probed_at = float("-inf")
        self._timers: Timers[PeerName] = Timers()

    def get_session(self, peer: PeerName) -> Session | None:
        """Return the current session with ``peer``, if that supports NAT traversal."""
        state = self._sessions.get_state(peer)
        session = state.current if state is not None else None
        return session if session is not None and session.accepts_checks else None

    def list_sessions(self) -> list[Session]:
        """Return the current sessions that support NAT traversal."""
        return [each for state in self._sessions if (each := self.get_session(state.peer))]

    def get_kind(self, peer: PeerName) -> NatKind:
        return self._received.get(peer, _NO_NAT).kind

    def get_translated(self, peer: PeerName) -> Endpoint | None:
        """Return the address of the direct session with ``peer``, unless the peer announces it."""
        session, record = self.get_session(peer), self._records.get(peer)
        if session is None or record is None or not isinstance(session.remote, Endpoint):
            return None
        is_link_local = "%" in session.remote.host
        return None if is_link_local or session.remote in record.endpoints else session.remote

    @property
    def public_endpoints(self) -> list[Endpoint]:
        """The translated addresses at which other peers see this one."""
        return sorted({each.observed for each in self._received.values() if each.observed})

    def select_observers(self) -> list[tuple[Session, Endpoint]]:
        """Return a few observers with their addresses, preferably ones that no NAT filters.

        The choice is random, so that an observer that lies cannot defeat every attempt.
        """
        observers = [
            (session, session.remote)
            for peer, status in self._received.items()
            if status.observed is not None
            and (session := self.get_session(peer)) is not None
            and isinstance(session.remote, Endpoint)
        ]
        observers.sort(key=lambda each: (self._rank(each[0].peer), self._rng(2)))
        return observers[:MAX_CANDIDATES]

    def _rank(self, peer: PeerName) -> tuple[bool, bool]:
        state = self._sessions.get_state(peer)
        return self.get_kind(peer) is not NatKind.NONE, state is None or state.relay

    def receive(self, peer: PeerName, status: Status, now: float) -> bool:
        """Store the status of ``peer``, and return True if it has changed."""
        if status.observed is not None and self._is_local_host(status.observed.host):
            status = Status(status.kind, None)
        former, self._received[peer] = self._received.get(peer, _NO_NAT), status
        if status.observed is not None:
            self._keepalive_at = self._keepalive_at or now + NAT_KEEPALIVE_S
            is_rebound = former.observed not in (None, status.observed)
            if is_rebound and now - self._probed_at >= NAT_KEEPALIVE_S:
                self._probed_at = now
                for state in self._sessions:
                    self._sessions.check_liveness(state.peer, now)
        return status != former

    def forget(self, peer: PeerName) -> bool:
        """Discard the state for a peer that has left or restarted; True if it had sent a status."""
        self._sent.pop(peer, None)
        self._timers.cancel(peer)
        return self._received.pop(peer, None) is not None

    def set_our_kind(self, kind: NatKind, now: float) -> None:
        if kind is not self.our_kind:
            self.our_kind = kind
            for session in self.list_sessions():
                self._timers.set(session.peer, now)

    def path_changed(self, peer: PeerName, now: float) -> None:
        """Restart the backoff after a session with ``peer`` was established or has roamed."""
        if peer in self._sent:
            self._sent[peer] = self._sent[peer][0], 0
        self._send_status(peer, now)

    def next_deadline(self) -> float | None:
        return earliest(self._timers.next_deadline(), self._keepalive_at)

    def handle_timer(self, now: float) -> None:
        if self._keepalive_at is not None and now >= self._keepalive_at:
            is_translated = self.our_kind is not NatKind.NONE
            self._keepalive_at = floor_to_second(now + NAT_KEEPALIVE_S) if is_translated else None
            for session, _ in self.select_observers()[:1]:
                self._ping_link(session.peer, now)
                self._timers.set(session.peer, now)
        for peer in self._timers.pop_due(now):
            self._send_status(peer, now)

    def _send_status(self, peer: PeerName, now: float) -> None:
        if (session := self.get_session(peer)) is None:
            return
        if peer not in self._records:
            self._timers.set(peer, now + MIN_STATUS_BACKOFF_S)
            return
        status = Status(self.our_kind, self.get_translated(peer))
        former, count = self._sent.pop(peer, (_NO_NAT, WITHDRAWALS))
        count = count if status == former else 0
        if status == _NO_NAT and count >= WITHDRAWALS:
            return
        self._transport.send(session, status, now)
        self._sent[peer] = status, count + 1
        wait_s = compute_backoff_s(
            count,
            min_s=MIN_STATUS_BACKOFF_S,
            max_s=MAX_STATUS_BACKOFF_S,
            factor=STATUS_BACKOFF_FACTOR,
        )
        self._timers.set(peer, now + wait_s)
