"""Lifecycle of the services feature, which stays unloaded and idle until there is a service."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence
from functools import partial
from typing import TYPE_CHECKING

from meshnet.errors import MeshError
from meshnet.feature import Node, Parts
from meshnet.features.attach import provide_admission
from meshnet.features.endpoints import endpoints_of
from meshnet.features.services import (
    ROUTES,
    TOPIC,
    provide_balancer,
    provide_services,
    supports_services,
)
from meshnet.features.services.balancer import has_tables
from meshnet.ids import SERVICES

if TYPE_CHECKING:
    from meshnet.aio.rpc import Question
    from meshnet.features.endpoints.entry import Entry
    from meshnet.http.messages import Request


@contextlib.asynccontextmanager
async def run_feature(node: Node) -> AsyncIterator[Parts]:
    """Run the services feature in a node, providing its API routes, RPC topic, report and task."""
    services, balancer = node.shared(provide_services), node.shared(provide_balancer)
    is_enabled = supports_services(node.settings)
    if is_enabled and (node.mesh.has_channel(*SERVICES) or has_tables(node.mesh.interface)):
        # DNS and the firewall must know the stored services from the start.
        with contextlib.suppress(MeshError):  # `_work` hits the same error, and reports it.
            await balancer.start()

    async def handle(request: Request) -> object:
        from meshnet.features.services.api import handle_request

        return await handle_request(node, request)

    async def answer(question: Question) -> bytes:
        from meshnet.features.services.hosts import serve_request

        return await serve_request(node, question.payload)

    async def declare(neighbour: str, entries: Sequence[Entry]) -> None:
        await (await services.start()).backends.declare_early(neighbour, entries)

    def report() -> object:
        if services.running is None:
            return {}
        from meshnet.features.services.health import build_report

        return build_report(services.running, balancer.running)

    hooks = (await node.shared(provide_admission).start()).declaration_hooks
    hooks.append(declare)
    try:
        async with node.mesh.answer(TOPIC, answer):
            work = _work(node) if is_enabled else _serve_names(node)
            yield Parts(report=report, routes=dict.fromkeys(ROUTES, handle), work=work)
    finally:
        hooks.remove(declare)


async def _work(node: Node) -> None:
    shared = node.shared(provide_services)
    waits = node.mesh.wait_for_channel(*SERVICES), _wait_for_declaration(node), shared.started()
    tasks = [asyncio.ensure_future(wait) for wait in waits]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    from meshnet.features.services.health import iter_troubles

    services, balancer = await shared.start(), await node.shared(provide_balancer).start()
    node.mesh.troubles.follow("services", partial(iter_troubles, services, balancer))
    await balancer.run()


async def _serve_names(node: Node) -> None:
    """Have the DNS of a node without IPAM, which cannot balance, answer with the backends."""
    await node.mesh.wait_for_channel(*SERVICES)
    from meshnet.features.endpoints.catalog import get_catalog
    from meshnet.features.services.names import CatalogReader

    get_catalog(node.mesh).set_balancing(False)
    async with CatalogReader(node.mesh):
        await asyncio.Event().wait()


async def _wait_for_declaration(node: Node) -> None:
    """Wait until a local container has a label that declares a service."""
    endpoints = await node.shared(endpoints_of).started()
    from meshnet.features.attach.labels import DECLARATION_PREFIX

    changed: asyncio.Queue[str] = asyncio.Queue()
    for id_ in endpoints.ids():
        changed.put_nowait(id_)
    endpoints.on_local_change.append(changed.put_nowait)
    try:
        while True:
            entry = endpoints.get(await changed.get())
            if entry and any(key.startswith(DECLARATION_PREFIX) for key, _ in entry.labels):
                return
    finally:
        endpoints.on_local_change.remove(changed.put_nowait)
