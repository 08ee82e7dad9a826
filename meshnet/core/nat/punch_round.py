"""One round of UDP hole punching between two peers (wire.md section 4.5).

Linux's masquerade tracks an unsolicited inbound packet as a connection to the gateway itself. That
entry occupies the port for this remote endpoint, so the host behind the gateway gets another one,
which its peer cannot know. Each NAT must therefore see an outbound packet first, which timing alone
cannot ensure. Instead, the two peers raise the TTL of their checks in lockstep: a check crosses the
sender's NAT, and expires before it reaches the other, until both NATs have their mappings.
"""

from __future__ import annotations

from meshnet.core.nat.messages import MAX_CANDIDATES, Offer, Request
from meshnet.core.nat.spare_ports import bind_endpoint
from meshnet.core.nat.transport import TraversalTransport
from meshnet.ids import Endpoint, PeerName
from meshnet.wire.session import Session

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
    """Gathers this peer's reflexive candidates, and checks the other peer's candidates."""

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
