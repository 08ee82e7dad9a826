"""The anti-replay window, which accepts each counter once, in any order within the window.

Unlike the bitmap of RFC 6479, it records the counters that are missing. Nearly all datagrams arrive
in order, and those only advance a number.
"""

from __future__ import annotations

# From wire.md section 5.3: counters at least 8192 behind the newest are accepted. At 10 Gb/s of
# full datagrams, this tolerates 10 ms of reordering.
WINDOW = 8192

_SPAN = 2 * WINDOW
_SPAN_MASK = (1 << _SPAN) - 1


class ReplayWindow:
    """A sliding anti-replay window of the u64 datagram counters that have been received."""

    __slots__ = ("_counted", "_gap_end", "_missing", "next_counter")

    def __init__(self) -> None:
        self.next_counter = 0
        """The counter after the newest. Advancing it accepts the counters that it passes."""
        self._gap_end = 0
        """All counters from this one up to `next_counter` have been received."""
        self._missing = 0
        """Bit n is set if the counter ``_gap_end - 1 - n`` has not been received."""
        self._counted = 0

    def count_gaps(self) -> tuple[int, int]:
        """Return how many counters were passed since the last call, and how many are missing."""
        start, self._counted = self._counted, self.next_counter
        bits = min(max(self._gap_end - start, 0), _SPAN)
        return self.next_counter - start, (self._missing & (1 << bits) - 1).bit_count()

    def count_short_gaps(self, first: int, end: int, max_length: int) -> int:
        """Count the ranges of at most ``max_length`` missing counters, from first up to end."""
        missing = self._missing << min(self.next_counter - self._gap_end, _SPAN)
        missing = long = missing >> self.next_counter - end & (1 << end - first) - 1
        for _ in range(max_length):
            long &= long >> 1
        return (missing & ~(missing >> 1)).bit_count() - (long & ~(long >> 1)).bit_count()

    def is_too_old(self, counter: int) -> bool:
        """Return True if ``counter`` is too old for the anti-replay window to track."""
        return self.next_counter - counter > _SPAN

    def has_seen(self, counter: int) -> bool:
        """Return True if ``counter`` is a replay or too old. Safe before authentication."""
        if counter >= self._gap_end:
            return counter < self.next_counter
        return self.is_too_old(counter) or not self._missing >> self._gap_end - 1 - counter & 1

    def is_newest(self, counter: int) -> bool:
        """Return True if the anti-replay window has accepted no counter above ``counter``."""
        return counter >= self.next_counter - 1

    def accept(self, counter: int) -> bool:
        """Record ``counter`` and return True, or return False if it is a replay or too old.

        Call this only after authentication, so that a forged counter cannot advance the window.
        """
        if counter == self.next_counter:
            self.next_counter += 1
            return True
        if counter > self.next_counter:
            return self.accept_run(counter, 1)
        if self.has_seen(counter):
            return False
        self._missing ^= 1 << self._gap_end - 1 - counter
        return True

    def accept_range(self, first: int, count: int) -> bool:
        """Record ``count`` consecutive counters, or none and return False if any is not new."""
        if self.accept_run(first, count):
            return True
        if self.is_too_old(first) or first + count > self._gap_end:
            return False
        mask = (1 << count) - 1 << self._gap_end - first - count
        if self._missing & mask != mask:
            return False
        self._missing ^= mask
        return True

    def accept_run(self, first: int, count: int) -> bool:
        """Add ``count`` consecutive counters to the anti-replay window if all are the newest yet.

        Otherwise change nothing and return False; the caller then calls `accept` for each one.
        """
        if gap := first - self.next_counter:
            if gap < 0:
                return False
            older = self._missing << min(first - self._gap_end, _SPAN) & _SPAN_MASK
            self._missing, self._gap_end = older | (1 << min(gap, _SPAN)) - 1, first
        self.next_counter = first + count
        return True
