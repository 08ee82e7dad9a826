"""Runs the Kubernetes add-on in a node."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Coroutine
from functools import partial
from typing import Any

from meshnet.feature import Node, Parts
from meshnet.features.kubernetes import provide_cluster
from meshnet.features.kubernetes.cluster import Cluster
from meshnet.features.kubernetes.health import build_report, iter_troubles
from meshnet.features.kubernetes.host import prepare_host
from meshnet.features.kubernetes.membership.service import run_membership
from meshnet.features.kubernetes.node_status import run_events, run_network_condition
from meshnet.features.kubernetes.pods import run_pod_metadata
from meshnet.features.kubernetes.policy.lifecycle import provide_source
from meshnet.features.kubernetes.proxy_monitor import run_proxy_monitor
from meshnet.features.kubernetes.range_monitor import run_range_monitor

_TASKS: tuple[Callable[[Node, Cluster], Coroutine[Any, Any, object]], ...] = (
    run_events,
    run_network_condition,
    run_pod_metadata,
    run_membership,
    run_range_monitor,
    run_proxy_monitor,
)


@contextlib.asynccontextmanager
async def run_feature(node: Node) -> AsyncIterator[Parts]:
    """Start the API helper and the add-on's tasks. The node's readiness waits for none of them."""
    cluster = await node.shared(provide_cluster).start()
    await node.shared(provide_source).start()
    await prepare_host(node)
    node.mesh.troubles.follow("kubernetes", partial(iter_troubles, cluster))

    async def work() -> None:
        async with asyncio.TaskGroup() as tasks:
            for run in _TASKS:
                tasks.create_task(run(node, cluster))

    yield Parts(report=partial(build_report, cluster), work=work())
