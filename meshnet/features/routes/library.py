"""`Routes`: the library's interface to the mesh's subnet routes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator, Sequence
from ipaddress import ip_network
from typing import Self

from meshnet.aio.declared import DeclaredStore
from meshnet.aio.mesh import Mesh
from meshnet.features.firewall import parse_network
from meshnet.features.routes import model
from meshnet.features.routes.model import MAX_ROUTES, SubnetRoute
from meshnet.ids import ROUTE_KEY_PREFIX, Network
from meshnet.report import AppliedChange


class RouteStore(DeclaredStore[SubnetRoute]):
    """The mesh's subnet routes by prefix."""

    prefix = ROUTE_KEY_PREFIX
    noun = "route"
    limit = MAX_ROUTES
    list_command = "meshnet route ls"
    pack = staticmethod(model.pack_route)
    parse = staticmethod(model.parse_route)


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
        self._store = RouteStore(mesh)

    async def __aenter__(self) -> Self:
        await self._store.__aenter__()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._store.__aexit__()

    def list_routes(self) -> list[SubnetRoute]:
        """Return the routes that this peer knows, in the order of their prefixes."""
        routes = filter(None, map(self._store.get, self._store.list_names()))
        return sorted(routes, key=lambda each: (each.prefix.version, each.prefix))[:MAX_ROUTES]

    async def list_omitted(self) -> list[str]:
        """Merge all received updates, and return the prefixes that `list_routes` then omits.

        A later release has written their routes, or concurrent changes have exceeded the limit.
        """
        await self._store.wait_merged()
        listed = {str(each.prefix) for each in self.list_routes()}
        return sorted(set(self._store.list_names()) - listed)

    async def wait_changed(self) -> None:
        """Wait for the next change of `list_routes`."""
        changed = asyncio.Event()
        with self._store.on_change.subscribe(lambda _: changed.set()):
            await changed.wait()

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
    ) -> list[AppliedChange]:
        """Add or replace all ``routes`` or none; with ``dry_run``, only raise as `add` does."""
        return await self._store.apply(self._validate(routes), dry_run=dry_run, force=force)

    async def remove(self, *prefixes: str | Network, force: bool = False) -> None:
        """Remove routes. Raises as `add` does, and ValueError if a prefix has no route."""
        await self._store.remove([str(parse_network(str(each))) for each in prefixes], force=force)

    def _validate(self, routes: Iterable[SubnetRoute]) -> Iterator[tuple[str, SubnetRoute]]:
        hosts = (ip_network(a) for each in self._mesh.addresses_of_hosts().values() for a in each)
        overlay = [*self._get_overlay(), *hosts]
        for each in routes:
            route = model.build_route(each.prefix, each.via, masquerade=each.masquerade)
            if found := model.find_overlap(route.prefix, overlay):
                raise ValueError(
                    f"{route.prefix} overlaps the overlay ({found}): narrow the prefix"
                )
            yield str(route.prefix), route
