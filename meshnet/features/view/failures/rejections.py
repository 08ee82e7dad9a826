"""Adds the connections that meshnet's balancer rejects to the live view's failures."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import NoReturn

from meshnet._util.ticks import compute_tick_delay
from meshnet.aio import clock
from meshnet.aio.tasks import iter_cooperatively
from meshnet.feature import Node
from meshnet.features.services import provide_balancer
from meshnet.features.view.failure_log import NO_BACKEND, Failure, FailureLog
from meshnet.features.view.flow_meter import OUTSIDE
from meshnet.features.view.series import STEP_S

_WATCHED_INTERVAL_S = 1.0


async def follow_rejections(
    node: Node, log: FailureLog, is_watched: Callable[[], bool]
) -> NoReturn:
    """Poll the balancer's counters, once the mesh has services.

    The model reports a rejection as `refused` if the service does not have that port.
    """
    balancer = await node.shared(provide_balancer).started()
    while True:
        rejections = await balancer.collect_rejections()
        async for (client, vip, protocol, port), count in iter_cooperatively(rejections.items()):
            log.add(Failure(NO_BACKEND, protocol, client or OUTSIDE, vip, port), count, clock.now())
        interval_s = _WATCHED_INTERVAL_S if is_watched() else STEP_S
        await asyncio.sleep(compute_tick_delay(interval_s, clock.now()))
