"""Shares liveness and RTT information between a peer's UDP session and its TCP link."""

from __future__ import annotations

import math

from meshnet.core.links.manager import LINK_LOSSY_S, LINK_ROAMED_S, LINK_SUSPECT_S, LinkManager
from meshnet.core.links.tunnels import Tunnels
from meshnet.core.local_health import SUSPEND_THRESHOLD_S
from meshnet.core.sessions.manager import SessionManager
from meshnet.core.timers import earliest
from meshnet.core.topology.cost import LinkCosts
from meshnet.ids import PeerName

# If a timer fires this late, input may have been lost and the mesh may have changed meanwhile.
LONG_STALL_S = 1.0
# Stalls that recur within this time indicate overload, which rechecking all paths would worsen.
RECURRING_STALL_S = 30.0


class LivenessCoordinator:
    """Cross-checks the liveness of links and sessions, and updates link costs from both."""

    def __init__(
        self, links: LinkManager, tunnels: Tunnels, sessions: SessionManager, link_costs: LinkCosts
    ) -> None:
        self._links = links
        self._tunnels = tunnels
        self._sessions = sessions
        self._signals = sessions.signals
        self._link_costs = link_costs
        self._stalled_at = -math.inf

    def process_signals(self, now: float) -> bool:
        """Process session liveness and RTT signals; return True to announce a new link cost."""
        changed = self._handle_unresponsive(now) | self._handle_udp_recovery()
        roamed, self._signals.roamed = self._signals.roamed, []
        for peer in roamed:
            # The peer has roamed, so its link may have been lost with its old address.
            self._suspect_link(peer, now)
        if not self._signals.measured:
            return changed
        samples, self._signals.measured = self._signals.measured, []
        linked = (sample for sample in samples if sample[0] in self._links.by_peer)
        return self._link_costs.add_samples(linked, now) or changed

    def _handle_unresponsive(self, now: float) -> bool:
        """Check the links of peers that are unresponsive over UDP, and close dead ones.

        A host that loses power sends no RST, and TCP would take 15 minutes to time out. Return True
        if UDP has newly failed to a peer that is still linked.
        """
        suspected, self._signals.suspected = self._signals.suspected, []
        timed_out, self._signals.timed_out = self._signals.timed_out, []
        for peer in suspected:
            # The timeout of a dead peer's session closes its link without this wait.
            state = self._sessions.get_state(peer)
            has_loss = state is not None and bool(state.loss)
            self._links.suspect(peer, now, wait_s=LINK_LOSSY_S if has_loss else LINK_SUSPECT_S)
        for peer in timed_out:
            self._links.close_if_unresponsive(peer, now)
            if (tunnel := self._tunnels.by_peer.get(peer)) is not None:
                self._links.check_liveness(tunnel.link, now, LINK_LOSSY_S)
        udp_blocked, self._signals.udp_blocked = self._signals.udp_blocked, []
        marked = [peer for peer in (*timed_out, *udp_blocked) if self._mark_without_udp(peer)]
        if marked and timed_out and len(self._link_costs.without_udp) > 1:
            self._check_all_sessions(now)
        return bool(marked)

    def _check_all_sessions(self, now: float) -> None:
        """Probe all neighbours, as UDP may be blocked for this whole host.

        Otherwise the routes would try each neighbour as a relay in turn, for a second each.
        """
        if not self._sessions.local_health.get_overload_backoff_s(now):
            for peer in sorted(filter(self._is_direct, self._links.by_peer)):
                self._sessions.check_liveness(peer, now)

    def _handle_udp_recovery(self) -> bool:
        """Clear the no-UDP mark of peers whose direct path recovered; return True if any did."""
        without = self._link_costs.without_udp
        recovered = [peer for peer in without if self._is_direct(peer)]
        without.difference_update(recovered)
        return bool(recovered)

    def _mark_without_udp(self, peer: PeerName) -> bool:
        """Mark a linked peer as having no direct UDP path; return True if it was not marked yet."""
        without = self._link_costs.without_udp
        if peer in without or peer not in self._links.by_peer or self._is_direct(peer):
            return False
        without.add(peer)
        return True

    def path_changed(self, now: float) -> None:
        """Probe all sessions and links after a local network change, showing our new address."""
        self._sessions.path_changed(now)
        for peer in sorted(self._links.by_peer):
            self._suspect_link(peer, now)

    def record_link_lag(self, now: float) -> None:
        """Record how late the links' timers are. A node that is joining has few other timers."""
        if (due_at := self._links.next_deadline()) is not None:
            self._sessions.local_health.record_lag(now - due_at, now)

    def was_suspended(self, now: float) -> bool:
        """Return True if timers are so overdue that the host or process was suspended."""
        due_at = earliest(self._links.next_deadline(), self._sessions.next_deadline())
        if due_at is None or now - due_at <= LONG_STALL_S:
            return False
        previous_at, self._stalled_at = self._stalled_at, now
        return now - previous_at > RECURRING_STALL_S or now - due_at >= SUSPEND_THRESHOLD_S

    def link_up(self, peer: PeerName) -> None:
        """Keep relaying or tunnelling to a newly linked peer until its direct path works."""
        state = self._sessions.get_state(peer)
        path = state.path if state is not None else ""
        if path == "relay" or (not path and self._tunnels.was_needed(peer)):
            self._link_costs.without_udp.add(peer)

    def link_keepalive_due(self, peer: PeerName, now: float) -> bool:
        """Ping the link of a peer without a direct session; return True if its cost changed."""
        if self._is_direct(peer):
            return False
        self._links.ping(peer, now)
        backoff_s = self._sessions.local_health.get_overload_backoff_s(now)
        is_overdue = now >= self._links.by_peer[peer].established_at + backoff_s
        return is_overdue and self._mark_without_udp(peer)

    def link_ponged(self, peer: PeerName, rtt_s: float, now: float) -> bool:
        """Record a link RTT sample; return True if the link's cost must be announced again."""
        if self._is_direct(peer):
            return False
        waited_s = self._sessions.local_health.estimate_max_response_s(now)
        sample = self._link_costs.choose_sample_s(peer, rtt_s - waited_s, rtt_s)
        return self._link_costs.add_samples([(peer, sample)], now)

    def _is_direct(self, peer: PeerName) -> bool:
        state = self._sessions.get_state(peer)
        return state is not None and state.path == "direct"

    def _suspect_link(self, peer: PeerName, now: float) -> None:
        """Check a peer's TCP link after a path change, allowing two extra RTTs for the response."""
        state = self._sessions.get_state(peer)
        rtt_s = state.rtt_s if state is not None and state.rtt_s is not None else 0.0
        self._links.suspect(peer, now, wait_s=LINK_ROAMED_S + 2 * rtt_s)
