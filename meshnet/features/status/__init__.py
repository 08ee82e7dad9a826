"""The status feature: read-only, unauthenticated HTTP pages for status, report and health.

- Offers: the setting `ADDRESS`, and `build_health_routes`.
- Needs: no other feature.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from http import HTTPStatus
from ipaddress import ip_address
from typing import TYPE_CHECKING

from meshnet.feature import Feature, Node, Parts
from meshnet.hostnames import is_loopback_name
from meshnet.http.messages import Answer, Request, Routes
from meshnet.settings.parsing import parse_listen_address
from meshnet.settings.setting import Setting

if TYPE_CHECKING:
    from meshnet.aio.mesh import Mesh

ADDRESS: Setting[tuple[str, int] | None] = Setting(
    "status-addr",
    None,
    "serve the status, report and health check over HTTP (read-only, unauthenticated)",
    parse=parse_listen_address,
    metavar="[HOST]:PORT",
    default_text="off",
    is_live=False,
)

_log = logging.getLogger("meshnet")


def build_health_routes(mesh: Mesh, is_ready: Callable[[], bool]) -> Routes:
    """Build the route of the readiness check."""

    async def healthz(_request: Request) -> Answer:
        if mesh.is_ready and is_ready():
            return Answer(b"ok\n")
        return Answer(b"not ready\n", status=HTTPStatus.SERVICE_UNAVAILABLE)

    return {("GET", "/healthz"): healthz}


def _is_loopback(host: str) -> bool:
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return is_loopback_name(host)


@asynccontextmanager
async def _run(node: Node) -> AsyncIterator[Parts]:
    address = node.settings[ADDRESS]
    if address is None:
        yield Parts()
        return
    from meshnet.features.status.pages import build_status_routes

    # On other addresses, scrapers may use any name.
    routes = build_status_routes(
        node.mesh, node.report, lambda: node.is_ready, checks_host=_is_loopback(address[0])
    )
    async with node.serve(ADDRESS, address, routes) as served_at:
        _log.info("status served", extra={"addr": served_at})
        yield Parts()


FEATURE = Feature("status", _run, settings=[ADDRESS])
