"""`ServiceRecords`: the services' records that count, from one channel or, if locked, from two.

Every member writes `SERVICES`. A locked mesh therefore has a second channel that only admins write
(wire.md section 8.6).
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Self

from meshnet.aio.mesh import Mesh
from meshnet.aio.record_store import Changes, RecordStore
from meshnet.aio.shared_records import is_shared_record
from meshnet.aio.tasks import Tasks, watch_events
from meshnet.errors import DeliveryError
from meshnet.events import MembersChanged
from meshnet.ids import COMMANDED_SERVICES, SERVICES, SUPPORTS_SERVICES

ADMIN_ACTION = "create, change, publish or remove a service"
"""The argument of `Mesh.require_admin` for a commanded service."""
# The adoption follows a lock at once.
_ADOPTION_TIMEOUT_S = 5.0
# Enough for the first anti-entropy exchange.
_SYNC_TIMEOUT_S = 5.0


class ServiceRecords:
    """Reads and writes like a `RecordStore` of the services, as an async context manager."""

    def __init__(self, mesh: Mesh, on_change: Callable[[Changes], object]) -> None:
        self._mesh = mesh
        self._on_change = on_change
        self._shared = RecordStore(mesh, SERVICES, self._report)
        self._commanded = RecordStore(mesh, COMMANDED_SERVICES, self._report)
        self._split = asyncio.Event()
        """Set once the commanded services come from their own channel."""
        self._unreported: set[str] = set()
        self._stack = contextlib.AsyncExitStack()

    async def __aenter__(self) -> Self:
        async with contextlib.AsyncExitStack() as stack:
            self._stack = stack
            await stack.enter_async_context(self._shared)
            if self._is_switching:
                await self._switch()
            else:
                tasks = Tasks("services")
                stack.push_async_callback(tasks.cancel_all)
                tasks.spawn(self._await_switch())
            self._stack = stack.pop_all()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._stack.aclose()

    @property
    def is_behind(self) -> bool:
        """True while received updates have yet to be reported."""
        return self._shared.is_behind or self._commanded.is_behind or self._is_switching

    @property
    def awaits_sync(self) -> bool:
        """True while the mesh may have records that this peer has not fetched yet."""
        mesh = self._mesh
        if mesh.has_synced:
            return False
        # A node that has never reached its targets is a mesh of its own; a library peer is not.
        is_joining = not mesh.capabilities & SUPPORTS_SERVICES and bool(mesh.targets())
        return mesh.is_syncing or is_joining or len(mesh.nicknames()) > 1

    @property
    def _is_switching(self) -> bool:
        """True while the commanded services are loading, during which no change is reported."""
        mesh = self._mesh
        return mesh.is_locked and not self._split.is_set() and mesh.has_channel(*COMMANDED_SERVICES)

    async def wait_merged(self) -> None:
        """Wait until all updates that this host has received are reported."""
        await self._shared.wait_merged()
        if self._split.is_set() or self._is_switching:
            await self._split.wait()
            await self._commanded.wait_merged()

    async def require_admin(self, action: str = ADMIN_ACTION) -> None:
        """Raise MembershipError or DeliveryError unless this host can write commanded services."""
        self._mesh.require_admin(action)
        try:
            if self._mesh.is_locked:
                await asyncio.wait_for(self._split.wait(), _ADOPTION_TIMEOUT_S)
        except TimeoutError:
            text = "nothing was changed, because no admin has adopted the services since the mesh "
            text += "was locked: see `meshnet status`"
            raise DeliveryError(text, code=DeliveryError.NOT_SYNCED) from None

    async def wait_synced(self, *, force: bool) -> None:
        """Wait briefly for the first sync. Without ``force``, raise DeliveryError if it fails.

        An update by a peer that was restored from a backup would otherwise retract the updates
        that the backup lacks.
        """
        if self.awaits_sync:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._mesh.wait_synced(), _SYNC_TIMEOUT_S)
        if self.awaits_sync and not force:
            text = "nothing was changed, because this peer has not synced with the mesh since it "
            text += "started, and its state may be outdated: try again, or use --force"
            raise DeliveryError(text, code=DeliveryError.NOT_SYNCED)

    async def write(self, put: Mapping[str, bytes], remove: Collection[str]) -> None:
        """Write as `RecordStore.write` does. A service's VIPs precede and outlast its options."""
        commanded = {}
        if self._split.is_set():
            commanded = {key: put[key] for key in put if not is_shared_record(key, put[key])}
            if removed := list(filter(self._commanded.get, remove)):
                await self._commanded.write({}, removed)
        await self._shared.write({key: put[key] for key in put if key not in commanded}, remove)
        if commanded:
            await self._commanded.write(commanded)

    async def _await_switch(self) -> None:
        await self._mesh.wait_for_channel(*COMMANDED_SERVICES)
        async for _ in watch_events(self._mesh, MembersChanged):
            if self._is_switching:
                await self._switch()
                return

    async def _switch(self) -> None:
        await self._stack.enter_async_context(self._commanded)
        self._split.set()
        self._report(self._shared.records)

    def _report(self, keys: Iterable[str]) -> None:
        self._unreported.update(keys)
        if not self._is_switching:
            keys, self._unreported = self._unreported, set()
            self._on_change({key: self._get(key) for key in keys})

    def _get(self, key: str) -> bytes | None:
        value = self._shared.get(key)
        if not self._split.is_set():
            return value
        if "@" not in key and (commanded := self._commanded.get(key)) is not None:
            return commanded
        return value if value is not None and is_shared_record(key, value) else None
