"""Runs the Kubernetes add-on in a node."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Coroutine
from typing import Any

from meshnet.feature import Node, Parts
from meshnet.features.kubernetes import provide_cluster
from meshnet.features.kubernetes.cluster import Cluster

_TASKS: tuple[Callable[[Node, Cluster], Coroutine[Any, Any, object]], ...] = (
    # One task per line.
)


@contextlib.asynccontextmanager
async def run_feature(node: Node) -> AsyncIterator[Parts]:
    """Start the API helper and the add-on's tasks. The node's readiness waits for none of them."""
    cluster = await node.shared(provide_cluster).start()

    async def work() -> None:
        async with asyncio.TaskGroup() as tasks:
            for run in _TASKS:
                tasks.create_task(run(node, cluster))

    yield Parts(work=work())
