"""A PN-counter, with monotonic increment and decrement totals per origin.

Each incarnation of a peer is a separate origin. Old incarnations are eventually retired into one
pair of totals, which supersedes any later information about them. Totals join by their maximum, so
any number of peers can adopt a departed writer's, and they still count once.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import chain
from typing import NamedTuple, Self

from meshnet.crdt.base import (
    MAX_ADOPTED_INCARNATION,
    MAX_COUNTER,
    CounterExhausted,
    Lattice,
    Operation,
    ValueChange,
    advance_origin,
    ignore_bad_entry,
    pack_adoption_mark,
    pack_u64,
    read_adopted_peer,
    read_counter,
)
from meshnet.crdt.dots import Origin
from meshnet.crdt.incarnations import IncarnationIndex
from meshnet.ids import ADOPTION_MARK, PEER_NAME_BYTES, PeerName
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
_ADOPTED = b"="
"""Precedes the author's name, which precedes the key that the author would use."""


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
    _is_collectable = True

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
        origins: Iterable[Origin] = self._totals
        peers: Iterable[PeerName] = self._retired
        if about is not None:
            peers = about._retired
            covered = (self._incarnations.between(p, 0, about._retired[p].last) for p in peers)
            origins = chain(about._totals, *covered)
        entries = pack_adoption_mark(self, writer)
        for origin in filter(self._totals.__contains__, origins):
            key = _build_key(pack_u64(origin.incarnation), origin.peer, writer)
            entries[key] = b"".join(map(pack_u64, self._totals[origin]))
        for peer in filter(self._retired.__contains__, peers):
            last, totals = self._retired[peer]
            if peer == writer or last < MAX_ADOPTED_INCARNATION:
                key = _build_key(_RETIRED_KEY, peer, writer)
                entries[key] = b"".join(map(pack_u64, (last, *totals)))
        return entries

    def join_entry(self, writer: PeerName, key: bytes, value: bytes | None) -> None:
        if key == ADOPTION_MARK:
            return
        peer = writer
        if len(key) > PEER_NAME_BYTES and key.startswith(_ADOPTED):
            cursor = Cursor(key.removeprefix(_ADOPTED))
            peer = read_adopted_peer(cursor, writer)
            key = cursor.read_rest()
        if key != _RETIRED_KEY:
            cursor = Cursor(key)
            origin = Origin(peer, cursor.read_u64())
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
        if last is None:
            self._join(origin, totals)
        elif peer == writer or last < MAX_ADOPTED_INCARNATION:
            self._join_retired(peer, _Retired(last, totals))
        else:
            raise MalformedError("only a writer can retire its last incarnations")

    def select_needed(
        self, writer: PeerName, entries: Iterable[tuple[bytes, bytes]], *, omits_own: bool = False
    ) -> Self | None:
        """Return the totals of these entries that no greater ones supersede."""
        part = self.from_entries(dict(entries), writer, ignore_bad_entry)
        omitted = writer if omits_own else None
        needed = type(self)()
        for origin in part._totals:
            if origin in self._totals and origin.peer != omitted:
                needed._join(origin, self._totals[origin])
        for peer in part._retired:
            if peer not in self._retired or peer == omitted:
                continue
            if self._retired[peer].last >= MAX_ADOPTED_INCARNATION:
                return None
            needed._join_retired(peer, self._retired[peer])
        return needed

    def has_adopted(self, writer: PeerName) -> bool:
        return any(peer != writer for peer in chain(self._incarnations.peers(), self._retired))

    def erase(self, writer: PeerName) -> Self:
        """Return a delta that retires all incarnations of ``writer``, with a sum of zero."""
        origins = self._incarnations.between(writer, 0, MAX_ADOPTED_INCARNATION - 1)
        last = self._retired.get(writer, _NONE_RETIRED).last + 1
        last = max([last, *(origin.incarnation for origin in origins)])
        delta = type(self)()
        if (origins or writer in self._retired) and last < MAX_ADOPTED_INCARNATION:
            delta._join_retired(writer, _Retired(last, _Totals(1, 1)))
        return delta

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


def _build_key(own_key: bytes, author: PeerName, writer: PeerName) -> bytes:
    return own_key if author == writer else _ADOPTED + author + own_key
