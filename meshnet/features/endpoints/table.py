"""The CRDT of the ``endpoints`` channel: each host writes only to its own slots.

The highest version of a slot wins. Removing an endpoint empties its slot, and the next endpoint
reuses it, so a host's slot count is its peak number of endpoints regardless of churn. Slots share
their bytes with the gossip layer and are decoded on demand.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import count
from typing import Self

from meshnet.crdt import Lattice, MalformedError
from meshnet.crdt.base import pack_u64, read_counter
from meshnet.crdt.dots import Origin
from meshnet.features.endpoints import CHANNEL, Entry
from meshnet.features.endpoints.entry import (
    EntryHeader,
    id_in,
    pack_entry,
    parse_entry,
    parse_header,
    validate_entry,
)
from meshnet.ids import PeerName
from meshnet.values import Value
from meshnet.wire.cursor import Cursor

# From wire.md section 6.11.
KEY_BYTES = 4
_VERSION_BYTES = 8
# The search of one host's records blocks the event loop.
_MAX_SEARCHED_TEXTS = 32

_Slots = dict[bytes, bytes]
"""Maps a slot key to its version followed by the encoded entry, if any."""


def decode_slot(slot: bytes) -> Entry | None:
    return parse_entry(packed) if (packed := slot[_VERSION_BYTES:]) else None


def decode_header(slot: bytes) -> EntryHeader | None:
    return parse_header(packed) if (packed := slot[_VERSION_BYTES:]) else None


def _contains_any(slot: bytes, needles: Iterable[str]) -> bool:
    return any(map(slot.decode(errors="replace").casefold().__contains__, needles))


class HostChanged(Value):
    """A change notification: ``host`` has updated its records in the replicated container table."""

    host: PeerName


class EndpointTable(Lattice[HostChanged]):
    """A CRDT that holds the endpoint (host and container) records of all hosts."""

    __slots__ = ("_hosts", "_indexes", "_revisions", "revision")
    name = CHANNEL.type
    needs_sync = False

    def __init__(self, hosts: dict[PeerName, _Slots] | None = None) -> None:
        self._hosts = hosts or {}
        self.revision = 0
        """Increases whenever this instance may have changed."""
        self._revisions: dict[PeerName, int] = {}
        self._indexes: dict[PeerName, _Index] = {}
        """Built lazily for hosts whose endpoints are looked up by id, usually only this one."""

    def hosts(self) -> list[PeerName]:
        """Return the hosts that have entries in the table."""
        return list(self._hosts)

    def list_changed_hosts(self, revision: int) -> list[PeerName]:
        """Return the hosts whose entries may have changed since an earlier `revision`."""
        return [host for host, changed in self._revisions.items() if changed > revision]

    def of(self, host: PeerName, *texts: str) -> Iterator[Entry]:
        """Iterate over a snapshot of one host's container records; the table may change.

        With ``texts``, it may skip the records whose encoding contains none of them in any letter
        case. That search is far cheaper than decoding a record.
        """
        slots = list(self._hosts.get(host, {}).values())
        if 0 < len(texts) <= _MAX_SEARCHED_TEXTS:
            needles = [text.casefold() for text in texts]
            slots = [slot for slot in slots if _contains_any(slot, needles)]
        return filter(None, map(decode_slot, slots))

    def slots_of(self, host: PeerName) -> dict[bytes, bytes]:
        """Return a shallow copy of one host's encoded container records by slot, for diffing."""
        return self._hosts.get(host, {}).copy()

    def has_host(self, host: PeerName) -> bool:
        """Return True if ``host`` has ever published a record."""
        return host in self._hosts

    def get(self, host: PeerName, id_: str) -> Entry | None:
        """Return the endpoint ``id_`` of ``host``, or None."""
        keys = self._get_index(host).keys.get(id_)
        return parse_entry(self._hosts[host][keys[0]][_VERSION_BYTES:]) if keys else None

    def find_keys(self, host: PeerName, id_: str) -> tuple[bytes, ...]:
        """Return the keys of the slots that hold the endpoint ``id_`` of ``host``."""
        return self._get_index(host).keys.get(id_, ())

    def ids(self, host: PeerName) -> list[str]:
        """Return the ids of the endpoints of ``host``."""
        return list(self._get_index(host).keys)

    def put(self, origin: Origin, entry: Entry) -> Self:
        """Return a CRDT delta that writes a host or container record. Raises ValueError."""
        host = origin.peer
        key, *duplicates = self._get_index(host).keys.get(entry.id) or (self._find_free_key(host),)
        return self._build_delta(host, {key: pack_entry(entry)} | dict.fromkeys(duplicates, b""))

    def remove(self, origin: Origin, *ids: str) -> Self:
        """Return a CRDT delta that removes the writer's container records with these ids."""
        keys = self._get_index(origin.peer).keys
        emptied = {key: b"" for id_ in ids for key in keys.get(id_, ())}
        return self._build_delta(origin.peer, emptied)

    def rewrite(self, origin: Origin, removed: Iterable[str], written: Iterable[Entry]) -> Self:
        """Return a CRDT delta that removes some ids, then writes records. Raises ValueError."""
        scratch = type(self)({origin.peer: self.slots_of(origin.peer)})
        delta = scratch.remove(origin, *removed)
        scratch.apply(delta)
        for entry in written:
            change = scratch.put(origin, entry)
            scratch.apply(change)
            delta.apply(change)
        return delta

    def with_min_lamport(self, writer: PeerName, lamport: int) -> Self:
        # The mesh may hold higher versions, which an earlier run could not write to its disk.
        floor, slots = pack_u64(lamport), self._hosts.get(writer, {})
        raised = {key: max(slot, floor + slot[_VERSION_BYTES:]) for key, slot in slots.items()}
        return type(self)(self._hosts | {writer: raised}) if raised else self

    def _find_free_key(self, host: PeerName) -> bytes:
        slots = self._hosts.get(host, {})
        fresh = (number.to_bytes(KEY_BYTES, "big") for number in count(len(slots)))
        empty = next(reversed(self._get_index(host).empty), None)
        return empty or next(key for key in fresh if key not in slots)

    def _build_delta(self, host: PeerName, contents: dict[bytes, bytes]) -> Self:
        slots, written = self._hosts.get(host, {}), {}
        for key, content in contents.items():
            old = slots.get(key, b"")
            if old[_VERSION_BYTES:] != content:
                written[key] = pack_u64(int.from_bytes(old[:_VERSION_BYTES], "big") + 1) + content
        return type(self)({host: written} if written else {})

    def _get_index(self, host: PeerName) -> _Index:
        if host not in self._indexes:
            index = self._indexes[host] = _Index()
            for key, slot in self._hosts.get(host, {}).items():
                index.change(key, b"", slot)
        return self._indexes[host]

    def apply(self, delta: Self) -> list[HostChanged]:
        return [
            HostChanged(host) for host, slots in delta._hosts.items() if self._join(host, slots)
        ]

    def _join(self, host: PeerName, slots: _Slots) -> bool:
        current, index = self._hosts.setdefault(host, {}), self._indexes.get(host)
        newer = {key: slot for key, slot in slots.items() if slot > current.get(key, b"")}
        if index is not None:
            for key, slot in newer.items():
                index.change(key, current.get(key, b""), slot)
        current |= newer
        self.revision += 1
        self._revisions[host] = self.revision
        return bool(newer)

    def changes_since(self, before: Self) -> list[HostChanged]:
        old, new = before._hosts, self._hosts
        return [HostChanged(host) for host in old | new if old.get(host) != new.get(host)]

    def copy(self) -> Self:
        return type(self)({host: slots.copy() for host, slots in self._hosts.items()})

    def __eq__(self, other: object) -> bool:
        return isinstance(other, EndpointTable) and self._hosts == other._hosts

    def __repr__(self) -> str:
        return f"EndpointTable({self._hosts})"

    def to_entries(self, writer: PeerName, about: Self | None = None) -> dict[bytes, bytes]:
        slots = self._hosts.get(writer, {})
        keys = slots if about is None else about._hosts.get(writer, {})
        return {key: slots[key] for key in keys if key in slots}

    def join_entry(self, writer: PeerName, key: bytes, value: bytes | None) -> None:
        if len(key) != KEY_BYTES:
            raise MalformedError(f"invalid key length: {len(key)} bytes")
        if value is not None:
            read_counter(Cursor(value))
            if packed := value[_VERSION_BYTES:]:
                validate_entry(packed)
            self._join(writer, {key: value})


class _Index:
    """Maps one host's container ids to their replicated table slots, and tracks empty slots."""

    def __init__(self) -> None:
        self.keys: dict[str, tuple[bytes, ...]] = {}
        """An id has several slots if state was rolled back and the mesh restored the lost ones."""
        self.empty: dict[bytes, None] = {}

    def change(self, key: bytes, old: bytes, new: bytes) -> None:
        self.empty.pop(key, None)
        if packed := old[_VERSION_BYTES:]:
            id_ = id_in(packed)
            if remaining := tuple(each for each in self.keys.pop(id_) if each != key):
                self.keys[id_] = remaining
        if packed := new[_VERSION_BYTES:]:
            id_ = id_in(packed)
            self.keys[id_] = (*self.keys.get(id_, ()), key)
        else:
            self.empty[key] = None
