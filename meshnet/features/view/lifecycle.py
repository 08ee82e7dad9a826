"""Runs the live view in a node. Until a browser opens it, the feature only records telemetry."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from functools import partial
from typing import TYPE_CHECKING

from meshnet.feature import Lazy, Node, Parts
from meshnet.features.dns import DOMAIN
from meshnet.features.kubernetes import NODE_NAME
from meshnet.features.services import provide_balancer
from meshnet.features.view import VIEW, provide_failure_log
from meshnet.features.view.failures.sources import follow_failures
from meshnet.features.view.recorder import Recorder, probe_links
from meshnet.features.view.usage.monitor import monitor_usage

if TYPE_CHECKING:
    from meshnet.http.messages import Request

TOPIC = "meshnet.view"
"""The RPC topic on which nodes subscribe to each other's records."""
_HANDLE_RPC = Lazy("meshnet.features.view.collector:handle_subscription")


@contextlib.asynccontextmanager
async def run_feature(node: Node) -> AsyncIterator[Parts]:
    """Run the live view's telemetry recorder, and register its RPC handler and API routes."""
    recorder = Recorder(node, await node.shared(provide_failure_log).start())

    async def stream_records(_request: Request) -> object:
        from meshnet.features.view.collector import Collector
        from meshnet.http.messages import Stream
        from meshnet.http.streams import EVENT_STREAM

        return Stream(Collector(node.mesh, recorder, TOPIC).events(), EVENT_STREAM)

    async def get_view_info(_request: Request) -> object:
        nickname, domain = node.mesh.config.nickname, node.settings[DOMAIN]
        return {"address": recorder.page_url, "nickname": nickname, "dns_domain": domain}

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
                from meshnet.features.view.service import ViewService

                tasks.create_task(ViewService(node, recorder, address).run())

    async with node.mesh.answer(TOPIC, partial(_HANDLE_RPC, recorder)):
        routes = {("GET", "/v1/view"): get_view_info, ("GET", "/v1/view/records"): stream_records}
        with contextlib.closing(recorder.inventory):
            yield Parts(report=report, routes=routes, work=work())


async def _follow_vips(node: Node, recorder: Recorder) -> None:
    """Record the translations and rejections of VIPs, once the mesh or its cluster has any."""
    if not node.settings[NODE_NAME]:
        await node.shared(provide_balancer).started()
    from meshnet.features.view.failures.rejections import follow_rejections
    from meshnet.features.view.translations import follow_translations

    record, is_watched = recorder.record, recorder.watched.is_set
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(follow_rejections(node, record.failures, is_watched))
        tasks.create_task(follow_translations(node, record, is_watched))
