"""`NameTracker`: keeps the addresses that the DNS server reports, for the rules that have names."""

from __future__ import annotations

import asyncio
import contextlib
import json
import math
import time
from collections.abc import AsyncIterator, Collection, Iterable
from ipaddress import ip_address
from pathlib import Path

from meshnet._util.hostnames import list_patterns
from meshnet.aio import clock
from meshnet.aio.shield import wait_shielded
from meshnet.aio.tasks import Tasks, iter_cooperatively
from meshnet.errors import MeshError, TapError
from meshnet.feature import Node
from meshnet.features.dns import Lookup, provide_dns_service
from meshnet.features.endpoints import CHANNEL as ENDPOINTS
from meshnet.features.endpoints import EndpointTable
from meshnet.features.policy import LEASES_FILE, provide_policy
from meshnet.features.policy.leases import MIN_LEASE_S, Lease, LeaseTable
from meshnet.features.policy.messages import Refusal
from meshnet.features.policy.outside import list_admitting
from meshnet.linux.firewall import conntrack
from meshnet.settings.core import STATE_DIR
from meshnet.store.record_file import parse_record_file, write_record_file

_EXPIRY_INTERVAL_S = 5.0
# A dump of conntrack takes seconds on a busy host.
_PURGE_INTERVAL_S = 600.0
# The pause after a write of the file, which keeps the writes below 2 % of a core.
_PAUSE_PER_LEASE_S = 0.0005


@contextlib.asynccontextmanager
async def open_tracker(node: Node) -> AsyncIterator[NameTracker]:
    """Load the leases of an earlier run, and maintain them until the node stops."""
    tracker, tasks = NameTracker(node), Tasks("policy")
    await tracker.load()
    tasks.spawn(tracker.run())
    try:
        yield tracker
    finally:
        await tasks.cancel_all()
        await tracker.save()


class NameTracker:
    """Receives the DNS server's look-ups while a rule has a name, or a report needs names."""

    def __init__(self, node: Node) -> None:
        self.table = LeaseTable()
        self._node = node
        self._path = node.settings[STATE_DIR] / LEASES_FILE
        self._is_unsaved = asyncio.Event()
        self._needed_until = -math.inf

    async def load(self) -> None:
        """Read the stored leases."""
        stored = await asyncio.to_thread(read_leases, self._path)
        async for lease, expires_at in iter_cooperatively(stored.items()):
            self.table.put(lease, expires_at)

    async def set_patterns(self, patterns: frozenset[str]) -> None:
        """Replace the names in the rules, and wait briefly until the DNS server has them."""
        if patterns != self.table.patterns:
            self.table.set_patterns(patterns)
            self._is_unsaved.set()
            await self._configure_server()

    async def request_names(self) -> None:
        """Learn the names of the recent look-ups, and of those in the next hour."""
        self._needed_until = clock.now() + MIN_LEASE_S
        await self._configure_server()

    async def name_destinations(self, refusals: Iterable[Refusal]) -> list[Refusal]:
        """Add each destination's DNS name, also as a ``to`` if the client itself has resolved it.

        Any container can resolve a name of its own to any address, and must not get a rule for it
        into another container's policy.
        """
        refusals, named = list(refusals), []
        own_names = await self.map_own_names((each.source, each.destination) for each in refusals)
        async for refusal in iter_cooperatively(refusals):
            server = ip_address(refusal.destination)
            own = own_names.get((refusal.source, refusal.destination), "")
            name = own or self.table.find_name(server.packed)
            selector = own if "." in own and list_admitting(own, server) else ""
            named.append(refusal._replace(destination_name=name, destination_selector=selector))
        return named

    async def map_own_names(self, pairs: Iterable[tuple[str, str]]) -> dict[tuple[str, str], str]:
        """Return the name that each (client, server) pair's client has resolved to the server.

        A container may query from another of its addresses than the one from which it connects.
        """
        mesh, siblings, found = self._node.mesh, dict[str, list[str]](), {}
        table = mesh.channel(ENDPOINTS.name, EndpointTable).value
        async for entry in iter_cooperatively(table.of(mesh.name)):
            addresses = list(map(str, (*entry.addresses, *entry.local_addresses)))
            siblings |= dict.fromkeys(addresses, addresses)
        async for client, server in iter_cooperatively(pairs):
            packed = ip_address(server).packed
            names = (self.table.find_name(packed, each) for each in siblings.get(client, [client]))
            if name := next(filter(None, names), ""):
                found[client, server] = name
        return found

    async def map_admitting(self, servers: Collection[str]) -> dict[str, tuple[str, ...]]:
        """Return each ``to`` that would admit one of the ``servers``, by its address."""
        found: dict[str, dict[str, None]] = {}
        async for lease in iter_cooperatively(self.table.list_leases()):
            if str(address := ip_address(lease.address)) in servers:
                found.setdefault(str(address), {}).update(dict.fromkeys(lease.list_admitting()))
        return {address: tuple(patterns) for address, patterns in found.items()}

    async def run(self) -> None:
        """Expire and save the leases, and configure a DNS service that starts later."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._expire_leases())
            tasks.create_task(self._save_changes())
            await self._node.shared(provide_dns_service).started()
            await self._configure_server()

    async def save(self) -> int:
        """Write the leases of the names in the rules if they have changed; return their number."""
        if self._is_unsaved.is_set():
            self._is_unsaved.clear()
            leases, patterns = self.table.list_leases(), self.table.patterns
            writing = asyncio.to_thread(write_leases, self._path, leases, patterns)
            with contextlib.suppress(MeshError, OSError):  # The node reports a failing disk.
                await wait_shielded(written := asyncio.ensure_future(writing))
                return written.result()
        return 0

    async def _configure_server(self) -> None:
        if (dns := self._node.shared(provide_dns_service).running) is not None:
            is_needed = self.table.patterns or clock.now() < self._needed_until
            await dns.watch_lookups(self.table.patterns if is_needed else None, self._receive)

    async def _receive(self, lookups: Iterable[Lookup], is_awaited: bool) -> None:
        """Record look-ups. If their report ``is_awaited``, return once they are in force."""
        resolved = ((each, address) for each in lookups for address in each.addresses.split())
        async for lookup, address in iter_cooperatively(resolved):
            lease = Lease(lookup.client, lookup.name, bytes.fromhex(address), lookup.is_forwarded)
            if self.table.renew(lease, lookup.resolved_at, lookup.ttl_s):
                self._is_unsaved.set()
        if is_awaited and (service := self._node.shared(provide_policy).running):
            with contextlib.suppress(TapError):  # The leases reach the enforcer when it recovers.
                await service.commit()
        self._wake_service()

    def _wake_service(self) -> None:
        if self.table.has_updates and (service := self._node.shared(provide_policy).running):
            service.wake()

    async def _save_changes(self) -> None:
        while True:
            await self._is_unsaved.wait()
            count = await self.save()
            await asyncio.sleep(count * _PAUSE_PER_LEASE_S)

    async def _expire_leases(self) -> None:
        purge_at = clock.now() + _PURGE_INTERVAL_S
        while True:
            await asyncio.sleep(_EXPIRY_INTERVAL_S)
            now = time.time()
            expired = {each.address for each in self.table.expire(now)}
            if expired and clock.now() >= purge_at:
                purge_at = clock.now() + _PURGE_INTERVAL_S
                self.table.purge(now, await asyncio.to_thread(_find_in_use, expired))
                self._is_unsaved.set()
            self._wake_service()
            await self._configure_server()


def _find_in_use(addresses: Collection[bytes]) -> Collection[bytes]:
    """Return the servers of the open connections that may have one of the ``addresses``."""
    with contextlib.suppress(OSError):
        return {each.flow.original.destination for each in conntrack.iter_entries(addresses)}
    return addresses


def write_leases(path: Path, leases: dict[Lease, float], patterns: frozenset[str]) -> int:
    """Store the leases whose names match ``patterns``, and return their number. Raises OSError."""
    rows = [
        (client, name, address.hex(), is_forwarded, expires_at)
        for (client, name, address, is_forwarded), expires_at in leases.items()
        if not patterns.isdisjoint(list_patterns(name))
    ]
    if rows:
        write_record_file(path, json.dumps(rows).encode())
    else:
        path.unlink(missing_ok=True)
    return len(rows)


def read_leases(path: Path) -> dict[Lease, float]:
    """Return the stored leases with their expiry, or none if the file is missing or damaged."""
    with contextlib.suppress(MeshError, OSError, ValueError, TypeError):
        rows = json.loads(parse_record_file(path.read_bytes()))
        return {Lease(c, n, bytes.fromhex(a), is_forwarded): t for c, n, a, is_forwarded, t in rows}
    return {}
