"""Failure detection for sessions: probes a peer that does not respond to our traffic.

Detection is driven by traffic, so a failure is noticed within a second of the first unanswered
packet, and an idle session costs only its keepalives, which count as traffic too. wire.md
section 4.3 has the timeouts.

Random probing as in SWIM would take about 8 s to find a failure among a hundred peers, and would
also probe peers that carry no traffic. Where SWIM uses indirect probes, we ping over the link.

A stalled node has read no datagrams during the stall. So if its timer fires late, it probes again
instead of declaring a failure, as in Lifeguard (arXiv 1707.00788): one overloaded host must not
make the whole mesh look dead. Each late check still sends a probe and reads the socket, so after as
many late checks as a burst has probes, the node decides regardless.
"""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Iterator, Mapping

from meshnet.core.local_health import LocalHealth
from meshnet.core.sessions.peer_state import PeerState
from meshnet.core.timers import STALL_THRESHOLD_S, Timers, earliest
from meshnet.ids import Endpoint, PeerName

# After `SILENT_S` without a response a burst of probes starts, so that the session is lost within a
# second of the first unanswered packet. At 5 % loss each way, one burst in 10^8 loses all eight
# probes. If the RTT jumps from milliseconds to over a second, a live peer is declared lost once;
# the next session measures the new RTT.
SILENT_S = 0.3
PROBE_GAP_S = 0.08
SUSPECT_AT_PROBE = 2
LOST_S = 0.9
# Timeouts scale with the RTT. Until it is measured, assume that it may be long.
SILENT_RTTS = 1.5
LOST_RTTS = 4.0
LOST_UNMEASURED_S = 3.0
# A long timeout gets about as many probes as a short one. Dozens of neighbours that each probed an
# overloaded peer at the full rate would keep it overloaded.
PROBE_GAP_RTTS = 0.25
UNMEASURED_GAP_S = 0.25
# An idle session has no frames to lose, and its RTT may have grown in the 20 s between probes.
LOST_IDLE_S = 2.5
# Long enough for the neighbours of a failed relay to notice it and reroute the session.
LOST_RELAYED_S = 2.5
# A path that loses this share of its probes would lose a whole burst of eight too often.
HIGH_LOSS = 0.15
LOST_LOSSY_S = 2.5
MAX_LATE_CHECKS = 8
# A peer that sends us frames without a response probes us every `SILENT_S`. If two such probes in a
# row are missing, a NAT on our side may have dropped its mapping, which only we can restore. The
# peer cannot notify us over the link, because the NAT has dropped that mapping too.
MISSED_PROBE_S = 0.7


class Verdict(enum.Enum):
    """The action that the failure detector requests for an unresponsive peer."""

    PROBE = "probe"
    SUSPECT = "suspect"
    """The first probe went unanswered: probe again, and also check the link."""
    LOST = "lost"


class FailureDetector:
    """Detects failed sessions by tracking and probing peers that owe a response."""

    def __init__(self, local_health: LocalHealth | None = None) -> None:
        self._local_health = local_health or LocalHealth()
        self._timers: Timers[PeerName] = Timers()
        self._probed: dict[PeerName, tuple[float, int]] = {}
        """For each peer being probed: the start of its silence, and the number of probes sent."""
        self._late_checks: Counter[PeerName] = Counter()
        """For each peer: the checks that ran late since its last response."""
        self._expected: Timers[PeerName] = Timers()
        """Deadlines for the next probe from peers that send more than they receive."""

    def sent(self, state: PeerState) -> None:
        """Start the failure detection timer on the first send since the peer's last datagram."""
        if state.current is not None and not self._timers.is_set(state.peer):
            probe_at = state.current.unanswered_since + _compute_probe_delay_s(state)
            self._timers.set(state.peer, probe_at)
        self._update_watched(state)

    def probed(self, state: PeerState, now: float) -> None:
        """Note a liveness probe from a sending peer, and set a deadline for its next one."""
        self._expected.set(state.peer, now + MISSED_PROBE_S + 3 * (state.rtt_s or 0.0))

    def answered(self, state: PeerState) -> None:
        """Stop the failure detection timer, because the peer responded on the current session."""
        self._timers.cancel(state.peer)
        self._end_burst(state.peer)
        self._update_watched(state)

    def forget(self, peer: PeerName) -> None:
        """Discard the failure detector's state for a peer that has no current session."""
        self._timers.cancel(peer)
        self._end_burst(peer)
        self._expected.cancel(peer)

    def next_deadline(self) -> float | None:
        return earliest(self._timers.next_deadline(), self._expected.next_deadline())

    def poll(
        self, states: Mapping[PeerName, PeerState], now: float
    ) -> Iterator[tuple[PeerState, Verdict]]:
        """Yield each peer that must be probed now or is lost, with its verdict."""
        for peer in self._expected.pop_due(now):
            state = states.get(peer)
            if state is not None and _is_quiet(state, now):
                yield state, Verdict.PROBE
        for peer, due_at in self._timers.pop_due_with_deadlines(now):
            self._local_health.record_lag(now - due_at, now)
            if (state := states.get(peer)) is not None:
                verdict = self._evaluate(state, due_at, now)
                self._update_watched(state)
                if verdict is not None:
                    yield state, verdict

    def _update_watched(self, state: PeerState) -> None:
        if state.current is not None:
            state.current.is_watched = self._timers.is_set(state.peer)

    def _evaluate(self, state: PeerState, due_at: float, now: float) -> Verdict | None:
        session = state.current
        if session is None or not session.is_unanswered:
            self._end_burst(state.peer)
            return None
        if now - due_at > STALL_THRESHOLD_S and self._late_checks[state.peer] < MAX_LATE_CHECKS:
            self._late_checks[state.peer] += 1
            session.unanswered_since = now - _compute_probe_delay_s(state)
        since = session.unanswered_since
        probe_at = since + _compute_probe_delay_s(state)
        if now < probe_at:
            self._end_burst(state.peer)
            self._timers.set(state.peer, probe_at)
            return None
        lost_at = since + max(_compute_timeout_s(state), self._local_health.get_min_timeout_s(now))
        if now >= lost_at:
            self._end_burst(state.peer)
            return Verdict.LOST
        response_s = self._local_health.estimate_response_s(now)
        gap_s = max(_compute_probe_gap_s(state), PROBE_GAP_RTTS * response_s)
        self._timers.set(state.peer, min(now + gap_s, lost_at))
        known_since, probes = self._probed.get(state.peer, (since, 0))
        probes = probes + 1 if known_since == since else 1
        self._probed[state.peer] = since, probes
        # A peer that only receives answers the first probe, so one-way traffic is not suspect.
        return Verdict.SUSPECT if probes == SUSPECT_AT_PROBE else Verdict.PROBE

    def _end_burst(self, peer: PeerName) -> None:
        self._probed.pop(peer, None)
        self._late_checks.pop(peer, None)


def _is_quiet(state: PeerState, now: float) -> bool:
    session = state.current
    return session is not None and now - session.last_received_at >= SILENT_S


def _compute_probe_delay_s(state: PeerState) -> float:
    return max(SILENT_S, SILENT_RTTS * state.expected_rtt_s)


def _compute_probe_gap_s(state: PeerState) -> float:
    min_s = UNMEASURED_GAP_S if state.rtt_s is None else PROBE_GAP_S
    return max(min_s, PROBE_GAP_RTTS * state.expected_rtt_s)


def _compute_timeout_s(state: PeerState) -> float:
    if state.current is not None and not isinstance(state.current.remote, Endpoint):
        min_s = LOST_RELAYED_S
    elif state.current is not None and state.current.unanswered_since == state.kept_alive_at:
        min_s = LOST_IDLE_S
    elif state.rtt_s is None:
        min_s = LOST_UNMEASURED_S
    else:
        min_s = LOST_LOSSY_S if (state.loss or 0.0) >= HIGH_LOSS else LOST_S
    return max(min_s, LOST_RTTS * state.expected_rtt_s)
