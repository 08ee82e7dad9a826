"""A set of integers, stored as sorted inclusive intervals."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from operator import itemgetter

Interval = tuple[int, int]

_first, _last = itemgetter(0), itemgetter(1)


class RangeSet:
    """A set of integers whose cost grows with the number of intervals, not of members."""

    __slots__ = ("_intervals", "count")

    def __init__(self, intervals: Iterable[Interval] = ()) -> None:
        self._intervals: list[Interval] = []
        self.count = 0
        """The number of integers in the set."""
        for first, last in intervals:
            self.add(first, last)

    def __iter__(self) -> Iterator[Interval]:
        """Iterate over the integer set's intervals in order. No two overlap or adjoin."""
        return iter(self._intervals)

    def __contains__(self, number: int) -> bool:
        return self.next_from(number, number) is not None

    def within(self, first: int, last: int) -> list[Interval]:
        """Return the integer set's intervals clipped to the span from ``first`` to ``last``."""
        start, end = self._find_overlapping(first, last)
        return [(max(low, first), min(high, last)) for low, high in self._intervals[start:end]]

    def without(self, other: RangeSet) -> list[Interval]:
        """Return the intervals of the set difference between this set and ``other``."""
        left = RangeSet()
        left._intervals, left.count = self._intervals.copy(), self.count
        for first, last in other:
            left.remove(first, last)
        return left._intervals

    def add(self, first: int, last: int) -> None:
        start, end = self._find_overlapping(first - 1, last + 1)
        if old := self._intervals[start:end]:
            first, last = min(first, old[0][0]), max(last, old[-1][1])
        self._replace(start, end, [(first, last)])

    def remove(self, first: int, last: int) -> None:
        start, end = self._find_overlapping(first, last)
        if old := self._intervals[start:end]:
            left, right = (old[0][0], first - 1), (last + 1, old[-1][1])
            self._replace(start, end, [(low, high) for low, high in (left, right) if low <= high])

    def next_from(self, number: int, last: int) -> int | None:
        """Return the integer set's smallest member from ``number`` to ``last``, or None."""
        at = bisect_left(self._intervals, number, key=_last)
        if at == len(self._intervals) or (found := max(self._intervals[at][0], number)) > last:
            return None
        return found

    def _find_overlapping(self, first: int, last: int) -> Interval:
        start = bisect_left(self._intervals, first, key=_last)
        return start, bisect_right(self._intervals, last, key=_first)

    def _replace(self, start: int, end: int, intervals: list[Interval]) -> None:
        old = self._intervals[start:end]
        self.count += sum(map(_size, intervals)) - sum(map(_size, old))
        self._intervals[start:end] = intervals


def _size(interval: Interval) -> int:
    return interval[1] - interval[0] + 1
