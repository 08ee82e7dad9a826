"""Keyed deadlines in a heap, which sans-IO code uses instead of sleeping."""

from __future__ import annotations

import enum
import heapq
import math
from collections.abc import Hashable

STALL_THRESHOLD_S = 0.1
"""A timer this late means that this process stalled, so a timeout may not be the peer's fault."""
_UNSET = (0.0, 0)
# The heap is rebuilt once superseded deadlines outnumber live ones by more than this.
_MAX_STALE_ENTRIES = 64


def earliest(*deadlines: float | None) -> float | None:
    """Return the earliest of the deadlines, ignoring None; return None if all are None."""
    first: float | None = None
    # This runs after every input, and takes a third of the time that `min` would take.
    for deadline in deadlines:
        if deadline is not None and (first is None or deadline < first):
            first = deadline
    return first


def floor_to_second(deadline: float) -> float:
    """Round a deadline down to a whole second, for work that may run slightly early.

    This coalesces timers: an idle node wakes once per second instead of once per peer.
    """
    return float(math.floor(deadline))


class TimerKey(enum.Enum):
    """Base class with a fast hash for enums used as timer keys, which are looked up often."""

    __hash__ = object.__hash__  # Enum.__hash__ is implemented in Python.


class Timers[K: Hashable]:
    """A priority queue with one deadline per key; setting a key again replaces its deadline."""

    __slots__ = ("_deadlines", "_heap", "_serial")

    def __init__(self) -> None:
        self._deadlines: dict[K, tuple[float, int]] = {}
        self._heap: list[tuple[float, int, K]] = []
        self._serial = 0

    def __len__(self) -> int:
        return len(self._deadlines)

    def set(self, key: K, deadline: float) -> None:
        self._serial += 1
        self._deadlines[key] = (deadline, self._serial)
        heapq.heappush(self._heap, (deadline, self._serial, key))
        if len(self._heap) > 2 * len(self._deadlines) + _MAX_STALE_ENTRIES:
            self._heap = [(at, serial, key) for key, (at, serial) in self._deadlines.items()]
            heapq.heapify(self._heap)

    def set_if_unset(self, key: K, deadline: float) -> None:
        """Set the timer for ``key`` unless it is set, so repeated calls do not postpone it."""
        if key not in self._deadlines:
            self.set(key, deadline)

    def cancel(self, key: K) -> None:
        """Cancel the timer for ``key``, if there is one."""
        self._deadlines.pop(key, None)

    def is_set(self, key: K) -> bool:
        return key in self._deadlines

    def get_deadline(self, key: K) -> float | None:
        """Return the deadline of the timer for ``key``, or None if it is not set."""
        found = self._deadlines.get(key)
        return found[0] if found is not None else None

    def next_deadline(self) -> float | None:
        """Return the earliest pending deadline, or None if no timer is set."""
        heap = self._heap
        while heap:
            deadline, serial, key = heap[0]
            if self._deadlines.get(key, _UNSET)[1] == serial:
                return deadline
            heapq.heappop(heap)  # Stale entry: the key was rescheduled or cancelled.
        return None

    def pop_due(self, now: float) -> list[K]:
        """Remove the timers that are due at ``now`` and return their keys, earliest first."""
        return [key for key, _ in self.pop_due_with_deadlines(now)]

    def pop_due_with_deadlines(self, now: float) -> list[tuple[K, float]]:
        """Pop all due timers as (key, deadline) pairs, so the caller can measure event-loop lag."""
        due: list[tuple[K, float]] = []
        while self._has_due(now):
            due.append(self._pop())
        return due

    def pop_first_due(self, now: float) -> K | None:
        """Remove the earliest due timer and return its key, or None if no timer is due."""
        return self._pop()[0] if self._has_due(now) else None

    def _has_due(self, now: float) -> bool:
        deadline = self.next_deadline()
        return deadline is not None and deadline <= now

    def _pop(self) -> tuple[K, float]:
        deadline, _, key = heapq.heappop(self._heap)
        del self._deadlines[key]
        return key, deadline
