"""Builds a node in this process from its parts: a mesh on loopback, features and an API server."""

from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

from meshnet import Mesh
from meshnet.feature import Feature
from meshnet.node.api.server import ApiServer
from meshnet.node.feature_supervisor import FeatureSupervisor
from meshnet.report import Reloaded, ResetReport
from meshnet.settings.setting import Settings


@asynccontextmanager
async def run_features(
    mesh: Mesh, features: Sequence[Feature], settings: Mapping[str, Any] | None = None
) -> AsyncIterator[FeatureSupervisor]:
    """Run ``features`` on a started mesh, and yield their supervisor."""
    with ExitStack() as at_end:
        supervisor = FeatureSupervisor(features, mesh, Settings(settings or {}), at_end)
        try:
            await supervisor.start()
            yield supervisor
        finally:
            await supervisor.stop()


async def reload_stub() -> Reloaded:
    return {"unchanged": [], "warnings": []}


def leave_stub() -> ResetReport:
    raise AssertionError("unexpected reset: this API server has no node process")


@asynccontextmanager
async def run_api(
    mesh: Mesh, path: Path, reload: Any = reload_stub, **options: Any
) -> AsyncIterator[ApiServer]:
    """Serve the API of a started mesh at ``path``. ``options`` are passed to `ApiServer`."""
    server = ApiServer(mesh, path, reload, leave_stub, **options)
    server.bind()
    await server.start()
    try:
        yield server
    finally:
        await server.stop()


@asynccontextmanager
async def run_local_node(
    mesh: Mesh, api: Path, features: Sequence[Feature], settings: Mapping[str, Any]
) -> AsyncIterator[FeatureSupervisor]:
    """Run ``features`` on a started mesh, and serve their routes and reports at ``api``."""
    async with (
        run_features(mesh, features, settings) as node,
        run_api(mesh, api, routes=node.routes, report=node.report),
    ):
        yield node
