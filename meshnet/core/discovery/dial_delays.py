"""Computes the delay before the next dial to a peer or address, from its connection history."""

from __future__ import annotations

from meshnet.core.discovery.backoff import (
    CONN_LIMIT_DELAY_S,
    REJECTED_DELAY_S,
    compute_dial_backoff_s,
    compute_peer_full_backoff_s,
    random_fraction,
)
from meshnet.core.discovery.dial_queue import DialQueue
from meshnet.core.discovery.target import Contacts, DialFailure, DialPriority, Target, TargetState
from meshnet.ids import PeerName
from meshnet.ports import Rng

# Two peers often discover each other simultaneously. The one with the greater name lets the other
# dial first, which avoids a duplicate link.
TIE_BREAK_DELAY_S = 0.5
# A peer that is reachable via others may have just started, so this many dials use the normal
# backoff. Later dials are `REJECTED_DELAY_S` apart.
FAST_RETRIES = 6
# A newly discovered peer is usually reachable via the peer that announced it. Routes show that
# within this time, which decides whether we need a link to it.
ROUTE_WAIT_S = 0.1
# Used instead if we have a link or other targets to dial, when a wasted dial is worse than a delay.
# Routes converge more slowly when many hosts start together, because a peer whose links keep
# changing throttles its record updates (`membership.local_state`).
LINKED_ROUTE_WAIT_S = 3.0


class DialDelays:
    """Chooses the delay before each dial to a peer, using the formulas in `discovery.backoff`."""

    def __init__(self, our_name: PeerName, rng: Rng, contacts: Contacts, queue: DialQueue) -> None:
        self._our_name = our_name
        self._rng = rng
        self._contacts = contacts
        self._queue = queue

    def compute_first_dial_time(self, peer: PeerName, priority: DialPriority, now: float) -> float:
        """Return the time of the first dial to a newly discovered peer."""
        route_wait_s = self._route_wait_s if priority is DialPriority.UNREACHABLE else 0.0
        return now + route_wait_s + self._tie_break_s(peer)

    def after_change_s(self, target: Target) -> float:
        """Return the dial delay after an address change; constant changes must not flood dials."""
        return self._queue.get_max_backoff_s(target) if target.failures else 0.0

    def after_wanted_s(self, target: Target, peer: PeerName) -> float:
        """Return the dial delay of a newly wanted peer; a flapping peer must not flood dials."""
        return self.after_failure_s(target) if target.failures else self._tie_break_s(peer)

    def after_unreachable_s(self, target: Target) -> float:
        """Return the delay before dialling a peer that its neighbours lost; they redial first."""
        return self._queue.get_max_backoff_s(target) * (0.5 + random_fraction(self._rng))

    def after_failure_s(self, target: Target) -> float:
        """Return the delay before redialling after a failed dial or a lost link."""
        if target.failure is DialFailure.CONN_LIMIT:
            return CONN_LIMIT_DELAY_S
        if target.failure is DialFailure.PEER_FULL:
            alone = not self._contacts.linked
            return compute_peer_full_backoff_s(target.failures, self._rng, alone=alone)
        is_reachable = target.peer in self._contacts.reachable
        if target.state is TargetState.FAILED or (is_reachable and target.failures > FAST_RETRIES):
            return REJECTED_DELAY_S
        ceiling_s = self._queue.get_max_backoff_s(target)
        return compute_dial_backoff_s(target.failures, ceiling_s, self._rng)

    @property
    def _route_wait_s(self) -> float:
        can_wait = self._contacts.linked or self._queue.has_wanted
        return LINKED_ROUTE_WAIT_S if can_wait else ROUTE_WAIT_S

    def _tie_break_s(self, peer: PeerName) -> float:
        return TIE_BREAK_DELAY_S if self._our_name > peer else 0.0
