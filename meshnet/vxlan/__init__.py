"""The VXLAN fast path: the kernel's VXLAN devices forward a mesh's unicast frames.

It needs root, a kernel with VXLAN and nftables, and a TAP device that is a port of a bridge. It
interoperates with the Open vSwitch fast path (`meshnet.ovs`) of other peers.

    from meshnet import Mesh, vxlan
    from meshnet.tap import open_bridge

    with open_bridge("br0", tap, peer):  # see meshnet.tap
        async with Mesh(config, tap) as mesh:
            path = await vxlan.open_fast_path(mesh)
            print(path.driver, "receives tunnels on UDP port", path.port)
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from meshnet.linux.fastpath.stale_tunnels import remove_vxlan_tunnels
from meshnet.vxlan.opening import open_kernel_path

if TYPE_CHECKING:
    from meshnet.aio.mesh import Mesh
    from meshnet.ids import PeerName
    from meshnet.linux.fastpath.tunnels import Tunnels
    from meshnet.ports import FastPath

__all__ = ["open_fast_path"]


async def open_fast_path(mesh: Mesh, *, port: int | None = None) -> FastPath:
    """Offload a running mesh's forwarding to VXLAN devices, and return the fast path.

    The mesh closes the fast path when it stops. ``port`` is the tunnels' UDP port, by default the
    one after the mesh's own.

    Raises FastPathError if the TAP device is not on a bridge or the kernel rejects the tunnels; the
    mesh then keeps forwarding in user space. Raises ConfigError for an invalid port or a mesh
    without a TAP device, and LocalProtocolError if the mesh is stopped or has a fast path.
    """
    return await open_kernel_path(mesh, port, _create_drivers, remove_vxlan_tunnels)


def _create_drivers(tap: str, peer: PeerName, *, vni: int, port: int) -> list[Tunnels]:
    from meshnet.linux.fastpath.vxlan import VxlanTunnels

    return [VxlanTunnels(tap, peer, vni=vni, port=port)]
