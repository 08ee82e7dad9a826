"""Lifecycle of the IPAM feature, which stays unloaded and idle until addresses are needed."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator

from meshnet.aio.tasks import wait_first
from meshnet.errors import MeshError
from meshnet.feature import Lazy, Node, Parts, bind_routes
from meshnet.features.ipam import BOOK, OWNERS_JOURNAL, RANGE, service_of, uses_ipam
from meshnet.settings.core import ADDRESS, STATE_DIR
from meshnet.settings.parsing import AUTO

# Long enough for a standalone host to have its address before the other features start.
_FIRST_ADDRESS_S = 2.0
_ROUTES = {
    ("GET", "/v1/ipam"): Lazy("meshnet.features.ipam.api:show_state"),
    ("GET", "/v1/ipam/lookup"): Lazy("meshnet.features.ipam.api:look_up_id"),
    ("POST", "/v1/ipam/allocate"): Lazy("meshnet.features.ipam.api:allocate_address"),
    ("POST", "/v1/ipam/claim"): Lazy("meshnet.features.ipam.api:claim_address"),
    ("POST", "/v1/ipam/release"): Lazy("meshnet.features.ipam.api:release_addresses"),
}


@contextlib.asynccontextmanager
async def run_feature(node: Node) -> AsyncIterator[Parts]:
    """Run the IPAM feature in a node, providing its API routes, report and background task."""
    shared = node.shared(service_of)
    if uses_ipam(node) or _has_allocated_before(node):
        # Forwarding works without IPAM. `_work` hits the same error, and the node reports it.
        with contextlib.suppress(MeshError):
            service = await shared.start()
            expects_peers = service.addresses.defers_initialisation or bool(node.mesh.targets())
            await service.host.reconcile(0.0 if expects_peers else _FIRST_ADDRESS_S)

    def report() -> object:
        if shared.running is None:
            return {"range": "", "used": 0, "free": 0, "owners": {}}
        return shared.running.addresses.report()

    async def ready() -> str:
        if shared.running is not None:
            return await shared.running.host.wait_assigned()
        return "this host has no overlay address" if AUTO in node.settings[ADDRESS] else ""

    yield Parts(report=report, routes=bind_routes(_ROUTES, node), work=_work(node), ready=ready)


def _has_allocated_before(node: Node) -> bool:
    """Return True if this host has IPAM state, even if its replicated state has been lost."""
    return node.settings[RANGE] is not None and (node.settings[STATE_DIR] / OWNERS_JOURNAL).is_dir()


async def _work(node: Node) -> None:
    shared = node.shared(service_of)
    if node.settings[RANGE] is None:
        await shared.started()
    elif not uses_ipam(node):
        await wait_first(node.mesh.wait_for_channel(*BOOK), shared.started())
    service = await shared.start()
    node.mesh.troubles.follow("ipam", service.troubles)
    await service.work()
