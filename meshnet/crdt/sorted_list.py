"""A chunked sorted list that stays fast when a malicious peer inserts very many items."""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterator
from itertools import chain, islice
from operator import itemgetter
from typing import Any

# An int or a tuple of comparable values.

# Shifting this many pointers costs less than the binary search.
CHUNK_ITEMS = 512

_LAST = itemgetter(-1)


class SortedList[T: Any]:
    """A sorted list of distinct items. An update takes two binary searches and shifts one chunk."""

    __slots__ = ("_chunks",)

    def __init__(self, *items: T) -> None:
        """Create the chunked sorted list from ``items``, which must already be sorted."""
        self._chunks: list[list[T]] = [list(items)] if items else []

    def __iter__(self) -> Iterator[T]:
        return chain.from_iterable(self._chunks)

    def __bool__(self) -> bool:
        return bool(self._chunks)

    @property
    def last(self) -> T:
        """The greatest item of the sorted list, which must not be empty."""
        return self._chunks[-1][-1]

    def exceeds(self, count: int) -> bool:
        """Return True if the sorted list has over ``count`` items (less than the chunk size)."""
        return len(self._chunks) > 1 or (self._chunks != [] and len(self._chunks[0]) > count)

    def highest(self, limit: int) -> list[T]:
        """Return up to ``limit`` of the sorted list's greatest items, in ascending order."""
        found: list[T] = []
        for chunk in reversed(self._chunks):
            found = chunk[-limit:] + found
            if len(found) >= limit:
                break
        return found[-limit:]

    def add(self, item: T) -> None:
        """Insert ``item`` into the sorted list, which must not already contain it."""
        if not self._chunks:
            self._chunks.append([item])
            return
        at = min(bisect_left(self._chunks, item, key=_LAST), len(self._chunks) - 1)
        chunk = self._chunks[at]
        insort(chunk, item)
        if len(chunk) > CHUNK_ITEMS:
            half = len(chunk) // 2
            self._chunks[at : at + 1] = [chunk[:half], chunk[half:]]

    def update(self, items: list[T]) -> None:
        """Insert sorted ``items``, of which the list must contain none."""
        if self._chunks and (len(items) < CHUNK_ITEMS or items[0] < self.last):
            for item in items:
                self.add(item)
        else:
            starts = range(0, len(items), CHUNK_ITEMS)
            self._chunks += (items[at : at + CHUNK_ITEMS] for at in starts)

    def remove(self, item: T) -> None:
        """Remove ``item`` from the sorted list, which must contain it."""
        at = bisect_left(self._chunks, item, key=_LAST)
        chunk = self._chunks[at]
        del chunk[bisect_left(chunk, item)]
        if not chunk:
            del self._chunks[at]

    def between(self, first: T, last: T, limit: int | None = None) -> list[T]:
        """Return the sorted list's items in an inclusive range, up to ``limit`` of the lowest."""
        found: list[T] = []
        start = bisect_left(self._chunks, first, key=_LAST)
        for chunk in islice(self._chunks, start, None):
            found += chunk[bisect_left(chunk, first) : bisect_right(chunk, last)]
            if chunk[-1] >= last or (limit is not None and len(found) >= limit):
                break
        return found[:limit]

    def last_below(self, item: T) -> T | None:
        """Return the sorted list's greatest item that is less than ``item``, if any."""
        at = bisect_left(self._chunks, item, key=_LAST)
        if at < len(self._chunks) and (position := bisect_left(self._chunks[at], item)):
            return self._chunks[at][position - 1]
        if not at:
            return None
        return self._chunks[at - 1][-1]

    def copy(self) -> SortedList[T]:
        clone: SortedList[T] = SortedList()
        clone._chunks = [chunk.copy() for chunk in self._chunks]
        return clone
