"""Probes, which measure RTT and loss and serve as keepalives; see also `failure_detector`.

The ends of an idle session can alternate (wire.md section 4.3), because one probe and its ack show
each end that the other is alive, and refresh NAT mappings.

Link costs must not depend on CPU load, or load would cause gossip, and thus more load. Their RTT
samples therefore exclude the time that a probe and its ack wait at either host, and a probe is not
lost while its ack may be waiting. The send time is known only as an interval, from which
`topology.cost` picks the sample. A PONG has no ACK_DELAY, so a link's sample is the lesser of its
last two RTTs, less up to four times this node's peak event-loop lag of the last minutes. Timeouts
and pings use the whole RTT, as applications see it.
"""

from __future__ import annotations

from meshnet.core.datapath.tx import Transmitter
from meshnet.core.local_health import LocalHealth
from meshnet.core.sessions.failure_detector import SILENT_S
from meshnet.core.sessions.peer_state import PeerState, Probe
from meshnet.core.sessions.peer_table import PeerTable, SessionSignals, Task
from meshnet.core.timers import floor_to_second
from meshnet.core.topology.cost import LinkCosts
from meshnet.events import ProbeAnswered, SessionAnswered
from meshnet.ids import PeerName
from meshnet.wire.session import Session

PROBE_INTERVAL_S = 5.0
# A lossy path is sampled more often, so that its loss rate is known sooner.
LOSSY_INTERVAL_S = 1.0
# Well below the 25 s that a NAT mapping lasts at least.
KEEPALIVE_S = 10.0
# The lesser name steps in first: with equal delays, simultaneous probes would stay in lockstep.
KEEPALIVE_FALLBACK_S = 2.0
KEEPALIVE_LATE_FALLBACK_S = 3.0
# A peer that probes frequently defers our keepalives, but this end must measure the path as well.
MAX_PROBE_INTERVAL_S = 30.0
# A session is idle unless it sent more datagrams than this since the last check. Our own probes are
# not counted, and a burst of the peer's probes needs fewer acks.
IDLE_DATAGRAMS = 16
# An unanswered probe counts as lost once we read a datagram from the peer this much later. Time
# alone proves nothing, because either end may not have been scheduled.
PROBE_TIMEOUT_S = 2.0
# An overloaded end keeps sending while the probe or its ack waits in its socket. The peer's backlog
# shows in the RTT, and ours in the overload backoff, so both extend that timeout.
PROBE_TIMEOUT_RTTS = 4.0
# A probe is also lost once a ping that was sent this much later is answered, as in RFC 8985.
_REORDER_WINDOW_S = 0.4
# Bounds the memory used for a peer that never responds.
MAX_PROBES_IN_FLIGHT = 64
# User pings queued per peer while there is no session. The oldest is dropped first.
MAX_WAITING_PINGS = 16
# Pings that follow each other this closely stay out of the loss window. Their losses expire
# together, after all their acks, and would look like an outage.
_BURST_GAP_S = 0.05
# A passive ping counts as a keepalive once the peer has been silent for this long.
_PING_SILENCE_S = 1.0
# Weight of the newest sample in the smoothed RTT.
_RTT_GAIN = 0.25


def has_traffic(state: PeerState, session: Session) -> bool:
    """Return True if the session sent more than keepalives since the previous call."""
    before, state.checked_counter = state.checked_counter, session.send_counter
    return session.send_counter - before > IDLE_DATAGRAMS


def compute_keepalive_time(state: PeerState, session: Session, *, lesser: bool) -> float:
    """Return the time of an idle session's next keepalive; ``lesser`` if our name is lesser."""
    # A datagram that closely follows our own probe is only its ack.
    if session.last_received_at - state.probed_at >= KEEPALIVE_FALLBACK_S:
        latest_at = state.probed_at + MAX_PROBE_INTERVAL_S
        return floor_to_second(min(session.last_received_at + KEEPALIVE_S, latest_at))
    fallback_s = KEEPALIVE_FALLBACK_S if lesser else KEEPALIVE_LATE_FALLBACK_S
    return floor_to_second(state.probed_at + KEEPALIVE_S + fallback_s)


class Prober:
    """Sends probes to all peers, and updates RTT and loss from their acks."""

    def __init__(
        self,
        our_name: PeerName,
        transmitter: Transmitter,
        link_costs: LinkCosts,
        local_health: LocalHealth,
        peer_table: PeerTable,
        signals: SessionSignals,
    ) -> None:
        self._our_name = our_name
        self._transmitter = transmitter
        self._link_costs = link_costs
        self._local_health = local_health
        self._tasks = peer_table.tasks
        self._signals = signals
        self._next_id = 1
        self._unsent_samples: dict[PeerState, int] = {}
        """The ids of the periodic probes that the driver has yet to send."""

    def probe(
        self,
        state: PeerState,
        session: Session,
        now: float,
        *,
        for_user: bool = False,
        is_sample: bool = False,
        passive: bool = False,
        probe_id: int | None = None,
    ) -> int:
        """Send a UDP probe on ``session`` to measure RTT and loss, and return the probe id."""
        if probe_id is None:
            probe_id = self._allocate_id()
        if len(state.probes) >= MAX_PROBES_IN_FLIGHT:
            del state.probes[next(iter(state.probes))]
        is_in_burst = for_user and now - state.probed_at < _BURST_GAP_S
        state.probes[probe_id] = Probe(now, for_user, is_sample, is_in_burst)
        if is_sample:
            self._unsent_samples[state] = probe_id
        state.probed_at = now
        state.checked_counter += 1  # Probes do not count as traffic.
        # Passive pings must not subject an idle session to the short timeout, nor a busy one to the
        # long one. They therefore start failure detection only as keepalives, after a silence.
        is_keepalive = passive and now - session.last_received_at >= _PING_SILENCE_S
        if is_keepalive and not session.is_unanswered:
            state.kept_alive_at = now
        expects_response = is_keepalive or not passive
        self._transmitter.send_probe(session, probe_id, now, expects_response=expects_response)
        return probe_id

    def mark_sent(self, now: float) -> None:
        """Record that all periodic probes have left this host by ``now``."""
        for state, probe_id in self._unsent_samples.items():
            if (probe := state.probes.get(probe_id)) is not None:
                state.probes[probe_id] = probe.replaced(max_send_delay_s=now - probe.sent_at)
        self._unsent_samples.clear()

    def _allocate_id(self) -> int:
        probe_id, self._next_id = self._next_id, self._next_id + 1
        return probe_id

    def ping(self, state: PeerState, now: float, *, passive: bool = False) -> int:
        """Send a user's ping, or queue it until there is a session; return the probe id."""
        if state.current is not None:
            return self.probe(state, state.current, now, for_user=True, passive=passive)
        probe_id = self._allocate_id()
        del state.waiting_pings[: -MAX_WAITING_PINGS + 1]
        state.waiting_pings.append(probe_id)
        return probe_id

    def send_waiting_pings(self, state: PeerState, session: Session, now: float) -> None:
        for probe_id in state.waiting_pings:
            self.probe(state, session, now, for_user=True, probe_id=probe_id)
        state.waiting_pings.clear()

    def check_liveness(self, state: PeerState, now: float) -> None:
        """Probe a peer that is reported as possibly down, unless it has just sent a datagram."""
        session = state.current
        if session is None or now - session.last_received_at <= SILENT_S:
            return
        # This is not a keepalive, so the failure detector must use its shorter timeout.
        state.kept_alive_at = float("-inf")
        self.probe(state, session, now)

    def start(self, state: PeerState, session: Session, now: float) -> None:
        """Start probing a session that has just become the current one."""
        # The responder may use the new keys only after receiving a datagram sealed with them.
        self.probe(state, session, now)
        if not self._tasks.is_set((Task.PROBE, state.peer)):  # Already set after a rekey.
            self._tasks.set((Task.PROBE, state.peer), floor_to_second(now + PROBE_INTERVAL_S))

    def poll(self, state: PeerState, now: float) -> None:
        """Run a peer's periodic check: expire lost probes, and send a probe if one is due."""
        if state.current is None:
            self._expire_probes(state, now, PROBE_TIMEOUT_S)
        else:
            timeout_s = max(PROBE_TIMEOUT_S, PROBE_TIMEOUT_RTTS * state.expected_rtt_s)
            timeout_s += self._local_health.get_overload_backoff_s(now)
            self._expire_probes(state, state.current.last_received_at, timeout_s)
            next_at = self._probe_if_due(state, state.current, now)
            self._tasks.set((Task.PROBE, state.peer), next_at)

    def _expire_probes(self, state: PeerState, at: float, min_age_s: float) -> None:
        """Record the probes that were sent more than ``min_age_s`` before ``at`` as lost."""
        probes = state.probes.items()
        for probe_id in [i for i, probe in probes if at - probe.sent_at > min_age_s]:
            self._record_result(state, state.probes.pop(probe_id), None)

    def _probe_if_due(self, state: PeerState, session: Session, now: float) -> float:
        """Send a periodic probe or keepalive if one is due; return the time of the next check."""
        lesser = self._our_name < state.peer
        is_active = has_traffic(state, session) or not self._link_costs.is_stable(state.peer)
        if is_active or state.is_lossy:
            self.probe(state, session, now, is_sample=True)
            interval_s = LOSSY_INTERVAL_S if state.is_lossy else PROBE_INTERVAL_S
            return floor_to_second(now + interval_s)
        if now >= compute_keepalive_time(state, session, lesser=lesser):
            state.kept_alive_at = now
            self.probe(state, session, now, is_sample=True)
        return compute_keepalive_time(state, session, lesser=lesser)

    def receive_ack(self, state: PeerState, probe_id: int, waited_s: float, now: float) -> None:
        """Process a probe's ack; ``waited_s`` is how long the two waited in receive queues."""
        probe = state.probes.pop(probe_id, None)
        if probe is None:
            return
        rtt_s = now - probe.sent_at
        smoothed_s = rtt_s if state.rtt_s is None else state.rtt_s
        state.rtt_s = smoothed_s + _RTT_GAIN * (rtt_s - smoothed_s)
        if state.current is not None:
            state.current.rtt_s = state.rtt_s
        if probe.for_user:
            # Left to the next poll, the losses of steady pings would expire together, and look like
            # an outage.
            self._expire_probes(state, probe.sent_at, _REORDER_WINDOW_S)
        # This process may have been preempted before or after the probe left.
        max_s = rtt_s - waited_s
        min_s = max_s - probe.max_send_delay_s
        sample_s = self._link_costs.choose_sample_s(state.peer, min_s, max_s)
        self._record_result(state, probe, sample_s)
        if probe.for_user:
            self._signals.events.append(ProbeAnswered(state.peer, probe_id, rtt_s))

    def mark_bidirectional(self, state: PeerState) -> None:
        """Record that the peer also sends on the current session, and emit an event for that."""
        if not state.is_answered:
            state.is_answered = True
            self._signals.events.append(SessionAnswered(state.peer))

    def _record_result(self, state: PeerState, probe: Probe, rtt_s: float | None) -> None:
        """Record the outcome of a UDP probe to a peer; ``rtt_s`` is None if it was lost."""
        if not probe.is_in_burst and probe.sent_at >= state.path_since:
            state.record_probe(answered=rtt_s is not None)
        if probe.is_sample and state.path == "direct":
            self._signals.measured.append((state.peer, rtt_s))
