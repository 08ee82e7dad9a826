"""Tombstones for the names of stopped containers, which DNS reserves for their scope.

A container's record is removed when the container stops. Without a tombstone, its name would then
resolve to a container of another Compose project or network (wire.md section 6.11).
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable

from meshnet.crdt.dots import Origin
from meshnet.features.endpoints import Entry, Membership
from meshnet.features.endpoints.aliases import split_entry
from meshnet.features.endpoints.table import EndpointTable

# As many as one bridge has ports, so that all containers of a host can stop at once.
MAX_TOMBSTONES = 1024
# The default lease of a peer, for which the records of an unreachable host reserve their names.
MAX_TOMBSTONE_AGE_S = 14 * 86400
_ID_BYTES = 8


def build_tombstone(entry: Entry, now_s: int) -> Entry | None:
    """Return the tombstone of a record that is removed at Unix time ``now_s``; None if unscoped.

    Its id derives from the scope and the names, so a container that restarts reuses it.
    """
    if not (entry.network or entry.project) or not (entry.names or entry.hostname):
        return None
    identity = repr((entry.project, entry.network, entry.names or entry.hostname)).encode()
    return Entry(
        hashlib.blake2b(identity, digest_size=_ID_BYTES).hexdigest(),
        "stopped",
        names=entry.names,
        since=now_s,
        network=entry.network,
        project=entry.project,
        hostname=entry.hostname,
        memberships=tuple(Membership(each.service, "stopped") for each in entry.memberships),
    )


def build_tombstones(entries: Iterable[Entry], now_s: int) -> list[Entry]:
    """Return the tombstones of scoped endpoints, whose names may need several records each."""
    tombstones = filter(None, (build_tombstone(each, now_s) for each in entries))
    return [record for each in tombstones for record in split_entry(each)]


def add_tombstones(table: EndpointTable, origin: Origin, new: Iterable[Entry]) -> EndpointTable:
    """Return a CRDT delta that writes tombstones, replacing the oldest beyond `MAX_TOMBSTONES`."""
    by_id = {each.id: each for each in list(new)[-MAX_TOMBSTONES:]}
    others = [id_ for id_ in table.ids(origin.peer) if id_ not in by_id]
    evicted = []
    if (excess := len(others) + len(by_id) - MAX_TOMBSTONES) > 0:
        oldest = sorted((e.since, e.id) for e in table.of(origin.peer) if e.id not in by_id)
        # Evict in batches, because finding the oldest decodes them all.
        evicted = oldest[: excess + MAX_TOMBSTONES // 16]
    return table.rewrite(origin, (id_ for _, id_ in evicted), by_id.values())


def expire_tombstones(table: EndpointTable, origin: Origin, now_s: int) -> EndpointTable:
    """Return a CRDT delta that removes the writer's tombstones that are too old."""
    expired = (e.id for e in table.of(origin.peer) if e.since + MAX_TOMBSTONE_AGE_S <= now_s)
    return table.remove(origin, *expired)


def remove_tombstones(table: EndpointTable, origin: Origin, name: str | None) -> EndpointTable:
    """Return a CRDT delta that removes the writer's tombstones that have ``name``; None for all."""
    ids = (
        each.id
        for each in table.of(origin.peer)
        if name is None or name.lower() in map(str.lower, (*each.names, each.hostname))
    )
    return table.remove(origin, *ids)
