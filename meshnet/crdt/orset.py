"""Observed-remove set and map, in which a removal affects only the writes that it has seen.

Each put has a unique dot. A state consists of the live puts and the permanently removed dots, which
together form the causal context. They are stored separately so that every entry is a valid delta on
its own: a single context entry would remove each live dot that the delta does not repeat.

Removed dots are stored as ranges of 41 bytes each, at most one more per incarnation than it has
live dots. Ranges separated by another writer's removals stay apart until `settle` coalesces them.

Tombstones would grow with every incarnation, so a peer *retires* ranges of its own earlier ones
that have no live dots, and other peers then drop their tombstones. A peer with the remover's new
fragment but the writer's old one sees the removed dots again until it has both new fragments.
"""

from __future__ import annotations

import struct
from abc import abstractmethod
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from heapq import nlargest
from itertools import chain, islice
from operator import attrgetter
from typing import Any, NamedTuple, Self, TypeVar, overload

from meshnet.crdt.base import (
    MAX_COUNTER,
    MAX_KEY_BYTES,
    MAX_VALUE_BYTES,
    ChangeT,
    ElementChange,
    KeyChange,
    KeyedLattice,
    Lattice,
    MapItems,
    OnBad,
    Operation,
    T,
    advance_origin,
    check_value,
    equals_plain_mapping,
    format_collection,
    pack_u64,
    read_counter,
)
from meshnet.crdt.dots import Dot, DotContext, DotRange, Origin
from meshnet.crdt.incarnations import IncarnationIndex
from meshnet.crdt.sorted_list import SortedList
from meshnet.ids import PEER_NAME_BYTES, PeerName
from meshnet.wire.cursor import Cursor, MalformedError, decode_text, pack_text

_KeyT = TypeVar("_KeyT")
_ItemT = TypeVar("_ItemT")

_LIVE, _REMOVED, _RETIRED = b"+", b"-", b"*"
_LIVE_KEY = struct.Struct(">cQQ")
_PUT_HEADER = struct.Struct(">QB")

# A put replaces its peer's earlier puts, so an honest writer has one dot per key, plus one per
# state rollback.
MAX_DOTS_PER_WRITER = 16
# One dot per peer at the maximum supported mesh size, plus headroom.
MAX_DOTS_PER_REMOVAL = 2048
# From this many puts, updating the indexes together pays for checking that it is possible.
_MIN_BULK_PUTS = 4


class _Put(NamedTuple):
    """The payload of one CRDT write, ordered to resolve two with the same ID (equivocation)."""

    key: str
    lamport: int
    value: bytes


_Ranked = SortedList[tuple[int, Dot]]
"""Dots sorted by Lamport counter. The last one is the visible one."""
_Plan = tuple[str, _Put | None]
"""A validated operation: its key, and its put or None for a removal."""
_Before = dict[str, _Put | None]
"""The visible put of each key that a delta affects, from before the delta was applied."""


class _ObservedRemove(KeyedLattice[ChangeT]):
    """The causal core of `OrSet` and `OrMap`, in which a key exists while it has a live dot.

    Concurrent puts of a key coexist until the next put or removal of that key. That removes no more
    dots, per writer and in total, than honest peers can have, because a malicious member can invent
    writers and could otherwise force others to remove hundreds of thousands.
    """

    __slots__ = (
        "_by_key",
        "_concurrent",
        "_contended",
        "_counters",
        "_exhausted",
        "_incarnations",
        "_issued",
        "_live",
        "_removed",
        "_retired",
    )

    def __init__(self) -> None:
        self._live: dict[Dot, _Put] = {}
        self._removed = DotContext()
        # Ranges of retired incarnations, in which the incarnation takes the place of the counter.
        # Nothing else is stored for them, so that equal knowledge means equal state.
        self._retired = DotContext()
        self._incarnations = IncarnationIndex()
        # Ranges of incarnations whose last dot is used. A malicious member can create very many.
        self._exhausted = DotContext()
        # Indexes of _live: each key's visible dot, all dots of a key that has several, counters by
        # origin, and a contended key's dots by writer.
        self._by_key: dict[str, Dot] = {}
        self._concurrent: dict[str, _Ranked] = {}
        self._counters: dict[Origin, SortedList[int]] = {}
        self._contended: dict[str, dict[PeerName, _Ranked]] = {}
        # The dot of the last put, so that two deltas of one state can be merged. It is no state.
        self._issued: Dot | None = None

    @abstractmethod
    def _change(self, key: str, before: _Put | None, after: _Put | None) -> ChangeT | None:
        """Return the change event for a CRDT key whose winning write (None: absent) changed."""

    @abstractmethod
    def _pack_put(self, put: _Put) -> bytes: ...

    @abstractmethod
    def _parse_put(self, raw: bytes) -> _Put: ...

    def __contains__(self, key: object) -> bool:
        return key in self._by_key

    def __iter__(self) -> Iterator[str]:
        """Iterate over the live keys of the observed-remove set or map in arbitrary order."""
        return (key for key in list(self._by_key) if key in self._by_key)

    def __len__(self) -> int:
        return len(self._by_key)

    def __eq__(self, other: object) -> bool:
        return (
            isinstance(other, type(self))
            and self._live == other._live
            and self._removed == other._removed
            and self._retired == other._retired
        )

    def __repr__(self) -> str:
        return format_collection(self)

    def list_live_writers(self) -> Collection[PeerName]:
        # Only their writer can sign retirements.
        retired = (each.origin for each in self._retired)
        return {origin.peer for origin in chain(self._counters, retired)}

    @staticmethod
    def is_tombstone(key: bytes) -> bool:
        return key.startswith(_REMOVED)

    def known_keys(self) -> Iterable[str]:
        return self._by_key.keys()

    def change_at(self, key: str, before: Self) -> ChangeT | None:
        return self._change(key, before._winner(key), self._winner(key))

    def parts(self) -> list[Any]:
        return [*self._live, *self._live.values(), *self._concurrent.values()]

    def copy(self) -> Self:
        clone = type(self)()
        clone._live, clone._issued = self._live.copy(), self._issued
        clone._removed = self._removed.copy()
        clone._retired = self._retired.copy()
        clone._incarnations = self._incarnations.copy()
        clone._exhausted = self._exhausted.copy()
        clone._by_key = self._by_key.copy()
        clone._concurrent = {key: dots.copy() for key, dots in self._concurrent.items()}
        clone._counters = {origin: numbers.copy() for origin, numbers in self._counters.items()}
        clone._contended = {key: _by_writer(clone._concurrent[key]) for key in self._contended}
        return clone

    def remove(self, origin: Origin, key: str) -> Self:
        """Return a CRDT delta that removes all observed writes of ``key``, empty if it is absent.

        Dots beyond the highest `MAX_DOTS_PER_WRITER` of a writer or `MAX_DOTS_PER_REMOVAL` remain.
        """
        pack_text(key, MAX_KEY_BYTES)
        delta = type(self)()
        self._remove_seen(origin.peer, key, delta)
        return delta

    def _remove_seen(self, remover: PeerName, key: str, delta: Self) -> None:
        if (visible := self._by_key.get(key)) is None:
            return
        seen: Iterable[tuple[int, Dot]] = self._concurrent.get(key) or [(0, visible)]
        if (by_writer := self._contended.get(key)) is not None:
            # Always remove the remover's own puts, or its fragment would grow.
            writers = nlargest(MAX_DOTS_PER_REMOVAL, by_writer.values(), key=attrgetter("last"))
            per_writer = (
                dots.highest(MAX_DOTS_PER_WRITER)
                for dots in (*filter(None, [by_writer.get(remover)]), *writers)
            )
            seen = set(islice(chain.from_iterable(per_writer), MAX_DOTS_PER_REMOVAL))
        for dot in sorted(dot for _, dot in seen):
            # Include adjacent removed dots, so that the remover's ranges coalesce.
            delta._join_removed(self._removed.coalesce(_dot_to_range(dot)))

    def _put(self, origin: Origin, put: _Put) -> Self:
        """Build a CRDT delta for ``put`` with a new write ID, so it beats concurrent removals."""
        dot = self._issued = self._next_dot(origin)
        delta = type(self)()
        self._remove_seen(origin.peer, put.key, delta)
        delta._join_live(dot, put)
        return delta

    def run_mutator(self, origin: Origin, operation: Operation) -> Self:
        try:
            return super().run_mutator(origin, operation)
        finally:
            self._issued = None  # The dot of a refused update would leave a gap between tombstones.

    def combine(self, origin: Origin, operations: Sequence[Operation]) -> Self:
        """Return the delta of a `Batch`, without copying the state if its mutators are built in."""
        peer, incarnation, counter = self._next_dot(origin)
        is_built_in = all(operation[0] in _PLANNERS for operation in operations)
        if not is_built_in or counter + len(operations) >= MAX_COUNTER:
            delta = super().combine(origin, operations)
            self._issued = max(delta._live, default=self._issued)
            return delta
        # Only the last operation on a key has an effect.
        plans = dict(_PLANNERS[each](self, *args, **kwargs) for each, args, kwargs in operations)
        delta = type(self)()
        for key in filter(self._by_key.__contains__, plans):
            self._remove_seen(peer, key, delta)
        puts = dict(enumerate(filter(None, plans.values()), counter))
        delta._fill(Origin(peer, incarnation), puts)
        self._issued = Dot(peer, incarnation, counter + len(puts) - 1)
        return delta

    def _plan_remove(self, key: str) -> _Plan:
        pack_text(key, MAX_KEY_BYTES)
        return key, None

    def _next_dot(self, origin: Origin) -> Dot:
        while True:
            incarnation_range = _incarnation_to_range(origin)
            counters = self._counters.get(origin)
            counter = 1 + max(counters.last if counters else 0, self._removed.last(origin))
            if self._issued is not None and self._issued.origin == origin:
                counter = max(counter, self._issued.counter + 1)
            if self._is_retired(origin):
                origin = advance_origin(origin, self._retired.coalesce(incarnation_range).last)
            elif counter < MAX_COUNTER:
                return Dot(*origin, counter)
            else:
                # A peer has removed unissued dots of this incarnation, and possibly of many others.
                origin = Origin(origin.peer, 1 + self._exhausted.coalesce(incarnation_range).last)

    def apply(self, delta: Self) -> list[ChangeT]:
        before: _Before = {}
        for dot_range in delta._retired:
            self._join_retired(dot_range, before)
        for dot_range in delta._removed:
            self._join_removed(dot_range, before)
        if self._has_only_new_keys(delta):
            self._store_all(delta)
            puts = delta._live.values()
            changes = [self._change(put.key, before.pop(put.key, None), put) for put in puts]
        else:
            changes = []
            for dot, put in delta._live.items():
                self._join_live(dot, put, before)
        changes += [self._change(key, old, self._winner(key)) for key, old in before.items()]
        return list(filter(None, changes))

    def _has_only_new_keys(self, delta: Self) -> bool:
        """Return True if each of several puts is unseen, and will be the only one of its key."""
        if len(delta._live) < _MIN_BULK_PUTS or delta._concurrent or any(delta._exhausted):
            return False
        for origin, counters in delta._counters.items():
            if self._removed.last(origin) >= next(iter(counters)) or self._is_retired(origin):
                return False
        has_new_dots = self._live.keys().isdisjoint(delta._live)
        return has_new_dots and self._by_key.keys().isdisjoint(delta._by_key)

    def _store_all(self, delta: Self) -> None:
        self._live |= delta._live
        self._by_key |= delta._by_key
        for origin, counters in delta._counters.items():
            self._track_origin(origin)
            self._counters.setdefault(origin, SortedList()).update(list(counters))

    def _fill(self, origin: Origin, puts: dict[int, _Put]) -> None:
        """Add one origin's puts, by their counters, to a new delta."""
        bulk = type(self)()
        peer, incarnation = origin
        bulk._live = {Dot(peer, incarnation, counter): put for counter, put in puts.items()}
        bulk._by_key = {put.key: dot for dot, put in bulk._live.items()}
        bulk._counters = {origin: SortedList(*sorted(puts))}
        is_plain = len(bulk._by_key) == len(puts) and MAX_COUNTER - 1 not in puts
        if is_plain and self._has_only_new_keys(bulk):
            self._store_all(bulk)
        else:
            for dot, put in bulk._live.items():
                self._join_live(dot, put)

    def part_of(self, delta: Self, limit: int) -> Self:
        """Return the prefix of a CRDT delta that removes at most ``limit`` live writes."""
        part = type(self)()
        for retired, first, last in delta._retired:
            for origin in self._incarnations.between(retired.peer, first, last, limit + 1):
                all_dots = DotRange(origin, 1, MAX_COUNTER - 1)
                limit -= 1 + part._remove_first_dots(self, all_dots, limit)
                if limit < 0:
                    return part
                part._join_retired(DotRange(retired, first, origin.incarnation))
        for dot_range in delta._removed:
            limit -= part._remove_first_dots(self, dot_range, limit)
            if limit < 0:
                return part
        return delta

    def loses_key(self, delta: Self) -> bool:
        retired = chain.from_iterable(map(self._find_origins, delta._retired))
        ranges = [*delta._removed, *(DotRange(each, 1, MAX_COUNTER - 1) for each in retired)]
        removed = {self._live[dot].key for each in ranges for dot in self._find_live(each)}
        return not removed <= delta._by_key.keys()

    def _remove_first_dots(self, whole: Self, dot_range: DotRange, limit: int) -> int:
        """Remove up to ``limit`` CRDT writes in ``dot_range`` that are live in the state ``whole``.

        Return their number, plus one if more remain.
        """
        counters = whole._counters.get(dot_range.origin)
        found = counters.between(dot_range.first, dot_range.last, limit + 1) if counters else []
        if taken := found[:limit]:
            self._join_removed(DotRange(dot_range.origin, dot_range.first, taken[-1]))
        return len(found)

    def _join_retired(self, dot_range: DotRange, before: _Before | None = None) -> None:
        if not self._retired.add(dot_range):
            return
        for origin in self._find_origins(dot_range):
            for counter in list(self._counters.get(origin, ())):
                self._remove(Dot(*origin, counter), before)
            self._forget(origin)

    def _join_removed(self, dot_range: DotRange, before: _Before | None = None) -> None:
        if self._track_origin(dot_range.origin) and self._removed.add(dot_range):
            if dot_range.last + 1 == MAX_COUNTER:
                self._exhausted.add(_incarnation_to_range(dot_range.origin))
            for dot in self._find_live(dot_range):
                self._remove(dot, before)

    def _remove(self, dot: Dot, before: _Before | None) -> None:
        self._record_before(self._live[dot].key, before)
        self._drop(dot)

    def _is_retired(self, origin: Origin) -> bool:
        return Dot(origin.peer, 0, origin.incarnation) in self._retired

    def _find_origins(self, dot_range: DotRange) -> list[Origin]:
        """Return a peer's incarnations in the given range that have their own CRDT state."""
        return self._incarnations.between(dot_range.origin.peer, dot_range.first, dot_range.last)

    def _track_origin(self, origin: Origin) -> bool:
        """Start tracking a CRDT writer's incarnation and return True, unless it is retired."""
        if origin in self._counters or self._removed.last(origin):
            return True
        if self._is_retired(origin):
            return False
        self._incarnations.add(origin)
        return True

    def _forget(self, origin: Origin) -> None:
        """Drop the CRDT tombstones of a retired peer incarnation that has no live writes."""
        self._removed.forget(origin)
        self._incarnations.remove(origin)

    def _join_live(self, dot: Dot, put: _Put, before: _Before | None = None) -> None:
        known = self._live.get(dot)
        if dot in self._removed or (known is not None and known >= put):
            return
        if not self._track_origin(dot.origin):
            return
        self._record_before(put.key, before)
        if known is not None:
            self._record_before(known.key, before)
            self._drop(dot)
        self._store(dot, put)

    def _record_before(self, key: str, before: _Before | None) -> None:
        if before is not None and key not in before:
            before[key] = self._winner(key)

    def _winner(self, key: str) -> _Put | None:
        """Return a key's winning CRDT write: highest Lamport counter, then highest write ID."""
        dot = self._by_key.get(key)
        return self._live[dot] if dot is not None else None

    def _store(self, dot: Dot, put: _Put) -> None:
        self._live[dot] = put
        _index(self._counters, dot.origin, dot.counter)
        if dot.counter + 1 == MAX_COUNTER:
            self._exhausted.add(_incarnation_to_range(dot.origin))
        if self._by_key.setdefault(put.key, dot) is not dot:
            self._store_concurrent(dot, put)

    def _store_concurrent(self, dot: Dot, put: _Put) -> None:
        """Index a further dot of a key."""
        key, ranked = put.key, (put.lamport, dot)
        if (dots := self._concurrent.get(key)) is None:
            only = self._by_key[key]
            dots = self._concurrent[key] = SortedList((self._live[only].lamport, only))
        dots.add(ranked)
        _, self._by_key[key] = dots.last
        if key in self._contended:
            _index(self._contended[key], dot.peer, ranked)
        elif dots.exceeds(MAX_DOTS_PER_WRITER):
            self._contended[key] = _by_writer(dots)

    def _drop(self, dot: Dot) -> None:
        key, lamport, _ = self._live.pop(dot)
        _unindex(self._counters, dot.origin, dot.counter)
        if (dots := self._concurrent.get(key)) is None:
            del self._by_key[key]
            return
        dots.remove((lamport, dot))
        _, self._by_key[key] = dots.last
        if not dots.exceeds(1):
            del self._concurrent[key]
            self._contended.pop(key, None)
        elif key in self._contended:
            _unindex(self._contended[key], dot.peer, (lamport, dot))

    def _find_live(self, dot_range: DotRange) -> list[Dot]:
        # Search instead of iterating, because a malicious range may span 2**64 dots.
        counters = self._counters.get(dot_range.origin)
        if counters is None:
            return []
        found = counters.between(dot_range.first, dot_range.last)
        return [Dot(*dot_range.origin, counter) for counter in found]

    def to_entries(self, writer: PeerName, about: Self | None = None) -> dict[bytes, bytes]:
        dots: Iterable[Dot] = self._live
        ranges: Iterable[DotRange] = self._removed
        retired: Iterable[DotRange] = self._retired
        if about is not None:
            dots = [dot for dot in about._live if dot in self._live]
            dots += [dot for dot_range in about._removed for dot in self._find_live(dot_range)]
            ranges = [near for each in about._removed for near in self._removed.touching(each)]
            retired = [near for each in about._retired for near in self._retired.touching(each)]
            for origin in chain.from_iterable(map(self._find_origins, about._retired)):
                dots += [Dot(*origin, counter) for counter in self._counters.get(origin, ())]
                ranges += self._removed.get_ranges(origin)
        entries = {
            _LIVE_KEY.pack(_LIVE, dot.incarnation, dot.counter): self._pack_put(self._live[dot])
            for dot in dots
            if dot.peer == writer
        }
        for dot_range in ranges:
            entries[_removed_key(dot_range)] = pack_u64(dot_range.last)
        for origin, first, last in retired:
            if origin.peer == writer:
                entries[_RETIRED + pack_u64(first)] = pack_u64(last)
        return entries

    @classmethod
    def from_entries(
        cls, entries: Mapping[bytes, bytes | None], writer: PeerName, on_bad: OnBad | None = None
    ) -> Self:
        """Decode valid puts in bulk, and leave all other entries to `join_entry`."""
        if len(entries) < _MIN_BULK_PUTS or cls.join_entry is not _ObservedRemove.join_entry:
            return super().from_entries(entries, writer, on_bad)
        puts: dict[int, dict[int, _Put]] = defaultdict(dict)
        others: dict[bytes, bytes | None] = {}
        parse_put = cls()._parse_put
        for key, value in entries.items():
            if value is None or key[:1] != _LIVE:
                others[key] = value
                continue
            try:
                incarnation, counter = _parse_live_key(key)
                puts[incarnation][counter] = parse_put(value)
            except MalformedError:
                others[key] = value
        state = super().from_entries(others, writer, on_bad)
        for incarnation, by_counter in puts.items():
            state._fill(Origin(writer, incarnation), by_counter)
        return state

    def join_entry(self, writer: PeerName, key: bytes, value: bytes | None) -> None:
        cursor = Cursor(key)
        kind = cursor.read_bytes(1)
        if kind == _LIVE:
            # The entry omits the writer's name, so a peer cannot forge another peer's dot.
            dot = Dot(writer, *_parse_live_key(key))
            if value is None:
                # A deleted entry is a removal, even if the fragment restarted without history.
                self._join_removed(_dot_to_range(dot))
            else:
                self._join_live(dot, self._parse_put(value))
        elif kind == _REMOVED:
            peer = PeerName(cursor.read_bytes(PEER_NAME_BYTES))
            origin, first = Origin(peer, cursor.read_u64()), read_counter(cursor)
            cursor.finish()
            # A deleted entry was coalesced into a longer range, so its dots stay removed.
            if value is not None:
                self._join_removed(DotRange(origin, first, _parse_last(value, first)))
        elif kind == _RETIRED:
            # Only the writer can retire its incarnations: others cannot know its future ones.
            first = cursor.read_u64()
            cursor.finish()
            if value is not None:
                self._join_retired(DotRange(Origin(writer, 0), first, _parse_last(value, first)))
        else:
            raise MalformedError(f"entry of unknown kind {kind!r}")

    def settle(self, whole: Self, writer: PeerName, about: Self) -> dict[bytes, bytes | None]:
        """Compact a writer's CRDT state: drop removed writes and retired tombstones; coalesce."""
        dropped: dict[bytes, bytes | None] = {}
        superfluous = type(self)()
        for origin, ranges in about._collect_ranges().items():
            if origin.peer != writer and whole._is_retired(origin):
                for dot_range in ranges:
                    dropped |= self._drop_ranges(dot_range)
            else:
                for coalesced in self._iter_coalesced(whole, origin, ranges):
                    superfluous._join_removed(coalesced)
        return dropped | self.publish(superfluous, writer)

    def may_have_garbage(self) -> bool:
        is_customised = type(self).settle is not _ObservedRemove.settle
        return is_customised or any(self._removed) or any(self._retired)

    def _collect_ranges(self) -> dict[Origin, list[DotRange]]:
        """Return the sorted ranges of all live and removed CRDT write IDs, by writer."""
        ranges: dict[Origin, list[DotRange]] = {}
        for dot_range in (*map(_dot_to_range, self._live), *self._removed):
            ranges.setdefault(dot_range.origin, []).append(dot_range)
        for known in ranges.values():
            known.sort()
        return ranges

    def _drop_ranges(self, near: DotRange) -> dict[bytes, bytes | None]:
        """Drop a retired peer incarnation's CRDT tombstone ranges that touch ``near``."""
        ranges = self._removed.touching(near)
        for dot_range in ranges:
            self._removed.discard(dot_range)
        if ranges and not self._removed.last(near.origin):
            self._incarnations.remove(near.origin)
        return {_removed_key(dot_range): None for dot_range in ranges}

    def _iter_coalesced(
        self, whole: Self, origin: Origin, ranges: list[DotRange]
    ) -> Iterator[DotRange]:
        """Yield the merged CRDT's tombstone ranges that cover a live local write or close a gap.

        The search spans ``ranges`` and extends back to the preceding local entry.
        """
        below, live = self._removed.last_below(origin, ranges[0].first), self._counters.get(origin)
        last_live = live.last_below(ranges[0].first) if live is not None else None
        floor = max(below.first if below is not None else 0, 1 + (last_live or 0))
        done = 0
        for dot_range in ranges:
            if dot_range.last <= done or Dot(*origin, dot_range.first) not in whole._removed:
                continue
            extended = whole._removed.coalesce(dot_range)
            coalesced = DotRange(
                origin, max(floor, extended.first), min(ranges[-1].last, extended.last)
            )
            done = coalesced.last
            if self._find_live(coalesced) or len(self._removed.touching(coalesced)) > 1:
                yield coalesced

    def retire(self, origin: Origin) -> Self:
        """Return a CRDT delta that retires a peer's old incarnations without live writes."""
        delta = type(self)()
        first, last = 0, -1
        for earlier in self._incarnations.find_retirable(origin):
            if earlier not in self._counters:
                last = earlier.incarnation
                continue
            if last >= first:
                # Extend to the next live incarnation, so that at most one range lies between two.
                delta._retired.add(DotRange(Origin(origin.peer, 0), first, earlier.incarnation - 1))
            first = earlier.incarnation + 1
        if last >= first:
            delta._retired.add(DotRange(Origin(origin.peer, 0), first, last))
        return delta


class OrSet(_ObservedRemove[ElementChange], AbstractSet[str]):
    """An observed-remove CRDT set of strings, in which an add wins over a concurrent removal.

    Iteration tolerates concurrent updates: it skips removed elements, and may omit added ones.
    The set operators return a `frozenset`.
    """

    __slots__ = ()
    name = "or-set"

    @classmethod
    def _from_iterable(cls, elements: Iterable[T]) -> frozenset[T]:
        return frozenset(elements)

    def __eq__(self, other: object) -> bool:
        if isinstance(other, AbstractSet) and not isinstance(other, Lattice):
            return self._by_key.keys() == other
        return super().__eq__(other)

    def add(self, origin: Origin, element: str) -> Self:
        """Return a delta that adds ``element``. Raises ValueError if the element is invalid.

        Adding a present element again protects it from concurrent removals.
        """
        return self._put(origin, self._plan_add(element)[1])

    def _plan_add(self, element: str) -> tuple[str, _Put]:
        pack_text(element, MAX_KEY_BYTES)
        return element, _Put(element, 0, b"")

    @staticmethod
    def key_of(change: ElementChange) -> str:
        return change.element

    def _change(self, key: str, before: _Put | None, after: _Put | None) -> ElementChange | None:
        if (before is None) == (after is None):
            return None
        return ElementChange(key, after is not None)

    def _pack_put(self, put: _Put) -> bytes:
        return pack_text(put.key, MAX_KEY_BYTES)

    def _parse_put(self, raw: bytes) -> _Put:
        cursor = Cursor(raw)
        element = cursor.read_text(MAX_KEY_BYTES)
        cursor.finish()
        return _Put(element, 0, b"")


class OrMap(_ObservedRemove[KeyChange], Mapping[str, bytes]):
    """An observed-remove CRDT map, in which a put wins over a concurrent removal.

    Among concurrent puts, the highest Lamport counter is visible, then the highest dot. The next
    put or removal replaces them all.

    Iteration tolerates concurrent updates: it skips removed keys, and may omit added ones.
    """

    __slots__ = ()
    name = "or-map"

    def __getitem__(self, key: str) -> bytes:
        if (put := self._winner(key)) is None:
            raise KeyError(key)
        return put.value

    @overload
    def get(self, key: str) -> bytes | None: ...

    @overload
    def get(self, key: str, default: T) -> bytes | T: ...

    def get(self, key: str, default: object = None) -> object:
        """Return the value of ``key``, or ``default`` if the map lacks it."""
        put = self._winner(key)
        return put.value if put is not None else default

    def items(self) -> MapItems:
        """Return a view of the keys and values, in arbitrary order."""
        return MapItems(self, lambda: ((key, self[key]) for key in self))

    def __eq__(self, other: object) -> bool:
        return super().__eq__(other) or equals_plain_mapping(self, other)

    def put(self, origin: Origin, key: str, value: bytes) -> Self:
        """Return a delta that sets ``key`` in the CRDT map. Raises ValueError for bad input."""
        return self._put(origin, self._plan_put(key, value)[1])

    def _plan_put(self, key: str, value: bytes) -> tuple[str, _Put]:
        pack_text(key, MAX_KEY_BYTES)
        seen = self._winner(key)
        # The counter can saturate safely, because the highest observed puts are removed.
        lamport = min(1 + (seen.lamport if seen is not None else 0), MAX_COUNTER - 1)
        return key, _Put(key, lamport, check_value(value))

    def with_min_lamport(self, writer: PeerName, lamport: int) -> Self:
        delta = self.copy()
        for dot, put in self._live.items():
            if dot.peer != writer or put.lamport >= lamport:
                continue
            raised = _Put(put.key, lamport, put.value)
            if put.key in self._concurrent:
                delta._join_live(dot, raised)
            else:
                delta._live[dot] = raised  # No index depends on the counter of a key's only put.
        return delta

    @staticmethod
    def key_of(change: KeyChange) -> str:
        return change.key

    def _change(self, key: str, before: _Put | None, after: _Put | None) -> KeyChange | None:
        old = before.value if before is not None else None
        new = after.value if after is not None else None
        return KeyChange(key, old, new) if old != new else None

    def _pack_put(self, put: _Put) -> bytes:
        key = put.key.encode()
        return _PUT_HEADER.pack(put.lamport, len(key)) + key + put.value

    def _parse_put(self, raw: bytes) -> _Put:
        key_at = _PUT_HEADER.size
        if len(raw) < key_at:
            raise MalformedError(f"truncated put of {len(raw)} bytes")
        lamport, key_bytes = _PUT_HEADER.unpack_from(raw)
        if not 0 < lamport < MAX_COUNTER:
            raise MalformedError(f"counter {lamport} is out of range")
        value_at = key_at + key_bytes
        if not value_at <= len(raw) <= value_at + MAX_VALUE_BYTES:
            raise MalformedError(f"put of {len(raw)} bytes is truncated or too long")
        return _Put(decode_text(raw[key_at:value_at]), lamport, raw[value_at:])


_PLANNERS: dict[object, Callable[..., _Plan]] = {
    _ObservedRemove.remove: _ObservedRemove._plan_remove,
    OrSet.add: OrSet._plan_add,
    OrMap.put: OrMap._plan_put,
}


def _index(index: dict[_KeyT, SortedList[_ItemT]], key: _KeyT, item: _ItemT) -> None:
    items = index.get(key)
    if items is None:
        index[key] = SortedList(item)
    else:
        items.add(item)


def _unindex(index: dict[_KeyT, SortedList[_ItemT]], key: _KeyT, item: _ItemT) -> None:
    items = index[key]
    items.remove(item)
    if not items:
        del index[key]


def _by_writer(dots: _Ranked) -> dict[PeerName, _Ranked]:
    by_writer: dict[PeerName, _Ranked] = {}
    for ranked in dots:
        _index(by_writer, ranked[1].peer, ranked)
    return by_writer


def _dot_to_range(dot: Dot) -> DotRange:
    return DotRange(dot.origin, dot.counter, dot.counter)


def _incarnation_to_range(origin: Origin) -> DotRange:
    return DotRange(Origin(origin.peer, 0), origin.incarnation, origin.incarnation)


def _removed_key(dot_range: DotRange) -> bytes:
    peer, incarnation = dot_range.origin
    return _REMOVED + peer + pack_u64(incarnation) + pack_u64(dot_range.first)


def _parse_live_key(key: bytes) -> tuple[int, int]:
    """Return the incarnation and the counter of a put's dot."""
    if len(key) != _LIVE_KEY.size:
        raise MalformedError(f"key of {len(key)} bytes for a put")
    _, incarnation, counter = _LIVE_KEY.unpack(key)
    if not 0 < counter < MAX_COUNTER:
        raise MalformedError(f"counter {counter} is out of range")
    return incarnation, counter


def _parse_last(raw: bytes, first: int) -> int:
    cursor = Cursor(raw)
    last = read_counter(cursor, minimum=first)
    cursor.finish()
    return last
