"""The library interface for adding and resolving DNS names in a mesh.

async with Mesh(config) as mesh, Addresses(mesh) as addresses, Names(mesh) as names:
    await names.add("web", await addresses.allocate("web"))
    print(names.lookup("db"))
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections import Counter
from collections.abc import Sequence
from ipaddress import ip_address
from typing import TYPE_CHECKING, NoReturn, Self

from meshnet._util.hostnames import is_loopback_name, split_labels, strip_domain
from meshnet.aio.loop_check import require_own_loop
from meshnet.aio.mesh import Mesh
from meshnet.aio.shield import wait_shielded
from meshnet.aio.tasks import Tasks
from meshnet.features.dns import DEFAULT_DOMAIN, TTL
from meshnet.features.dns.change_feed import ChangeFeed
from meshnet.features.dns.index import NameIndex
from meshnet.features.dns.records import build_scope
from meshnet.features.dns.sources import NameChannels
from meshnet.features.ipam import parse_address
from meshnet.ids import Address

if TYPE_CHECKING:
    from meshnet.features.dns.server.forwarder import SocketFactory
    from meshnet.features.dns.server.zone import Zone


@require_own_loop
class Names:
    """The base of `meshnet.Names`. It knows only the services that are in the mesh's catalog."""

    def __init__(self, mesh: Mesh, *, domain: str = DEFAULT_DOMAIN) -> None:
        self.mesh = mesh
        self._domain = domain.removesuffix(".").lower()
        self._index = NameIndex()
        self._channels = NameChannels(mesh)
        self._lock = asyncio.Lock()
        self._changed = asyncio.Event()

    async def __aenter__(self) -> Self:
        async with contextlib.AsyncExitStack() as stack:
            await stack.enter_async_context(self._channels)
            feed = ChangeFeed(self._channels, domain=self._domain)
            self._feed = await stack.enter_async_context(feed)
            await self._catch_up()
            tasks = Tasks("dns")
            stack.push_async_callback(tasks.cancel_all)
            tasks.spawn(self._watch_changes())
            self._stack = stack.pop_all()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._stack.aclose()

    async def add(self, name: str, *addresses: Address | str) -> None:
        """Add IP ``addresses`` to a DNS name, keeping those that it has here and elsewhere.

        They are served while this peer is reachable, and persisted if it has a state directory.
        Raises ConfigError for an invalid address, and StateError on a disk error.
        """
        await self._channels.add(strip_domain(name, self._domain), map(parse_address, addresses))
        await wait_shielded(asyncio.ensure_future(self._catch_up()))

    async def remove(self, name: str, *addresses: Address | str) -> list[Address]:
        """Remove and return the IPs that this peer added to a DNS name (all by default)."""
        unwanted = list(map(parse_address, addresses)) or None
        removed = await self._channels.remove(strip_domain(name, self._domain), unwanted)
        await wait_shielded(asyncio.ensure_future(self._catch_up()))
        return removed

    def lookup(self, name: str, *, project: str = "", network: str = "") -> list[Address]:
        """Return the IP addresses to which a mesh DNS name currently resolves.

        With a Compose ``project`` or a ``network``, the name resolves as for a container in that
        scope. Unhealthy replicas are omitted unless all are unhealthy.
        """
        labels = split_labels(strip_domain(name, self._domain))
        packed = self._index.find_addresses(labels, build_scope(project, network))
        return list(map(ip_address, packed))

    async def wait_for(
        self, name: str, *, timeout_s: float = 10.0, project: str = "", network: str = ""
    ) -> list[Address]:
        """Wait until `lookup` resolves a name, and return its addresses. Raises TimeoutError."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while not (found := self.lookup(name, project=project, network=network)):
                    await self._changed.wait()
                return found
        raise TimeoutError(f"no reachable host has the name {name!r}")

    def names_of(self, address: Address | str) -> list[str]:
        """Return the current mesh DNS names of an IP address, without the domain."""
        return self._index.find_names(parse_address(address).packed)

    async def _watch_changes(self) -> NoReturn:
        while True:
            await self._feed.wait()
            await self._catch_up()

    async def _catch_up(self) -> None:
        async with self._lock:
            async for change in self._feed.changes():
                self._index.apply(change)
        changed, self._changed = self._changed, asyncio.Event()
        changed.set()


class Resolver(Names):
    """The names of a program's mesh, and the node's DNS server on top of them."""

    _zone: Zone | None = None

    def resolve(self, name: str) -> list[Address]:
        """Return the addresses of a name, or none if it is unknown or invalid."""
        if is_loopback_name(name):
            return [ip_address("127.0.0.1"), ip_address("::1")]
        with contextlib.suppress(ValueError):
            return self.lookup(name)
        return []

    def serve(
        self, sockets: Sequence[socket.socket], create_socket: SocketFactory = socket.socket
    ) -> None:
        """Start to answer DNS queries on loopback sockets. The host's servers get other names.

        ``create_socket`` provides the sockets for the servers of the forwarded domains.
        """
        from meshnet.features.dns.domains import DomainStore
        from meshnet.features.dns.server.forwarder import Forwarder
        from meshnet.features.dns.server.listener import Listener
        from meshnet.features.dns.server.lookups import LookupTracker
        from meshnet.features.dns.server.zone import Zone

        self._zone = Zone(self._index, self._domain, TTL.default, Counter())
        forwarder, domains, tasks = Forwarder(), DomainStore(self.mesh), Tasks("dns")
        listener = Listener(self._zone, forwarder, LookupTracker())
        listener.allow(["0.0.0.0/0"])

        def configure(_changed: object) -> None:
            found = domains.collect_servers().items()
            servers = {domain: [(str(a), p) for a, p in each] for domain, each in found}
            forwarder.set_domains(servers, create_socket)

        async def answer() -> None:
            await domains.is_loaded.wait()
            await listener.serve(sockets)

        self._stack.enter_context(domains.on_change.subscribe(configure))
        self._stack.push_async_callback(tasks.cancel_all)
        tasks.spawn(domains.follow())
        tasks.spawn(answer())

    async def _catch_up(self) -> None:
        await super()._catch_up()
        if self._zone is not None:
            self._zone.clear_cache()
