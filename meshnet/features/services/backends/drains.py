"""Finds the container that `drain` names, and persists which containers are drained."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Collection, Iterable
from typing import NamedTuple

from meshnet.aio.shield import wait_shielded
from meshnet.containers.labels import SHORT_ID_CHARACTERS
from meshnet.features.endpoints import ContainerStatus, Endpoints, Entry
from meshnet.features.ipam import PORT_ID_PREFIX
from meshnet.ports import JournalPort, StatePort

_MAX_NAMED = 4
_MAX_SHOWN_CHARACTERS = 80


def find_records(endpoints: Endpoints, text: str) -> list[Entry]:
    """Return all records of the local container that ``text`` names. Raises ValueError.

    An id precedes a name, then an alias, and last an id's prefix, as an alias may be hexadecimal.
    """
    containers: dict[str, list[Entry]] = {}
    runtime_ids = set()
    for entry in filter(None, map(endpoints.get, endpoints.ids())):
        if entry.kind != "host":
            status = endpoints.get_status(entry.id) or ContainerStatus()
            containers.setdefault(status.container or entry.id, []).append(entry)
            runtime_ids.add(status.container)
    name = text.strip().removeprefix("/")

    def rank(key: str, entry: Entry) -> tuple[bool, ...]:
        return (
            name in (key, entry.id, entry.id.removeprefix(PORT_ID_PREFIX)),
            name in entry.names[:1],
            name.lower() in map(str.lower, entry.names),
            key in runtime_ids and key.startswith(name[:SHORT_ID_CHARACTERS]),
        )

    ranks = {
        key: next((tier for tier in range(4) if any(rank(key, e)[tier] for e in entries)), None)
        for key, entries in containers.items()
    }
    best = min((each for each in ranks.values() if each is not None), default=None)
    if best is None or not name:
        raise ValueError(_explain_absence(endpoints, name))
    first, *others = (containers[key] for key, each in ranks.items() if each == best)
    if others:
        matches = [each[0] for each in (first, *others)]
        names = [next(iter(each.names), "") for each in matches]
        if "" in names or len(set(names)) < len(names):
            names = [_get_id(endpoints, each) for each in matches]
        listed = ", ".join(sorted(names)[:_MAX_NAMED])
        raise ValueError(f"{name!r} matches {len(names)} containers: name one, such as {listed}")
    return first


def _get_id(endpoints: Endpoints, entry: Entry) -> str:
    status = endpoints.get_status(entry.id) or ContainerStatus()
    return status.container or entry.id.removeprefix(PORT_ID_PREFIX)


def _explain_absence(endpoints: Endpoints, name: str) -> str:
    for host, entry in endpoints.listed():
        if host != endpoints.mesh.name and entry.kind != "host" and name in entry.names[:1]:
            return (
                f"{endpoints.describe(host, entry)} is not a local container: run the command there"
            )
    return f"this host has no container {name[:_MAX_SHOWN_CHARACTERS]!r}: see `meshnet ps`"


class _Drain(NamedTuple):
    """The ``since`` of a drained record, and the Unix time of the drain."""

    since: int
    at: float


class DrainStore:
    """The drained records of this host. A journal record is the JSON array ``[id, since, at]``."""

    def __init__(self) -> None:
        self._journal: JournalPort | None = None
        self._drains: dict[str, _Drain] = {}
        self._lock = asyncio.Lock()

    def load(self, state: StatePort | None, ids: Collection[str]) -> None:
        """Load the drains of the records ``ids``, blocking on disk I/O. Raises StateError."""
        self._journal = state.journal_of("drains") if state is not None else None
        for id_, since, at, *_ in map(json.loads, self._journal.records() if self._journal else ()):
            if id_ in ids:
                self._drains[id_] = _Drain(since, at)

    def is_drained(self, entry: Entry, status: ContainerStatus) -> bool:
        """Return True if a container has been drained, and has not restarted since."""
        drain = self._drains.get(entry.id)
        # podman keeps the network namespace, and so the record, when it restarts a container.
        return drain is not None and drain.since == entry.since and status.started_at <= drain.at

    def forget(self, id_: str) -> None:
        """Forget a record that no longer exists. The next write removes it from the disk."""
        self._drains.pop(id_, None)

    async def write(self, entries: Iterable[Entry], *, is_drained: bool) -> None:
        """Begin or end the drain of these records. Raises StateError, and then changes nothing."""
        async with self._lock:
            drains = self._drains.copy()
            for entry in entries:
                drains.pop(entry.id, None)
                if is_drained:
                    drains[entry.id] = _Drain(entry.since, time.time())
            if self._journal is not None:
                records = [json.dumps([id_, *each]).encode() for id_, each in drains.items()]
                write = asyncio.to_thread(self._journal.compact, records)
                await wait_shielded(asyncio.create_task(write))
            self._drains = drains
