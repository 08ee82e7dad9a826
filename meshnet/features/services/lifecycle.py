"""Lifecycle of the services feature, which stays unloaded and idle until there is a service."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence
from functools import partial

from meshnet.aio.tasks import preload_module, wait_first
from meshnet.errors import MeshError
from meshnet.feature import Lazy, Node, Parts, bind_routes
from meshnet.features.attach import provide_attach_hooks
from meshnet.features.endpoints import endpoints_of
from meshnet.features.firewall import provide_firewall
from meshnet.features.services import TOPIC, provide_balancer, provide_services, supports_services
from meshnet.features.services.balancer import has_tables
from meshnet.ids import SERVICES
from meshnet.linux.firewall.tables import Ruleset
lazy from meshnet.containers.labels import DECLARATION_PREFIX
lazy from meshnet.features.endpoints import Entry, get_catalog
lazy from meshnet.features.services.health import build_report, iter_troubles
lazy from meshnet.features.services.names import CatalogReader

_ROUTES = {
    ("GET", "/v1/services"): Lazy("meshnet.features.services.api:list_services"),
    ("GET", "/v1/services/show"): Lazy("meshnet.features.services.api:show_service"),
    ("POST", "/v1/services/create"): Lazy("meshnet.features.services.api:create_service"),
    ("POST", "/v1/services/remove"): Lazy("meshnet.features.services.api:remove_services"),
    ("POST", "/v1/services/drain"): Lazy("meshnet.features.services.api:drain_container"),
    ("GET", "/v1/services/export"): Lazy("meshnet.features.services.api:export_services"),
    ("POST", "/v1/services/apply"): Lazy("meshnet.features.services.api:apply_services"),
}
_SERVE_RPC = Lazy("meshnet.features.services.hosts:serve_request")
# The balancer declares its needs under the name of the feature, and only if it finds its table.
_FIREWALL_KEY = "balancer"


@contextlib.asynccontextmanager
async def run_feature(node: Node) -> AsyncIterator[Parts]:
    """Run the services feature in a node, providing its API routes, RPC topic, report and task."""
    services, balancer = node.shared(provide_services), node.shared(provide_balancer)
    is_enabled = supports_services(node.settings)
    has_rules = has_tables(node.mesh.interface)
    if is_enabled and (has_rules or node.mesh.has_channel(*SERVICES)):
        # DNS and the firewall must know the stored services from the start.
        async with _defer_firewall(node) if has_rules else contextlib.nullcontext():
            with contextlib.suppress(MeshError):  # `_work` hits the same error, and reports it.
                await balancer.start()

    async def declare(neighbour: str, entries: Sequence[Entry]) -> None:
        await (await services.start()).backends.declare_early(neighbour, entries)

    def report() -> object:
        if services.running is None:
            return {}
        return build_report(services.running, balancer.running)

    hooks = (await node.shared(provide_attach_hooks).start()).declaration_hooks
    with hooks.subscribe(declare):
        async with node.mesh.answer(TOPIC, lambda rpc: _SERVE_RPC.call_async(node, rpc.payload)):
            work = _work(node) if is_enabled else _serve_names(node)
            yield Parts(report=report, routes=bind_routes(_ROUTES, node), work=work)


@contextlib.asynccontextmanager
async def _defer_firewall(node: Node) -> AsyncIterator[None]:
    """Keep br_netfilter and forwarding for an earlier run's table while the balancer starts.

    The node does not wait for a slow feature, so the firewall's first pass may precede it.
    """
    firewall = await node.shared(provide_firewall).start()
    firewall.expect(_FIREWALL_KEY)
    try:
        yield
    finally:
        firewall.declare(_FIREWALL_KEY, lambda *_: Ruleset())
    await firewall.apply()


async def _work(node: Node) -> None:
    shared = node.shared(provide_services)
    waits = node.mesh.wait_for_channel(*SERVICES), _wait_for_declaration(node), shared.started()
    await wait_first(*waits)
    await preload_module("meshnet.features.services.health")
    services, balancer = await shared.start(), await node.shared(provide_balancer).start()
    node.mesh.troubles.follow("services", partial(iter_troubles, services, balancer))
    await balancer.run()


async def _serve_names(node: Node) -> None:
    """Have the DNS of a node without IPAM, which cannot balance, answer with the backends."""
    await node.mesh.wait_for_channel(*SERVICES)
    get_catalog(node.mesh).set_balancing(False)
    async with CatalogReader(node.mesh):
        await asyncio.Event().wait()


async def _wait_for_declaration(node: Node) -> None:
    """Wait until a local container has a label that declares a service."""
    endpoints = await node.shared(endpoints_of).started()
    changed: asyncio.Queue[str] = asyncio.Queue()
    for id_ in endpoints.ids():
        changed.put_nowait(id_)
    with endpoints.local_changes.subscribe(changed.put_nowait):
        while True:
            entry = endpoints.get(await changed.get())
            if entry and any(key.startswith(DECLARATION_PREFIX) for key, _ in entry.labels):
                return
