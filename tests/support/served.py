"""A small mesh on loopback that serves the local API, for tests of commands that query a node."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from pathlib import Path

from meshnet import Mesh, MeshConfig
from meshnet.features import attach, dns, docker, endpoints, ipam, policy, services, view
from meshnet.ids import ENFORCES_POLICY, SUPPORTS_SERVICES
from meshnet.node.api.server import ApiServer
from meshnet.node.feature_supervisor import FeatureSupervisor
from meshnet.report import Reloaded, ResetReport
from meshnet.settings.core import STATE_DIR
from meshnet.settings.setting import Settings
from meshnet.wire.ciphers import CipherId

_PSK = bytes(32)
_FEATURES = [
    each.FEATURE for each in (ipam, endpoints, dns, policy, services, attach, docker, view)
]


async def reload_stub() -> Reloaded:
    return {"unchanged": [], "warnings": []}


def leave_stub() -> ResetReport:
    raise AssertionError("unexpected reset: this API server has no node process")


@asynccontextmanager
async def served_mesh(api: Path, names: list[str]) -> AsyncIterator[list[Mesh]]:
    """Run a full mesh with the nicknames ``names``. The first peer serves its API at ``api``."""
    async with AsyncExitStack() as stack:
        meshes: list[Mesh] = []
        for name in names:
            config = MeshConfig(
                nickname=name,
                listen="127.0.0.1:0",
                psk=_PSK,
                peers=[mesh.address for mesh in meshes],
                ciphers=(CipherId.CHACHA20_POLY1305,),
            )
            mesh = Mesh(config)
            mesh.capabilities = ENFORCES_POLICY | SUPPORTS_SERVICES
            meshes.append(await stack.enter_async_context(mesh))
        for number, mesh in enumerate(meshes):
            path = api if not number else api.with_suffix(f".{number}")
            settings = Settings({STATE_DIR.name: api.parent / f"state-{number}"})
            at_end = stack.enter_context(ExitStack())
            features = FeatureSupervisor(_FEATURES, mesh, settings, at_end)
            stack.push_async_callback(features.stop)
            await features.start()
            server = ApiServer(
                mesh,
                path,
                reload_stub,
                leave_stub,
                routes=features.routes,
                report=features.report,
            )
            server.bind()
            await server.start()
            stack.push_async_callback(server.stop)
        await asyncio.gather(*(mesh.wait_connected(len(names) - 1) for mesh in meshes))
        yield meshes


def environment(api: Path) -> dict[str, str]:
    """Return the current environment with MESHNET_API set to ``api`` and no other MESHNET_*."""
    inherited = {key: value for key, value in os.environ.items() if not key.startswith("MESHNET_")}
    return {**inherited, "MESHNET_API": str(api)}


async def run_meshnet(api: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run a `meshnet` command to completion without blocking the event loop."""
    return await asyncio.to_thread(
        subprocess.run,
        [sys.executable, "-m", "meshnet", *arguments],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=30,
        check=False,
        env=environment(api),
    )
