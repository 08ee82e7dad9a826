"""The handlers of ``/v1/routes``."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Any

from msgspec.structs import asdict

from meshnet.aio import clock
from meshnet.feature import Node
from meshnet.features.endpoints import get_selectable_nicknames
from meshnet.features.routes import open_router, provide_router
from meshnet.features.routes.model import SubnetRoute, build_route
from meshnet.features.routes.router import Router
from meshnet.http.json_stream import stream_report
from meshnet.http.messages import Request
from meshnet.values import Value

# A gateway writes its rules and publishes its offer within a second, unless it is busy.
_OFFER_TIMEOUT_S = 4.0
_OFFER_POLL_S = 0.1


class _SavedRoute(Value):
    prefix: str
    via: tuple[str, ...]
    no_masquerade: bool = False

    def parse(self) -> SubnetRoute:
        return build_route(self.prefix, self.via, masquerade=not self.no_masquerade)


class _AddRequest(_SavedRoute):
    force: bool = False


class _RemoveRequest(Value):
    prefixes: tuple[str, ...]
    force: bool = False


class _ApplyRequest(Value):
    routes: tuple[_SavedRoute, ...] = ()
    dry_run: bool = False
    force: bool = False


async def list_routes(node: Node, _request: Request) -> object:
    """Return each route with its gateways, as this host sees them."""
    router = await open_router(node)
    return {"routes": list(_describe(router, router.routes.list_routes())) if router else []}


@stream_report
async def add_route(node: Node, request: Request) -> dict[str, Any]:
    """Add or replace a route, and return its state with the steps that are still missing."""
    body, router = request.read(_AddRequest), await node.shared(provide_router).start()
    route = body.parse()
    if not body.force:  # This awaits the sync, which also brings the nicknames.
        await router.routes.apply([route], dry_run=True)
    if not body.force and (unknown := _list_unknown_gateways(node, route)):
        remedy = "see `meshnet peers`, or use --force for a host that joins later"
        raise ValueError(f"no host has the nickname {unknown[0]!r}: {remedy}")
    replaced = [each for each in router.routes.list_routes() if each.prefix == route.prefix]
    await router.routes.apply([route], force=body.force)
    deadline = clock.now() + _OFFER_TIMEOUT_S
    while True:
        [candidates] = router.list_candidates([route])
        if clock.now() >= deadline or not any(each.is_pending for each in candidates):
            break
        await asyncio.sleep(_OFFER_POLL_S)
    await router.reconcile()
    [row] = _describe(router, [route])
    warnings = [f"{c.nickname} {c.error or c.note}" for c in candidates if c.error or c.note]
    if row["state"] in ("not-accepted", "gateway"):
        warnings.append(f"only hosts with --accept-routes {route.prefix} use the route")
    if removed := [name for each in replaced for name in each.via if name not in route.via]:
        warnings.append(f"the route no longer has these gateways: {', '.join(removed)}")
    if not route.masquerade:
        warnings.append(f"{route.prefix} needs a return route to the overlay through the gateway")
    return {"route": row, "warnings": warnings}


@stream_report
async def remove_routes(node: Node, request: Request) -> dict[str, Any]:
    """Remove routes from the mesh."""
    body, router = request.read(_RemoveRequest), await node.shared(provide_router).start()
    await router.routes.remove(*body.prefixes, force=body.force)
    await router.reconcile()
    return {"removed": list(body.prefixes)}


async def export_routes(node: Node, _request: Request) -> object:
    """Return the entries of a backup's ``routes.toml``, and the reasons why some are missing."""
    if (router := await open_router(node)) is None:
        return {"routes": [], "omissions": []}
    omitted = await router.routes.list_omitted()
    omissions = [f"the route to {prefix!r} is unreadable or over the limit" for prefix in omitted]
    routes = router.routes.list_routes()
    saved = (_SavedRoute(str(each.prefix), each.via, not each.masquerade) for each in routes)
    return {"routes": list(map(asdict, saved)), "omissions": omissions}


@stream_report
async def apply_routes(node: Node, request: Request) -> dict[str, Any]:
    """Validate all routes of a backup, and then add or replace them."""
    body, router = request.read(_ApplyRequest), await node.shared(provide_router).start()
    routes = [each.parse() for each in body.routes]
    changes = await router.routes.apply(routes, dry_run=body.dry_run, force=body.force)
    # A backup may be restored before its gateways have joined.
    warnings = [
        f"the route to {route.prefix} has the gateway {name!r}, but no host has that nickname"
        for route in routes
        for name in _list_unknown_gateways(node, route)
    ]
    return {"changes": changes, "warnings": warnings}


def _list_unknown_gateways(node: Node, route: SubnetRoute) -> list[str]:
    nicknames = set(map(str.lower, get_selectable_nicknames(node.mesh).values()))
    return [each for each in route.via if each.lower() not in nicknames]


def _describe(router: Router, routes: list[SubnetRoute]) -> Iterator[dict[str, object]]:
    groups = router.list_candidates(routes)
    for route, candidates in zip(routes, groups, strict=True):
        status = router.get_status(route.prefix).replaced(masquerade=route.masquerade)
        via = [
            {"host": each.nickname, "error": each.error, "note": each.note} for each in candidates
        ]
        yield asdict(status) | {"via": via}
