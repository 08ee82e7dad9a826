"""Detects that most of a large mesh has started together with this node, and paces the work.

In such a *cold start*, every update of every peer reaches all others. Few neighbour caches can be
stale, so the broadcast of a host's first addresses can wait (wire.md section 6.6).

A host whose event loop has lagged by 0.25 s or more also relays gossip only every 1 to 4 s, extends
its join burst to at most 240 s and its timeouts with it, and gives each liveness check at least 2
to 8 s. It prunes no links, spreads its ring links over at most `MAX_LINKING_S`, and publishes them
in one record. The overload backoff is too late for that: it rises only on the few peers with the
most work, for which all others wait.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from meshnet.core.discovery.join_burst import MAX_BURST_S, MIN_BURST_PEERS
from meshnet.ids import PeerName

MIN_UNSETTLED_SHARE = 0.5
# Peers behind NATs also have few links, but those do not change.
MIN_RELINKED = 3
# A malicious peer can fake the evidence, so a process has at most one cold start, up to this long.
# It is long enough for the lag to decay first, because all hosts would speed up at once at its end.
COLD_START_S = 1800.0
# The links count as settled this long after the last observed change.
SETTLED_AFTER_S = 30.0
# The pace is the worst recent response time, at most 4 s. A healthy node stays below this.
MIN_PACE_S = 1.0
LINKING_PACES_PER_PEER = 0.3
MAX_LINKING_S = 120.0


class ColdStart:
    """Counts the peers that have few or changing links soon after this node has joined."""

    def __init__(
        self,
        ring_links: int,
        estimate_max_response_s: Callable[[float], float],
        is_partial_mesh: Callable[[], bool],
    ) -> None:
        self._ring_links = ring_links
        self._is_partial_mesh = is_partial_mesh
        self._estimate_max_response_s = estimate_max_response_s
        self._unsettled: set[PeerName] = set()
        self._relinked: set[PeerName] = set()
        self._settled_count = 0
        self._observed_until = math.inf
        self._ends_at = self._suspected_until = -math.inf

    def suspect(self, now: float) -> None:
        """Start pacing after the first referral, as the evidence may take long to arrive."""
        if now < self._observed_until:
            self._suspected_until = now + MAX_BURST_S

    def observe(
        self, peer: PeerName, links: int, peer_count: int, now: float, *, is_change: bool
    ) -> None:
        """Record that one of ``peer_count`` known peers announces new links, or its first ones."""
        self._observed_until = min(self._observed_until, now + MAX_BURST_S)
        if now >= self._observed_until:
            return
        if is_change:
            self._relinked.add(peer)
        if is_change or 0 < links < self._ring_links // 2:
            self._unsettled.add(peer)
        elif links:
            self._settled_count += 1
        if self._settled_count > max(MIN_BURST_PEERS, len(self._unsettled)):
            self._suspected_until = -math.inf
        needed = max(MIN_BURST_PEERS, MIN_UNSETTLED_SHARE * peer_count)
        if len(self._unsettled) >= needed and len(self._relinked) >= MIN_RELINKED:
            self._ends_at = now + COLD_START_S

    def forget(self, peer: PeerName) -> None:
        """Stop counting a peer that has been removed."""
        self._unsettled.discard(peer)
        self._relinked.discard(peer)

    def is_unsettled(self, now: float) -> bool:
        """Return True during a cold start, while links change or the hosts lack CPU time."""
        if now >= self._ends_at:
            return False
        observed_at = self._ends_at - COLD_START_S
        return now < observed_at + SETTLED_AFTER_S or self.get_pace_s(now) > 0

    def end_if_settled(self, now: float) -> None:
        """End the cold start once it is over, so that a later stall does not resume the pacing."""
        if not self.is_unsettled(now):
            self._ends_at = -math.inf

    def get_pace_s(self, now: float) -> float:
        """Return the interval between batches of gossip; 0 unless the hosts lack CPU time."""
        if now >= max(self._ends_at, self._suspected_until) or not self._is_partial_mesh():
            return 0.0
        pace_s = self._estimate_max_response_s(now)
        return pace_s if pace_s >= MIN_PACE_S else 0.0

    def estimate_linking_s(self, peer_count: int, now: float) -> float:
        """Return the time over which the peers should spread their new links."""
        return min(LINKING_PACES_PER_PEER * peer_count * self.get_pace_s(now), MAX_LINKING_S)
