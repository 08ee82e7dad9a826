"""`Follower`: keeps a `Directory` equal to the mesh's replicated state, and announces changes."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterable
from typing import TYPE_CHECKING, NoReturn, Self

from meshnet.aio import clock
from meshnet.aio.loop_check import check_loop
from meshnet.aio.tasks import Tasks, iter_cooperatively
from meshnet.events import ChannelChanged, PeerReachable, PeerRemoved
from meshnet.features.endpoints import (
    CHANNEL,
    BackendSummary,
    Endpoints,
    EndpointTable,
    Reachability,
    ServiceSummary,
    Slot,
    decode_slot,
    get_catalog,
    get_selectable_nicknames,
)
from meshnet.features.services.directory import Directory
from meshnet.features.services.model import Service, ServiceId
from meshnet.ids import PeerName

if TYPE_CHECKING:
    from meshnet.features.services.definitions.registry import Registry

# No event marks the end of a grace period.
_TRANSITION_INTERVAL_S = 0.1


class _Subscription:
    def __init__(self, changed: Iterable[ServiceId]) -> None:
        self.changed = set(changed)
        self.wakeup = asyncio.Event()


class Follower:
    """Follows the endpoints and their hosts' reachability, as an async context manager.

    The ``registry`` withholds a VIP that a reachable endpoint uses. It supplies the services
    through `put_service`, which also lists them in the mesh's catalog. They stay there after the
    exit, so DNS knows them until the node has stopped.
    """

    def __init__(self, endpoints: Endpoints, registry: Registry) -> None:
        self._registry = registry
        self.directory = Directory()
        self.loaded = asyncio.Event()
        """Set once the directory is complete, and no longer awaits what this peer has missed."""
        self._mesh = endpoints.mesh
        self._endpoints = endpoints
        self._channel = self._mesh.channel(CHANNEL.name, EndpointTable)
        self._peers = Reachability(self._mesh, lambda peer: endpoints.table.has_host(peer))
        self._indexed: dict[PeerName, dict[bytes, bytes]] = {}
        self._changed_hosts: set[PeerName] = set()
        self._subscriptions: list[_Subscription] = []
        self._wakeup = asyncio.Event()
        self._tasks = Tasks("services")
        self._catalog = get_catalog(self._mesh)
        self._stack = contextlib.ExitStack()

    async def __aenter__(self) -> Self:
        await self._channel.wait_consistent()
        self._stack.enter_context(self._catalog.follow(self._list_backends))
        for key in self._catalog.services.keys() - {id_.key for id_ in self.directory.services}:
            self._catalog.put(key, None)
        self._tasks.spawn(self._watch_events())
        self._tasks.spawn(self._process_changes())
        return self

    async def __aexit__(self, *_: object) -> None:
        self._stack.close()
        await self._tasks.cancel_all()

    def put_service(self, id_: ServiceId, service: Service | None) -> None:
        """Add, change or, for None, remove a service."""
        self._catalog.put(id_.key, summarise_service(service))
        self._announce(self.directory.put_service(id_, service))

    async def changes(self) -> AsyncIterator[set[ServiceId]]:
        """Yield all services' ids once `loaded`, and then those whose options or backends change.

        Changes that occur while the caller is busy are coalesced. An id may be that of a service
        that does not exist.
        """
        check_loop(self._endpoints, "`async for`")
        await self.loaded.wait()
        self._subscriptions.append(subscription := _Subscription(self.directory.services))
        try:
            while True:
                subscription.wakeup.clear()
                changed, subscription.changed = subscription.changed, set()
                yield changed
                await subscription.wakeup.wait()
        finally:
            self._subscriptions.remove(subscription)

    def _list_backends(self, key: str) -> list[BackendSummary]:
        backends = self.directory.list_backends(ServiceId.from_key(key))
        return [BackendSummary(each.addresses, each.state, each.reason) for each in backends]

    def _announce(self, ids: set[ServiceId]) -> None:
        if not ids:
            return
        self._catalog.on_backend_change.emit([id_.key for id_ in ids])
        for subscription in self._subscriptions:
            subscription.changed |= ids
            subscription.wakeup.set()

    async def _watch_events(self) -> None:
        async for event in self._peers.watch():
            match event:
                case None:  # Events were dropped; reachability is replayed next.
                    self._changed_hosts.update(self._endpoints.table.hosts(), self._indexed)
                case PeerReachable(peer) | PeerRemoved(peer):
                    self._changed_hosts.add(peer)
                case ChannelChanged(channel, changes) if channel == CHANNEL:
                    self._changed_hosts.update(change.host for change in changes)
                case ChannelChanged():
                    continue
            self._wakeup.set()

    async def _process_changes(self) -> NoReturn:
        await self._wakeup.wait()
        while True:
            self._wakeup.clear()
            hosts, self._changed_hosts = self._changed_hosts, set()
            known = self._mesh.nicknames() if hosts else {}
            if self._mesh.is_locked:
                self._announce(self.directory.bind_nicknames(get_selectable_nicknames(self._mesh)))
            for host in hosts:
                await self._index_host(host, is_known=host in known)
            restarting = self._peers.list_restarting(clock.now())
            self._registry.set_reachable(self._peers.reachable)
            self._announce(self.directory.set_reachability(self._peers.reachable, restarting))
            if not self.loaded.is_set() and self._is_complete():
                self.loaded.set()
                self._catalog.set_loaded()
            is_in_transition = restarting or not self.loaded.is_set()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_TRANSITION_INTERVAL_S if is_in_transition else None):
                    await self._wakeup.wait()

    def _is_complete(self) -> bool:
        is_syncing = self._peers.is_syncing(clock.now()) or self._mesh.is_syncing
        is_indexing = self._channel.is_behind or bool(self._changed_hosts)
        return not (is_syncing or is_indexing or self._registry.has_backlog())

    async def _index_host(self, host: PeerName, *, is_known: bool) -> None:
        slots = self._endpoints.table.slots_of(host) if is_known else {}
        indexed = self._indexed.pop(host, {})
        if slots:
            self._indexed[host] = slots
        changed = [key for key in indexed | slots if slots.get(key) != indexed.get(key)]
        async for key in iter_cooperatively(changed):
            entry = decode_slot(slots.get(key, b""))
            self._registry.put_endpoint(Slot(host, key), entry)
            self._announce(self.directory.put_endpoint(Slot(host, key), entry))


def summarise_service(service: Service | None) -> ServiceSummary | None:
    """Return a service's entry in the mesh's catalog, or None for a removed service."""
    if service is None:
        return None
    ports = tuple((p.protocol == "udp", p.port, p.target) for p in service.definition.ports)
    return ServiceSummary(*service.id, service.addresses, service.advertised, ports)
