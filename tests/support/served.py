"""A small mesh on loopback that serves the local API, for tests of commands that query a node."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

from meshnet import Mesh
from meshnet.features import attach, dns, docker, endpoints, ipam, members, policy, services, view
from meshnet.ids import ENFORCES_POLICY, SUPPORTS_SERVICES
from meshnet.settings.core import STATE_DIR
from meshnet.wire.ciphers import CipherId
from support.local_mesh import local_mesh
from support.local_node import run_local_node

_PSK = bytes(32)
_FEATURES = [
    each.FEATURE for each in (ipam, endpoints, dns, policy, services, attach, docker, view, members)
]


@asynccontextmanager
async def served_mesh(api: Path, names: list[str]) -> AsyncIterator[list[Mesh]]:
    """Run a full mesh with the nicknames ``names``. The first peer serves its API at ``api``."""
    async with AsyncExitStack() as stack:
        meshes: list[Mesh] = []
        for name in names:
            mesh = local_mesh(
                *meshes,
                nickname=name,
                psk=_PSK,
                ciphers=(CipherId.CHACHA20_POLY1305,),
                capabilities=ENFORCES_POLICY | SUPPORTS_SERVICES,
            )
            meshes.append(await stack.enter_async_context(mesh))
        for number, mesh in enumerate(meshes):
            path = api if not number else api.with_suffix(f".{number}")
            settings = {STATE_DIR.name: api.parent / f"state-{number}"}
            await stack.enter_async_context(run_local_node(mesh, path, _FEATURES, settings))
        await asyncio.gather(*(mesh.wait_connected(len(names) - 1) for mesh in meshes))
        yield meshes
