"""Subnet routes: networks that the mesh reaches through gateway hosts (docs/guides/routes.md).

The `library` replicates the routes. Each `gateway` publishes an offer for each of its routes, from
which a host's or a program's `client` selects one (`selection`). A node's `router` runs both roles.

- Offers: `provide_router` and `open_router`, for the state of each route on this host
  (`RouteStatus`); and `Routes` with `RouteClient`, for a mesh without a node.
- Needs: `endpoints` for the type of the offers' channel, and for nicknames; `firewall` for the
  settings and the rules; `ipam` for the overlay's ranges.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import AsyncIterator, Mapping
from typing import TYPE_CHECKING

from meshnet._util.exports import import_lazily
from meshnet.errors import MeshError
from meshnet.feature import Feature, Lazy, LazyList, Metric, Node, Parts, bind_routes
from meshnet.features.firewall import ACCEPT_ROUTES, FORWARD_ROUTES
from meshnet.ids import ROUTE_KEY_PREFIX, SERVICE_CHANNELS
from meshnet.values import Value

if TYPE_CHECKING:
    from meshnet.features.routes.client import RouteClient as RouteClient
    from meshnet.features.routes.library import Routes as Routes
    from meshnet.features.routes.router import Router
else:
    __getattr__ = import_lazily(__name__, {".client": ["RouteClient"], ".library": ["Routes"]})

STATE_FILE = "routes/snapshot"
"""The file in the state directory that has this host's gateways, and the routes that it serves."""
_API = {
    ("GET", "/v1/routes"): Lazy("meshnet.features.routes.api:list_routes"),
    ("POST", "/v1/routes/add"): Lazy("meshnet.features.routes.api:add_route"),
    ("POST", "/v1/routes/remove"): Lazy("meshnet.features.routes.api:remove_routes"),
    ("GET", "/v1/routes/export"): Lazy("meshnet.features.routes.api:export_routes"),
    ("POST", "/v1/routes/apply"): Lazy("meshnet.features.routes.api:apply_routes"),
}


class RouteStatus(Value):
    """How one host treats a route. docs/guides/routes.md lists the values of ``state``.

    ``gateway`` and ``peer`` are the nickname and the peer name of the gateway in use.
    """

    prefix: str
    state: str
    detail: str
    gateway: str = ""
    peer: str = ""
    masquerade: bool = True


@contextlib.asynccontextmanager
async def provide_router(node: Node) -> AsyncIterator[Router]:
    """Open this host's router, as a shared resource. The feature's task runs it."""
    from meshnet.aio.tasks import preload_module

    await preload_module("meshnet.features.routes.router")
    from meshnet.features.routes.router import Router

    router = Router(node)
    async with router.routes:
        await router.reconcile()
        yield router


async def open_router(node: Node) -> Router | None:
    """Return the node's router with a current state, or None if no channel can have a route."""
    if not any(node.mesh.has_channel(*each) for each in SERVICE_CHANNELS):
        return None
    router = await node.shared(provide_router).start()
    await router.reconcile()
    return router


def _is_in_use(node: Node) -> bool:
    """Return True if this host consents to a route, or must undo an earlier run's routes."""
    from meshnet.linux.routing.subnet_table import list_subnet_routes
    from meshnet.settings.core import STATE_DIR

    if not node.mesh.interface:
        return False
    if node.settings[ACCEPT_ROUTES] or node.settings[FORWARD_ROUTES]:
        return True
    with contextlib.suppress(OSError):
        has_file = (node.settings[STATE_DIR] / STATE_FILE).exists()
        return has_file or bool(list_subnet_routes(node.mesh.interface))
    return False


async def _wait_for_route(node: Node) -> None:
    """Wait until the mesh has a route, without loading the router."""
    import asyncio

    from meshnet.aio.tasks import wait_first

    await wait_first(*(node.mesh.wait_for_channel(*each) for each in SERVICE_CHANNELS))
    from meshnet.aio.service_records import ServiceRecords

    found = asyncio.Event()

    def check(changes: Mapping[str, bytes | None]) -> None:
        if any(record and key.startswith(ROUTE_KEY_PREFIX) for key, record in changes.items()):
            found.set()

    async with ServiceRecords(node.mesh, check):
        await found.wait()


@contextlib.asynccontextmanager
async def _run(node: Node) -> AsyncIterator[Parts]:
    import asyncio

    from meshnet.aio.tasks import wait_first
    from meshnet.features.firewall import provide_firewall

    shared = node.shared(provide_router)
    if await asyncio.to_thread(_is_in_use, node):
        (await node.shared(provide_firewall).start()).expect(FEATURE.name)
        await shared.start()

    async def work() -> None:
        if node.mesh.interface and not shared.running:  # A gateway reports its missing consent.
            with contextlib.suppress(MeshError):  # The services report an unreadable channel.
                await wait_first(shared.started(), _wait_for_route(node))
                await shared.start()
        await (await shared.started()).run()

    async def reload() -> None:
        if shared.running or node.settings[ACCEPT_ROUTES] or node.settings[FORWARD_ROUTES]:
            await (await shared.start()).reconcile()

    def report() -> object:
        return {"routes": shared.running.report() if shared.running else []}

    yield Parts(report=report, routes=bind_routes(_API, node), work=work(), reloaded=reload)


FEATURE = Feature(
    "subnet_routes",
    _run,
    metrics=[
        Metric(
            "meshnet_subnet_routes",
            "gauge",
            "Subnet routes that this host accepts or forwards, by state.",
            lambda part: Counter((row["state"],) for row in part["routes"]).items(),
            labels=("state",),
        )
    ],
    commands=LazyList("meshnet.features.routes.commands:route"),
)
