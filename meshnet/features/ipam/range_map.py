"""An IPAM interval map from address offsets to owners, where the greatest ownership record wins."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from itertools import pairwise
from operator import attrgetter
from typing import NamedTuple

from meshnet.ids import PEER_NAME_BYTES, PeerName

NO_OWNER = PeerName(bytes(PEER_NAME_BYTES))
"""The owner of unowned addresses. It sorts before every peer name."""


class OwnerRecord(NamedTuple):
    """A versioned IPAM record of which peer owns the address offsets from ``first`` to ``last``.

    ``next_version`` is the version of offset ``last + 1`` as known to the writer. For the other
    offsets, the successor's version is ``version``, because they were written together.
    """

    first: int
    last: int
    version: int
    owner: PeerName
    next_version: int

    def slice(self, first: int, last: int) -> OwnerRecord:
        """Return this IPAM ownership record clipped to address offsets ``first`` to ``last``."""
        next_version = self.next_version if last == self.last else self.version
        return OwnerRecord(first, last, self.version, self.owner, next_version)

    def can_coalesce(self, after: OwnerRecord) -> bool:
        """Return True if this IPAM ownership record can be coalesced with the one ``after`` it."""
        return (
            self.last + 1 == after.first
            and self.next_version == self.version == after.version
            and self.owner == after.owner
        )


class Move(NamedTuple):
    """A change of owner for an IP address interval. ``before`` is None if it had no record."""

    first: int
    last: int
    before: PeerName | None
    owner: PeerName


_first, _last = attrgetter("first"), attrgetter("last")


class RangeMap:
    """An order-independent list of sorted, disjoint, coalesced IPAM ownership records."""

    __slots__ = ("_records",)

    def __init__(self, records: Iterable[OwnerRecord] = ()) -> None:
        self._records: list[OwnerRecord] = []
        for record in records:
            self.add(record)

    def __iter__(self) -> Iterator[OwnerRecord]:
        return iter(self._records)

    def __len__(self) -> int:
        return len(self._records)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, RangeMap) and self._records == other._records

    __hash__ = None  # type: ignore[assignment]  # Mutable.

    def copy(self) -> RangeMap:
        clone = RangeMap()
        clone._records = self._records.copy()
        return clone

    def at(self, offset: int) -> OwnerRecord | None:
        """Return the IPAM ownership record that contains the address ``offset``, or None."""
        at = bisect_left(self._records, offset, key=_last)
        if at < len(self._records) and self._records[at].first <= offset:
            return self._records[at]
        return None

    def covers(self, record: OwnerRecord) -> bool:
        """Return True if a stored IPAM ownership record supersedes ``record`` entirely."""
        current = self.at(record.first)
        if current is None or current.last < record.last:
            return False
        return current.slice(record.first, record.last) >= record

    def find_adjacent(self, first: int, last: int) -> list[OwnerRecord]:
        """Return the IPAM ownership records overlapping or adjoining ``first`` to ``last``."""
        start = bisect_left(self._records, first - 1, key=_last)
        return self._records[start : bisect_right(self._records, last + 1, key=_first)]

    def add(self, record: OwnerRecord) -> list[Move]:
        """Merge an IPAM ownership record into the map; return the changes of owner in order."""
        if self.covers(record):
            return []  # The common case, since every peer republishes its own records.
        start = bisect_left(self._records, record.first - 1, key=_last)
        end = bisect_right(self._records, record.last + 1, key=_first)
        merged: list[OwnerRecord] = []
        moves: list[Move] = []
        if _outrank(self._records[start:end], record):
            return []
        for first, last, old in _split(self._records[start:end], record):
            if last < record.first or first > record.last:
                assert old is not None
                greatest = old.slice(first, last)
            elif old is None:
                greatest = record.slice(first, last)
                add_move(moves, Move(first, last, None, record.owner))
            else:
                # Compare by version, then owner, then next_version.
                greatest = max(old.slice(first, last), record.slice(first, last))
                if greatest.owner != old.owner:
                    add_move(moves, Move(first, last, old.owner, greatest.owner))
            if merged and merged[-1].can_coalesce(greatest):
                greatest = OwnerRecord(merged.pop().first, *greatest[1:])
            merged.append(greatest)
        self._records[start:end] = merged
        return moves

    def moves_since(self, before: RangeMap) -> list[Move]:
        """Return the IP address ownership changes from the map ``before`` to this one."""
        moves: list[Move] = []
        for record in self:
            for first, last, old in _split(before.find_adjacent(record.first, record.last), record):
                if record.first <= first and last <= record.last:
                    was = old.owner if old is not None else None
                    if was != record.owner:
                        add_move(moves, Move(first, last, was, record.owner))
        return moves


def add_move(moves: list[Move], move: Move) -> None:
    """Append an IP ownership change to a sorted list, coalescing it with the last if possible."""
    if moves and moves[-1].last + 1 == move.first and moves[-1][2:] == move[2:]:
        move = Move(moves.pop().first, *move[1:])
    moves.append(move)


def _outrank(records: list[OwnerRecord], old: OwnerRecord) -> bool:
    """Return True if the sorted ``records`` outrank ``old`` at each of its offsets.

    Hosts that start together may each initialise the range, and such a record spans all others.
    """
    offset, rank = old.first, (old.version, old.owner)
    for first, last, version, owner, _ in records:
        if first <= offset <= last and (version, owner) > rank:
            offset = last + 1
    return offset > old.last


def _split(
    records: list[OwnerRecord], by: OwnerRecord
) -> Iterator[tuple[int, int, OwnerRecord | None]]:
    """Split the address offsets of IPAM ownership ``records`` and ``by`` at every boundary.

    The intervals are yielded in order. Each lies within one of ``records`` or none, and wholly
    inside or outside ``by``.
    """
    offset = by.first
    for record in records:
        if record.first > offset and offset <= by.last:
            yield offset, min(record.first - 1, by.last), None
        edges = [record.first, by.first, by.last + 1, record.last + 1]
        cuts = sorted({edge for edge in edges if record.first <= edge <= record.last + 1})
        for first, end in pairwise(cuts):
            yield first, end - 1, record
        offset = max(offset, record.last + 1)
    if offset <= by.last:
        yield offset, by.last, None
