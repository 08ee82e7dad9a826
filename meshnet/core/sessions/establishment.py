"""Session establishment and rekeying: when to initiate a handshake, and over which path.

wire.md sections 4 and 4.1 have the rules. The link's dialler goes first because it knows a working
address.
"""

from __future__ import annotations

from collections.abc import Iterable

from meshnet._util.backoff import compute_backoff_s
from meshnet.core.datapath.datapath import DataPath
from meshnet.core.sessions.handshakes import Handshakes
from meshnet.core.sessions.path_quality import TEST_HANDSHAKES, TEST_INTERVAL_S
from meshnet.core.sessions.peer_state import ANSWERED, PeerState
from meshnet.core.sessions.peer_table import PeerTable, SessionSignals, Task
from meshnet.core.sessions.prober import Prober
from meshnet.core.sessions.teardown import ROUTE_PROPAGATION_S, SessionTeardown
from meshnet.events import Event, SessionEstablished, SessionRenewed
from meshnet.ids import Endpoint, PeerName, Remote
from meshnet.ports import Rng
from meshnet.wire.key_lifetime import KeyLifetime
from meshnet.wire.session import Session

# How long the peer that accepted the link waits for the dialler's handshake.
HANDSHAKE_FALLBACK_S = 1.5
# Direct handshake attempts to a linked peer before relayed ones are tried too.
DIRECT_ATTEMPTS = 3
# Rekey attempts over the current path before the others are tried. One lost or late response must
# not move the session to another address, which also interrupts its fast path.
CURRENT_PATH_ATTEMPTS = 3
# After a link is lost, the direct path has this long to prove that it still works.
PATH_CHECK_S = 0.7
# Backoff between attempts to upgrade a relayed session to a direct one.
MIN_UPGRADE_BACKOFF_S = 1.0
MAX_UPGRADE_BACKOFF_S = 20.0
# TCP is a much worse path than a relay, so the attempts to leave a tunnel are more frequent.
MAX_TUNNEL_UPGRADE_BACKOFF_S = 10.0
# Minimum interval between handshakes triggered by traffic from a peer whose session we abandoned.
# That peer may still be unable to receive from us.
REINITIATE_INTERVAL_S = 1.0
# Handshake attempts for an on-demand session, which take 14 s. New traffic starts another series.
MAX_ON_DEMAND_ATTEMPTS = 6


class Rekeyer:
    """Schedules session rekeys and initiates their handshakes."""

    def __init__(
        self,
        our_name: PeerName,
        key_life: KeyLifetime,
        rng: Rng,
        handshakes: Handshakes,
        peer_table: PeerTable,
        teardown: SessionTeardown,
    ) -> None:
        self._our_name = our_name
        self._key_life = key_life
        self._rng = rng
        self._handshakes = handshakes
        self._peer_table = peer_table
        self._tasks = peer_table.tasks
        self._teardown = teardown

    def schedule(self, state: PeerState, session: Session) -> None:
        """Schedule the rekey of ``session``, which has just become the current one."""
        life = self._key_life
        leads = self._our_name < state.peer
        after_s = life.rekey_after_s if leads else life.fallback_rekey_after_s
        # Jitter, so that sessions established together do not all rekey together.
        jitter_s = life.jitter_s * self._rng(1)[0] / 256
        self._tasks.set((Task.REKEY, state.peer), session.created_at + after_s + jitter_s)

    def rekey_early_if_needed(self, state: PeerState, now: float) -> None:
        """Rekey now if the keys are half spent, or if the peer of an unencrypted session roamed."""
        session = state.current
        if session is None or state.pending is not None:
            return
        has_roamed = session.clear_with is not None and not session.is_clear
        if session.half_spent or has_roamed:
            self._tasks.set((Task.REKEY, state.peer), now)

    def rekey(self, state: PeerState, now: float) -> None:
        """Initiate a rekey over the current path, and over the others if that keeps failing."""
        session = state.current
        if session is None:
            return
        was_used = any(each.was_used for each in state.sessions)
        if self._peer_table.is_on_demand(state) and not was_used:
            self._teardown.close_if_idle(state, session, now)
            return
        self._handshakes.abandon(state)
        retry_at = now + self._handshakes.compute_timeout_s(state, now)
        self._tasks.set((Task.REKEY, state.peer), retry_at)
        paths = tuple(dict.fromkeys((session.remote, *state.candidates)))
        remote = paths[max(0, state.attempts + 1 - CURRENT_PATH_ATTEMPTS) % len(paths)]
        state.attempts += 1
        self._handshakes.start(state, remote, now)


class SessionEstablisher:
    """Initiates handshakes until a peer has a session, preferring a direct path."""

    def __init__(
        self,
        data_path: DataPath,
        handshakes: Handshakes,
        peer_table: PeerTable,
        prober: Prober,
        teardown: SessionTeardown,
        rekeyer: Rekeyer,
        signals: SessionSignals,
    ) -> None:
        self._data_path = data_path
        self._handshakes = handshakes
        self._peer_table = peer_table
        self._tasks = peer_table.tasks
        self._prober = prober
        self._teardown = teardown
        self._rekeyer = rekeyer
        self._signals = signals

    def update_path(
        self,
        state: PeerState,
        direct: Iterable[Endpoint],
        *,
        relay: bool,
        lead: bool,
        is_new: bool,
        now: float,
    ) -> None:
        """Schedule a handshake, if one is needed, after the path to a peer appeared or changed."""
        was_unreachable = self._teardown.cancel_drop(state)
        lost_link = relay and not state.relay
        state.relay = relay
        self.set_direct(state, direct, now)
        needs_session = was_unreachable or self._needs_session(state)
        if lost_link and state.current is not None and state.path == "direct":
            # The direct path may outlive the link, so relay only if this probe goes unanswered.
            state.path_check_at, state.path_index = now, 0
            self._prober.probe(state, state.current, now)
            self._tasks.set((Task.HANDSHAKE, state.peer), now + PATH_CHECK_S)
        elif is_new or lost_link or (state.current is None and needs_session):
            # Try the relayed path first, as it is known to work; upgrade to a direct one later.
            state.attempts = state.path_index = 0
            # After a path failure, do not wait: a peer that only receives may not have noticed.
            wait_s = 0.0 if lead or state.has_lost_path else self._compute_fallback_s(state, now)
            wait_s += ROUTE_PROPAGATION_S if lost_link else 0.0
            self._tasks.set((Task.HANDSHAKE, state.peer), now + wait_s)
        elif not relay and state.path == "relay":
            wait_s = 0.0 if lead else self._compute_fallback_s(state, now)
            self._tasks.set((Task.TRY_DIRECT, state.peer), now + wait_s)

    def _compute_fallback_s(self, state: PeerState, now: float) -> float:
        # The peer's first datagram confirms its session two RTTs after our end of the link is up.
        wait_s = HANDSHAKE_FALLBACK_S + 2 * state.expected_rtt_s
        return max(wait_s, self._handshakes.compute_timeout_s(state, now))

    def _needs_session(self, state: PeerState) -> bool:
        return not state.relay or (state.is_idle and not self._peer_table.on_demand)

    def set_direct(self, state: PeerState, direct: Iterable[Endpoint], now: float) -> None:
        """Replace a peer's candidate UDP addresses for handshakes, given in order of preference."""
        former, state.direct = state.direct, tuple(dict.fromkeys(direct))
        if state.path == "relay" and set(former) != set(state.direct):
            # A new address may allow a direct path. The delay keeps a malicious peer that announces
            # endless addresses from making us try them all.
            key, soon = (Task.TRY_DIRECT, state.peer), now + MIN_UPGRADE_BACKOFF_S
            if soon < (self._tasks.get_deadline(key) or soon):
                self._tasks.set(key, soon)

    def ensure_session(self, peer: PeerName, now: float) -> PeerState | None:
        """Ensure that a session with ``peer`` exists or is started; return None if unreachable."""
        state = self._peer_table.find_by_name(peer, now)
        if state is None:
            return None
        if state.current is None and not self._tasks.is_set((Task.HANDSHAKE, peer)):
            state.attempts = 0
            # If the peer has just initiated, that handshake may complete before we start ours.
            has_initiated = state.unconfirmed is not None
            wait_s = self._handshakes.compute_timeout_s(state, now) if has_initiated else 0.0
            self._tasks.set((Task.HANDSHAKE, peer), now + wait_s)
        state.is_idle = False
        return state

    def reinitiate(self, state: PeerState, remote: Remote, now: float) -> None:
        """Initiate a handshake to ``remote``, where a resumed or roamed peer just sent from."""
        if state.current is None and now - state.reinitiated_at >= REINITIATE_INTERVAL_S:
            state.reinitiated_at = now
            state.attempts = 0
            self._handshakes.abandon(state)
            retry_at = now + self._handshakes.compute_timeout_s(state, now)
            self._tasks.set((Task.HANDSHAKE, state.peer), retry_at)
            self._handshakes.start(state, remote, now)

    def initiate(self, state: PeerState, now: float) -> None:
        """Initiate a handshake over the peer's next candidate path, and schedule the retry."""
        path_check_at, state.path_check_at = state.path_check_at, None
        if path_check_at is not None and state.current is not None:
            if state.current.last_received_at >= path_check_at:
                return  # The direct path still works.
            state.attempts = 0
        self._handshakes.abandon(state)
        if self._peer_table.is_on_demand(state) and state.attempts >= MAX_ON_DEMAND_ATTEMPTS:
            state.is_idle = True
            self._peer_table.forget_if_unused(state)
            return
        retry_at = now + self._handshakes.compute_timeout_s(state, now)
        self._tasks.set((Task.HANDSHAKE, state.peer), retry_at)
        paths = self._list_paths(state)
        if not paths:
            state.reason = "the peer announces no address; waiting for it to start the handshake"
            return
        remote = paths[state.path_index % len(paths)]
        state.path_index += 1
        state.attempts += 1
        self._handshakes.start(state, remote, now)

    def _list_paths(self, state: PeerState) -> tuple[Remote, ...]:
        next_hops, paths = self._data_path.transmitter.next_hops, state.candidates
        if state.relay and state.peer not in next_hops:
            paths = paths[1:]  # Links could relay the handshake, but no datagrams after it.
        if not state.relay and state.peer in self._data_path.sessions.tunnels:
            return (state.peer, *paths)
        if not state.relay and (state.attempts >= DIRECT_ATTEMPTS or state.has_lost_path):
            # The link is up but UDP is blocked. Other peers may be able to relay.
            if state.attempts == DIRECT_ATTEMPTS:
                state.path_index = 0
                self._signals.udp_blocked.append(state.peer)
            if next_hops.get(state.peer, state.peer) != state.peer:
                paths = (state.peer, *paths)
        return paths

    def try_direct(self, state: PeerState, now: float) -> None:
        """Try to upgrade a relayed session with a handshake to one of the peer's addresses.

        Attempts back off from a short delay, as a lost path may soon recover. Every second attempt
        goes to the likeliest address: the last observed one, or else that of a tunnel.
        """
        if state.path != "relay":
            return
        likeliest, max_s = state.last_seen_address, MAX_UPGRADE_BACKOFF_S
        if state.peer in self._data_path.sessions.tunnels:
            max_s = MAX_TUNNEL_UPGRADE_BACKOFF_S
            likeliest = likeliest or next(iter(state.direct), None)
        wait_s = compute_backoff_s(state.path_index + 1, min_s=MIN_UPGRADE_BACKOFF_S, max_s=max_s)
        held = state.hold_down
        self._tasks.set((Task.TRY_DIRECT, state.peer), now + (TEST_INTERVAL_S if held else wait_s))
        if state.pending is not None and not isinstance(state.pending.remote, Endpoint):
            return  # A rekey is in progress.
        if held and state.pending is not None:
            held.successes = 0
        self._handshakes.abandon(state)
        if likeliest is not None and (held or state.path_index % 2 == 0):
            self._handshakes.start(state, likeliest, now)
            state.path_index += 1
        elif state.direct:
            remote = state.direct[state.path_index // 2 % len(state.direct)]
            self._handshakes.start(state, remote, now)
            state.path_index += 1
        else:
            state.reason = "relayed: the peer announces no address"

    def upgrade(self, state: PeerState, remote: Endpoint, now: float) -> None:
        """Initiate a handshake on a direct path that NAT traversal has found."""
        if state.path == "relay" and state.hold_down is None:
            self._handshakes.abandon(state, overdue=False)
            # A blind attempt would void this handshake.
            wait_s = max(MIN_UPGRADE_BACKOFF_S, self._handshakes.compute_timeout_s(state, now))
            self._tasks.set((Task.TRY_DIRECT, state.peer), now + wait_s)
            self._handshakes.start(state, remote, now)

    def activate(self, state: PeerState, session: Session, now: float) -> None:
        """Make a newly established session the current one; previous ones still receive.

        After simultaneous handshakes, each end may prefer a different session. Both ends hold both
        sessions, so frames flow in both directions.
        """
        if isinstance(session.remote, Endpoint):
            if (held := state.get_hold_down(now)) and held.successes + 1 < TEST_HANDSHAKES:
                held.successes += 1
                state.record_handshake(session.remote, ANSWERED)
                self._data_path.remove_session(session)
                return
            state.hold_down, state.former_direct_loss = None, 0.0
        elif state.path == "direct":
            state.former_direct_loss = state.loss_before_outage
        if _is_direct_and_fresh(state, now) and not isinstance(session.remote, Endpoint):
            # Simultaneous handshakes, one of them relayed: keep the direct session.
            self._teardown.retire(state, session)
            self._teardown.schedule_expiry(state)
            return
        replaced, state.current = state.current, session
        session.rtt_s = state.rtt_s or 0.0
        # Datagrams sent on the replaced session since the last check still count as traffic.
        unseen = replaced.send_counter - state.checked_counter if replaced is not None else 0
        state.checked_counter = session.send_counter - unseen
        if replaced is not None:
            self._teardown.retire(state, replaced)
        else:
            state.path_index = 0
            state.is_answered = False
        if replaced is None or replaced.remote != session.remote:
            state.path_outcome_count, state.path_since = 0, now
            self._signals.path_changed.append(state.peer)
        self._teardown.schedule_expiry(state)
        self._data_path.use_session(session)
        state.attempts = 0
        state.is_idle = False
        # If the peer initiated, our own pending handshake may never get a response.
        self._handshakes.abandon(state, overdue=False)
        state.record_handshake(session.remote, ANSWERED)
        state.reason = ""
        self._tasks.cancel((Task.HANDSHAKE, state.peer))
        if state.path == "relay":
            self._tasks.set((Task.TRY_DIRECT, state.peer), now + MIN_UPGRADE_BACKOFF_S)
        self._rekeyer.schedule(state, session)
        if replaced is not None and type(replaced.remote) is type(session.remote):
            event: Event = SessionRenewed(state.peer, session.cipher_name)
        else:
            event = SessionEstablished(state.peer, session.remote, session.cipher_name)
        self._signals.events.append(event)
        self._prober.start(state, session, now)
        self._data_path.forwarder.send_pending(session, now)
        self._prober.send_waiting_pings(state, session, now)


def _is_direct_and_fresh(state: PeerState, now: float) -> bool:
    """Return True if a peer's current session is unrelayed and was just created or received on."""
    session = state.current
    if session is None or not isinstance(session.remote, Endpoint):
        return False
    return now - max(session.created_at, session.last_received_at) < PATH_CHECK_S
