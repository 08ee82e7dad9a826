"""Mesh-wide registry of hosts and containers and their addresses; see docs/guides/ipam.md."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

from meshnet.feature import Feature, Metric, Node, Parts
from meshnet.features.ipam import service_of

if TYPE_CHECKING:
    from meshnet.features.endpoints.endpoints import Endpoints
    from meshnet.http.messages import Request


@asynccontextmanager
async def endpoints_of(node: Node) -> AsyncIterator[Endpoints]:
    """Open the mesh-wide registry of hosts and containers, as a resource shared by features."""
    from meshnet.features.endpoints.endpoints import Endpoints

    service = await node.shared(service_of).start()
    async with Endpoints(service.addresses) as endpoints:
        yield endpoints


@asynccontextmanager
async def _run(node: Node) -> AsyncIterator[Parts]:
    shared = node.shared(endpoints_of)

    async def work() -> None:
        service = await node.shared(service_of).started()
        from meshnet.features.endpoints.host_entry import publish_host_entry

        endpoints = await shared.start()
        node.mesh.troubles.follow("endpoints", endpoints.troubles)
        await publish_host_entry(endpoints, service.host)

    async def list_endpoints(_request: Request) -> object:
        from meshnet.features.endpoints.listing import list_endpoint_reports

        return await list_endpoint_reports(node.mesh, shared.running)

    def report() -> object:
        return shared.running.report() if shared.running else {"here": 0, "elsewhere": 0}

    yield Parts(report=report, routes={("GET", "/v1/endpoints"): list_endpoints}, work=work())


FEATURE = Feature(
    "endpoints",
    _run,
    metrics=[
        Metric(
            "meshnet_endpoints",
            "gauge",
            "Hosts and containers registered in the mesh, by location (here or elsewhere).",
            lambda part: [((where,), count) for where, count in part.items()],
            labels=("where",),
        )
    ],
)
"""The declaration of the node's feature `endpoints`."""
