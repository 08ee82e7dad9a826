"""Dial scheduling and concurrency limits.

A target that awaits its next dial is in one of three groups:

- Wanted: we want a link to its peer, and dial it at its scheduled time.
- Unreachable: no route leads to its peer. `UnreachableQueue` paces these dials.
- Not urgent: it is wanted and due, but its peer is reachable via others and we already have
  `EAGER_DIAL_LINKS` links. These targets are dialled in sequence.

A partition heals only because each side keeps dialling the other, for days if necessary. So one
unreachable peer is dialled every `UNREACHABLE_INTERVAL_S`, however many there are: the one whose
backoff ends first. A recently lost peer has a short backoff, so it is dialled sooner and more
often. The rate increases while we have almost no links left.

An overloaded node that has a link dials each of the last two groups once per overload backoff.
Its view of the mesh is stale, so it would later prune most of the links that it wants now.
"""

from __future__ import annotations

import math
from collections.abc import Hashable

from meshnet.core.discovery.backoff import MAX_DIAL_BACKOFF_S, MAX_DIALS_PER_S, compute_ceiling_s
from meshnet.core.discovery.link_limits import EAGER_DIAL_LINKS
from meshnet.core.discovery.target import Contacts, DialPriority, Target, TargetState
from meshnet.core.timers import Timers, earliest
from meshnet.errors import CloseCode

# At least one unreachable peer must be dialled every 3 s.
UNREACHABLE_INTERVAL_S = 2.0
# A partition must heal even if both sides stay overloaded.
MAX_OVERLOADED_INTERVAL_S = 10.0
# Duration of the increased dial rate after we lost our links.
BOOST_S = 60.0
# Dial burst size, for when a whole site comes back. `MAX_DIALS_PER_S` applies beyond it.
MAX_BURST = 16
# A peer can have several targets. While one is being dialled, the others wait this long.
BUSY_S = 0.25
# Concurrent dials. A malicious peer can announce thousands of unresponsive addresses, and dials to
# them must not exhaust this host's file descriptors.
MAX_DIALS = 64
# Concurrent dials to unreachable peers. The rest is reserved for wanted peers.
MAX_UNREACHABLE_DIALS = MAX_DIALS // 2
# The limit once we have `EAGER_DIAL_LINKS`. When a partition heals, all pending dials succeed
# together: with 32 dials each, a thousand peers ended up with 80 surplus links each.
MAX_LAZY_UNREACHABLE_DIALS = 4
# Concurrent dials to targets that are not urgent, and the interval between such dials.
MAX_LAZY_DIALS = 2
LAZY_INTERVAL_S = 0.25


def compute_unreachable_ceiling_s(count: int) -> float:
    """Return the maximum backoff at which ``count`` unreachable peers get one dial per interval."""
    return max(MAX_DIAL_BACKOFF_S, count * UNREACHABLE_INTERVAL_S)


class UnreachableQueue[K: Hashable]:
    """Paces the dials to unreachable peers."""

    def __init__(self) -> None:
        self._timers: Timers[K] = Timers()
        self._last_dial_at = -math.inf
        self._boost_until = -math.inf
        # Rate limiter: each dial adds 1 / `MAX_DIALS_PER_S`, up to one burst ahead of now.
        self._paid_until = -math.inf

    def __len__(self) -> int:
        return len(self._timers)

    def set(self, key: K, at: float, now: float) -> None:
        """Schedule a dial to an unreachable peer for ``at``, or earlier if the queue is idle."""
        if not self._timers:
            self._last_dial_at = now
        self._timers.set(key, at)

    def cancel(self, key: K) -> None:
        self._timers.cancel(key)

    def get_deadline(self, key: K) -> float | None:
        """Return the scheduled dial time of an unreachable peer, or None if it is not queued."""
        return self._timers.get_deadline(key)

    def boost(self, now: float) -> None:
        """Increase the rate of dials to unreachable peers for `BOOST_S`."""
        self._boost_until = now + BOOST_S

    def end_boost(self) -> None:
        self._boost_until = -math.inf

    def pop(self, now: float) -> K | None:
        """Remove and return the unreachable peer to dial now, or None if no dial is due."""
        at = self.next_deadline()
        if at is None or at > now:
            return None
        self._last_dial_at = now
        self._paid_until = max(self._paid_until, now) + 1 / MAX_DIALS_PER_S
        return self._timers.pop_first_due(math.inf)

    def next_deadline(self) -> float | None:
        """Return the time of the next dial to an unreachable peer, or None if none is queued."""
        due = self._timers.next_deadline()
        if due is None:
            return None
        # Even when boosted, each peer is dialled at most once per `UNREACHABLE_INTERVAL_S`.
        fast = self._last_dial_at + max(
            UNREACHABLE_INTERVAL_S / len(self._timers), 1 / MAX_DIALS_PER_S
        )
        paced = fast if fast <= self._boost_until else self._last_dial_at + UNREACHABLE_INTERVAL_S
        return max(min(due, paced), self._paid_until - MAX_BURST / MAX_DIALS_PER_S)


class DialQueue:
    """Tracks the targets that await a dial or are being dialled, and limits concurrency."""

    def __init__(self, contacts: Contacts) -> None:
        self._contacts = contacts
        self._wanted: Timers[Target] = Timers()
        self._unreachable: UnreachableQueue[Target] = UnreachableQueue()
        # Maps each target to the time it became due.
        self._not_urgent: dict[Target, float] = {}
        self._not_urgent_dialled_at = self._unreachable_dialled_at = -math.inf
        self._overload_backoff_s = 0.0
        # Includes finished dials until `_connecting` prunes them.
        self._dialled: list[Target] = []

    @property
    def expected_link_count(self) -> int:
        """The number of established links plus dials in progress."""
        return len(self._contacts.linked) + len(self._connecting())

    @property
    def has_wanted(self) -> bool:
        """True if a dial is scheduled to a peer to which this node wants a link."""
        return bool(self._wanted)

    @property
    def has_many_unreachable(self) -> bool:
        """True if more peers are unreachable than can be dialled concurrently."""
        return len(self._unreachable) > MAX_DIALS

    def get_max_backoff_s(self, target: Target) -> float:
        """Return the maximum dial backoff of ``target``, which grows with the number of targets."""
        if target.priority is DialPriority.UNREACHABLE:
            return compute_unreachable_ceiling_s(len(self._unreachable) + 1)
        return compute_ceiling_s(len(self._wanted))

    def set(self, target: Target, at: float, now: float) -> None:
        """Schedule the next dial of ``target``, replacing any earlier schedule."""
        self.cancel(target)
        # The queue of unreachable peers dials early when it is idle, which a refusal must not do.
        is_refused = target.close_code is CloseCode.OTHER_VERSION
        if target.priority is DialPriority.UNREACHABLE and not is_refused:
            self._unreachable.set(target, at, now)
        else:
            self._wanted.set(target, at)

    def cancel(self, target: Target) -> None:
        """Cancel the scheduled dial of ``target``."""
        self._wanted.cancel(target)
        self._not_urgent.pop(target, None)
        self._unreachable.cancel(target)

    def remove(self, target: Target) -> None:
        """Remove ``target`` from the dial queue, and stop counting its dial if in progress."""
        self.cancel(target)
        if target in self._dialled:
            self._dialled.remove(target)

    def get_dial_time(self, target: Target) -> float | None:
        """Return the latest time of the target's next dial, or None if none is scheduled."""
        at = self._wanted.get_deadline(target)
        at = self._not_urgent.get(target) if at is None else at
        return self._unreachable.get_deadline(target) if at is None else at

    def boost(self, now: float) -> None:
        """Temporarily increase the rate of dials to unreachable peers."""
        self._unreachable.boost(now)

    def end_boost(self) -> None:
        self._unreachable.end_boost()

    def pop_due_targets(self, now: float, overload_backoff_s: float = 0.0) -> list[Target]:
        """Return the targets to dial now, and mark them as CONNECTING."""
        self._overload_backoff_s = overload_backoff_s
        busy = {target.peer for target in self._connecting() if target.peer is not None}
        chosen: list[Target] = []
        while not self._is_full and (target := self._pop_due(now)) is not None:
            if target.peer is not None and target.peer in busy:
                # Another target of the same peer is being dialled. One link is enough.
                self.set(target, now + BUSY_S, now)
                continue
            if target.peer is not None:
                busy.add(target.peer)
            target.start_dial()
            self._dialled.append(target)
            chosen.append(target)
        return chosen

    def next_deadline(self) -> float | None:
        """Return when the next dial is due; None if none is queued or at the concurrency limit."""
        if self._is_full:
            return None
        deadlines = [self._wanted.next_deadline()]
        unreachable_at = self._unreachable.next_deadline()
        if unreachable_at is not None and not self._is_unreachable_limit_reached:
            deadlines.append(max(unreachable_at, self._unreachable_from))
        if self._not_urgent:
            deadlines.append(self._not_urgent_from())
        return earliest(*deadlines)

    def _pop_due(self, now: float) -> Target | None:
        if self._not_urgent and self._may_dial_not_urgent(now):
            return self._pop_not_urgent(now)
        while (target := self._wanted.pop_first_due(now)) is not None:
            if target.peer not in self._contacts.reachable or self._needs_links:
                return target
            self._not_urgent[target] = now
            if self._may_dial_not_urgent(now):
                return self._pop_not_urgent(now)
        if self._is_unreachable_limit_reached or now < self._unreachable_from:
            return None
        if (target := self._unreachable.pop(now)) is not None:
            self._unreachable_dialled_at = now
        return target

    def _pop_not_urgent(self, now: float) -> Target:
        self._not_urgent_dialled_at = now
        target = next(iter(self._not_urgent))
        del self._not_urgent[target]
        return target

    def _may_dial_not_urgent(self, now: float) -> bool:
        at = self._not_urgent_from()
        return at is not None and now >= at

    def _not_urgent_from(self) -> float | None:
        """Return when a non-urgent dial may start, or None if one must finish first."""
        if self._needs_links:
            return -math.inf
        reachable = self._contacts.reachable
        dials = sum(target.peer in reachable for target in self._connecting())
        interval_s = max(LAZY_INTERVAL_S, self._throttle_s)
        return self._not_urgent_dialled_at + interval_s if dials < MAX_LAZY_DIALS else None

    @property
    def _throttle_s(self) -> float:
        """The minimum interval between optional dials because of overload."""
        return self._overload_backoff_s if self._contacts.linked else 0.0

    @property
    def _unreachable_from(self) -> float:
        return self._unreachable_dialled_at + min(self._throttle_s, MAX_OVERLOADED_INTERVAL_S)

    @property
    def _needs_links(self) -> bool:
        """True if this node has so few peer links that every dial is urgent."""
        return self.expected_link_count < EAGER_DIAL_LINKS and not self._throttle_s

    @property
    def _is_unreachable_limit_reached(self) -> bool:
        has_links = len(self._contacts.linked) >= EAGER_DIAL_LINKS
        limit = MAX_LAZY_UNREACHABLE_DIALS if has_links else MAX_UNREACHABLE_DIALS
        if len(self._dialled) < limit:
            return False
        dials = sum(target.priority is DialPriority.UNREACHABLE for target in self._connecting())
        return dials >= limit

    @property
    def _is_full(self) -> bool:
        return len(self._dialled) >= MAX_DIALS and len(self._connecting()) >= MAX_DIALS

    def _connecting(self) -> list[Target]:
        # This runs on every peer update, so scan recent dials rather than thousands of targets.
        self._dialled = [each for each in self._dialled if each.state is TargetState.CONNECTING]
        return self._dialled
