"""Two linked meshes on loopback."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from meshnet import Mesh, MeshConfig


@asynccontextmanager
async def two(**settings: Any) -> AsyncIterator[tuple[Mesh, Mesh]]:
    """Yield two connected meshes. ``settings`` are passed to the `MeshConfig` of both."""
    async with Mesh(MeshConfig(listen="127.0.0.1:0", **settings)) as one:
        config = MeshConfig(listen="127.0.0.1:0", peers=[one.address], **settings)
        async with Mesh(config) as other:
            await one.wait_connected()
            await other.wait_connected()
            yield one, other
