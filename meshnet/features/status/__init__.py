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
from socket import gethostname

from meshnet.feature import Feature, Node, Parts
from meshnet.http.messages import Answer, Request, Routes
from meshnet.ids import split_host_port
from meshnet.settings.parsing import parse_listen_address
from meshnet.settings.pod import STATUS_PORT
from meshnet.settings.setting import Setting
lazy from meshnet.aio.mesh import Mesh
lazy from meshnet.features.status.pages import build_status_routes
lazy from meshnet.http.host_header import check_host_header

ADDRESS: Setting[tuple[str, int] | None] = Setting(
    "status-addr",
    None,
    "serve the status, report and health check over HTTP (read-only, unauthenticated)",
    parse=parse_listen_address,
    metavar="[HOST]:PORT",
    default_text="off",
    is_live=False,
    pod_default=f"127.0.0.1:{STATUS_PORT}",
)

_log = logging.getLogger("meshnet")


def build_health_routes(mesh: Mesh, is_ready: Callable[[], bool]) -> Routes:
    """Build the route of the readiness check."""

    async def healthz(_request: Request) -> Answer:
        if mesh.is_ready and is_ready():
            return Answer(b"ok\n")
        return Answer(b"not ready\n", status=HTTPStatus.SERVICE_UNAVAILABLE)

    return {("GET", "/healthz"): healthz}


@asynccontextmanager
async def _run(node: Node) -> AsyncIterator[Parts]:
    address = node.settings[ADDRESS]
    if address is None:
        yield Parts()
        return
    names, is_loopback = {address[0].lower(), gethostname().lower()}, True

    def check_host(request: Request) -> None:
        # On other addresses, scrapers may use any name. Only HTTP/1.0 clients omit the header.
        if is_loopback and request.host and (refused := check_host_header(request.host, names)):
            raise refused

    routes = build_status_routes(node.mesh, node.report, lambda: node.is_ready, check_host)
    async with node.serve(ADDRESS, address, routes) as served_at:
        bound_host = split_host_port(served_at, None)[0].removeprefix("::ffff:")
        is_loopback = ip_address(bound_host).is_loopback
        _log.info("status served", extra={"addr": served_at})
        yield Parts()


FEATURE = Feature("status", _run, settings=[ADDRESS])
