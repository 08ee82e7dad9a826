"""A feature delays the node's readiness, but never for ever."""

import asyncio
import contextlib

import pytest

from meshnet import Mesh, MeshConfig
from meshnet.feature import Feature, Metric, Parts
from meshnet.features.metrics.exposition import build_metrics_routes
from meshnet.http.messages import Request
from meshnet.linux import kernel
from meshnet.node import feature_supervisor, run
from meshnet.node.feature_supervisor import FeatureSupervisor
from meshnet.node.sd_notify import build_status_message
from meshnet.settings.setting import Settings
from support.local_mesh import local_mesh


async def hang() -> str:
    await asyncio.Event().wait()
    return ""


async def crash() -> str:
    raise RuntimeError("a bug")


async def give_up() -> str:
    return "late is misconfigured"


@pytest.mark.parametrize("hook", [hang, crash, give_up])
def test_node_becomes_ready_and_names_the_feature_that_is_not(
    hook, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(feature_supervisor, "READY_TIMEOUT_S", 0.05)
    feature = Feature("late", lambda _node: contextlib.nullcontext(Parts(ready=hook)))

    async def test() -> None:
        async with local_mesh(psk=bytes(32)) as mesh:
            features = FeatureSupervisor([feature], mesh, Settings({}), contextlib.ExitStack())
            await features.start()
            assert not features.is_ready
            assert "late" in await features.wait_ready()
            assert features.is_ready
            await features.stop()

    asyncio.run(asyncio.wait_for(test(), 30))


def test_status_line_clears_although_the_kernel_lacks_a_feature(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    feature = Feature("late", lambda _node: contextlib.nullcontext(Parts(ready=give_up)))

    async def test() -> None:
        sent: asyncio.Queue[str] = asyncio.Queue()
        monkeypatch.setattr(run, "notify", sent.put_nowait)
        config = MeshConfig(listen="127.0.0.1:0", psk=bytes(32))
        async with Mesh(config) as mesh:
            mesh.troubles.tell("test", [kernel.ESP.build_trouble()])
            features = FeatureSupervisor([feature], mesh, Settings({}), contextlib.ExitStack())
            await features.start()
            announcing = asyncio.create_task(run.announce_readiness(mesh, features))
            assert "ESP" not in await sent.get()
            while await sent.get() != build_status_message(""):
                pass
            announcing.cancel()
            await features.stop()

    asyncio.run(asyncio.wait_for(test(), 30))


def test_scrape_during_startup_includes_the_features_that_start_later() -> None:
    late = Feature("late", metrics=[Metric("late_items", "gauge", "Items.", lambda part: part)])
    sections: dict[str, int] = {}

    async def test() -> None:
        async with local_mesh(psk=bytes(32)) as mesh:
            routes = build_metrics_routes(
                lambda: mesh.report() | sections, [late], lambda: bool(sections)
            )
            asyncio.get_running_loop().call_soon(sections.update, {"late": 1})
            response = await routes["GET", "/metrics"](Request("GET", "/metrics", {}))
            assert b"late_items 1" in response.body

    asyncio.run(asyncio.wait_for(test(), 30))
