"""`meshnet.Names`, which adds the mesh's services to the names that the package `dns` resolves."""

from __future__ import annotations

import asyncio
import contextlib
from typing import NoReturn, Self

from meshnet.aio.loop_check import require_own_loop
from meshnet.aio.mesh import Mesh
from meshnet.aio.record_store import Changes
from meshnet.aio.service_records import ServiceRecords
from meshnet.aio.tasks import Tasks, iter_cooperatively, watch_events
from meshnet.events import ChannelChanged
from meshnet.features import dns
from meshnet.features.endpoints import get_catalog
from meshnet.features.ipam import (
    BOOK,
    PAIRED_RANGES,
    OwnerMap,
    Twins,
    list_effective_ranges,
    read_owners,
)
from meshnet.features.services.definitions.index import RecordIndex
from meshnet.features.services.follower import summarise_service
from meshnet.features.services.model import Service, ServiceId
from meshnet.ids import Network


@require_own_loop
class Names(dns.Names):
    """Adds and resolves mesh DNS names without opening a port, as an async context manager.

    It shares its records with the mesh's DNS servers, and resolves services as they do. Names are
    case-insensitive, and the ``domain`` suffix is optional. Methods raise ValueError for an invalid
    name.
    """

    async def __aenter__(self) -> Self:
        async with contextlib.AsyncExitStack() as stack:
            await stack.enter_async_context(CatalogReader(self.mesh))
            await super().__aenter__()
            self._stack.push_async_exit(stack.pop_all())
        return self


class CatalogReader:
    """Fills the catalog of a mesh that has no `Services`. It writes nothing to the mesh."""

    def __init__(self, mesh: Mesh) -> None:
        self._mesh = mesh
        self._catalog = get_catalog(mesh)
        self._owners = mesh.channel(BOOK.name, OwnerMap)
        self._twins = Twins(mesh.config.network)
        self._index = RecordIndex()
        self._backlog: dict[str, bytes | None] = {}
        self._ranges: list[Network] | None = None
        self._wakeup = asyncio.Event()

    async def __aenter__(self) -> Self:
        async with contextlib.AsyncExitStack() as stack:
            await stack.enter_async_context(ServiceRecords(self._mesh, self._enqueue))
            await self._update()
            tasks = Tasks("dns")
            stack.push_async_callback(tasks.cancel_all)
            tasks.spawn(self._watch_ranges())
            tasks.spawn(self._process_changes())
            self._stack = stack.pop_all()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._stack.aclose()

    def _enqueue(self, changes: Changes) -> None:
        self._backlog.update(changes)
        self._wakeup.set()

    async def _watch_ranges(self) -> None:
        async for event in watch_events(self._mesh, ChannelChanged):
            if not isinstance(event, ChannelChanged) or event.channel == BOOK:
                self._wakeup.set()

    async def _process_changes(self) -> NoReturn:
        while True:
            await self._wakeup.wait()
            self._wakeup.clear()
            await self._update()

    async def _update(self) -> None:
        batch, self._backlog, affected = self._backlog, {}, set[ServiceId]()
        async for key, value in iter_cooperatively(batch.items()):
            affected |= self._index.put_record(key, value)
        if (ranges := list(list_effective_ranges(read_owners(self._owners)))) != self._ranges:
            self._ranges = ranges
            affected.update(self._index.records, map(ServiceId.from_key, self._catalog.services))
        async for id_ in iter_cooperatively(affected):
            if not self._catalog.has_follower:
                self._catalog.put(id_.key, summarise_service(self._build_service(id_, ranges)))

    def _build_service(self, id_: ServiceId, ranges: list[Network]) -> Service | None:
        if (record := self._index.records.get(id_)) is None:
            return None
        vips = {vip: each for vip in self._index.list_vips(id_) for each in ranges if vip in each}
        twins = (self._twins.of(vip).ip for vip, each in vips.items() if each in PAIRED_RANGES)
        return Service(id_, record.definition, tuple(vips), tuple(twins))
