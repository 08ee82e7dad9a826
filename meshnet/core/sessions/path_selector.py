"""Leaves a lossy direct path for a better relay (wire.md section 4.3); see `path_quality`."""

from __future__ import annotations

from meshnet.core.datapath.datapath import DataPath
from meshnet.core.sessions.establishment import PATH_CHECK_S
from meshnet.core.sessions.path_quality import (
    BETTER_RELAY_S,
    MAX_HOLD_DOWN_S,
    MIN_LOSSY_S,
    HoldDown,
)
from meshnet.core.sessions.peer_state import PeerState
from meshnet.core.sessions.peer_table import KnownPeers, PeerTable, Task
from meshnet.core.sessions.teardown import ROUTE_PROPAGATION_S, SessionTeardown
from meshnet.core.topology.cost import COST_UNIT_S, HOP_COST, NO_UDP_COST
from meshnet.errors import DropReason
from meshnet.ids import Endpoint, PeerName

# A relay may cost two hops with this multiple of the direct RTT, which leaves no room for a lossy
# hop. Comparing announced costs alone is too noisy for that distinction.
_MAX_DETOUR_RTTS = 3.0
# Hysteresis: one step of a relay's link cost does not end a hold-down.
_RETURN_COST_FACTOR = 1.5


class PathSelector:
    """Samples the inbound loss of direct paths, and starts and ends their hold-downs."""

    def __init__(
        self,
        data_path: DataPath,
        known_peers: KnownPeers,
        peer_table: PeerTable,
        teardown: SessionTeardown,
    ) -> None:
        self._data_path = data_path
        self._get_link_cost = known_peers.get_link_cost
        self._tasks = peer_table.tasks
        self._teardown = teardown
        self._overflows, self._overflowed_at = 0, float("-inf")

    def poll(self, state: PeerState, now: float) -> None:
        """Run a peer's periodic check of its direct path."""
        self._sample_loss(state, now)
        if (held := state.hold_down) is not None:
            is_worse = self._find_relay_cost(state.peer) > _RETURN_COST_FACTOR * held.cost
            if is_worse or now >= held.since + MAX_HOLD_DOWN_S:
                state.hold_down = None
            return
        if not state.inbound.sustained_loss:
            state.relay_better_since = None
            return
        # Link costs include loss, so no relay is better if the loss affects all links of a host.
        our_name = self._data_path.our_name
        cost = self._get_link_cost(our_name, state.peer)
        detour_cost = round(_MAX_DETOUR_RTTS * state.expected_rtt_s / COST_UNIT_S)
        max_cost = min(cost, 2 * HOP_COST + detour_cost)
        if cost >= NO_UDP_COST or self._find_relay_cost(state.peer) > max_cost:
            state.relay_better_since = None
        elif state.relay_better_since is None:
            state.relay_better_since = now
        elif now - state.relay_better_since >= BETTER_RELAY_S * (1 if our_name < state.peer else 2):
            state.hold_down, state.relay_better_since = HoldDown(now, max_cost), None
            self._teardown.close_direct(state, now)
            # The peer keeps a direct session on which it has just received.
            self._tasks.set((Task.HANDSHAKE, state.peer), now + PATH_CHECK_S + ROUTE_PROPAGATION_S)

    def _sample_loss(self, state: PeerState, now: float) -> None:
        sent = lost = 0
        for session in state.sessions:
            if isinstance(session.remote, Endpoint):
                for passed, missing in (
                    session.window.count_gaps(),
                    session.clear_window.count_gaps(),
                ):
                    sent, lost = sent + passed, lost + missing
        overflows = self._data_path.counters.drops[DropReason.RECEIVE_BUFFER_FULL]
        if overflows != self._overflows:
            self._overflows, self._overflowed_at = overflows, now
        # Datagrams that our own socket drops say nothing about the path.
        if state.path != "direct" or now - self._overflowed_at < MIN_LOSSY_S:
            state.inbound.reset(now)
        else:
            state.inbound.add(sent, lost, now)

    def _find_relay_cost(self, peer: PeerName) -> int:
        """Return the cost of the best route to ``peer`` through one neighbour."""
        sessions, our_name = self._data_path.sessions, self._data_path.our_name
        costs = (
            self._get_link_cost(our_name, relay) + self._get_link_cost(relay, peer)
            for relay in sessions.neighbours
            if relay != peer
        )
        return min(costs, default=NO_UDP_COST)
