"""Time series of the live view: a few numbers per 5-second step, for the last 15 minutes."""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from itertools import takewhile
from typing import NamedTuple

RETENTION_S = 900.0
STEP_S = 5.0
STEPS = int(RETENTION_S / STEP_S) + 1
MAX_VALUE = 1e15
_VALUE_BYTES = 4


def compute_step(time: float) -> int:
    """Return the number of the last measurement interval that is complete at ``time``."""
    return int(time // STEP_S)


class Series(NamedTuple):
    """``width`` 32-bit floats per step. The last step is the one in progress at ``updated_at``."""

    width: int
    updated_at: float
    packed: bytes

    @classmethod
    def build(cls, values: Sequence[float], now: float, steps: int = 1) -> Series:
        """Return a series that has the same ``values`` in its last ``steps`` steps."""
        if min(values) < 0 or max(values) > MAX_VALUE:
            values = [min(max(value, 0.0), MAX_VALUE) for value in values]
        return cls(len(values), now, struct.pack(f">{len(values)}f", *values) * steps)

    @property
    def is_valid(self) -> bool:
        """True if the series has whole steps, and no negative, infinite or NaN value."""
        steps, rest = divmod(len(self.packed), self._step_bytes)
        return 0 < steps <= STEPS and not rest and max(self.packed[::_VALUE_BYTES]) < 0x7F

    @property
    def last(self) -> int:
        return compute_step(self.updated_at) + 1

    @property
    def first(self) -> int:
        return self.last - len(self.packed) // self._step_bytes + 1

    @property
    def _step_bytes(self) -> int:
        return self.width * _VALUE_BYTES

    def get(self, step: int) -> tuple[float, ...] | None:
        """Return the values of a step, or None if the series does not cover it."""
        if not self.first <= step <= self.last:
            return None
        offset = (step - self.first) * self._step_bytes
        return struct.unpack_from(f">{self.width}f", self.packed, offset)

    def get_range(self, first: int, last: int) -> dict[int, tuple[float, ...]]:
        """Return the values of the steps from ``first`` to ``last`` that the series covers."""
        tail = self.get_tail(first)
        steps = range(max(first, self.first), last + 1)
        return dict(zip(steps, struct.iter_unpack(f">{self.width}f", tail.packed), strict=False))

    def get_tail(self, first: int) -> Series:
        """Return the part of the series from step ``first`` on."""
        width, updated_at, packed = self
        size = max(0, compute_step(updated_at) + 2 - first) * width * _VALUE_BYTES
        return Series(width, updated_at, packed[-size:] if size else b"")

    def merge(self, newer: Series) -> Series:
        """Return the series with ``newer`` at its end. The steps between the two are zero."""
        width, updated_at, tail = newer
        step_bytes, steps = width * _VALUE_BYTES, compute_step(updated_at) - self.last + 1
        size = len(self.packed) + steps * step_bytes - len(tail)
        size = min(max(0, size), 2 * STEPS * step_bytes)
        packed = self.packed[:size].ljust(size, b"\0") + tail
        return Series(width, updated_at, packed[-STEPS * step_bytes :])


class SeriesTable[K]:
    """At most ``capacity`` series by key, least recently updated first."""

    def __init__(self, width: int, capacity: int) -> None:
        self.width = width
        self.rows: dict[K, Series] = {}
        self._capacity = capacity

    def merge(self, key: K, series: Series) -> None:
        """Append to the series of ``key``, and evict the oldest one if the table is full."""
        previous = self.rows.pop(key, None)
        self.rows[key] = previous.merge(series) if previous else series
        if len(self.rows) > self._capacity:
            del self.rows[next(iter(self.rows))]

    def expire(self, now: float) -> None:
        for key in [k for k, each in self.rows.items() if each.updated_at < now - RETENTION_S]:
            del self.rows[key]

    def iter_updated_since(self, time: float) -> Iterator[tuple[K, Series]]:
        """Yield the series that were updated at or after ``time``, newest first."""
        return takewhile(lambda row: row[1].updated_at >= time, reversed(self.rows.items()))
