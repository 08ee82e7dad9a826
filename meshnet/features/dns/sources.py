"""The replicated channels that hold DNS names: endpoints, their tombstones, and added names."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection, Iterable, Iterator
from typing import Self

from meshnet._util.hostnames import check_not_loopback
from meshnet.aio import clock
from meshnet.aio.channel import Channel
from meshnet.aio.mesh import Mesh
from meshnet.aio.tasks import Tasks
from meshnet.features.dns import ADDED_NAMES, COPIED_NAMES
from meshnet.features.dns.records import ADDED
from meshnet.features.dns.static import StaticStore
from meshnet.features.endpoints import (
    ALIASES,
    CHANNEL,
    STOPPED_NAMES,
    EndpointTable,
    Entry,
    let_go_of_removed,
    remove_tombstones,
)
from meshnet.features.ipam import BOOK, OwnerMap
from meshnet.ids import Address, PeerName

# This many IPv6 addresses fit in one entry together with a maximum-length name.
MAX_ADDRESSES_PER_NAME = 200
# Enough to load 100,000 names. The limit keeps a continuous writer from blocking readers.
_LOAD_TIMEOUT_S = 5.0
_POLL_INTERVAL_S = 0.01
# Tells a program's entry from one that `meshnet dns add` of release 0.5 has stored.
_BOUND_LABEL = "bound", ""


class NameChannels:
    """Opens the channels from which DNS names derive, as an async context manager.

    An added name is either in the `static` store, or depends on the peer that added it. The latter
    is an endpoint `Entry` of the channel `added`, whose id is the name in lower case.
    """

    def __init__(self, mesh: Mesh) -> None:
        self.mesh = mesh
        self.static = StaticStore(mesh)
        self._tasks = Tasks("dns")

    async def __aenter__(self) -> Self:
        self.endpoints = self.mesh.channel(CHANNEL.name, EndpointTable)
        self.aliases = self.mesh.channel(ALIASES.name, EndpointTable)
        self.owners = self.mesh.channel(BOOK.name, OwnerMap)
        self.added = self.mesh.channel(ADDED_NAMES.name, EndpointTable)
        self.copied = self.mesh.channel(COPIED_NAMES.name, EndpointTable)
        self.stopped = self.mesh.channel(STOPPED_NAMES.name, EndpointTable)
        # An empty update completes once earlier state has been loaded.
        await self.added.update(EndpointTable.remove)
        self._remove_hook = self.mesh.before_leaving(self._delete_local_names)
        self._tasks.spawn(let_go_of_removed(self.mesh, self.added))
        self._tasks.spawn(let_go_of_removed(self.mesh, self.copied))
        self._tasks.spawn(self.static.follow())
        return self

    async def __aexit__(self, *_: object) -> None:
        self._remove_hook()
        await self._tasks.cancel_all()

    @property
    def is_loading(self) -> bool:
        """True while a channel has received writes that its value does not show yet."""
        channels = self.endpoints, self.aliases, self.owners, self.added, self.copied, self.stopped
        return self.static.is_behind or any(each.is_behind for each in channels)

    async def wait_until_loaded(self) -> None:
        """Wait, up to a timeout, for the replicated channels to finish loading DNS names."""
        deadline = clock.now() + _LOAD_TIMEOUT_S
        while self.is_loading:
            if clock.now() >= deadline:
                return
            await asyncio.sleep(_POLL_INTERVAL_S)  # No event signals completion.

    def list_local_names(self) -> list[str]:
        """Return the DNS names that were manually added on this host, in lower case."""
        return self.added.value.ids(self.mesh.name)

    @property
    def revision(self) -> object:
        """A value that changes whenever the result of `iter_added` may."""
        tables = self.added.value, self.copied.value
        return self.static.revision, [(id(each), each.revision) for each in tables]

    def iter_added(self) -> Iterator[tuple[PeerName | None, Entry]]:
        """Yield each added name with the peer on which it depends, or None for a static record."""
        for key in self.static.list_names():
            if entry := self.get_static_entry(key):
                yield None, entry
        for host in self.added.value.hosts():
            for each in self.added.value.of(host):
                if (entry := self.omit_copies(host, each)).addresses:
                    yield host, entry

    def get_static_entry(self, key: str) -> Entry | None:
        """Return a static record in the form of an added name, or None."""
        if (record := self.static.get(key)) is None:
            return None
        name = record.name
        return Entry(name.lower(), ADDED, b"", (record.address,), (name,), since=record.since)

    def get_entry(self, name: str) -> Entry:
        """Return this peer's entry of a name, including copies, or else one without addresses."""
        id_ = name.lower()
        found = self.added.value.get(self.mesh.name, id_)
        return found or Entry(id_, ADDED, names=(name,), since=int(time.time()))

    def get_copied(self, host: PeerName, id_: str) -> set[Address]:
        """Return the addresses that ``host`` has marked as copies of static records."""
        marks = self.copied.value.get(host, id_)
        return set(marks.addresses) if marks else set()

    def omit_copies(self, host: PeerName, entry: Entry) -> Entry:
        """Return a host's entry without the copies of static records, which only 0.5 serves."""
        if not (copied := self.get_copied(host, entry.id)):
            return entry
        return entry.replaced(addresses=tuple(a for a in entry.addresses if a not in copied))

    async def add(self, name: str, addresses: Iterable[Address]) -> None:
        """Add IPs that depend on this peer. Raises ValueError, and StateError on a disk error."""
        entry = self.get_entry(name)
        merged = tuple(dict.fromkeys([*entry.addresses, *addresses]))
        check_addresses(name, merged)
        await put_entry(self.added, entry.replaced(addresses=merged, labels=(_BOUND_LABEL,)))

    async def remove(self, name: str, addresses: Iterable[Address] | None = None) -> list[Address]:
        """Remove and return IPs that depend on this peer (all if None). May raise StateError."""
        entry = self.get_entry(name)
        own = self.omit_copies(self.mesh.name, entry).addresses
        unwanted = set(own if addresses is None else addresses).intersection(own)
        remaining = tuple(each for each in entry.addresses if each not in unwanted)
        await put_entry(self.added, entry.replaced(addresses=remaining))
        return [each for each in own if each in unwanted]

    async def release(self, name: str) -> bool:
        """End the reservation of a name by this host's stopped containers; True if there was one.

        May raise StateError.
        """
        before = self.stopped.value.ids(self.mesh.name)
        await self.stopped.update(remove_tombstones, name)
        return self.stopped.value.ids(self.mesh.name) != before

    async def _delete_local_names(self) -> None:
        # The marks come first, because a mark without its address stands for a removal.
        for channel in self.copied, self.added:
            await channel.update(EndpointTable.remove, *channel.value.ids(self.mesh.name))


def is_bound_to_host(entry: Entry) -> bool:
    """Return True if `NameChannels.add` has written an entry, which is then never migrated."""
    return _BOUND_LABEL in entry.labels


def check_addresses(name: str, addresses: Collection[Address]) -> None:
    """Raise ValueError unless an added name may have these addresses."""
    check_not_loopback(name)
    for address in addresses:
        if address.is_unspecified or address.is_multicast:
            raise ValueError(f"{address} is not a valid host address")
    if not 0 < len(addresses) <= MAX_ADDRESSES_PER_NAME:
        raise ValueError(f"a name must have 1 to {MAX_ADDRESSES_PER_NAME} addresses")


async def put_entry(channel: Channel[EndpointTable], entry: Entry) -> None:
    """Write this peer's entry of a name, or delete it if it has no address."""
    if entry.addresses:
        await channel.update(EndpointTable.put, entry)
    else:
        await channel.update(EndpointTable.remove, entry.id)
