"""The metrics feature: Prometheus metrics of the node and features (docs/reference/metrics.md).

- Offers: nothing to other features.
- Needs: `status` for the health routes and their address.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from meshnet.feature import Feature, Node, Parts
from meshnet.features import status
from meshnet.settings.parsing import parse_listen_address
from meshnet.settings.pod import METRICS_PORT
from meshnet.settings.setting import Setting
lazy from meshnet.features.metrics.exposition import build_metrics_routes

ADDRESS: Setting[tuple[str, int] | None] = Setting(
    "metrics",
    None,
    "serve Prometheus metrics at /metrics, and /healthz (unauthenticated); may equal --status-addr",
    parse=parse_listen_address,
    metavar="[HOST]:PORT",
    default_text="off",
    is_live=False,
    pod_default=f":{METRICS_PORT}",
)

_log = logging.getLogger("meshnet")


@asynccontextmanager
async def _run(node: Node) -> AsyncIterator[Parts]:
    address = node.settings[ADDRESS]
    if address is None:
        yield Parts()
        return
    routes = build_metrics_routes(node.report, node.features, lambda: node.is_ready)
    # A monitor on another host can thus check the health without access to the sensitive report.
    if address != node.settings[status.ADDRESS]:
        routes = {**routes, **status.build_health_routes(node.mesh, lambda: node.is_ready)}
    async with node.serve(ADDRESS, address, routes) as served_at:
        _log.info("metrics served", extra={"addr": served_at})
        yield Parts()


FEATURE = Feature("metrics", _run, settings=[ADDRESS])
