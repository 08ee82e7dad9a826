"""Runs the live view in a node. Until a browser opens it, the feature only records telemetry.

The module also adds the failures that other features detect to the live view's record.

The DNS server and the policy enforcer push their failures to the node, which therefore never polls.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from functools import partial

from meshnet.aio import clock
from meshnet.feature import Lazy, Node, Parts
from meshnet.features.dns import DOMAIN, provide_dns_service
from meshnet.features.kubernetes import NODE_NAME
from meshnet.features.policy import provide_policy
from meshnet.features.services import provide_balancer
from meshnet.features.view import VIEW, provide_failure_log
from meshnet.features.view.auth import strip_token
from meshnet.features.view.failure_log import DENIED, LOOKUP, MAX_FAILURES, Failure, FailureLog
from meshnet.features.view.flow_meter import OUTSIDE
from meshnet.features.view.recorder import Recorder, probe_links
from meshnet.features.view.usage.monitor import monitor_usage
lazy from meshnet.features.policy import Denial
lazy from meshnet.features.view.collector import Collector
lazy from meshnet.features.view.service import ViewService
lazy from meshnet.features.view.vips import follow_vips
lazy from meshnet.http.messages import Request, Stream
lazy from meshnet.http.streams import EVENT_STREAM

TOPIC = "meshnet.view"
"""The RPC topic on which nodes subscribe to each other's records."""
_HANDLE_RPC = Lazy("meshnet.features.view.collector:handle_subscription")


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
        stack.enter_context(service.on_failed_lookup.subscribe(add_lookup))

    async def subscribe_to_policy() -> None:
        service = await node.shared(provide_policy).started()
        stack.enter_context(service.on_denial.subscribe(add_denial))

    async with contextlib.AsyncExitStack() as stack, asyncio.TaskGroup() as tasks:
        tasks.create_task(subscribe_to_dns())
        tasks.create_task(subscribe_to_policy())
        while True:
            failure, count = await queue.get()
            log.add(failure, count, clock.now())
            await asyncio.sleep(0)  # A whole batch would delay frames.


@contextlib.asynccontextmanager
async def run_feature(node: Node) -> AsyncIterator[Parts]:
    """Run the live view's telemetry recorder, and register its RPC handler and API routes."""
    recorder = Recorder(node, await node.shared(provide_failure_log).start())

    async def stream_records(_request: Request) -> object:
        return Stream(Collector(node.mesh, recorder, TOPIC).events(), EVENT_STREAM)

    async def get_view_info(request: Request) -> object:
        is_local = request.uid is not None  # Any member can send a request through the mesh.
        address = recorder.page_url if is_local else strip_token(recorder.page_url)
        nickname, domain = node.mesh.config.nickname, node.settings[DOMAIN]
        return {"address": address, "nickname": nickname, "dns_domain": domain}

    def report() -> object:
        """Return the view's status. It omits the token, as `--status-addr` is unauthenticated."""
        return {
            "listen": recorder.page_url.partition("//")[2].partition("/")[0],
            "watchers": recorder.watchers,
            "one_of": recorder.sampler.one_in,
            "blind": recorder.sampler.inactive_reason,
            "promiscuous": recorder.sampler.promiscuous_reason,
            "flows": len(recorder.record.flows),
        }

    async def work() -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(recorder.sampler.run())
            tasks.create_task(recorder.run())
            tasks.create_task(probe_links(node.mesh, recorder.watched.is_set))
            tasks.create_task(follow_failures(node, recorder.record.failures))
            tasks.create_task(_follow_vips(node, recorder))
            tasks.create_task(monitor_usage(node, recorder.record, recorder.watched))
            if (address := node.settings[VIEW]) is not None:
                tasks.create_task(ViewService(node, recorder, address).run())

    async with node.mesh.answer(TOPIC, partial(_HANDLE_RPC, recorder)):
        routes = {("GET", "/v1/view"): get_view_info, ("GET", "/v1/view/records"): stream_records}
        with contextlib.closing(recorder.inventory):
            yield Parts(report=report, routes=routes, work=work())


async def _follow_vips(node: Node, recorder: Recorder) -> None:
    """Record the translations and rejections of VIPs, once the mesh or its cluster has any."""
    if not node.settings[NODE_NAME]:
        await node.shared(provide_balancer).started()
    await follow_vips(node, recorder.record, recorder.watched.is_set)
