"""Debounce anti-entropy while updates are propagating.

Digests differ as long as deltas are in flight. When dozens of peers start together, hundreds of
links would sync repeatedly, only to find data that is about to arrive. A sync is therefore deferred
until no update has arrived for `QUIET_PERIOD_S`, but by at most `MAX_DEFER_S`, because only
anti-entropy repairs a lost delta. A neighbour that was unreachable before its link came up is
synced immediately, since its updates have no other path.

An overloaded peer starts one deferred sync per response time, as they all find the same updates.
The limit then holds only for the first of them.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from meshnet.ids import PeerName

# Several times the propagation delay in a mesh of 1,000 peers.
QUIET_PERIOD_S = 1.0
MAX_DEFER_S = 30.0
# Updates take much longer to propagate in a paced cold start.
DEFERRED_PACES = 15.0


class SyncDebouncer:
    """Defers anti-entropy with neighbours until updates have stopped arriving."""

    def __init__(
        self,
        estimate_response_s: Callable[[float], float] = lambda _now: 0.0,
        get_pace_s: Callable[[float], float] = lambda _now: 0.0,
    ) -> None:
        self._get_pace_s = get_pace_s
        self._estimate_response_s = estimate_response_s
        self._quiet_at = self._paced_until = -math.inf
        self._deferred: dict[PeerName, float] = {}
        """The time at which each neighbour's sync was deferred, oldest first."""

    def record_update(self, now: float) -> None:
        """Restart the quiet period that defers anti-entropy, as a gossip update has arrived."""
        self._quiet_at = now + max(QUIET_PERIOD_S, self._estimate_response_s(now))

    def is_quiet(self, now: float) -> bool:
        """Return True if no gossip update has arrived during the anti-entropy quiet period."""
        return now >= self._quiet_at

    def defer(self, peer: PeerName, now: float) -> bool:
        """Defer anti-entropy with ``peer`` and return True, unless gossip has been quiet."""
        if self.is_quiet(now):
            return False
        self._deferred.setdefault(peer, now + DEFERRED_PACES * self._get_pace_s(now))
        return True

    def forget(self, peer: PeerName) -> None:
        self._deferred.pop(peer, None)

    def pop_due(self, now: float) -> list[PeerName]:
        """Remove and return the neighbours whose deferred anti-entropy sync is due."""
        due = [peer for peer in self._deferred if now >= self._due_at(peer)]
        if due and (response_s := self._estimate_response_s(now)) > QUIET_PERIOD_S:
            due, self._paced_until = due[:1], now + response_s
        for peer in due:
            del self._deferred[peer]
        return due

    def next_deadline(self) -> float | None:
        first = next(iter(self._deferred), None)
        return self._due_at(first) if first is not None else None

    def _due_at(self, peer: PeerName) -> float:
        return max(self._paced_until, min(self._quiet_at, self._deferred[peer] + MAX_DEFER_S))
