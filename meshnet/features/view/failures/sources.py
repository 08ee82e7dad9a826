"""Adds the failures that other features detect to the live view's record.

The DNS server and the policy enforcer push their failures to the node, which therefore never polls.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from typing import TYPE_CHECKING, ParamSpec

from meshnet.aio import clock
from meshnet.feature import Node
from meshnet.features.dns import provide_dns_service
from meshnet.features.policy import provide_policy
from meshnet.features.view.failure_log import DENIED, LOOKUP, MAX_FAILURES, Failure, FailureLog
from meshnet.features.view.flow_meter import OUTSIDE
from meshnet.signals import Signal

if TYPE_CHECKING:
    from meshnet.features.policy import Denial

P = ParamSpec("P")


async def follow_failures(node: Node, log: FailureLog) -> None:
    """Add the DNS server's failed look-ups and the policy's refusals to ``log``."""
    queue: asyncio.Queue[tuple[Failure, int]] = asyncio.Queue(MAX_FAILURES)

    def enqueue(failure: Failure, count: int) -> None:
        with contextlib.suppress(asyncio.QueueFull):  # The log could not hold more either.
            queue.put_nowait((failure, count))

    def add_lookup(client: str, name: str, code: str, count: int) -> None:
        enqueue(Failure(LOOKUP, "dns", client or OUTSIDE, name, 0, code), count)

    def add_denial(denial: Denial) -> None:
        client, server, protocol, port, policies, packets = denial
        detail = ", ".join(policies)
        enqueue(Failure(DENIED, protocol, client or OUTSIDE, server, port, detail), packets)

    async def subscribe_to_dns() -> None:
        service = await node.shared(provide_dns_service).started()
        await _subscribe(service.on_failed_lookup, add_lookup)

    async def subscribe_to_policy() -> None:
        service = await node.shared(provide_policy).started()
        await _subscribe(service.on_denial, add_denial)

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(subscribe_to_dns())
        tasks.create_task(subscribe_to_policy())
        while True:
            failure, count = await queue.get()
            log.add(failure, count, clock.now())
            await asyncio.sleep(0)  # A whole batch would delay frames.


async def _subscribe(signal: Signal[P, None], callback: Callable[P, None]) -> None:
    """Subscribe ``callback`` until the task is cancelled."""
    with signal.subscribe(callback):
        await asyncio.Event().wait()
