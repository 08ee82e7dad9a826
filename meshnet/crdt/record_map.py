"""The CRDT of the permanent channels: an add-wins map with a version vector per key.

An absent policy opens its subjects, and an absent service loses its VIP, so a key must never be
absent merely because fragments arrive out of order. `OrMap` does not guarantee that: its compaction
and its coalesced tombstones let a fragment remove a write whose replacement is in another fragment.
wire.md section 6.13 specifies the entries, and the rule that prevents this.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import chain, count, takewhile
from typing import NamedTuple, Self

from meshnet.crdt.base import (
    MAX_COUNTER,
    MAX_KEY_BYTES,
    KeyChange,
    KeyedLattice,
    check_value,
    pack_u64,
    read_counter,
    read_value,
)
from meshnet.crdt.dots import Origin
from meshnet.ids import PEER_NAME_BYTES, RECORD_MAP, PeerName
from meshnet.wire.cursor import Cursor, MalformedError, pack_text

# An entry's key also holds the author's name.
MAX_NAME_BYTES = MAX_KEY_BYTES - PEER_NAME_BYTES
# An alias of a peer consists of this many bytes of its name, and a u64.
_ALIAS_PREFIX_BYTES = PEER_NAME_BYTES - 8
MARKER_AUTHOR = PeerName(bytes(PEER_NAME_BYTES))
"""The author of the markers. They are tombstones, so no reader of any release sees a record."""
# Exceeds the number of times that one admin can adopt a key during another admin's absence.
_LEAD = 1 << 16
# Only a forged counter is this large, and following it would exhaust the writer's own.
_MAX_LED_COUNTER = 1 << 63


class _Version(NamedTuple):
    """One author's latest put of a key. Of two versions, the greater tuple is their join."""

    counter: int
    is_superseded: bool
    value: bytes = b""


class RecordMap(KeyedLattice[KeyChange]):
    """A CRDT map in which a put wins over a concurrent removal, and over every put it has seen."""

    __slots__ = ("_changed_at", "_versions", "records", "revision")
    name = RECORD_MAP
    needs_sync = False  # Its users await the sync themselves, unless a write is forced.

    def __init__(self) -> None:
        self._versions: dict[str, dict[PeerName, _Version]] = {}
        self.records: dict[str, bytes] = {}
        """The visible value of each key. Callers must not modify it."""
        self.revision = 0
        """The number of changes to `records` of this object; see `list_changed`."""
        self._changed_at: dict[str, int] = {}
        """The revision of each key's latest change, in ascending order."""

    def list_changed(self, revision: int) -> list[str]:
        """Return the keys that changed after ``revision``, in time proportional to their number."""
        latest_first = reversed(self._changed_at)
        return list(takewhile(lambda key: self._changed_at[key] > revision, latest_first))

    def write(self, origin: Origin, put: Mapping[str, bytes], remove: Collection[str]) -> Self:
        """Return a delta that removes the keys ``remove``, and then sets the keys of ``put``.

        Raises ValueError for an invalid key or value.
        """
        delta = type(self)()
        for key in (*filter(self.records.__contains__, remove), *put):
            for author, version in self._versions.get(key, {}).items():
                delta._join(key, author, _Version(version.counter, is_superseded=True))
        for key, value in put.items():
            pack_text(key, MAX_NAME_BYTES)
            author, counter = self._choose_author(key, origin.peer)
            # The incarnation exceeds the counters of writes that a restored backup lacks.
            counter = 1 + max(counter, origin.incarnation)
            delta._join(key, author, _Version(counter, False, check_value(value)))
        delta._resolve(delta._versions)
        return delta

    def write_ahead(
        self, origin: Origin, put: Mapping[str, bytes], remove: Collection[str]
    ) -> Self:
        """Like `write`, but with counters that outrank those of any concurrent `adopt`."""
        seen = (version.counter for _, _, version in self._iter_versions(put))
        floor = _LEAD + max((each for each in seen if each < _MAX_LED_COUNTER), default=0)
        return self.write(Origin(origin.peer, max(origin.incarnation, floor)), put, remove)

    def adopt(
        self, peer: PeerName, values: Mapping[str, bytes | None], members: Collection[PeerName]
    ) -> Self:
        """Return a delta that gives each key its value, or none, whichever fragments are deleted.

        Its puts have the least possible counters. For an absent key, it omits the tombstones of
        authors other than ``members``, whose puts are deleted with their fragments.
        """
        put = {key: value for key, value in values.items() if value is not None}
        delta = self.write(Origin(peer, 0), put, ())
        prefixes = {member[:_ALIAS_PREFIX_BYTES] for member in members}
        for key, author, version in self._iter_versions(values.keys() - put.keys()):
            if author[:_ALIAS_PREFIX_BYTES] in prefixes:
                delta._join(key, author, _Version(version.counter, is_superseded=True))
        return delta

    @classmethod
    def mark(cls, names: Iterable[str]) -> Self:
        """Return a delta with a marker for each name; see `pack_marker_key`."""
        delta = cls()
        for name in names:
            delta._join(name, MARKER_AUTHOR, _Version(1, is_superseded=True))
        return delta

    def list_names(self) -> Collection[str]:
        """Return the keys that have a put or a tombstone."""
        return self._versions.keys()

    def _choose_author(self, key: str, peer: PeerName) -> tuple[PeerName, int]:
        """Return the first of a peer's names that can still put ``key``, with its latest counter.

        Any member can exhaust a counter with one tombstone, but it cannot store one for each alias.
        """
        versions = self._versions.get(key, {})
        unused = _Version(0, is_superseded=True)
        aliases = (PeerName(peer[:_ALIAS_PREFIX_BYTES] + pack_u64(number)) for number in count())
        latest = ((name, versions.get(name, unused).counter) for name in chain((peer,), aliases))
        return next((name, counter) for name, counter in latest if counter + 1 < MAX_COUNTER)

    def _join(self, key: str, author: PeerName, version: _Version) -> None:
        versions = self._versions.setdefault(key, {})
        versions[author] = max(version, versions.get(author, version))

    def _resolve(self, keys: Iterable[str]) -> list[KeyChange]:
        """Update the visible values of ``keys`` from their versions, and return the changes."""
        changes = []
        for key in keys:
            live = [
                (version.counter, author, version.value)
                for author, version in self._versions[key].items()
                if not version.is_superseded
            ]
            before = self.records.get(key)
            after = max(live)[-1] if live else None
            if before == after:
                continue
            changes.append(KeyChange(key, before, after))
            self.revision += 1
            self._changed_at.pop(key, None)
            self._changed_at[key] = self.revision
            if after is None:
                del self.records[key]
            else:
                self.records[key] = after
        return changes

    def _iter_versions(self, keys: Iterable[str]) -> Iterator[tuple[str, PeerName, _Version]]:
        for key in keys:
            for author, version in self._versions.get(key, {}).items():
                yield key, author, version

    def apply(self, delta: Self) -> list[KeyChange]:
        for key, author, version in delta._iter_versions(delta._versions):
            self._join(key, author, version)
        return self._resolve(delta._versions)

    def known_keys(self) -> Iterable[str]:
        return self.records.keys()

    def change_at(self, key: str, before: Self) -> KeyChange | None:
        old = before.records.get(key)
        new = self.records.get(key)
        if old == new:
            return None
        return KeyChange(key, old, new)

    @staticmethod
    def key_of(change: KeyChange) -> str:
        return change.key

    def copy(self) -> Self:
        clone = type(self)()
        clone._versions = {key: versions.copy() for key, versions in self._versions.items()}
        clone.records = self.records.copy()
        return clone

    def __eq__(self, other: object) -> bool:
        return isinstance(other, type(self)) and self._versions == other._versions

    def __repr__(self) -> str:
        return f"RecordMap({self._versions})"

    def to_entries(self, writer: PeerName, about: Self | None = None) -> dict[bytes, bytes]:
        keys = (self if about is None else about)._versions
        return {
            author + pack_text(key, MAX_NAME_BYTES): _pack_version(version)
            for key, author, version in self._iter_versions(keys)
            if version.is_superseded or _is_name_of(author, writer)
        }

    def pack_entries(self, key: str) -> dict[bytes, bytes]:
        """Return the merged entries of ``key``. Its latest writer's fragment has all of them."""
        return {
            author + pack_text(key, MAX_NAME_BYTES): _pack_version(version)
            for _, author, version in self._iter_versions((key,))
        }

    def join_entry(self, writer: PeerName, key: bytes, value: bytes | None) -> None:
        cursor = Cursor(key)
        author = PeerName(cursor.read_bytes(PEER_NAME_BYTES))
        name = cursor.read_text(MAX_NAME_BYTES)
        cursor.finish()
        if value is not None:
            self._join(name, author, _parse_version(value, is_own=_is_name_of(author, writer)))
            self._resolve((name,))


def pack_marker_key(name: str) -> bytes:
    """Return the key of the entry that `RecordMap.mark` adds to its writer's fragment."""
    return MARKER_AUTHOR + pack_text(name, MAX_NAME_BYTES)


def _is_name_of(author: PeerName, writer: PeerName) -> bool:
    """Return True if ``author`` is the name of ``writer``, or one of its aliases."""
    return author[:_ALIAS_PREFIX_BYTES] == writer[:_ALIAS_PREFIX_BYTES]


def _pack_version(version: _Version) -> bytes:
    return pack_u64(version.counter) + bytes((version.is_superseded,)) + version.value


def _parse_version(raw: bytes, *, is_own: bool) -> _Version:
    cursor = Cursor(raw)
    counter = read_counter(cursor)
    state = cursor.read_u8()
    if state == 1:
        cursor.finish()
        return _Version(counter, is_superseded=True)
    if state != 0:
        raise MalformedError(f"invalid state {state}: expected 0 or 1")
    if not is_own:
        raise MalformedError("a put in the name of another peer")
    return _Version(counter, False, read_value(cursor))
