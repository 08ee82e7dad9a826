"""Detects that many peers are joining at once, so that links to them can wait for the last one.

A node that has discovered 15 of 80 joining peers cannot tell which links it will want, nor that the
mesh will outgrow ``--degree``. Most links and sessions that it established now would be closed
later. Each of them changes two peer records, which all peers process, and so delays the discovery
of the remaining peers. The new peers are reachable meanwhile, through the peers that they dialled.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from collections.abc import Set as AbstractSet

from meshnet.core.discovery.dial_delays import LINKED_ROUTE_WAIT_S
from meshnet.ids import PeerName

# A smaller group is cheap to link fully, and does so without delay.
MIN_BURST_PEERS = 12
# A burst ends once no peer has joined for this long, plus the response time under the local load.
QUIET_S = 1.0
# The same period while records are missing. The neighbour that must send them has the most work.
RECORD_WAIT_S = 10.0
# Peers that keep joining, or that a malicious peer keeps inventing, must not prevent links. The
# limit leaves an overloaded neighbour the time to send a hundred peers each other's records.
MAX_BURST_S = 90.0
# In a paced cold start, records arrive in batches, and new links would delay them further.
QUIET_PACES = 3.0
MAX_PACED_BURST_S = 240.0
# No burst starts for this long after one that timed out, so that links are not deferred for ever.
HOLD_DOWN_S = 300.0
# Establishing the deferred links takes about this many times as long as the burst did. The local
# load is no guide, because the node is nearly idle until then.
LINKING_BURSTS = 3.0
MAX_LINKING_S = 30.0


class JoinBurst:
    """Collects the peers that appear in quick succession."""

    def __init__(
        self,
        estimate_response_s: Callable[[float], float],
        get_pace_s: Callable[[float], float] = lambda _now: 0.0,
    ) -> None:
        self._get_pace_s = get_pace_s
        self.is_expected = False
        self._limit_s = MAX_BURST_S
        self._estimate_response_s = estimate_response_s
        self._peers: set[PeerName] = set()
        self._undiscovered: set[PeerName] = set()
        self._started_at = self._extended_at = self._ends_at = self._held_until = -math.inf

    @property
    def deferred(self) -> AbstractSet[PeerName]:
        """The peers that must not be dialled yet; empty unless a burst is in progress."""
        is_burst = self.is_expected or len(self._peers) >= MIN_BURST_PEERS
        return self._peers if is_burst else frozenset()

    def expect(self, known: AbstractSet[PeerName], now: float) -> None:
        """Start a burst with the ``known`` peers, because a referral shows that more will come."""
        self.is_expected = now >= self._held_until
        self.add(known, set(), now)

    def estimate_linking_s(self) -> float:
        """Return how long the peers may take for their links after the latest burst.

        Broadcasts are flooded during that time, which multiplies their cost.
        """
        duration_s = max(0.0, self._extended_at - self._started_at - QUIET_S)
        return min(LINKING_BURSTS * duration_s, MAX_LINKING_S)

    def add(
        self, discovered: AbstractSet[PeerName], expected: AbstractSet[PeerName], now: float
    ) -> None:
        """Record new peers: those whose records have arrived, and those whose records will."""
        if now < self._held_until:
            return
        if not self.deferred and now >= self._ends_at:
            self._peers, self._undiscovered, self._started_at = set(), set(), now
            self._limit_s = MAX_BURST_S
        if discovered or not expected <= self._peers:
            self._peers.update(discovered, expected)
            self._undiscovered |= expected
            self._undiscovered -= discovered
            self.extend(LINKED_ROUTE_WAIT_S, now)

    def update_reachable(
        self, joined: AbstractSet[PeerName], reachable: AbstractSet[PeerName], now: float
    ) -> None:
        """Record that routes to ``joined`` have appeared, which may lag their discovery."""
        if now < self._ends_at and not joined.isdisjoint(self._peers):
            self.extend(QUIET_S if self._peers <= reachable else LINKED_ROUTE_WAIT_S, now)

    def end(self, now: float) -> None:
        """End the burst early, because this node has no other way to reach the peers."""
        self._ends_at = min(self._ends_at, now)

    def pop_if_ended(self, now: float) -> AbstractSet[PeerName]:
        """Return the deferred peers and forget them if their burst has ended."""
        if not self.deferred or now < self._ends_at:
            return frozenset()
        has_timed_out = bool(self._undiscovered) or now >= self._started_at + self._limit_s
        self._held_until = now + HOLD_DOWN_S if has_timed_out else now
        self.is_expected = False
        peers, self._peers = self._peers, set()
        return peers

    def next_deadline(self) -> float | None:
        return self._ends_at if self.deferred else None

    def extend(self, wait_s: float, now: float) -> None:
        """Let the burst last at least another ``wait_s``, within its limit."""
        is_incomplete = self.is_expected and len(self._peers) < MIN_BURST_PEERS
        wait_s = RECORD_WAIT_S if self._undiscovered or is_incomplete else wait_s
        pace_s = self._get_pace_s(now)
        wait_s = max(wait_s, QUIET_PACES * pace_s)
        self._limit_s = MAX_PACED_BURST_S if pace_s else self._limit_s
        quiet_at = now + wait_s + self._estimate_response_s(now)
        self._extended_at, self._ends_at = now, min(quiet_at, self._started_at + self._limit_s)
