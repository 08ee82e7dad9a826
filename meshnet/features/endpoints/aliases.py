"""Continuation records for the names that do not fit in an endpoint's record (wire.md 6.11)."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import count, takewhile

from meshnet.features.endpoints import Entry
from meshnet.features.endpoints.entry import MAX_ENDPOINT_BYTES, MAX_ITEMS, pack_entry
from meshnet.features.endpoints.table import EndpointTable
from meshnet.ids import PeerName

ALIAS = "alias"
"""The kind of a continuation record."""


def split_entry(entry: Entry) -> list[Entry]:
    """Return ``entry`` with the names that fit, then its continuations. Raises ValueError."""
    sizes = [len(name.encode()) + 1 for name in entry.names]
    if len(sizes) > MAX_ITEMS:
        raise ValueError(f"{entry.id} has {len(sizes)} names: the limit is {MAX_ITEMS}")
    records, record, start = list[Entry](), entry, 0
    while True:
        room_bytes, end = MAX_ENDPOINT_BYTES - len(pack_entry(record.replaced(names=()))), start
        while end < len(sizes) and sizes[end] <= room_bytes:
            room_bytes -= sizes[end]
            end += 1
        if records and end == start:
            raise ValueError(f"{entry.id} has too many addresses: no room remains for its names")
        records.append(record.replaced(names=entry.names[start:end]))
        if (start := end) == len(sizes):
            return records
        record = Entry(
            _build_id(entry.id, len(records)),
            ALIAS,
            addresses=entry.addresses,
            since=entry.since,
            health=entry.health,
            network=entry.network,
            project=entry.project,
        )


def iter_continuations(table: EndpointTable, host: PeerName, id_: str) -> Iterator[Entry]:
    """Yield the continuation records of a host's endpoint, in order."""
    records = (table.get(host, _build_id(id_, number)) for number in count(1))
    return filter(None, takewhile(bool, records))


def _build_id(id_: str, number: int) -> str:
    return f"{number}/{id_}"
