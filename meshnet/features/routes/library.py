"""`Routes`: the library's interface to the mesh's subnet routes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from ipaddress import ip_network
from typing import Self

from meshnet.aio.mesh import Mesh
from meshnet.aio.record_store import Changes
from meshnet.aio.service_records import ServiceRecords
from meshnet.aio.shared_records import is_shared_record
from meshnet.features.firewall import parse_network
from meshnet.features.routes import model
from meshnet.features.routes.model import MAX_ROUTES, SubnetRoute
from meshnet.ids import ROUTE_KEY_PREFIX, Network

_ADMIN_ACTION = "add or remove a route"


class Routes:
    """Reads and changes the mesh's subnet routes, as an async context manager. It needs no root.

        async with Routes(mesh) as routes:
            await routes.add("192.168.1.0/24", via=["office-1", "office-2"])

    ``get_overlay`` returns overlay networks that no route may overlap, besides the hosts' known
    addresses. Each node also checks its own overlay networks before it uses a route.
    """

    def __init__(self, mesh: Mesh, get_overlay: Callable[[], Iterable[Network]] = tuple) -> None:
        self._mesh = mesh
        self._get_overlay = get_overlay
        self._store = ServiceRecords(mesh, self._index)
        self._routes: dict[str, SubnetRoute] = {}
        self._unreadable: set[str] = set()
        self._changed = asyncio.Event()

    async def __aenter__(self) -> Self:
        await self._store.__aenter__()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._store.__aexit__()

    def list_routes(self) -> list[SubnetRoute]:
        """Return the routes that this peer knows, in the order of their prefixes."""
        routes = sorted(self._routes.values(), key=lambda each: (each.prefix.version, each.prefix))
        return routes[:MAX_ROUTES]

    async def list_omitted(self) -> list[str]:
        """Merge all received updates, and return the prefixes that `list_routes` then omits.

        A later release has written their routes, or concurrent changes have exceeded the limit.
        """
        await self._store.wait_merged()
        listed = {model.format_key(each.prefix) for each in self.list_routes()}
        omitted = self._unreadable | (self._routes.keys() - listed)
        return sorted(key.removeprefix(ROUTE_KEY_PREFIX) for key in omitted)

    async def wait_changed(self) -> None:
        """Wait for the next change of `list_routes`."""
        await self._changed.wait()

    async def add(
        self,
        prefix: str | Network,
        via: Sequence[str],
        *,
        masquerade: bool = True,
        force: bool = False,
    ) -> SubnetRoute:
        """Add or replace the route to ``prefix`` through the hosts with the nicknames ``via``.

        Raises ValueError for an invalid route, and MembershipError in a locked mesh unless this
        peer is an admin. Without ``force``, raises DeliveryError if this peer has not synced.
        """
        route = model.build_route(prefix, via, masquerade=masquerade)
        await self.apply([route], force=force)
        return route

    async def apply(
        self, routes: Sequence[SubnetRoute], *, dry_run: bool = False, force: bool = False
    ) -> None:
        """Add or replace all ``routes`` or none; with ``dry_run``, only raise as `add` does."""
        await self._store.prepare_write(_ADMIN_ACTION, force=force)
        hosts = (ip_network(a) for each in self._mesh.addresses_of_hosts().values() for a in each)
        overlay, records = [*self._get_overlay(), *hosts], {}
        for each in routes:
            route = model.build_route(each.prefix, each.via, masquerade=each.masquerade)
            if found := model.find_overlap(route.prefix, overlay):
                raise ValueError(
                    f"{route.prefix} overlaps the overlay ({found}): narrow the prefix"
                )
            if (key := model.format_key(route.prefix)) in records:
                raise ValueError(f"the route to {route.prefix} is repeated: remove one entry")
            records[key] = model.pack_route(route)
        if len(records.keys() | self._routes.keys()) > MAX_ROUTES:
            raise ValueError(f"a mesh can have {MAX_ROUTES} routes: remove or merge some")
        if not dry_run:
            await self._store.write(records, ())

    async def remove(self, *prefixes: str | Network, force: bool = False) -> None:
        """Remove routes. Raises as `add` does, and ValueError if a prefix has no route."""
        keys = {model.format_key(parse_network(str(each))): each for each in prefixes}
        await self._store.prepare_write(_ADMIN_ACTION, force=force)
        if missing := keys.keys() - self._routes.keys() - self._unreadable:
            raise ValueError(f"there is no route to {keys[min(missing)]}: see `meshnet route ls`")
        await self._store.write({}, keys)

    def _index(self, changes: Changes) -> None:
        for key, record in changes.items():
            if key.startswith(ROUTE_KEY_PREFIX):
                self._routes.pop(key, None)
                self._unreadable.discard(key)
                if record and (route := model.parse_route(key, record)):
                    self._routes[key] = route
                elif record and not is_shared_record(key, record):
                    self._unreadable.add(key)
                self._changed.set()
                self._changed = asyncio.Event()
