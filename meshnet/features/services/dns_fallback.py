"""Tells DNS whether this host balances, so that it answers with the backends if it does not."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator

from meshnet.aio.mesh import Mesh
from meshnet.aio.tasks import Tasks
from meshnet.features.endpoints import get_catalog
from meshnet.features.services.balancer.balancer import Balancer

# Twice what a node waits for its first peer. Only a stalled balancer takes longer.
_FIRST_PASS_TIMEOUT_S = 5.0


@contextlib.asynccontextmanager
async def report_balancing(mesh: Mesh, balancer: Balancer) -> AsyncIterator[None]:
    """Keep `ServiceCatalog.can_balance` current. It is unknown until the balancer has a service."""
    catalog, tasks = get_catalog(mesh), Tasks("services")

    def report() -> None:
        catalog.set_balancing(balancer.can_balance)

    async def report_first_pass() -> None:
        try:
            async with asyncio.timeout(_FIRST_PASS_TIMEOUT_S):
                await balancer.wait_applied()
        except TimeoutError:  # An earlier run's rules are still in force.
            catalog.set_balancing(not balancer.error)
        else:
            report()

    tasks.spawn(report_first_pass())
    try:
        with balancer.on_change.subscribe(report):
            yield
    finally:
        await tasks.cancel_all()
