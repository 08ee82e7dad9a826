"""Session handshakes, as initiator and as responder (wire.md section 4).

The `HandshakeListener` receives each outcome, and decides when to initiate and which session to
use. Work for unauthenticated sources is minimal and rate-limited: a key exchange costs a few
hundred microseconds, and rejecting one costs a few.
"""

from __future__ import annotations

from typing import Protocol

from meshnet._util.backoff import compute_backoff_s
from meshnet.core.datapath.datapath import Datagram, DataPath
from meshnet.core.local_health import LocalHealth
from meshnet.core.sessions.peer_state import NO_ANSWER, PeerState
from meshnet.core.sessions.trusted_subnets import TrustedSubnets
from meshnet.core.token_buckets import TokenBuckets, compute_source_key
from meshnet.errors import AuthenticationError, DropReason
from meshnet.ids import Endpoint, PeerName, Remote
from meshnet.ports import Rng
from meshnet.wire.ciphers import CipherId
from meshnet.wire.cookies import COOKIE_LIFETIME_S, CookieJar, add_mac2, read_cookie_reply
from meshnet.wire.datagram import HEADER, DatagramType
from meshnet.wire.handshake import CLEAR_FRAMES, MIN_INITIATION_BYTES, initiate, read_initiation
from meshnet.wire.identity import Identity
from meshnet.wire.key_lifetime import KeyLifetime
from meshnet.wire.session import Session

# Global budget of handshakes accepted without a cookie, which suffices unless we are under attack.
# Beyond it, the initiator must prove its address. 20 per second use 0.5 % of a core.
COOKIELESS_PER_S = 20.0
COOKIELESS_BURST = 100.0
# Limit per proven address, or per peer for relayed handshakes. Peers may share an address.
HANDSHAKES_PER_S = 10.0
HANDSHAKES_BURST = 20.0
# Retransmission backoff of an INITIATION. It starts short, so that one lost packet does not delay
# recovery, and doubles up to WireGuard's 5 s.
MIN_HANDSHAKE_BACKOFF_S = 0.3
MAX_HANDSHAKE_BACKOFF_S = 5.0
# A retransmission voids the response to its predecessor, so it must wait for a slow peer.
HANDSHAKE_TIMEOUT_RTTS = 2.0
# LRU limit on the stored handshake counters (anti-replay). An eviction lets one replayed INITIATION
# get a response, which is useless to the attacker.
MAX_STAMPS = 8192


class HandshakeAdmission:
    """Admission control for INITIATIONs: checks MAC1, the cookie and the rate limits."""

    def __init__(self, our_static: bytes, rng: Rng) -> None:
        self._jar = CookieJar(our_static, rng)
        self._cookieless: TokenBuckets[None] = TokenBuckets(COOKIELESS_PER_S, COOKIELESS_BURST)
        self._sources: TokenBuckets[bytes] = TokenBuckets(HANDSHAKES_PER_S, HANDSHAKES_BURST)

    def check(
        self, initiation: bytes, source: Remote, now: float
    ) -> tuple[DropReason | None, bytes | None]:
        """Check an INITIATION; return its drop reason and the cookie reply, each possibly None."""
        if len(initiation) < MIN_INITIATION_BYTES:
            return DropReason.BAD_HANDSHAKE, None
        if not self._jar.verify_mac1(initiation):
            return DropReason.BAD_MAC, None
        if isinstance(source, PeerName):
            # Relayed by neighbours, so there is no address to prove.
            source_key: bytes = source
        elif self._jar.verify_mac2(initiation, source, now):
            source_key = compute_source_key(source.host)
        elif self._cookieless.take(None, 1.0, now):
            return None, None
        else:
            return DropReason.COOKIE_REQUIRED, self._jar.reply(initiation, source, now)
        if not self._sources.take(source_key, 1.0, now):
            return DropReason.HANDSHAKE_RATE, None
        return None, None


class HandshakeListener(Protocol):
    """The callbacks that look up peers for session handshakes and receive each outcome."""

    def may_initiate(self, peer: PeerName) -> bool:
        """Return True if ``peer`` may initiate a handshake with this node."""

    def find_initiator(self, static: bytes, now: float) -> PeerState | None:
        """Return the state of the peer with this Noise static key, or None if it is unknown."""

    def initiation_accepted(self, state: PeerState) -> None:
        """Handle a handshake that we answered; ``state.unconfirmed`` is the new session."""

    def initiation_stale(self, state: PeerState, remote: Remote, now: float) -> None:
        """Handle an INITIATION with a stale counter: a replay, or a peer that was rolled back.

        After a rollback, only a handshake that we initiate can succeed.
        """

    def handshake_completed(self, state: PeerState, session: Session, now: float) -> None:
        """Handle the completion of a handshake that we initiated; ``session`` is ready to send."""

    def handshake_failed(self, state: PeerState, now: float) -> None:
        """Handle an unusable response to our handshake by initiating again."""


class Handshakes:
    """Runs session handshakes, and queues their output in ``datagrams`` and ``relayed``."""

    def __init__(
        self,
        listener: HandshakeListener,
        identity: Identity,
        network_id: bytes,
        psks: tuple[bytes, ...],
        *,
        ciphers: tuple[CipherId, ...],
        capabilities: int,
        first_stamp: int,
        data_path: DataPath,
        local_health: LocalHealth,
        rng: Rng,
        key_life: KeyLifetime,
        force_tcp: bool,
    ) -> None:
        self.psks = psks
        """The first PSK is offered; all are accepted."""
        self.trusted = TrustedSubnets()
        self.datagrams: list[Datagram] = []
        self.relayed: list[tuple[bytes, PeerName]] = []
        """Handshake datagrams to relay over links."""
        self._listener = listener
        self._identity = identity
        self._network_id = network_id
        self._ciphers = ciphers
        self._capabilities = capabilities
        self._next_stamp = first_stamp
        self._data_path = data_path
        self._local_health = local_health
        self._rng = rng
        self._key_life = key_life
        self._force_tcp = force_tcp
        self._admission = HandshakeAdmission(identity.static.public, rng)
        # Counters outlive the peer state, so that replays are rejected after a peer was away.
        self._last_stamps: dict[PeerName, int] = {}
        self._pending: dict[int, PeerState] = {}

    def compute_timeout_s(self, state: PeerState, now: float) -> float:
        """Return the timeout of the next handshake with a peer, given its unanswered attempts."""
        wait_s = compute_backoff_s(
            state.attempts, min_s=MIN_HANDSHAKE_BACKOFF_S, max_s=MAX_HANDSHAKE_BACKOFF_S
        )
        response_s = self._local_health.estimate_response_s(now)
        rtts_s = HANDSHAKE_TIMEOUT_RTTS * state.expected_rtt_s
        max_s = MAX_HANDSHAKE_BACKOFF_S + self._local_health.get_overload_backoff_s(now)
        return min(max(wait_s, response_s, rtts_s), max_s)

    def get_last_stamp(self, peer: PeerName) -> int:
        """Return the highest handshake counter accepted from ``peer``, or -1 if there is none."""
        return self._last_stamps.get(peer, -1)

    def start(self, state: PeerState, remote: Remote, now: float) -> None:
        """Send an INITIATION to the peer at ``remote``. No handshake may be pending."""
        if self._force_tcp and isinstance(remote, Endpoint):
            return
        stamp, self._next_stamp = self._next_stamp, self._next_stamp + 1
        offer_clear = remote in self.trusted and not state.never_clear
        try:
            state.pending = initiate(
                self._identity,
                self._network_id,
                peer=state.peer,
                their_static=state.static,
                our_index=self._allocate_index(),
                handshake_counter=stamp,
                ciphers=self._ciphers,
                capabilities=self._capabilities | (CLEAR_FRAMES if offer_clear else 0),
                ephemeral_secret=self._rng(32),
                remote=remote,
                now=now,
                key_life=self._key_life,
            )
        except AuthenticationError as error:
            state.reason = str(error)
            return
        self._data_path.counters.handshakes_started += 1
        self._pending[state.pending.our_index] = state
        datagram = state.pending.datagram
        if state.cookie is not None:
            cookie, cookie_remote, received_at = state.cookie
            if cookie_remote == remote and now - received_at < COOKIE_LIFETIME_S:
                datagram = add_mac2(datagram, cookie)
        self._send(datagram, remote)

    def abandon(self, state: PeerState, *, overdue: bool = True) -> None:
        """Abandon the peer's pending handshake, and record the reason for diagnostics."""
        if state.pending is None:
            return
        self._pending.pop(state.pending.our_index, None)
        if overdue:
            state.record_handshake(state.pending.remote, NO_ANSWER)
        if isinstance(state.pending.remote, Endpoint):
            state.reason = f"no UDP response from {state.pending.remote}"
        else:
            state.reason = "no response via relays"
        state.pending = None

    def receive(self, datagram: bytes, source: Remote, now: float) -> DropReason | None:
        """Process a handshake datagram; return the reason if it is dropped."""
        kind = HEADER.unpack_from(datagram)[0]
        if kind == DatagramType.INITIATION:
            return self._receive_initiation(datagram, source, now)
        if kind == DatagramType.RESPONSE:
            return self._receive_response(datagram, source, now)
        if kind == DatagramType.COOKIE_REPLY:
            return self._receive_cookie_reply(datagram, now)
        return DropReason.UNKNOWN_TYPE

    def _receive_initiation(self, datagram: bytes, source: Remote, now: float) -> DropReason | None:
        if self._force_tcp and isinstance(source, Endpoint):
            return DropReason.DIRECT_REFUSED
        if isinstance(source, PeerName) and not self._listener.may_initiate(source):
            return DropReason.UNKNOWN_PEER
        drop, reply = self._admission.check(datagram, source, now)
        if reply is not None:
            self._send(reply, source)
        if drop is not None:
            return drop
        try:
            initiation = read_initiation(self._identity, self._network_id, datagram, self._rng(32))
        except AuthenticationError:
            return DropReason.BAD_HANDSHAKE
        state = self._listener.find_initiator(initiation.static, now)
        if state is None:
            return DropReason.UNKNOWN_PEER
        if isinstance(source, PeerName) and source != state.peer:
            return DropReason.BAD_HANDSHAKE  # The response would go to a different peer.
        if isinstance(source, Endpoint) and state.get_hold_down(now):
            return DropReason.DIRECT_REFUSED
        if initiation.handshake_counter <= state.last_stamp:
            self._listener.initiation_stale(state, source, now)
            return DropReason.OLD_STAMP
        state.last_stamp = initiation.handshake_counter
        self._store_stamp(state.peer, initiation.handshake_counter)
        # Agree to unencrypted frames only if the peer offers and its source address is trusted.
        clear = bool(initiation.capabilities & CLEAR_FRAMES) and source in self.trusted
        try:
            response, session = initiation.respond(
                peer=state.peer,
                our_index=self._allocate_index(),
                preference=self._ciphers,
                capabilities=self._capabilities | (CLEAR_FRAMES if clear else 0),
                psk=self.psks[0],
                remote=source,
                now=now,
                key_life=self._key_life,
            )
        except AuthenticationError as error:
            state.reason = str(error)
            return DropReason.BAD_HANDSHAKE
        if clear and isinstance(source, Endpoint):
            session.clear_with = source
        # Keep only the newest unconfirmed session, so repeated INITIATIONs gain nothing.
        if state.unconfirmed is not None:
            self._data_path.remove_session(state.unconfirmed)
        state.unconfirmed = session
        self._data_path.add_session(session)
        self._listener.initiation_accepted(state)
        self._send(response, source)
        self._data_path.counters.handshakes_answered += 1
        return None

    def _store_stamp(self, peer: PeerName, stamp: int) -> None:
        self._last_stamps.pop(peer, None)
        if len(self._last_stamps) >= MAX_STAMPS:
            del self._last_stamps[next(iter(self._last_stamps))]
        self._last_stamps[peer] = stamp

    def _receive_cookie_reply(self, datagram: bytes, now: float) -> DropReason | None:
        """Store the cookie from a loaded responder, and retransmit the INITIATION with MAC2."""
        state = self._pending.get(HEADER.unpack_from(datagram)[3])
        if state is None or state.pending is None:
            return DropReason.UNKNOWN_SESSION
        pending = state.pending
        try:
            cookie = read_cookie_reply(datagram, pending.datagram, state.static)
        except AuthenticationError:
            return DropReason.BAD_HANDSHAKE
        known, state.cookie = state.cookie, (cookie, pending.remote, now)
        if known is None or known[0] != cookie:
            # Only once per cookie, or a replayed reply would make us retransmit for ever.
            self._send(add_mac2(pending.datagram, cookie), pending.remote)
        return None

    def _receive_response(self, datagram: bytes, source: Remote, now: float) -> DropReason | None:
        state = self._pending.get(HEADER.unpack_from(datagram)[3])
        if state is None or state.pending is None:
            return DropReason.UNKNOWN_SESSION
        try:
            session = state.pending.finish(datagram, self.psks, now)
        except AuthenticationError:
            # Forged, or built with a different PSK; IKpsk2 cannot distinguish the two.
            return DropReason.BAD_HANDSHAKE
        agreed = state.pending.capabilities & CLEAR_FRAMES
        del self._pending[state.pending.our_index]
        state.pending = None
        if agreed and (source != session.remote or source not in self.trusted):
            # The peer would send unencrypted frames from an address that we did not check (so
            # always encrypt with it from now on), or from one that we have stopped trusting.
            state.never_clear = state.never_clear or source != session.remote
            self._listener.handshake_failed(state, now)
            return None
        if agreed and isinstance(source, Endpoint):
            session.clear_with = source
        # The response is authenticated, so its source is the peer's current address.
        if isinstance(source, Endpoint) and isinstance(session.remote, Endpoint):
            session.remote = source
        session.confirmed = True
        self._data_path.add_session(session)
        self._listener.handshake_completed(state, session, now)
        return None

    def _send(self, datagram: bytes, remote: Remote) -> None:
        if isinstance(remote, Endpoint):
            self.datagrams.append((datagram, remote))
        else:
            self.relayed.append((datagram, remote))

    def _allocate_index(self) -> int:
        """Return an unused session index, chosen at random so that an attacker cannot guess it."""
        while True:
            index = int.from_bytes(self._rng(4), "big")
            if index not in self._pending and index not in self._data_path.sessions.by_index:
                return index
