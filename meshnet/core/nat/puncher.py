"""Schedules rounds of hole punching for relayed sessions, and uses the paths that they find.

The peer that starts the rounds (wire.md section 4.5) *leads*. The relayed session carries all
traffic until the handshake on the new path completes.
"""

from __future__ import annotations

from collections.abc import Mapping

import attrs

from meshnet._util.backoff import compute_backoff_s
from meshnet.core.nat.messages import MAX_CANDIDATES, Offer, Request, Response
from meshnet.core.nat.observations import Observations
from meshnet.core.nat.spare_ports import SparePorts, bind_endpoint
from meshnet.core.nat.transport import TraversalTransport
from meshnet.core.sessions.manager import SessionManager
from meshnet.core.timers import Timers, floor_to_second
from meshnet.core.token_buckets import TokenBuckets
from meshnet.core.topology.records import PeerRecord
from meshnet.ids import Endpoint, PeerName
from meshnet.report import NatKind
from meshnet.wire.session import Session

# The first four attempts differ from each other, so they follow closely.
PROMPT_ATTEMPTS = 4
PROMPT_GAP_S = 0.1
MIN_BACKOFF_S = 2.0
MAX_BACKOFF_S = 12.0
# For pairs that are unlikely to succeed: incompatible NATs, or no NAT at all.
MAX_UNLIKELY_BACKOFF_S = 60.0
UNLIKELY_BACKOFF_FACTOR = 4.0
# After this many attempts, a session with less traffic than this rate waits much longer.
MAX_IDLE_ATTEMPTS = 6
MIN_BUSY_DATAGRAMS_PER_S = 0.5
IDLE_BACKOFF_S = 600.0
# Without NAT, the session's own handshake to the peer's first address usually succeeds by then.
NO_NAT_DELAY_S = 1.5
# Limits the rounds that one peer can start here, each of which may open a socket.
ROUNDS_PER_S = 0.5
ROUNDS_BURST = 10.0

# The TTL of each step, where 0 is the host's default. A TTL of 2 crosses a NAT on the first hop,
# and carrier-grade NATs are a few hops further.
STEP_TTLS = (2, 3, 4, 5, 6, 8, 0)
LAST_STEP = len(STEP_TTLS)
MIN_RETRANSMIT_S = 0.2
RETRANSMIT_RTTS = 1.5
# A round ends after this many retransmissions without progress.
MAX_RETRANSMISSIONS = 3
# A peer without a response from any observer then continues with its announced addresses alone.
MAX_GATHER_RETRANSMISSIONS = 2


def uses_spare_port(attempt: int) -> bool:
    """Return True if a peer behind NAT uses a spare port for this attempt, counted from 0.

    Only the mesh's port can have a port forward, but its mappings may be spoilt: when a NAT forgets
    them, the traffic that still arrives is unsolicited.
    """
    return attempt % 2 == 1


class PunchRound:
    """Gathers this peer's reflexive candidates, and checks the other peer's candidates.

    Linux's masquerade tracks an unsolicited inbound packet as a connection to the gateway itself.
    That entry occupies the port for this remote endpoint, so the host behind the gateway gets
    another one, which its peer cannot know. Each NAT must therefore see an outbound packet first,
    which timing alone cannot ensure. Instead, the two peers raise the TTL of their checks in
    lockstep: a check crosses the sender's NAT, and expires before it reaches the other, until both
    NATs have their mappings (wire.md section 4.5).
    """

    def __init__(
        self,
        transport: TraversalTransport,
        session: Session,
        *,
        round_id: int,
        attempt: int,
        is_leader: bool,
        port: int,
        observers: list[tuple[Session, Endpoint]],
        announced: tuple[Endpoint, ...],
    ) -> None:
        self.session = session
        self.id = round_id
        self.port = port
        self.gather_transaction = transport.create_transaction()
        self.check_transaction = transport.create_transaction()
        self.theirs: tuple[Endpoint, ...] = ()
        """The other peer's reflexive candidates."""
        self.checked: dict[Endpoint, bool] = {}
        """The candidates that got a check with the default TTL, and whether each has responded."""
        self._transport = transport
        self._attempt = attempt
        self._is_leader = is_leader
        self._observers = observers
        self._announced = announced
        self._ours: dict[str, Endpoint] = {}
        """One reflexive candidate per public address, as further ports indicate a symmetric NAT."""
        self._peer_reflexive: list[Endpoint] = []
        self._is_gathering = bool(observers)
        self._step = 0
        self._their_step = -1
        self._retransmissions = 0

    @property
    def retransmit_s(self) -> float:
        return max(MIN_RETRANSMIT_S, RETRANSMIT_RTTS * self.session.rtt_s)

    def transmit(self, now: float) -> None:
        """Send the messages of the current step, for the first time or again."""
        if self._is_gathering:
            request = Request(self.gather_transaction)
            for session, address in self._observers:
                self._transport.send_check(session, request, bind_endpoint(address, self.port), now)
        elif not self._advance(now):
            if self._step:
                self._send_checks(now)
            self._send_offer(now)

    def retransmit(self, now: float) -> bool:
        """Repeat the current step, or return False if the round has failed."""
        if self._retransmissions == MAX_RETRANSMISSIONS:
            return False
        self._retransmissions += 1
        if self._is_gathering and self._retransmissions > MAX_GATHER_RETRANSMISSIONS:
            self._is_gathering, self._retransmissions = False, 0
        self.transmit(now)
        return True

    def add_candidate(self, observer: PeerName, observed: Endpoint, now: float) -> None:
        """Add the endpoint at which an observer sees this round's port."""
        if all(session.peer != observer for session, _ in self._observers):
            return
        if len(self._ours) < MAX_CANDIDATES:
            self._ours.setdefault(observed.host, observed)
        if self._is_gathering:
            self._is_gathering, self._retransmissions = False, 0
            self.transmit(now)

    def receive_offer(self, offer: Offer, now: float) -> None:
        if offer.step < self._their_step:
            return
        self._their_step, self.theirs = offer.step, offer.candidates
        if not self._is_gathering:
            self._advance(now)

    def receive_check(self, source: Endpoint, now: float) -> None:
        """Send a triggered check (RFC 8445 section 7.3.1.4), as ``source`` may be a new mapping."""
        if source not in self._peer_reflexive and len(self._peer_reflexive) < MAX_CANDIDATES:
            self._peer_reflexive.append(source)
            self._send_check(source, now)

    def _advance(self, now: float) -> bool:
        """Take the steps up to one beyond the other peer's, and return True if there were any."""
        goal = min(self._their_step + 1, LAST_STEP)
        if goal and not (self._ours or self.theirs):
            # Without NAT, an early packet does no harm.
            goal, self._step = LAST_STEP, max(self._step, LAST_STEP - 1)
        elif goal == 1 and not self._is_leader and self._attempt % 4 == 1:
            # Between adjacent gateways, even the first check arrives, and only one of them may
            # tolerate that. The peers therefore take turns to send it.
            return False
        if self._step >= goal:
            return False
        while self._step < goal:
            self._step += 1
            self._send_checks(now)
        self._retransmissions = 0
        self._send_offer(now)
        return True

    def _send_checks(self, now: float) -> None:
        # Peers behind one NAT first try their LAN addresses alone, which beat hairpinning.
        reflexive = [each for each in self.theirs if self._attempt or each.host not in self._ours]
        for candidate in self._announced if self._step in (1, LAST_STEP) else ():
            if candidate not in reflexive:
                self._send_check(bind_endpoint(candidate, self.port), now)
        ttl = STEP_TTLS[self._step - 1]
        for candidate in reflexive:
            self._send_check(bind_endpoint(candidate, self.port, ttl), now, is_opener=bool(ttl))
        for source in self._peer_reflexive:
            if source not in (*reflexive, *self._announced):
                self._send_check(source, now)

    def _send_check(self, to: Endpoint, now: float, *, is_opener: bool = False) -> None:
        if not is_opener:
            self.checked.setdefault(to, False)
        self._transport.send_limited_check(self.session, Request(self.check_transaction), to, now)

    def _send_offer(self, now: float) -> None:
        offer = Offer(self.id, self._attempt, self._step, tuple(self._ours.values()))
        self._transport.send(self.session, offer, now)


def are_incompatible(one: NatKind, other: NatKind) -> bool:
    """Return True if a direct path between two NATs would require guessing ports."""
    kinds = {one, other}
    return NatKind.SYMMETRIC in kinds and kinds <= {NatKind.SYMMETRIC, NatKind.PORT_RESTRICTED}


@attrs.define(eq=False, repr=False)
class PunchState:
    """The progress of hole punching with one peer."""

    attempts: int = 0
    has_nat: bool = False
    """True if either end was known to be behind NAT when the attempts started."""
    active: PunchRound | None = None
    last_round_id: int = 0
    nominated_at: float = float("-inf")
    failed_at: float = 0.0
    traffic_sample: tuple[float, int] = (0.0, 0)
    """A time since the last round, and the session's send counter at that time."""
    candidates: tuple[Endpoint, ...] = ()
    """The peer's reflexive candidates in the last round that got that far."""
    checked: dict[Endpoint, bool] = attrs.field(factory=dict)
    """The addresses checked in that round, and whether each has responded."""


class HolePuncher:
    """Runs at most one `PunchRound` at a time with each peer."""

    def __init__(
        self,
        our_name: PeerName,
        records: Mapping[PeerName, PeerRecord],
        sessions: SessionManager,
        observations: Observations,
        transport: TraversalTransport,
        ports: SparePorts,
    ) -> None:
        self.states: dict[PeerName, PunchState] = {}
        self._our_name = our_name
        self._records = records
        self._sessions = sessions
        self._observations = observations
        self._transport = transport
        self._ports = ports
        self._round_rate = TokenBuckets[PeerName](ROUNDS_PER_S, ROUNDS_BURST)
        self._timers: Timers[PeerName] = Timers()

    def restart(self, peer: PeerName, now: float) -> None:
        """Start over after the path to ``peer`` has changed, which may also end the attempts."""
        state = self.states.get(peer)
        if self._get_relayed_session(peer) is None:
            if state is not None:
                self._end_round(state)
                self._timers.cancel(peer)
            return
        has_nat = self._has_nat(peer)
        has_choice = any(len(self._list_announced(each)) > 1 for each in (self._our_name, peer))
        if self._our_name < peer and (has_nat or has_choice):
            state = self.states.setdefault(peer, PunchState())
            self._end_round(state)
            # The traffic of a failed path has spoilt its port, so skip to a spare one.
            state.attempts, state.has_nat = int(self._has_lost_punched_path(peer)), has_nat
            self._timers.set(peer, now if has_nat else now + NO_NAT_DELAY_S)

    def nat_detected(self, peer: PeerName, now: float) -> None:
        """Start the attempts with ``peer`` if they do not yet assume a NAT that is now known."""
        state = self.states.get(peer)
        if (state is None or not state.has_nat) and self._has_nat(peer):
            self.restart(peer, now)

    def forget(self, peer: PeerName) -> None:
        self.states.pop(peer, None)
        self._timers.cancel(peer)

    def receive_offer(self, session: Session, offer: Offer, now: float) -> None:
        peer = session.peer
        state = self.states.setdefault(peer, PunchState())
        is_new = peer < self._our_name and offer.round_id > state.last_round_id
        if is_new and self._round_rate.take(peer, 1.0, now):
            self._start_round(state, session, offer.round_id, offer.attempt, now)
        if state.active is not None and state.active.id == offer.round_id:
            state.active.receive_offer(offer, now)

    def receive_request(self, peer: PeerName, source: Endpoint, now: float) -> None:
        """Handle a check from ``peer``, which proves that ``source`` reaches this host."""
        state = self.states.get(peer)
        if state is not None and state.active is not None:
            state.active.receive_check(source, now)

    def receive_response(
        self, peer: PeerName, response: Response, source: Endpoint, now: float
    ) -> None:
        state = self.states.get(peer)
        if state and state.active and state.active.check_transaction == response.transaction:
            if source in state.active.checked or source in state.active.theirs:
                state.active.checked[source] = True
            # A second handshake would void the first, so it only serves as a retransmission.
            if self._our_name < peer and now - state.nominated_at >= state.active.retransmit_s:
                state.nominated_at = now
                self._sessions.upgrade(peer, source, now)
            return
        for each in self.states.values():
            if each.active is not None and each.active.gather_transaction == response.transaction:
                each.active.add_candidate(peer, response.observed, now)

    def next_deadline(self) -> float | None:
        return self._timers.next_deadline()

    def handle_timer(self, now: float) -> None:
        for peer in self._timers.pop_due(now):
            state = self.states[peer]
            if state.active is None:
                if (session := self._get_relayed_session(peer)) is not None:
                    self._lead_round(state, session, now)
            elif state.active.retransmit(now):
                self._schedule_retransmission(state.active, now)
            else:
                state.failed_at, state.traffic_sample = (
                    now,
                    (now, state.active.session.send_counter),
                )
                self._end_round(state)
                state.attempts += 1
                if self._our_name < peer:
                    self._timers.set(peer, now + self._compute_backoff_s(peer, state, now))

    def _lead_round(self, state: PunchState, session: Session, now: float) -> None:
        """Start the next round, unless many have failed and no traffic would benefit."""
        (since, counter), state.traffic_sample = state.traffic_sample, (now, session.send_counter)
        is_idle = session.send_counter - counter < MIN_BUSY_DATAGRAMS_PER_S * (now - since)
        if (
            is_idle
            and state.attempts >= MAX_IDLE_ATTEMPTS
            and now < state.failed_at + IDLE_BACKOFF_S
        ):
            self._timers.set(session.peer, floor_to_second(now + MAX_BACKOFF_S))
        else:
            round_id = self._transport.create_transaction()
            self._start_round(state, session, round_id, state.attempts % 256, now)

    def _start_round(
        self, state: PunchState, session: Session, round_id: int, attempt: int, now: float
    ) -> None:
        self._end_round(state)
        observers = self._observations.select_observers()
        state.last_round_id = round_id
        state.active = PunchRound(
            self._transport,
            session,
            round_id=round_id,
            attempt=attempt,
            is_leader=self._our_name < session.peer,
            port=self._ports.lease(now) if observers and uses_spare_port(attempt) else 0,
            observers=observers,
            announced=self._list_announced(session.peer),
        )
        state.active.transmit(now)
        self._schedule_retransmission(state.active, now)

    def _schedule_retransmission(self, active: PunchRound, now: float) -> None:
        if active.port:
            self._ports.lease(now, active.port)
        response_s = self._sessions.local_health.estimate_response_s(now)
        self._timers.set(active.session.peer, now + max(active.retransmit_s, response_s))

    def _end_round(self, state: PunchState) -> None:
        ended, state.active = state.active, None
        if ended is not None and ended.checked:
            state.candidates, state.checked = ended.theirs, ended.checked

    def _compute_backoff_s(self, peer: PeerName, state: PunchState, now: float) -> float:
        observations = self._observations
        retries = state.attempts - (PROMPT_ATTEMPTS if state.has_nat else 0)
        if retries < 0:
            wait_s = PROMPT_GAP_S
        elif state.has_nat and not are_incompatible(
            observations.our_kind, observations.get_kind(peer)
        ):
            wait_s = compute_backoff_s(retries, min_s=MIN_BACKOFF_S, max_s=MAX_BACKOFF_S)
        else:
            wait_s = compute_backoff_s(
                retries,
                min_s=MIN_BACKOFF_S,
                max_s=MAX_UNLIKELY_BACKOFF_S,
                factor=UNLIKELY_BACKOFF_FACTOR,
            )
        return wait_s + self._sessions.local_health.get_overload_backoff_s(now)

    def _has_lost_punched_path(self, peer: PeerName) -> bool:
        state = self._sessions.get_state(peer)
        return state is not None and state.last_seen_address not in (None, *state.direct)

    def _has_nat(self, peer: PeerName) -> bool:
        return {self._observations.our_kind, self._observations.get_kind(peer)} != {NatKind.NONE}

    def _get_relayed_session(self, peer: PeerName) -> Session | None:
        session = self._observations.get_session(peer)
        return None if session is None or isinstance(session.remote, Endpoint) else session

    def _list_announced(self, peer: PeerName) -> tuple[Endpoint, ...]:
        record = self._records.get(peer)
        return record.endpoints if record is not None else ()
