"""`Registrar`: changes the static records, and keeps them in step with release 0.5's form of them.

That release stores a name as an entry of the host that added it, and reads nothing else. A host
therefore migrates its own entries, and keeps a copy of each record that it adds or migrates. The
copies serve the hosts that run 0.5, and this host after a rollback (wire.md section 6.19).
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import batched, filterfalse
from typing import NoReturn

from meshnet._util.hostnames import is_valid_name
from meshnet.aio.tasks import Tasks, iter_cooperatively
from meshnet.errors import DeliveryError, MembershipError, MeshError
from meshnet.feature import Node
from meshnet.features.dns import ADDED_NAMES
from meshnet.features.dns.records import ADDED
from meshnet.features.dns.sources import NameChannels, check_addresses, is_bound_to_host, put_entry
from meshnet.features.dns.static import (
    StaticRecord,
    abbreviate_name,
    drop_zone,
    format_key,
    get_name,
)
from meshnet.features.endpoints import Entry
from meshnet.ids import Address
from meshnet.troubles import Trouble

# A failed migration waits for an operator, or for the disk.
_RETRY_INTERVAL_S = 60.0
# The entries of this many names share one disk write.
_BATCH_NAMES = 50


@contextlib.asynccontextmanager
async def provide_registrar(node: Node) -> AsyncIterator[Registrar]:
    """Open and run the node's registrar, as a shared resource. It also works with --no-dns."""
    async with NameChannels(node.mesh) as channels:
        registrar, tasks = Registrar(channels), Tasks("dns")
        tasks.spawn(registrar.run())
        try:
            yield registrar
        finally:
            await tasks.cancel_all()


class Registrar:
    """Adds and removes static records. Its methods raise as `DeclaredStore.apply` does."""

    def __init__(self, channels: NameChannels) -> None:
        self.channels = channels
        self._store = channels.static
        self._host = channels.mesh.name
        self._lock = asyncio.Lock()
        self._outdated: set[str] = set()
        """The names whose entries on this host may need a change."""
        self._unmigrated: set[str] = set()
        self._error = ""
        self._wakeup = asyncio.Event()

    async def add(
        self, names: Mapping[str, Iterable[Address]], *, dry_run: bool = False, force: bool = False
    ) -> None:
        """Validate the addresses of all ``names``, and then add them to those that each has."""
        async with self._lock:
            records = await self._build_records(names)
            pairs = ((each.key, each) for group in records.values() for each in group)
            await self._store.apply(pairs, dry_run=dry_run, force=force)
            if not dry_run:
                await self._update_copies(records)

    async def remove(
        self, name: str, addresses: Collection[Address] | None, *, force: bool = False
    ) -> list[Address]:
        """Remove addresses of a name (all if None), and return those that it had."""
        if addresses is None or addresses:  # Before the sync, this host may lack the records.
            await self._store.wait_synced(force=force)
        async with self._lock:
            found = self._store.find(name)
            unwanted = [each for each in found if addresses is None or each.address in addresses]
            if unwanted:  # Otherwise a member may remove its containers' names.
                await self._store.remove([each.key for each in unwanted], force=force)
                await self._update_copies({name.lower(): ()})
        return [each.address for each in unwanted]

    def troubles(self) -> Iterator[Trouble]:
        """Yield a trouble while this host has entries that it could not migrate."""
        if self._unmigrated:
            count, example = len(self._unmigrated), min(self._unmigrated)
            text = f"{count} added names, such as {example}, depend on this host: {self._error}"
            advice = "On an admin, run `meshnet export DIR`, and then `meshnet apply DIR`."
            yield Trouble("dns-names-not-migrated", text, advice=advice)

    async def run(self) -> NoReturn:
        """Migrate this host's entries, and then drop each copy whose record is removed."""
        await self.channels.mesh.wait_for_channel(*ADDED_NAMES)
        with self._store.on_change.subscribe(self._note_changes):
            await self._wait_until_current()
            self._outdated.update(self.channels.list_local_names())
            self._outdated.update(self.channels.copied.value.ids(self._host))
            is_first = True
            while True:
                self._wakeup.clear()
                async with self._lock:
                    names, self._outdated = self._outdated, set()
                    try:
                        if is_first:
                            await self._repeat_removals(names)
                            is_first = False
                        await self._migrate(names)
                        await self._update_copies(dict.fromkeys(names, ()))
                    except MeshError:  # The node reports the disk.
                        self._outdated |= names
                await self._wait_for_work()

    def _note_changes(self, keys: Collection[str]) -> None:
        table, names = self.channels.added.value, set(map(get_name, keys))
        self._outdated.update(name for name in names if table.find_keys(self._host, name))
        if hashes := set(filterfalse(is_valid_name, names)):
            local = self.channels.list_local_names()
            self._outdated.update(name for name in local if abbreviate_name(name) in hashes)
        self._wakeup.set()

    async def _wait_until_current(self) -> None:
        """Wait until the mesh has returned the writes that a restored backup lacks."""
        while True:
            with contextlib.suppress(DeliveryError):
                await self._store.wait_synced()
                await self.channels.added.wait_consistent()
                await self.channels.copied.wait_consistent()
                return

    async def _wait_for_work(self) -> None:
        must_retry = self._outdated or self._unmigrated
        try:
            await asyncio.wait_for(self._wakeup.wait(), _RETRY_INTERVAL_S if must_retry else None)
        except TimeoutError:
            self._outdated |= self._unmigrated

    async def _build_records(
        self, names: Mapping[str, Iterable[Address]]
    ) -> dict[str, list[StaticRecord]]:
        """Return the records by name in lower case. Raises ValueError for an invalid one."""
        records, now = {}, int(time.time())
        async for name, given in iter_cooperatively(names.items()):
            addresses = list(dict.fromkeys(map(drop_zone, given)))
            existing = self._store.find(name)
            others = *self.channels.get_entry(name).addresses, *(each.address for each in existing)
            check_addresses(name, {*addresses, *others})
            records[name.lower()] = [StaticRecord(name, each, now) for each in addresses]
        return records

    async def _repeat_removals(self, names: Iterable[str]) -> None:
        """Remove the records whose copies `meshnet dns rm` has deleted during a rollback."""
        keys = []
        async for name in iter_cooperatively(names):
            if (marks := self.channels.copied.value.get(self._host, name)) is None:
                continue
            deleted = set(marks.addresses).difference(self.channels.get_entry(name).addresses)
            # A later record is one that another host has added again.
            copied = (each for each in self._store.find(name) if each.since <= marks.since)
            keys += [each.key for each in copied if each.address in deleted]
        if keys:
            with contextlib.suppress(MembershipError):
                await self._store.remove(keys)

    async def _migrate(self, names: set[str]) -> None:
        """Add a record for each address that release 0.5 has stored for ``names`` on this host."""
        records = []
        async for name in iter_cooperatively(names):
            entry = self.channels.omit_copies(self._host, self.channels.get_entry(name))
            if not is_bound_to_host(entry):
                missing = (each for each in entry.addresses if not self._is_static(name, each))
                records += [StaticRecord(entry.names[0], each, entry.since) for each in missing]
        failed = set()
        try:
            if records:
                await self._store.apply((each.key, each) for each in records)
        except (MeshError, ValueError) as error:
            # The entries stay in force. No admin migrates them unasked, since any member could
            # then create records that outlast its eviction.
            self._error = str(error)
            failed = {each.name.lower() for each in records}
        self._unmigrated = (self._unmigrated - names) | failed

    async def _update_copies(self, added: Mapping[str, Sequence[StaticRecord]]) -> None:
        """Copy the ``added`` records, and drop these names' copies that have no record."""
        channels = self.channels
        for batch in batched(added.items(), _BATCH_NAMES, strict=False):
            plans = [self._plan_copies(name, records) for name, records in batch]
            # The marks come last, because a mark without its address stands for a removal.
            await asyncio.gather(*(put_entry(channels.added, entry) for entry, _ in plans))
            await asyncio.gather(*(put_entry(channels.copied, marks) for _, marks in plans))

    def _plan_copies(self, name: str, added: Sequence[StaticRecord]) -> tuple[Entry, Entry]:
        """Return this host's new entry of a name, and the one that marks the copies in it."""
        entry = self.channels.get_entry(added[0].name if added else name)
        new = [each.address for each in added]
        addresses = dict.fromkeys([*entry.addresses, *new])
        static = {each for each in addresses if self._is_static(name, each)}
        copies = self.channels.get_copied(self._host, name).union(new)
        if not is_bound_to_host(entry):
            copies |= static

        kept = tuple(each for each in addresses if each in static or each not in copies)
        marked = tuple(each for each in kept if each in copies)
        since = max((r.since for r in self._store.find(name) if r.address in marked), default=0)
        return entry.replaced(addresses=kept), Entry(name, ADDED, addresses=marked, since=since)

    def _is_static(self, name: str, address: Address) -> bool:
        return self._store.get(format_key(name, address)) is not None
