"""A sorted multiset of fixed-size rows, in buffers that take a fraction of a dict's memory."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator

# An insertion shifts the rows of one chunk. With a single buffer, loading would be quadratic.
MAX_CHUNK_ROWS = 32


class SortedRows:
    """A multiset of rows of ``row_bytes`` bytes each, which it finds by their prefix."""

    def __init__(self, row_bytes: int) -> None:
        self._row_bytes = row_bytes
        self._chunks: list[bytearray] = []
        self._last_rows: list[bytes] = []
        """The greatest row of each chunk. No chunk is empty."""
        offsets = range(0, MAX_CHUNK_ROWS * row_bytes, row_bytes)
        self._row_slices = [slice(offset, offset + row_bytes) for offset in offsets]
        """The position of each row in a chunk, with which a search runs no Python code."""

    def add(self, row: bytes) -> None:
        if not self._chunks:
            self._replace_chunk(0, bytearray(row))
            return
        number = min(bisect_left(self._last_rows, row), len(self._chunks) - 1)
        chunk = self._chunks[number]
        offset = self._find_offset(chunk, row)
        chunk[offset:offset] = row
        if len(chunk) > MAX_CHUNK_ROWS * self._row_bytes:
            middle = MAX_CHUNK_ROWS // 2 * self._row_bytes
            self._replace_chunk(number, chunk[:middle], chunk[middle:])
        elif row > self._last_rows[number]:
            self._last_rows[number] = row

    def remove(self, row: bytes) -> None:
        """Remove a row, which must be present."""
        number = bisect_left(self._last_rows, row)
        chunk = self._chunks[number]
        offset = self._find_offset(chunk, row)
        del chunk[offset : offset + self._row_bytes]
        if chunk:
            self._replace_chunk(number, chunk)
        else:
            self._replace_chunk(number)

    def find(self, prefix: bytes) -> Iterator[bytes]:
        """Yield the remainder of each row that starts with ``prefix``."""
        return self.find_between(prefix, prefix)

    def find_between(self, first: bytes, last: bytes) -> Iterator[bytes]:
        """Yield the remainder of each row whose prefix is from ``first`` to ``last``."""
        for number in range(bisect_left(self._last_rows, first), len(self._chunks)):
            chunk = self._chunks[number]
            for offset in range(self._find_offset(chunk, first), len(chunk), self._row_bytes):
                prefix_end = offset + len(last)
                if chunk[offset:prefix_end] > last:
                    return
                yield bytes(chunk[prefix_end : offset + self._row_bytes])

    def _replace_chunk(self, number: int, *chunks: bytearray) -> None:
        self._chunks[number : number + 1] = chunks
        self._last_rows[number : number + 1] = [bytes(each[-self._row_bytes :]) for each in chunks]

    def _find_offset(self, chunk: bytearray, prefix: bytes) -> int:
        count = len(chunk) // self._row_bytes
        number = bisect_left(self._row_slices, bytearray(prefix), hi=count, key=chunk.__getitem__)
        return number * self._row_bytes
