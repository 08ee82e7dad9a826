"""`DeclaredStore`: the objects of one kind that admins declare for the whole mesh.

They share the services' permanent channels, so they outlive the host that wrote them, and in a
locked mesh only admins change them (wire.md section 8.6).
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Collection, Iterable, Mapping
from itertools import batched
from typing import TYPE_CHECKING, ClassVar, Self

from meshnet._util.signals import Signal
from meshnet.aio.mesh import Mesh
from meshnet.aio.shared_records import is_shared_record
from meshnet.aio.tasks import iter_cooperatively, wait_first
from meshnet.errors import MeshError
from meshnet.ids import SERVICE_CHANNELS
from meshnet.report import AppliedChange

if TYPE_CHECKING:
    from meshnet.aio.service_records import ServiceRecords

# A larger write would delay frames. All routes, or all domains, fit into one.
_BATCH_OBJECTS = 256


class DeclaredStore[T](ABC):
    """Reads and changes the objects of one kind by name. A subclass defines the kind.

    Use it as an async context manager, or run `follow` as a task.
    """

    prefix: ClassVar[str]
    """Starts the keys of the kind's records. `meshnet.ids.NON_SERVICE_KEY_PREFIXES` lists it."""
    noun: ClassVar[str]
    """What messages call one object."""
    limit: ClassVar[int]
    """The number of objects at which a peer refuses to add more."""
    list_command: ClassVar[str]
    """The command that lists the objects."""

    @staticmethod
    @abstractmethod
    def pack(value: T, /) -> bytes:
        """Encode an object's record."""

    @staticmethod
    @abstractmethod
    def parse(name: str, record: bytes, /) -> T | None:
        """Decode any record without raising. Return None unless it is a valid object."""

    @staticmethod
    def is_valid_name(_name: str, /) -> bool:
        """Return False for a name whose record the store ignores, instead of listing it."""
        return True

    def __init__(self, mesh: Mesh) -> None:
        self.on_change: Signal[[Collection[str]], object] = Signal()
        """Emits the names of the objects that may have changed."""
        self.is_loaded = asyncio.Event()
        """Set once `follow` has read the records that this peer has."""
        self.revision = 0
        """Increases with each change."""
        self._mesh = mesh
        self._records: dict[str, bytes] = {}
        self._parsed: dict[str, T | None] = {}
        """Filled on demand, because parsing thousands of records at once would delay frames."""
        self._channels: ServiceRecords | None = None
        self._is_unreadable = False
        self._opening = asyncio.Lock()

    async def __aenter__(self) -> Self:
        await self._open()
        return self

    async def __aexit__(self, *_: object) -> None:
        if self._channels is not None:
            await self._channels.__aexit__()

    async def follow(self) -> None:
        """Keep the store current until cancelled, but open no channel that does not exist."""
        if not self._has_channel:
            self.is_loaded.set()
        try:
            try:
                await wait_first(*(self._mesh.wait_for_channel(*each) for each in SERVICE_CHANNELS))
                await self._open()
            except MeshError:  # The services report it.
                self._is_unreadable = True
            self.is_loaded.set()
            await asyncio.Event().wait()
        finally:
            await self.__aexit__()

    @property
    def is_behind(self) -> bool:
        """True while this host has received updates that the store does not show yet."""
        if self._channels is not None:
            return self._channels.is_behind
        return self._has_channel and not self._is_unreadable

    @property
    def _has_channel(self) -> bool:
        return any(self._mesh.has_channel(*each) for each in SERVICE_CHANNELS)

    def list_names(self) -> list[str]:
        """Return the names of all records, including those that this release cannot read."""
        return list(self._records)

    def get(self, name: str) -> T | None:
        """Return an object, or None if it is absent or unreadable."""
        if name not in self._parsed and name in self._records:
            self._parsed[name] = self.parse(name, self._records[name])
        return self._parsed.get(name)

    async def wait_merged(self) -> None:
        """Wait until the store includes all updates that this host has received."""
        await (await self._open()).wait_merged()

    async def wait_synced(self, *, force: bool = False) -> None:
        """Wait briefly for the first sync. Without ``force``, raise DeliveryError if it fails."""
        await (await self._open()).wait_synced(force=force)
        await self.wait_merged()

    async def apply(
        self, objects: Iterable[tuple[str, T]], *, dry_run: bool = False, force: bool = False
    ) -> list[AppliedChange]:
        """Validate all ``objects``, which are pairs of a name and a value, and then store them.

        It reads them after the sync, so a generator can validate them against the mesh's state.
        Raises ValueError if they exceed the limit, and MembershipError in a locked mesh unless this
        peer is an admin. Without ``force``, raises DeliveryError if this peer has not synced.
        """
        channels = await self._prepare_write(force=force)
        wanted: dict[str, T] = {}
        async for name, value in iter_cooperatively(objects):
            if name in wanted:
                raise ValueError(f"the {self.noun} {name} is repeated: remove one entry")
            wanted[name] = value
        added_count = sum(name not in self._records for name in wanted)
        if len(self._records) + added_count > self.limit:
            raise ValueError(f"a mesh can have {self.limit} {self.noun}s: remove some")

        changes = []
        for batch in batched(wanted.items(), _BATCH_OBJECTS, strict=False):
            changes += [self._describe_change(name, value) for name, value in batch]
            if not dry_run:
                await channels.write({self.prefix + name: self.pack(v) for name, v in batch}, ())
        return changes

    async def remove(self, names: Collection[str], *, force: bool = False) -> None:
        """Remove all ``names`` or none. Raises as `apply` does, and ValueError if one is absent."""
        channels = await self._prepare_write(force=force)
        for name in names:
            if name not in self._records:
                raise ValueError(f"there is no {self.noun} {name}: see `{self.list_command}`")
        await channels.write({}, {self.prefix + name for name in names})

    def _describe_change(self, name: str, value: T) -> AppliedChange:
        if (before := self.get(name)) is None:
            return {"name": name, "action": "added"}
        return {"name": name, "action": "unchanged" if before == value else "changed"}

    async def _prepare_write(self, *, force: bool) -> ServiceRecords:
        await self.wait_synced(force=force)
        channels = await self._open()
        await channels.require_admin(f"add, change or remove a {self.noun}")
        await channels.wait_merged()
        return channels

    async def _open(self) -> ServiceRecords:
        from meshnet.aio.service_records import ServiceRecords

        async with self._opening:
            if self._channels is None:
                self._channels = await ServiceRecords(self._mesh, self._index).__aenter__()
            return self._channels

    def _index(self, changes: Mapping[str, bytes | None]) -> None:
        names = []
        for key, record in changes.items():
            name = key.removeprefix(self.prefix)
            if name == key or not self.is_valid_name(name):
                continue
            names.append(name)
            self._parsed.pop(name, None)
            # Every member of a locked mesh may write a shared record.
            if record and not is_shared_record(key, record):
                self._records[name] = record
            else:
                self._records.pop(name, None)
        if names:
            self.revision += 1
            self.on_change.emit(names)
