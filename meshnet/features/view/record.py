"""A host's telemetry: 15 minutes of state facts and flow rates, replicated to live views."""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Iterable, Mapping
from itertools import islice
from typing import NamedTuple

from meshnet.features.view.facts import Fact
from meshnet.features.view.failure_log import FailureLog
from meshnet.features.view.series import RETENTION_S, STEP_S, STEPS
from meshnet.features.view.usage_log import UsageLog

# Memory bounds: about 0.5 MB of changes and 1 MB of rates.
MAX_LOGGED_CHANGES = 2048
MAX_FLOWS = 1024

Rates = dict[str, tuple[float, float]]
"""Bit rates by flow key: client to server, and server to client."""

# Half-precision floats have three digits. In this unit they span 1 bit/s to 500 Gb/s.
_UNIT_BITS = 8e6
MAX_RATE_BITS = 65504 * _UNIT_BITS
_PAIR = struct.Struct(">ee")


class Change(NamedTuple):
    """An undo entry: until ``at``, the live view fact ``key`` was ``previous`` (None if absent)."""

    at: float
    key: str
    previous: Fact | None


class ChangeLog:
    """A bounded undo log of changes to live view facts (host state items), oldest first."""

    def __init__(self) -> None:
        self.changes: deque[Change] = deque(maxlen=MAX_LOGGED_CHANGES)
        self.count = 0
        """The total number of changes, including expired ones."""

    def append(self, change: Change) -> None:
        self.changes.append(change)
        self.count += 1
        while self.changes[0].at < change.at - RETENTION_S:
            self.changes.popleft()

    def get_keys_changed_after(self, count: int) -> list[str] | None:
        """Return the live view keys changed since change ``count``, or None if that expired."""
        if self.count - count > len(self.changes):
            return None
        return list({each.key for each in islice(reversed(self.changes), self.count - count)})


class FactStore:
    """Stores live view facts (host state items) by key, with a change log to rebuild history."""

    def __init__(self) -> None:
        self.now: dict[str, Fact] = {}
        self.change_log = ChangeLog()
        self._by_kind: dict[str, dict[str, Fact]] = {}

    def keys(self) -> list[str]:
        return list(self.now)

    def get(self, key: str) -> Fact | None:
        return self.now.get(key)

    def put(self, key: str, fact: Fact | None, now: float) -> None:
        """Set live view state item ``key``, or delete it if ``fact`` is None; log the change."""
        previous = self.now.get(key)
        if fact is previous or fact == previous:
            return
        self.change_log.append(Change(now, key, previous))
        if fact is None:
            del self.now[key]
        else:
            self.now[key] = fact

    def put_all(self, kind: str, facts: Mapping[str, Fact], now: float) -> None:
        """Replace the facts of the previous call for ``kind``. The given keys omit that prefix."""
        previous, self._by_kind[kind] = self._by_kind.get(kind, {}), dict(facts)
        for name in previous | self._by_kind[kind]:
            if (fact := facts.get(name)) is not previous.get(name):
                self.put(f"{kind}/{name}", fact, now)

    def at(self, time: float) -> dict[str, Fact]:
        """Reconstruct the live view facts (host state items) as they were at ``time``."""
        then: dict[str, Fact | None] = {**self.now}
        for change in reversed(self.change_log.changes):
            if change.at <= time:
                break
            then[change.key] = change.previous
        return {key: fact for key, fact in then.items() if fact is not None}


class RateSeries(NamedTuple):
    """A packed time series of one traffic flow's bit rates, up to its ``last`` active interval."""

    last: int
    packed: bytes

    @property
    def is_valid(self) -> bool:
        """True if the flow's rate series has a valid size and no negative, infinite or NaN rate."""
        size = len(self.packed)
        fits = 0 < size <= STEPS * _PAIR.size and size % _PAIR.size == 0
        return fits and max(self.packed[::2]) < 0x7C

    def with_step(self, step: int, rates: tuple[float, float]) -> RateSeries:
        """Return a copy of the flow's time series, extended with a later interval's bit rates."""
        (last, packed), (out, back) = self, rates
        if step > last + 1:
            packed += bytes(min(step - last - 1, STEPS) * _PAIR.size)
        if out + back > MAX_RATE_BITS:
            out, back = min(out, MAX_RATE_BITS), min(back, MAX_RATE_BITS)
        packed = packed[(1 - STEPS) * _PAIR.size :]
        return RateSeries(step, packed + _PAIR.pack(out / _UNIT_BITS, back / _UNIT_BITS))

    def at(self, step: int) -> tuple[float, float]:
        """Return the flow's forward and reverse bit rates in measurement interval ``step``."""
        offset = len(self.packed) - (self.last - step + 1) * _PAIR.size
        if not 0 <= offset < len(self.packed):
            return 0.0, 0.0
        out, back = _PAIR.unpack_from(self.packed, offset)
        return out * _UNIT_BITS, back * _UNIT_BITS

    def sum_steps(self, first: int, last: int) -> tuple[float, int]:
        """Return the sum of both bit rates over these steps, and the last step with traffic."""
        start, end = (
            len(self.packed) - (self.last - step) * _PAIR.size for step in (first - 1, last)
        )
        part = self.packed[max(0, start) : max(0, end)]
        idle_steps = (len(part) - len(part.rstrip(b"\0"))) // _PAIR.size
        total = sum(struct.unpack(f">{len(part) // 2}e", part)) * _UNIT_BITS
        return total, min(last, self.last) - idle_steps


def sum_series(series: Iterable[RateSeries], last: int) -> list[float]:
    """Sum all flows' bit rates, both directions, for each retained interval up to ``last``."""
    size, rows = STEPS * _PAIR.size, []
    for each in series:
        if abs(last - each.last) < STEPS:
            behind = (last - each.last) * _PAIR.size
            packed = each.packed + bytes(behind) if behind >= 0 else each.packed[:behind]
            rows.append(struct.unpack(f">{2 * STEPS}e", packed[-size:].rjust(size, b"\0")))
    sums = [sum(column) * _UNIT_BITS for column in zip(*rows, strict=True)] or [0.0] * 2 * STEPS
    return [out + back for out, back in zip(sums[::2], sums[1::2], strict=True)]


class Record:
    """A host's live view telemetry: its facts, flows, failures and resource usage."""

    def __init__(self, failures: FailureLog | None = None) -> None:
        self.facts = FactStore()
        self.flows: dict[str, RateSeries] = {}
        """Series by flow key, least recently active first."""
        self.failures = failures or FailureLog()
        self.usage = UsageLog()
        self.step = 0

    def add_step(self, step: int, rates: Rates) -> None:
        """Append an interval's flow rates. Over the flow limit, evict idle and then small flows."""
        self.step = step
        self.failures.expire(step * STEP_S)
        self.usage.expire(step * STEP_S)
        flows = self.flows
        may_overflow = len(flows) + len(rates) > MAX_FLOWS
        for flow in sorted(rates, key=lambda flow: sum(rates[flow])) if may_overflow else rates:
            series = flows.pop(flow, None) or RateSeries(step - 1, b"")
            flows[flow] = series.with_step(step, rates[flow]) if step > series.last else series
        for flow in list(flows):
            if len(flows) <= MAX_FLOWS and flows[flow].last > step - STEPS:
                break
            del flows[flow]

    def get_rates(self, step: int) -> Rates:
        """Return the bit rates of the traffic flows active in measurement interval ``step``."""
        return {
            flow: rates
            for flow, series in self.flows.items()
            if series.last >= step and any(rates := series.at(step))
        }
