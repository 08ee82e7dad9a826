"""`Registry`: reads and writes the channel `services`, and derives each service from it."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Collection, Iterator, Mapping
from ipaddress import IPv4Network, IPv6Network
from typing import NoReturn, Self
from weakref import WeakValueDictionary

from meshnet.aio.record_store import Changes
from meshnet.aio.service_records import ServiceRecords
from meshnet.aio.shield import wait_shielded
from meshnet.aio.tasks import Tasks, iter_cooperatively, watch_events
from meshnet.crdt.record_map import RecordMap
from meshnet.errors import ConfigError
from meshnet.events import ChannelChanged, PeerReachable, PeerRelayed
from meshnet.features.endpoints import Entry, Slot
from meshnet.features.ipam import BOOK, SERVICE_PREFIX, Addresses, AddressInUse
from meshnet.features.services.definitions.index import RecordIndex
from meshnet.features.services.definitions.records import (
    Record,
    check_id,
    format_key,
    pack_record,
)
from meshnet.features.services.definitions.vips import (
    ORPHAN_GRACE_S,
    VipManager,
    get_allocation_id,
)
from meshnet.features.services.model import Definition, PublishedPort, Service, ServiceId
from meshnet.ids import COMMANDED_SERVICES, SERVICES, Address, Network, PeerName
from meshnet.troubles import Trouble

MAX_SERVICES = 10_000
"""A peer refuses to create more. Typical records then fill a quarter of one writer's fragment."""
# The tombstones of removed services are permanent. Only new services are refused at these limits.
MAX_HOST_BYTES = 15 * 1024 * 1024
"""Leaves 1 MiB of a host's fragment for changes and removals."""
MAX_CHANNEL_BYTES = 48 * 1024 * 1024
"""Leaves most of the 128 MiB that all channels share to the endpoints, IPAM and the policies."""
# A lost VIP is replaced within this time, unless the range is exhausted.
_NO_VIP_GRACE_S = 10.0


class Registry:
    """The services' definitions and VIPs, as an async context manager.

    ``on_service`` receives each service that may have changed, or None for a removed one.
    """

    def __init__(
        self, addresses: Addresses, on_service: Callable[[ServiceId, Service | None], None]
    ) -> None:
        self._index = RecordIndex()
        self._addresses = addresses
        self._mesh = addresses.mesh
        self._on_service = on_service
        self._store = ServiceRecords(self._mesh, self._enqueue)
        self._vips = VipManager(addresses, self._index, self._write, self._lock, self._is_current)
        self._backlog: dict[str, bytes | None] = {}
        self._ranges: list[Network] = []
        self._troubles: dict[ServiceId, list[Trouble]] = {}
        self._locks: WeakValueDictionary[ServiceId, asyncio.Lock] = WeakValueDictionary()
        self._indexing, self._writing = asyncio.Lock(), asyncio.Lock()
        self._has_left = False
        self._wakeup = asyncio.Event()
        self._tasks = Tasks("services")
        self._stack = contextlib.AsyncExitStack()

    async def __aenter__(self) -> Self:
        async with contextlib.AsyncExitStack() as stack:
            await stack.enter_async_context(self._store)
            await self._index_backlog()
            async for id_ in iter_cooperatively(self._addresses.ids(SERVICE_PREFIX)):
                self._vips.collect_orphans(id_, ORPHAN_GRACE_S)
            stack.callback(self._mesh.before_leaving(self._leave))
            stack.push_async_callback(self._tasks.cancel_all)
            for task in self._process(), self._watch_events(), self._watch_ranges():
                self._tasks.spawn(task)
            self._tasks.spawn(self._vips.watch_losses())
            self._tasks.spawn(self._vips.run())
            self._stack = stack.pop_all()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._stack.aclose()

    def has_backlog(self) -> bool:
        """Return True while records that this peer has received are still being indexed."""
        return bool(self._backlog) or self._indexing.locked() or self._store.is_behind

    def put_endpoint(self, slot: Slot, entry: Entry | None) -> None:
        """Index the addresses of a host or container."""
        addresses = {*map(self._addresses.twins.original, entry.addresses if entry else ())}
        for id_ in self._index.put_endpoint(slot, tuple(addresses)):
            self._refresh(id_)

    def set_reachable(self, hosts: Collection[PeerName]) -> None:
        """Replace the reachable hosts, whose endpoints' addresses no service may capture."""
        for id_ in self._index.set_reachable(hosts):
            self._refresh(id_)

    def troubles(self) -> Iterator[Trouble]:
        """Yield the troubles of the stored records."""
        for troubles in self._troubles.values():
            yield from troubles
        if keys := self._index.unknown_keys:
            text = f"{len(keys)} records of services are ignored, such as {min(keys)!r}"
            yield Trouble("service-not-understood", text, advice="Upgrade meshnet on this host.")

    async def put(
        self, id_: ServiceId, definition: Definition, address: Address | Network | None
    ) -> Service:
        """Create or update a service after `wait_synced`; see `Services.put`."""
        check_id(id_)
        pack_record(Record(definition))
        subnet, vip = self._split_address(address)
        if not definition.is_declared:
            await self._store.require_admin()
        elif definition.published and self._mesh.is_locked:
            raise ValueError(f"{id_} cannot publish a port, because containers declare it")
        async with self._lock(id_):
            self._check_put(id_, definition)
            previous = self._index.records.get(id_)
            record = Record(definition, subnet, vip)
            if previous is not None and address is None:
                is_kept = previous.address in self._index.list_vips(id_)
                record = Record(definition, previous.subnet, previous.address if is_kept else None)
            try:
                vips = self._list_kept_vips(id_, subnet, vip) or [
                    await self._acquire_vip(id_, record, vip)
                ]
                async with self._writing:
                    self._check_put(id_, definition)
                    await self._store_service(id_, record, vips)
            finally:
                self._vips.collect_orphans(get_allocation_id(id_))
        # A concurrent removal may already have arrived.
        return self._build_service(id_) or Service(id_, definition, tuple(vips))

    def get_record(self, id_: ServiceId) -> Record | None:
        """Return a service's stored options, or None."""
        return self._index.records.get(id_)

    async def prepare_put(
        self, id_: ServiceId, definition: Definition, address: Address | Network | None
    ) -> None:
        """Raise as `put` would, but store nothing.

        Only its owner knows whether an address is free, so a requested VIP is allocated. The
        service then holds it for `put`, until `release_unused` is called.
        """
        pack_record(Record(definition))
        subnet, vip = self._split_address(address)
        async with self._lock(id_):
            self._check_put(id_, definition)
            if address is not None and not self._list_kept_vips(id_, subnet, vip):
                await self._acquire_vip(id_, Record(definition, subnet), vip)

    async def release_unused(self, id_: ServiceId) -> None:
        """Release the addresses that `prepare_put` has allocated, unless they have become VIPs."""
        allocation_id = get_allocation_id(id_)
        async with self._lock(id_):
            for address in {*self._addresses.lookup(allocation_id)} - {*self._index.list_vips(id_)}:
                await self._addresses.release(allocation_id, address)

    async def remove(self, id_: ServiceId) -> bool:
        """Remove a service after `wait_synced`; see `Services.remove`."""
        async with self._lock(id_):
            if id_ not in self._index.records:
                return False
            if (record := self._index.records[id_]) is None or not record.definition.is_declared:
                await self._store.require_admin()
            await self._write({}, [id_.key, *self._list_vip_keys(id_)])
        return True

    async def wait_synced(self, *, force: bool) -> None:
        """Wait and raise as `ServiceRecords.wait_synced` does, and then index all records."""
        await self._store.wait_synced(force=force)
        if self._store.is_behind:
            await self._store.wait_merged()
        await self._index_backlog()

    def _is_current(self) -> bool:
        return not (self._has_left or self._store.awaits_sync or self.has_backlog())

    async def _leave(self) -> None:
        self._has_left = True

    def _lock(self, id_: ServiceId) -> asyncio.Lock:
        return self._locks.setdefault(id_, asyncio.Lock())

    def _split_address(
        self, address: Address | Network | None
    ) -> tuple[Network | None, Address | None]:
        """Return the requested subnet and the requested VIP, of which at most one is not None."""
        if isinstance(address, IPv4Network | IPv6Network):
            if address.num_addresses > 1:
                return address, None
            address = address.network_address
        return None, (self._addresses.twins.original(address) if address is not None else None)

    def _check_put(self, id_: ServiceId, definition: Definition) -> None:
        records = self._index.records
        if id_ not in records:
            self._check_capacity(is_exempt=self._mesh.is_locked and not definition.is_declared)
        existing = records.get(id_)
        is_declared = existing is not None and existing.definition.is_declared
        if definition.is_declared and id_ in records and not is_declared:
            raise ValueError(f"labels cannot change {id_}, which a command has created")
        for port, other in self._index.find_clashes(id_, definition):
            if existing and port in existing.definition.published and id_ < other:
                continue  # This service has won the port in a concurrent clash.
            remedy = "choose another port, or change that service"
            raise ValueError(f"the service {other} already publishes {_describe(port)}: {remedy}")

    def _check_capacity(self, *, is_exempt: bool) -> None:
        """Raise ValueError if there is no room. If ``is_exempt``, only admins' records count."""
        records = self._index.records.values()
        counted = (each for each in records if not (each and each.definition.is_declared))
        if (len(list(counted)) if is_exempt else len(records)) >= MAX_SERVICES:
            raise ValueError(f"the mesh has {MAX_SERVICES} services, the limit: remove some")
        channel = COMMANDED_SERVICES if is_exempt else SERVICES
        sizes = self._mesh.channel(channel.name, RecordMap).measure_fragments()
        cause = "no room for a new service, as the records of existing and removed services fill"
        if sum(sizes.values()) >= MAX_CHANNEL_BYTES:
            remedy = "change an existing service instead, or start a new mesh"
            raise ValueError(f"{cause} the mesh's {MAX_CHANNEL_BYTES >> 20} MiB: {remedy}")
        if sizes.get(self._mesh.name, 0) >= MAX_HOST_BYTES:
            remedy = "create it on another host"
            raise ValueError(f"{cause} this host's {MAX_HOST_BYTES >> 20} MiB: {remedy}")

    def _list_kept_vips(
        self, id_: ServiceId, subnet: Network | None, vip: Address | None
    ) -> list[Address]:
        """Return the VIPs of an existing service. Raises ValueError if none is as requested."""
        stored = self._index.list_vips(id_) if id_ in self._index.records else []
        vips = [each for each in stored if self._addresses.range_with(each)]
        matches = (each == vip or (subnet is not None and each in subnet) for each in vips)
        if vips and (requested := vip or subnet) and not any(matches):
            raise ValueError(
                f"cannot move {id_} to {requested}, as clients may have cached its VIP {vips[0]}: "
                "remove the service, and create it again"
            )
        return vips

    async def _acquire_vip(self, id_: ServiceId, record: Record, vip: Address | None) -> Address:
        if vip is None:
            return await self._vips.allocate(id_, record)
        range_ = await self._addresses.known_range()
        if self._addresses.range_with(vip) is None:
            raise ConfigError(f"the VIP {vip} is not within the mesh's range, {range_}")
        if self._index.has_endpoint(vip):
            raise AddressInUse(f"{vip} is in use by a host or container: see `meshnet ps`")
        await self._addresses.claim(get_allocation_id(id_), vip)
        return vip

    async def _store_service(self, id_: ServiceId, record: Record, vips: list[Address]) -> None:
        """Put the options and all VIPs, so that all of them win over a concurrent removal."""
        put = {format_key(id_, vip): b"" for vip in vips}
        stored = self._list_vip_keys(id_)
        if self._index.records.get(id_) == record and put.keys() <= set(stored):
            return
        # A replacement VIP outlasts a concurrent removal, and must not join a new service.
        stale = stored if id_ not in self._index.records else ()
        await self._write(put | {id_.key: pack_record(record)}, stale)

    def _list_vip_keys(self, id_: ServiceId) -> list[str]:
        return [format_key(id_, vip) for vip in self._index.list_vips(id_)]

    async def _write(self, put: Mapping[str, bytes], remove: Collection[str]) -> None:
        await self._store.write(put, remove)
        await self._index_backlog()

    def _enqueue(self, changes: Changes) -> None:
        self._backlog.update(changes)
        self._wakeup.set()

    async def _watch_events(self) -> None:
        async for event in watch_events(self._mesh, ChannelChanged, PeerReachable, PeerRelayed):
            if not isinstance(event, ChannelChanged) or event.channel == BOOK:
                self._vips.handle_owners_changed()

    async def _process(self) -> NoReturn:
        while True:
            await self._wakeup.wait()
            self._wakeup.clear()
            await self._index_backlog()

    async def _watch_ranges(self) -> NoReturn:
        while True:
            changed = self._addresses.news
            if self._addresses.ranges != self._ranges:
                self._wakeup.set()
            await changed.wait()

    async def _index_backlog(self) -> None:
        # A cancelled caller must not leave a batch half indexed.
        await wait_shielded(asyncio.create_task(self._index_batches()))

    async def _index_batches(self) -> None:
        async with self._indexing:
            affected: set[ServiceId] = set()
            # Services are derived only from whole writes.
            while self._backlog:
                batch, self._backlog = self._backlog, {}
                async for key, value in iter_cooperatively(batch.items()):
                    affected |= self._index.put_record(key, value)
            if self._addresses.ranges != self._ranges:
                self._ranges = self._addresses.ranges
                affected.update(self._index.records)
            async for id_ in iter_cooperatively(sorted(affected)):
                self._refresh(id_)

    def _refresh(self, id_: ServiceId) -> None:
        self._vips.update(id_)
        service = self._build_service(id_)
        self._on_service(id_, service)
        if troubles := list(self._find_troubles(id_, service)):
            self._troubles[id_] = troubles
        else:
            self._troubles.pop(id_, None)

    def _build_service(self, id_: ServiceId) -> Service | None:
        if (record := self._index.records.get(id_)) is None:
            return None
        definition = record.definition
        if lost := self._find_lost_ports(id_, definition):
            published = tuple(port for port in definition.published if port not in lost)
            definition = definition._replace(published=published)
        vips = self._vips.list_usable(id_)
        twins = filter(None, map(self._addresses.twin_of, vips))
        return Service(id_, definition, tuple(vips), tuple(twin.ip for twin in twins))

    def _find_lost_ports(
        self, id_: ServiceId, definition: Definition
    ) -> dict[PublishedPort, ServiceId]:
        """Return the ports that a service with a lower id also publishes, which then has them."""
        clashes = reversed(list(self._index.find_clashes(id_, definition)))
        return {port: other for port, other in clashes if other < id_}

    def _find_troubles(self, id_: ServiceId, service: Service | None) -> Iterator[Trouble]:
        if id_ not in self._index.records:
            return
        record = self._index.records[id_]
        if record is None or record.ignored:
            what = f"part of {', '.join(record.ignored)} in" if record else "all of"
            text = f"this host does not understand, and ignores, {what} the service {id_}"
            advice = "Upgrade meshnet on this host, or create the service again."
            yield Trouble("service-not-understood", text, about=id_.key, advice=advice)
        if record is None or service is None:
            return
        if lost := self._find_lost_ports(id_, record.definition):
            clashes = ", ".join(f"{_describe(port)} ({other})" for port, other in lost.items())
            text = f"the service {id_} does not get ports that another also publishes: {clashes}"
            advice = "Create one of the services again with another --publish."
            yield Trouble("service-port-conflict", text, about=id_.key, advice=advice)
        if not service.vips:
            text = f"the service {id_} has lost its VIP to another user, and has no new one"
            advice = "Release addresses if the range is exhausted, or remove and recreate it."
            yield Trouble(
                "service-no-vip", text, about=id_.key, advice=advice, lasts_s=_NO_VIP_GRACE_S
            )
        elif record.address is not None and record.address not in service.vips:
            text = f"the service {id_} has lost {record.address}, and now has {service.vips[0]}"
            advice = "To accept the new VIP, create the service again without --address."
            yield Trouble("service-vip-replaced", text, about=id_.key, advice=advice)


def _describe(port: PublishedPort) -> str:
    return f"{port.host_port}/{port.protocol}"
