"""Two meshes in one process, with a fast path between their fake kernels."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, closing
from functools import partial

from meshnet import Mesh, MeshConfig
from meshnet.ids import Endpoint
from meshnet.testing import MemoryFastPath, MemoryPort
from meshnet.wire.fast_path import compute_heartbeat_mac
from support import polling

TIMEOUT_S = 30.0


wait_until = partial(polling.until, timeout_s=TIMEOUT_S)


@asynccontextmanager
async def run_offloaded_pair(kind: type[MemoryFastPath] = MemoryFastPath) -> AsyncIterator[Mesh]:
    """Run two meshes, and yield the first once their tunnel works."""
    wire: dict[Endpoint, MemoryFastPath] = {}
    meshes: list[Mesh] = []
    async with AsyncExitStack() as stack:
        kernels = stack.enter_context(ExitStack())  # They must outlive the meshes.
        for host in ("127.0.0.1", "127.0.0.2"):
            peers = [mesh.address for mesh in meshes]
            config = MeshConfig(
                listen=f"{host}:0", psk=bytes(32), peers=peers, trusted_subnets=["127.0.0.0/8"]
            )
            port = stack.enter_context(closing(MemoryPort()))
            mesh = await stack.enter_async_context(Mesh(config, port))
            kernel = kind(wire, Endpoint(host, 6784), compute_heartbeat_mac(mesh.name))
            mesh.use_fast_path(kernels.enter_context(closing(kernel)))
            meshes.append(mesh)
        first = meshes[0]
        await wait_until(lambda: [c["path"] for c in first.report()["connections"]] == ["fastpath"])
        yield first
