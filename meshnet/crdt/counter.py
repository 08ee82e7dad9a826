"""A PN-counter, with monotonic increment and decrement totals per origin.

Each incarnation of a peer is a separate origin. Old incarnations are eventually retired into one
pair of totals, which supersedes any later information about them.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple, Self

from meshnet.crdt.base import (
    MAX_COUNTER,
    CounterExhausted,
    Lattice,
    Operation,
    ValueChange,
    advance_origin,
    pack_u64,
    read_counter,
)
from meshnet.crdt.dots import Origin
from meshnet.crdt.incarnations import IncarnationIndex
from meshnet.ids import PeerName
from meshnet.wire.cursor import Cursor, MalformedError


class _Totals(NamedTuple):
    """The sums of one peer incarnation's increments and decrements of a CRDT counter."""

    up: int
    down: int

    def join(self, other: _Totals) -> _Totals:
        return _Totals(max(self.up, other.up), max(self.down, other.down))

    def plus(self, other: _Totals) -> _Totals:
        return _Totals(self.up + other.up, self.down + other.down)

    @property
    def value(self) -> int:
        return self.up - self.down


_ZERO = _Totals(0, 0)
_RETIRED_KEY = b"<"


class _Retired(NamedTuple):
    """The combined CRDT counter totals of one peer's incarnations up to ``last``."""

    last: int
    totals: _Totals


_NONE_RETIRED = _Retired(-1, _ZERO)


class Counter(Lattice[ValueChange[int]]):
    """A CRDT counter (PN-counter) that any peer can increment or decrement."""

    __slots__ = ("_additions", "_incarnations", "_is_unmerged", "_retired", "_totals", "_value")
    name = "counter"
    needs_sync = False

    def __init__(self) -> None:
        self._totals: dict[Origin, _Totals] = {}
        """The totals of the incarnations that are not retired."""
        self._incarnations = IncarnationIndex()
        self._retired: dict[PeerName, _Retired] = {}
        self._value = 0
        self._additions = 0
        """The number of deltas that `add` has built. It is no part of the state."""
        self._is_unmerged = False

    @property
    def value(self) -> int:
        """The total of all peers' changes."""
        return self._value

    def add(self, origin: Origin, amount: int) -> Self:
        """Return a CRDT delta that adds ``amount`` (may be negative) to the counter; empty for 0.

        Raises TypeError for a non-integer, and CounterExhausted if a total would reach 2**64 - 1.
        """
        if not isinstance(amount, int):
            raise TypeError(f"invalid amount {amount!r}: expected an int")
        delta = type(self)()
        if amount == 0:
            return delta
        retired = self._retired.get(origin.peer, _NONE_RETIRED)
        if origin.incarnation <= retired.last:
            origin = advance_origin(origin, retired.last)
        up, down = self._totals.get(origin, _ZERO)
        totals = _Totals(up + max(amount, 0), down + max(-amount, 0))
        if max(totals) >= MAX_COUNTER:
            raise CounterExhausted("this incarnation's totals would overflow; use a new origin")
        delta._join(origin, totals)
        delta._is_unmerged = True
        self._additions += 1
        return delta

    def combine(self, origin: Origin, operations: Sequence[Operation]) -> Self:
        self._additions += 1
        return super().combine(origin, operations)

    def run_mutator(self, origin: Origin, operation: Operation) -> Self:
        """Return an operation's delta. Raises ValueError if it would lose one of two amounts."""
        self._additions = 0
        delta = super().run_mutator(origin, operation)
        if self._additions > 1 and not delta._is_unmerged:
            raise ValueError(
                "the mutator calls Counter.add several times, but merged deltas do not sum: "
                "use meshnet.crdt.Batch"
            )
        return delta

    def _join(self, origin: Origin, totals: _Totals) -> None:
        if origin.incarnation <= self._retired.get(origin.peer, _NONE_RETIRED).last:
            return
        known = self._totals.get(origin, _ZERO)
        joined = known.join(totals)
        if joined != known:
            if known == _ZERO:
                self._incarnations.add(origin)
            self._totals[origin] = joined
            self._value += joined.value - known.value

    def _join_retired(self, peer: PeerName, retired: _Retired) -> None:
        known = self._retired.get(peer, _NONE_RETIRED)
        if retired.last == known.last:
            retired = _Retired(known.last, known.totals.join(retired.totals))
        if retired.last < known.last or retired == known:
            return
        self._retired[peer] = retired
        self._value += retired.totals.value - known.totals.value
        for origin in self._incarnations.between(peer, 0, retired.last):
            self._incarnations.remove(origin)
            self._value -= self._totals.pop(origin).value

    def apply(self, delta: Self) -> list[ValueChange[int]]:
        before = self._value
        self._is_unmerged = False
        for peer, retired in delta._retired.items():
            self._join_retired(peer, retired)
        for origin, totals in delta._totals.items():
            self._join(origin, totals)
        if before == self._value:
            return []
        return [ValueChange(before, self._value)]

    def changes_since(self, before: Self) -> list[ValueChange[int]]:
        if self._value == before._value:
            return []
        return [ValueChange(before._value, self._value)]

    def copy(self) -> Self:
        clone = type(self)()
        clone._totals = self._totals.copy()
        clone._value = self._value
        clone._incarnations = self._incarnations.copy()
        clone._retired = self._retired.copy()
        return clone

    def __eq__(self, other: object) -> bool:
        return (
            isinstance(other, type(self))
            and self._totals == other._totals
            and self._retired == other._retired
        )

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._value})"

    def to_entries(self, writer: PeerName, about: Self | None = None) -> dict[bytes, bytes]:
        retired = self._retired.get(writer)
        origins: Iterable[Origin] = self._totals
        if about is not None:
            last = about._retired.get(writer, _NONE_RETIRED).last
            origins = [*about._totals, *self._incarnations.between(writer, 0, last)]
        entries = {
            pack_u64(origin.incarnation): b"".join(map(pack_u64, self._totals[origin]))
            for origin in origins
            if origin.peer == writer and origin in self._totals
        }
        if retired is not None:
            entries[_RETIRED_KEY] = b"".join(map(pack_u64, (retired.last, *retired.totals)))
        return entries

    def join_entry(self, writer: PeerName, key: bytes, value: bytes | None) -> None:
        if key != _RETIRED_KEY:
            cursor = Cursor(key)
            origin = Origin(writer, cursor.read_u64())
            cursor.finish()
        # A deleted entry has been absorbed into the retired totals.
        if value is None:
            return
        cursor = Cursor(value)
        last = read_counter(cursor, minimum=0) if key == _RETIRED_KEY else None
        totals = _Totals(read_counter(cursor, minimum=0), read_counter(cursor, minimum=0))
        cursor.finish()
        if totals == _ZERO:
            raise MalformedError("zero totals must not be written")
        if last is not None:
            self._join_retired(writer, _Retired(last, totals))
        else:
            self._join(origin, totals)

    def retire(self, origin: Origin) -> Self:
        """Return a delta that merges the counter totals of a peer's old incarnations."""
        delta = type(self)()
        origins = self._incarnations.find_retirable(origin)
        if origins:
            totals = self._retired.get(origin.peer, _NONE_RETIRED).totals
            for earlier in origins:
                totals = totals.plus(self._totals[earlier])
            if max(totals) < MAX_COUNTER:
                delta._join_retired(origin.peer, _Retired(origins[-1].incarnation, totals))
        return delta
