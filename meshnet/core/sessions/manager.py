"""Maintains a session with every linked peer, and with other peers that have traffic.

`SessionManager` is the engine's only entry point to this package. It delegates to these components,
each of which calls only those listed after it:

- `PathSelector`: leaves a lossy direct path for a relay.
- `TrustedPathFinder`: moves a session to an address in the trusted subnets.
- `SessionEstablisher`: when to initiate a handshake, and over which path.
- `Rekeyer`: replaces keys before they expire.
- `SessionTeardown`: closes sessions.
- `Prober`: measures RTT and loss.
- `PeerTable`: per-peer state and timers.
- `Handshakes`: the handshake messages.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from meshnet.core.datapath.datapath import Datagram, DataPath
from meshnet.core.sessions.establishment import Rekeyer, SessionEstablisher
from meshnet.core.sessions.failure_detector import FailureDetector
from meshnet.core.sessions.handshakes import Handshakes
from meshnet.core.sessions.path_selector import PathSelector
from meshnet.core.sessions.peer_state import PeerState
from meshnet.core.sessions.peer_table import KnownPeer, KnownPeers, PeerTable, SessionSignals, Task
from meshnet.core.sessions.prober import Prober
from meshnet.core.sessions.teardown import SessionTeardown
from meshnet.core.sessions.trusted_path import TrustedPathFinder
from meshnet.core.sessions.trusted_subnets import TrustedSubnets
from meshnet.core.timers import earliest
from meshnet.core.topology.cost import LinkCosts
from meshnet.errors import DropReason
from meshnet.events import Event, SessionMoved
from meshnet.ids import Endpoint, PeerName, Remote
from meshnet.ports import Rng
from meshnet.wire.ciphers import CipherId
from meshnet.wire.identity import Identity
from meshnet.wire.key_lifetime import DEFAULT_KEY_LIFETIME, KeyLifetime
from meshnet.wire.session import Session

# Initiations per timer tick. Each costs milliseconds, and a new neighbour can make very many peers
# reachable at once, so frames are processed between batches.
MAX_INITIATIONS_PER_TICK = 8
# Rate limit on roaming side effects per peer, since a malicious peer can send from any address.
# Datagrams always switch to the new address immediately.
ROAM_INTERVAL_S = 0.5

_HANDSHAKE_TASKS = (Task.HANDSHAKE, Task.TRY_DIRECT, Task.TRY_TRUSTED, Task.REKEY)


class SessionManager:
    """Manages all encrypted UDP sessions of one peer: handshakes, probes, rekeys and teardown."""

    def __init__(
        self,
        identity: Identity,
        network_id: bytes,
        psks: tuple[bytes, ...],
        *,
        ciphers: tuple[CipherId, ...],
        capabilities: int,
        first_stamp: int,
        data_path: DataPath,
        known_peers: KnownPeers,
        link_costs: LinkCosts,
        rng: Rng,
        key_life: KeyLifetime = DEFAULT_KEY_LIFETIME,
        force_tcp: bool = False,
    ) -> None:
        us, path = identity.name, data_path
        self.signals = signals = SessionSignals()
        self._events = signals.events
        self._data_path = data_path
        self.local_health = local_health = data_path.forwarder.local_health
        self._detector = detector = FailureDetector(local_health)
        self._handshakes = handshakes = Handshakes(
            self,
            identity,
            network_id,
            psks,
            ciphers=ciphers,
            capabilities=capabilities,
            first_stamp=first_stamp,
            data_path=data_path,
            local_health=local_health,
            rng=rng,
            key_life=key_life,
            force_tcp=force_tcp,
        )
        self._peer_table = peer_table = PeerTable(path, known_peers, handshakes, detector, signals)
        self._states, self._tasks = peer_table.states, peer_table.tasks
        self._prober = prober = Prober(
            us, path.transmitter, link_costs, local_health, peer_table, signals
        )
        self._teardown = SessionTeardown(
            path, key_life, detector, handshakes, peer_table, prober, signals
        )
        self._rekeyer = Rekeyer(us, key_life, rng, handshakes, peer_table, self._teardown)
        self._establisher = SessionEstablisher(
            path, handshakes, peer_table, prober, self._teardown, self._rekeyer, signals
        )
        self._path_selector = PathSelector(path, known_peers, peer_table, self._teardown)
        self._trusted_path = TrustedPathFinder(path, handshakes, peer_table)

    def use_psks(self, psks: tuple[bytes, ...]) -> None:
        """Offer the first PSK and accept all of them, starting with the next session handshake."""
        self._handshakes.psks = psks

    @property
    def trusted(self) -> TrustedSubnets:
        """The subnets within which this node agrees to unencrypted frames."""
        return self._handshakes.trusted

    def use_trusted(self, trusted: TrustedSubnets, now: float) -> None:
        """Replace the trusted subnets, immediately ending unencrypted traffic outside them."""
        self._handshakes.trusted = trusted
        if self._data_path.receiver.fast_paths is not None:
            self._data_path.receiver.fast_paths.schedule_check(now)
        for state in self._states.values():
            current = state.current
            if current is not None and current.is_clear != (current.remote in trusted):
                self._tasks.set((Task.REKEY, state.peer), now)
            handshakes = state.pending, state.unconfirmed
            state.outdated_indexes = tuple(each.our_index for each in handshakes if each)
            self._trusted_path.reset_backoff(state, now)
            for session in state.sessions:
                if session.clear_with is not None and session.clear_with not in trusted:
                    session.clear_with = None
                    self._data_path.sessions.epoch.advance()
                    if session is state.unconfirmed:
                        # The peer is about to send unencrypted frames on it, which we would drop.
                        self._data_path.remove_session(session)
                        state.unconfirmed = None
                        self._tasks.set((Task.HANDSHAKE, state.peer), now)

    def __iter__(self) -> Iterator[PeerState]:
        return iter(self._states.values())

    def get_state(self, peer: PeerName) -> PeerState | None:
        return self._states.get(peer)

    @property
    def on_demand(self) -> bool:
        """True if unlinked peers get a session only when there is traffic for them."""
        return self._peer_table.on_demand

    # Inputs from the engine.

    def peer_reachable(
        self,
        peer: PeerName,
        static: bytes,
        life: int,
        *,
        direct: Iterable[Endpoint],
        relay: bool,
        lead: bool,
        now: float,
        link_rtt_s: float = 0.0,
    ) -> None:
        """Record that ``peer`` is linked or, with ``relay``, reachable via other peers.

        ``direct`` lists its addresses, best first. With ``lead`` we initiate the handshake
        immediately; otherwise the peer gets time to do so. ``link_rtt_s`` is the RTT that the
        handshake of its new link, or of the first link on its route, suggests.
        """
        state = self._states.get(peer)
        if state is not None and state.life != life:
            self._teardown.drop(state, "the peer has restarted")
            state = None
            if relay and self.on_demand and peer not in self._data_path.forwarder.pending:
                return
        is_new = state is None
        if state is None:
            state = self._peer_table.add(KnownPeer(peer, static, life, ()))
        state.link_rtt_s = link_rtt_s or state.link_rtt_s
        self._establisher.update_path(state, direct, relay=relay, lead=lead, is_new=is_new, now=now)
        self._trusted_path.schedule(state, now)

    def peer_unreachable(self, peer: PeerName, *, gone: bool, reason: str, now: float) -> None:
        """Close the session of a peer without a route, after a grace period unless ``gone``."""
        state = self._states.get(peer)
        if state is None:
            return
        if gone or state.current is None:
            self._teardown.drop(state, reason)
        else:
            self._teardown.drop_later(state, state.current, reason, now)

    def set_direct(self, peer: PeerName, direct: Iterable[Endpoint], now: float) -> None:
        """Replace the candidate UDP addresses for handshakes with ``peer``, given best first."""
        if (state := self._states.get(peer)) is not None:
            self._establisher.set_direct(state, direct, now)
            self._trusted_path.schedule(state, now)

    def next_hop_ready(self, peer: PeerName, now: float) -> None:
        """Cut short the handshake backoff of a peer for which a relay or tunnel now works."""
        state, key = self._states.get(peer), (Task.HANDSHAKE, peer)
        if state is not None and state.current is None and self._tasks.is_set(key):
            state.attempts = state.path_index = 0
            self._tasks.set(key, now)

    def upgrade(self, peer: PeerName, remote: Endpoint, now: float) -> None:
        """Replace a relayed session with a direct one to ``remote``, which has just responded."""
        if (state := self._states.get(peer)) is not None:
            self._establisher.upgrade(state, remote, now)

    def check_liveness(self, peer: PeerName, now: float) -> None:
        """Probe ``peer``, unless a datagram from it has just arrived."""
        if (state := self._states.get(peer)) is not None:
            self._prober.check_liveness(state, now)

    def path_changed(self, now: float) -> None:
        """Probe all peers after a local network change, which also shows them our new address."""
        for state in self._states.values():
            if state.current is None:
                # On-demand peers need no session unless a handshake is already scheduled.
                is_scheduled = self._tasks.is_set((Task.HANDSHAKE, state.peer))
                if is_scheduled or not self._peer_table.is_on_demand(state):
                    state.attempts = 0
                    self._tasks.set((Task.HANDSHAKE, state.peer), now)
                continue
            self._prober.probe(state, state.current, now)
            if state.path == "relay":
                self._tasks.set((Task.TRY_DIRECT, state.peer), now)

    def establish_wanted(self, now: float) -> None:
        """Start handshakes with the peers for which the data path has pending traffic."""
        sessions = self._data_path.sessions
        requested, sessions.requested = sessions.requested, {}
        for peer in requested:
            if self._establisher.ensure_session(peer, now) is None:
                self._data_path.forwarder.flood_pending(peer, now)

    def ping(self, peer: PeerName, now: float, *, passive: bool = False) -> int | None:
        """Ping ``peer`` over UDP for a user; return the probe id, or None without a session."""
        if self.on_demand:
            state = self._establisher.ensure_session(peer, now)
            return self._prober.ping(state, now, passive=passive) if state is not None else None
        state = self._states.get(peer)
        if state is None or state.current is None:
            return None
        return self._prober.ping(state, now, passive=passive)

    # Inputs from the data path.

    def receive_datagram(self, datagram: bytes, source: Remote, now: float) -> DropReason | None:
        """Process a handshake datagram; return the reason if it is dropped."""
        return self._handshakes.receive(datagram, source, now)

    def drain_data_path(self, now: float) -> None:
        """Process the data path's signals: confirmed sessions, probes, acks and roaming."""
        receiver, states = self._data_path.receiver, self._states
        for session in receiver.confirmed:
            state = states.get(session.peer)
            if state is not None and state.unconfirmed is session:
                state.unconfirmed = None
                self._activate(state, session, now)
                self._prober.mark_bidirectional(state)
        receiver.confirmed.clear()
        for session, probe_id, waited_s in receiver.probe_acks:
            if (state := states.get(session.peer)) is not None:
                self._prober.receive_ack(state, probe_id, waited_s, now)
                if state.current is session:
                    self._prober.mark_bidirectional(state)
                if state.current is session and not session.is_unanswered:
                    # Otherwise an idle node would wake once more, only to find nothing to do.
                    self._detector.answered(state)
        receiver.probe_acks.clear()
        for session in receiver.probed:
            state = states.get(session.peer)
            if state is not None and state.current is not None:
                self._detector.probed(state, now)
        receiver.probed.clear()
        for session in receiver.roamed:
            if (state := states.get(session.peer)) is not None:
                self._handle_roam(state, session, now)
        receiver.roamed.clear()
        self.signals.roamed += [session.peer for session in receiver.unlinked]
        receiver.unlinked.clear()
        for session in receiver.revived:
            if (state := states.get(session.peer)) is not None:
                self._establisher.reinitiate(state, session.remote, now)
        receiver.revived.clear()

    def _activate(self, state: PeerState, session: Session, now: float) -> None:
        replaced = state.current
        # Only a completed handshake shows that the route leads to the peer, so pin no earlier.
        is_diverted = session.clear_with is not None and not self.trusted.pin(session.clear_with)
        if is_diverted:
            session.clear_with = None
        self._establisher.activate(state, session, now)
        may_be_clear = not session.is_clear and session.remote in self.trusted
        is_outdated = session.our_index in state.outdated_indexes and may_be_clear
        if is_diverted or is_outdated:  # Only another handshake changes the agreement.
            self._tasks.set((Task.REKEY, state.peer), now)
        self._trusted_path.handle_activation(state, replaced, now)

    def _handle_roam(self, state: PeerState, session: Session, now: float) -> None:
        """Move all of a peer's direct sessions to the new address observed on ``session``.

        After simultaneous handshakes, the two ends may be sending on different sessions.
        """
        for other in state.sessions:
            if isinstance(other.remote, Endpoint):
                other.remote = session.remote
        if state.current is None and isinstance(session.remote, Endpoint):
            state.last_seen_address = session.remote
        if session.clear_with is not None:
            # Its unencrypted frames are dropped until they are renegotiated for the new address.
            self._tasks.set((Task.REKEY, state.peer), max(now, state.roamed_at + ROAM_INTERVAL_S))
        if now - state.roamed_at >= ROAM_INTERVAL_S:
            state.roamed_at = now
            self.signals.roamed.append(state.peer)
            self.signals.path_changed.append(state.peer)
            self._events.append(SessionMoved(state.peer, session.remote))

    # The `HandshakeListener` interface.

    def may_initiate(self, peer: PeerName) -> bool:
        return self._peer_table.may_initiate(peer)

    def find_initiator(self, static: bytes, now: float) -> PeerState | None:
        return self._peer_table.find_by_static(static, now)

    def initiation_accepted(self, state: PeerState) -> None:
        self._teardown.schedule_expiry(state)

    def initiation_stale(self, state: PeerState, remote: Remote, now: float) -> None:
        # Otherwise this duplicates an INITIATION that we responded to.
        if state.unconfirmed is None:
            self._establisher.reinitiate(state, remote, now)

    def handshake_completed(self, state: PeerState, session: Session, now: float) -> None:
        if not self._trusted_path.discard_if_refused(state, session, now):
            self._activate(state, session, now)

    def handshake_failed(self, state: PeerState, now: float) -> None:
        self._tasks.set((Task.HANDSHAKE, state.peer), now)

    # Timers and output.

    def handle_timer(self, now: float) -> None:
        if (due_at := self._tasks.next_deadline()) is not None:
            self.local_health.record_lag(now - due_at, now)
        if self._data_path.sessions.requested:
            self.establish_wanted(now)
        handshakes = 0
        # Bound the loop: a task that is immediately due again runs after the next frames.
        for _ in range(len(self._tasks)):
            if (
                handshakes == MAX_INITIATIONS_PER_TICK
                or (due := self._tasks.pop_first_due(now)) is None
            ):
                break
            task, peer = due
            handshakes += task in _HANDSHAKE_TASKS
            if (state := self._states.get(peer)) is not None:
                self._dispatch(task, state, now)
        self._teardown.detect_failures(now)

    def timer_output_sent(self, now: float) -> None:
        self._prober.mark_sent(now)

    def _dispatch(self, task: Task, state: PeerState, now: float) -> None:
        if task is Task.HANDSHAKE:
            self._establisher.initiate(state, now)
        elif task is Task.TRY_DIRECT:
            self._establisher.try_direct(state, now)
        elif task is Task.TRY_TRUSTED:
            self._trusted_path.attempt(state, now)
        elif task is Task.REKEY:
            self._rekeyer.rekey(state, now)
        elif task is Task.PROBE:
            self._rekeyer.rekey_early_if_needed(state, now)
            self._path_selector.poll(state, now)
            self._prober.poll(state, now)
        elif task is Task.EXPIRE:
            self._teardown.expire(state, now)
        elif task is Task.CLEANUP:
            self._peer_table.forget_if_unused(state)
        else:
            self._teardown.end_grace(state, now)

    def next_deadline(self) -> float | None:
        return earliest(self._tasks.next_deadline(), self._detector.next_deadline())

    def datagrams_to_send(self) -> list[Datagram]:
        """Return and clear the handshake datagrams queued for the UDP socket."""
        if self._data_path.transmitter.unanswered:
            self._watch_unanswered()
        datagrams, self._handshakes.datagrams = self._handshakes.datagrams, []
        return datagrams

    def _watch_unanswered(self) -> None:
        for session in self._data_path.transmitter.unanswered:
            state = self._states.get(session.peer)
            if state is not None and state.current is session:
                self._detector.sent(state)
        self._data_path.transmitter.unanswered.clear()

    def relayed_to_send(self) -> list[tuple[bytes, PeerName]]:
        """Return and clear the handshake datagrams queued for relaying over links."""
        relayed, self._handshakes.relayed = self._handshakes.relayed, []
        return relayed

    def next_event(self) -> Event | None:
        return self._events.popleft() if self._events else None
