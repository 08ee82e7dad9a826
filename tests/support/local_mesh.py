"""Builds a mesh on loopback. Unlike a node, it runs on every system."""

from typing import Any

from meshnet import Mesh, MeshConfig


def local_mesh(
    *peers: Mesh | str, port: Any = None, state: Any = None, capabilities: int = 0, **settings: Any
) -> Mesh:
    """Return an unstarted mesh on a free loopback port that dials these meshes or addresses.

    ``settings`` are passed to its `MeshConfig`.
    """
    addresses = [peer if isinstance(peer, str) else peer.address for peer in peers]
    mesh = Mesh(MeshConfig(listen="127.0.0.1:0", peers=addresses, **settings), port, state)
    mesh.capabilities = capabilities
    return mesh


async def stop_without_leaving(mesh: Mesh) -> None:
    """Stop a mesh that stands in for a host, so that the others list it as unreachable."""
    mesh._leaves_at_stop = lambda _: False
    await mesh.stop()
