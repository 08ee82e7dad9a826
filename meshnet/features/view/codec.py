"""Wire format of live view telemetry: JSON lines ``[NOW, KIND, VALUE]`` (wire.md section 5.15).

`RecordEncoder` produces the lines. `RecordReplica` applies them and validates every value, because
any member of the mesh may have sent them.
"""

from __future__ import annotations

import base64
import json
import math
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Protocol

from msgspec import ValidationError
from msgspec.structs import asdict

from meshnet.features.view.facts import KINDS, Fact, ServiceFact
from meshnet.features.view.failure_log import OUTCOMES, Failure
from meshnet.features.view.record import (
    MAX_FLOWS,
    MAX_RATE_BITS,
    Change,
    ChangeLog,
    Rates,
    RateSeries,
    Record,
)
from meshnet.features.view.series import RETENTION_S, Series, SeriesTable, compute_step
from meshnet.features.view.usage_log import MAX_SAMPLE_INTERVAL_S
from meshnet.values import parse_value
from meshnet.wire.cursor import is_clean, sanitise_json

RATE_INTERVAL_S = 2
MAX_LINE_BYTES = 1024 * 1024
MAX_FACTS_PER_HOST = 8192
# Encoding one line takes about 1 ms, during which the event loop forwards no frames.
_ITEMS_PER_LINE = 50
_MAX_UPTIME_S = 1e10
_FLOW_KEY = re.compile(r"\w{1,8}( ([0-9a-f.:]{2,45}|outside)){2} \d{1,5}", re.ASCII)
_MAX_TEXT_CHARACTERS = 255


class FactSource(Protocol):
    """A source of live view facts (keyed items of host or mesh state) and their change log."""

    change_log: ChangeLog

    def keys(self) -> list[str]:
        """Return the keys of all current live view facts; some may turn out to have no value."""
        ...

    def get(self, key: str) -> Fact | None:
        """Return the current live view fact (state item) for ``key``, or None if there is none."""
        ...


class ChangeLogOverflow(Exception):
    """The live view's change log has overflowed, so the subscriber must resync from scratch."""


class RecordTooLarge(ValueError):
    """A host sent the live view more state facts or traffic flows than the per-host limit."""


def is_flow_key(text: str) -> bool:
    return _FLOW_KEY.fullmatch(text) is not None


def encode_line(now: float, kind: str, value: object = None) -> bytes:
    line = json.dumps([round(now, 3), kind, value], separators=(",", ":"), default=asdict)
    return line.encode() + b"\n"


class RecordEncoder:
    """Encodes a host's state facts and optional traffic flows for one live view subscriber."""

    def __init__(self, facts: FactSource, record: Record | None = None) -> None:
        self._facts = facts
        self._record = record or Record()
        self._count = facts.change_log.count
        self._step = self._record.step
        self._tables_sent_at = 0.0

    def encode_initial(self, now: float) -> Iterator[bytes]:
        """Yield a live view's initial sync: current state, ``ready``, then past flow rates."""
        keys, changes = self._facts.keys(), list(self._facts.change_log.changes)
        yield encode_line(now, "begin")
        yield from self._encode_facts(now, "facts", keys)
        for past in _split_into_batches(changes, lambda change: _weigh(change.previous)):
            yield encode_line(now, "past", past)
        yield self.rates(now, self._record.get_rates(self._step))
        yield from self._encode_table(now, "failures", self._record.failures)
        yield encode_line(now, "ready")
        for flows in _split_into_batches(list(self._record.flows.items())):
            packed = {flow: [s.last, base64.b64encode(s.packed).decode()] for flow, s in flows}
            yield encode_line(now, "series", packed)
        yield from self._encode_table(now, "usage", self._record.usage)
        self._tables_sent_at = now

    def encode_updates(self, now: float) -> Iterator[bytes]:
        """Yield state changes and flow rates for the view. Raises ChangeLogOverflow on a gap."""
        keys = self._facts.change_log.get_keys_changed_after(self._count)
        if keys is None:
            raise ChangeLogOverflow
        self._count = self._facts.change_log.count
        yield from self._encode_facts(now, "changes", keys)
        while self._step < self._record.step:
            self._step = max(self._step + 1, self._record.step - 2)
            rates = _round_rates(self._record.get_rates(self._step))
            yield encode_line(now, "step", [self._step, rates])
        yield from self._encode_table(now, "failures", self._record.failures)
        yield from self._encode_table(now, "usage", self._record.usage)
        self._tables_sent_at = now

    def rates(self, now: float, rates: Rates) -> bytes:
        return encode_line(now, "rates", _round_rates(rates))

    def _encode_table(self, now: float, kind: str, table: SeriesTable[Any]) -> Iterator[bytes]:
        """Yield the ends of the series that have changed since the previous call."""
        first = compute_step(self._tables_sent_at - MAX_SAMPLE_INTERVAL_S)
        changed = list(table.iter_updated_since(self._tables_sent_at))[::-1]
        for batch in _split_into_batches(changed):
            rows = [
                [key, each.updated_at, base64.b64encode(each.get_tail(first).packed).decode()]
                for key, each in batch
            ]
            yield encode_line(now, kind, rows)

    def _encode_facts(self, now: float, kind: str, keys: Iterable[str]) -> Iterator[bytes]:
        facts = ((key, self._facts.get(key)) for key in keys)
        for batch in _split_into_batches(facts, lambda item: _weigh(item[1])):
            yield encode_line(now, kind, dict(batch))


def _split_into_batches[T](
    items: Iterable[T], weigh: Callable[[T], float] = lambda _item: 1
) -> Iterator[list[T]]:
    batch, weight = [], 0.0
    for item in items:
        batch.append(item)
        if (weight := weight + weigh(item)) >= _ITEMS_PER_LINE:
            yield batch
            batch, weight = [], 0.0
    if batch:
        yield batch


def _weigh(fact: Fact | None) -> float:
    """Return the cost of encoding a fact, relative to an ordinary one."""
    return 1 + len(fact.backends) / 10 if isinstance(fact, ServiceFact) else 1


def _round_rates(rates: Rates) -> dict[str, tuple[int, int]]:
    return {flow: (round(out), round(back)) for flow, (out, back) in rates.items()}


def parse_line(text: str) -> tuple[float, str, Any]:
    """Parse a telemetry line into (time, kind, value), with control characters replaced.

    Raises ValueError if it is malformed.
    """
    try:
        now, kind, value = json.loads(text)
        if not (isinstance(kind, str) and 0 <= now < _MAX_UPTIME_S):
            raise ValueError("invalid record line")
        # Without an escape sequence, the strings have only the characters of the line itself.
        if "\\" in text or not is_clean(text.rstrip("\n")):
            value = sanitise_json(value)
    except (TypeError, RecursionError) as error:
        raise ValueError(str(error)) from None
    return now, kind, value


class RecordReplica(Record):
    """A replica of a host's telemetry. Its timestamps plus ``clock_offset_s`` give local time."""

    def __init__(self, clock_offset_s: float, max_facts: float = MAX_FACTS_PER_HOST) -> None:
        super().__init__()
        self.clock_offset_s = clock_offset_s
        self.rates: Rates = {}
        self.ended_at = math.inf
        """The local time at which the host's stream ended."""
        self._max_facts = max_facts

    def receive(self, now: float, kind: str, value: Any) -> None:
        """Apply a host's telemetry line, ignoring unknown kinds. Raises ValueError if invalid."""
        try:
            self._receive(now, kind, value)
        except (TypeError, AttributeError, LookupError, RecursionError, OverflowError) as error:
            raise ValueError(f"{kind}: {error}") from None
        if len(self.facts.now) > self._max_facts or len(self.flows) > 2 * MAX_FLOWS:
            raise RecordTooLarge("too many facts or flows for one host")

    def _receive(self, now: float, kind: str, value: Any) -> None:
        if kind == "facts":
            self.facts.now |= {key: fact for key, fact in _parse_facts(value.items()) if fact}
        elif kind == "changes":
            for key, fact in _parse_facts(value.items()):
                self.facts.put(key, fact, now)
        elif kind == "past":
            for at, *change in value:
                for key, previous in _parse_facts([change]):
                    clamped_at = max(0.0, min(now, float(at)))
                    self.facts.change_log.append(Change(clamped_at, key, previous))
        elif kind == "rates":
            self.rates = _parse_rates(value)
        elif kind == "step":
            self.add_step(_parse_step(value[0], now), _parse_rates(value[1]))
        elif kind == "series":
            for flow, (last, packed) in value.items():
                series = RateSeries(_parse_step(last, now), base64.b64decode(packed))
                if not (series.is_valid and is_flow_key(flow)):
                    raise ValueError("series: invalid flow key or rates")
                self.flows[flow] = series
        elif kind == "failures":
            for fields, *row in value:
                if (failure := _parse_failure(fields)).outcome in OUTCOMES:
                    self.failures.merge(failure, _parse_series(self.failures.width, row, now))
        elif kind == "usage":
            for key, *row in value:
                self.usage.merge(_parse_text(key), _parse_series(self.usage.width, row, now))


def _parse_text(text: Any) -> str:
    if not isinstance(text, str):
        raise ValueError("expected a string")
    # JSON allows lone surrogates, which UTF-8 cannot encode.
    return text[:_MAX_TEXT_CHARACTERS].encode(errors="replace").decode()


def _parse_failure(fields: Any) -> Failure:
    outcome, protocol, client, server, port, detail, *_ = fields
    if type(port) is not int or not 0 <= port <= 0xFFFF:
        raise ValueError("failures: invalid port")
    outcome, protocol, client, server = map(_parse_text, (outcome, protocol, client, server))
    return Failure(outcome, protocol, client, server, port, _parse_text(detail))


def _parse_series(width: int, row: Sequence[Any], now: float) -> Series:
    series = Series(width, float(row[0]), base64.b64decode(row[1]))
    # A row may be updated while the preceding lines of the same batch are sent.
    if not (series.is_valid and 0 <= series.updated_at <= now + RETENTION_S):
        raise ValueError("invalid time series")
    return series


def _parse_facts(items: Iterable[Sequence[Any]]) -> Iterator[tuple[str, Fact | None]]:
    for key, raw in items:
        if (kind := KINDS.get(key.partition("/")[0])) is not None:
            try:
                fact = None if raw is None else parse_value(kind, raw)
            except ValidationError:
                continue  # A later release may have extended this kind of fact.
            yield key, fact


def _parse_step(step: Any, now: float) -> int:
    if type(step) is not int or not 0 <= step <= compute_step(now) + 1:
        raise ValueError("step number is invalid or in the future")
    return step


def _parse_rates(raw: Any) -> Rates:
    if len(raw) > MAX_FLOWS:
        raise ValueError("too many flows for one host")
    for flow, (out, back) in raw.items():
        in_range = 0 <= out <= MAX_RATE_BITS and 0 <= back <= MAX_RATE_BITS
        if not (in_range and is_flow_key(flow)):
            raise ValueError("invalid flow key or rates")
    return {flow: (out, back) for flow, (out, back) in raw.items()}
