"""The CRDT of the ``addresses`` channel, which records the owner of each address.

Each peer writes the ranges that it owns and those it has transferred, and keeps each record until
it writes a newer one for the same addresses. Other peers persist a transfer only after a delay, so
a peer that dropped the record would own those addresses again after a crash.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable, Iterator
from functools import lru_cache
from typing import Self

from meshnet.crdt import Lattice, MalformedError
from meshnet.crdt.base import pack_u64, read_counter
from meshnet.crdt.dots import Origin
from meshnet.features.ipam import BOOK
from meshnet.features.ipam.range_map import NO_OWNER, Move, OwnerRecord, RangeMap, add_move
from meshnet.ids import PEER_NAME_BYTES, Network, PeerName
from meshnet.values import Value
from meshnet.wire.cursor import Cursor

# Limit of the entry format. An IPv6 range may be larger; addresses beyond it are never used.
MAX_RANGE_SIZE = 2**32
RECORD_BYTES = 4 + 8 + PEER_NAME_BYTES + 8
"""The size of an entry's value."""


class Moved(Value):
    """A change notification: some addresses of the IP ``range`` are now owned by another peer."""

    range: Network
    move: Move


class OwnerMap(Lattice[Moved]):
    """A CRDT that records, for each IP range, which peer owns the address at each offset."""

    __slots__ = ("_ranges",)
    name = BOOK.type
    needs_sync = False

    def __init__(self, ranges: dict[Network, RangeMap] | None = None) -> None:
        self._ranges = ranges if ranges is not None else {}

    def __iter__(self) -> Iterator[Network]:
        """Iterate over all IP ranges for which any peer has recorded owners, lowest first."""
        return iter(sorted(self._ranges, key=get_sort_key))

    def __getitem__(self, range_: Network) -> RangeMap:
        """Return an IP range's read-only ownership records; empty for an unknown range."""
        return self._ranges.get(range_) or RangeMap()

    def is_configured(self, range_: Network) -> bool:
        """Return True if the map has the marker that `build_marker` returns for ``range_``."""
        pseudo_range, record = build_marker(range_)
        return self[pseudo_range].at(0) == record

    def sample_owner(self) -> Self:
        """Return the record of one address that has an owner, or an empty map if none has."""
        for range_ in self:
            for record in self[range_]:
                if record.owner != NO_OWNER:
                    return type(self)(
                        {range_: RangeMap([record.slice(record.first, record.first)])}
                    )
        return type(self)()

    def write(self, _origin: Origin, delta: Self) -> Self:
        """Return ``delta`` unchanged: the CRDT mutator for prepared IP ownership records."""
        return delta

    def apply(self, delta: Self) -> list[Moved]:
        changes = []
        for range_, records in delta._ranges.items():
            if not records:
                continue
            current = self._ranges.setdefault(range_, RangeMap())
            moves: list[Move] = []
            for record in list(records):
                for move in current.add(record):
                    add_move(moves, move)
            changes += [Moved(range_, move) for move in moves]
        return changes

    def absorb(self, delta: Self) -> bool:
        """Merge ``delta``, and return True if that has changed any record."""
        before = list(self._select_records(delta))
        self.apply(delta)
        return before != list(self._select_records(delta))

    def changes_since(self, before: Self) -> list[Moved]:
        return [
            Moved(range_, move)
            for range_, records in self._ranges.items()
            for move in records.moves_since(before[range_])
        ]

    def copy(self) -> Self:
        return type(self)({range_: records.copy() for range_, records in self._ranges.items()})

    def __eq__(self, other: object) -> bool:
        return isinstance(other, OwnerMap) and self._ranges == other._ranges

    __hash__ = None  # type: ignore[assignment]  # Mutable.

    def __repr__(self) -> str:
        return f"OwnerMap({ {str(range_): [*self[range_]] for range_ in self} })"

    def to_entries(self, writer: PeerName, about: Self | None = None) -> dict[bytes, bytes]:  # noqa: ARG002 -- a peer also writes records about others
        return {
            _pack_key(range_, record.first): _pack_record(record)
            for range_, records in self._select_records(about)
            for record in records
        }

    def _select_records(
        self, about: Self | None
    ) -> Iterable[tuple[Network, Iterable[OwnerRecord]]]:
        if about is None:
            return self._ranges.items()
        return [
            (range_, self._find_adjacent(range_, records))
            for range_, records in about._ranges.items()
        ]

    def _find_adjacent(self, range_: Network, records: RangeMap) -> Iterable[OwnerRecord]:
        find = self[range_].find_adjacent
        return dict.fromkeys(old for record in records for old in find(record.first, record.last))

    def join_entry(self, writer: PeerName, key: bytes, value: bytes | None) -> None:  # noqa: ARG002
        range_, first = _parse_key(key)
        # None means that the writer superseded this record with other entries.
        if value is not None:
            record = _parse_record(value, first)
            if not first <= record.last < get_range_size(range_):
                raise MalformedError("ownership record is outside its range")
            self._ranges.setdefault(range_, RangeMap()).add(record)


def build_marker(range_: Network) -> tuple[Network, OwnerRecord]:
    """Return the pseudo-range and its record that mark ``range_`` as configured by an operator."""
    version = range_.max_prefixlen - range_.prefixlen + 1
    return ipaddress.ip_network(range_.network_address), OwnerRecord(0, 0, version, NO_OWNER, 0)


def get_range_size(range_: Network) -> int:
    """Return the number of addresses in ``range_`` that ownership records can cover."""
    return min(range_.num_addresses, MAX_RANGE_SIZE)


def get_sort_key(range_: Network) -> tuple[int, int, int]:
    """Return a sort key for ranges: by IP version, then first address, then larger first."""
    return range_.version, int(range_.network_address), range_.prefixlen


def _pack_key(range_: Network, first: int) -> bytes:
    return bytes((range_.prefixlen,)) + range_.network_address.packed + first.to_bytes(4, "big")


def _parse_key(key: bytes) -> tuple[Network, int]:
    """Decode the key of an IPAM ownership entry, which is 9 bytes for IPv4 and 21 for IPv6."""
    if len(key) not in (9, 21):
        raise MalformedError(f"invalid key length: {len(key)} bytes")
    return _parse_range(key[:-4]), int.from_bytes(key[-4:], "big")


@lru_cache(maxsize=16)
def _parse_range(packed: bytes) -> Network:
    try:
        return ipaddress.ip_network((ipaddress.ip_address(packed[1:]), packed[0]))
    except ValueError as error:
        raise MalformedError(str(error)) from None


def _pack_record(record: OwnerRecord) -> bytes:
    numbers = record.last.to_bytes(4, "big") + pack_u64(record.version)
    return numbers + record.owner + pack_u64(record.next_version)


def _parse_record(value: bytes, first: int) -> OwnerRecord:
    cursor = Cursor(value)
    last, version = cursor.read_u32(), read_counter(cursor)
    owner = PeerName(cursor.read_bytes(PEER_NAME_BYTES))
    record = OwnerRecord(first, last, version, owner, read_counter(cursor, 0))
    cursor.finish()
    return record
