"""Opens the Open vSwitch fast path for a mesh."""

from __future__ import annotations

from typing import Literal

from meshnet.errors import ConfigError
from meshnet.ovs.stale_tunnels import remove_tunnels
from meshnet.vxlan.opening import open_kernel_path
lazy from meshnet.aio.mesh import Mesh
lazy from meshnet.ids import PeerName
lazy from meshnet.linux.fastpath.tunnels import Tunnels
lazy from meshnet.linux.fastpath.vxlan import VxlanTunnels
lazy from meshnet.ovs.odp import OdpTunnels
lazy from meshnet.ovs.switch import SwitchTunnels
lazy from meshnet.ports import FastPath


async def open_fast_path(
    mesh: Mesh,
    *,
    port: int | None = None,
    driver: Literal["ovs", "odp"] | None = None,
    vxlan_fallback: bool = False,
    allows_esp: bool = True,
) -> FastPath:
    """Offload a running mesh's forwarding to Open vSwitch, and return the fast path.

    The mesh closes the fast path when it stops. ``port`` is the tunnels' UDP port, by default the
    one after the mesh's own.

    The driver ``ovs`` uses the host's ovs-vswitchd, and ``odp`` programs the kernel datapath
    without a daemon. By default, the first of them that forwards in the kernel is used. Only an
    explicit ``ovs`` also accepts the slow user-space datapath. With ``vxlan_fallback``, the driver
    of `meshnet.vxlan` is the second choice, so the default order is ``ovs``, ``vxlan``, ``odp``.
    The fast path repeats this selection after every failure. Unless it ``allows_esp``, it serves
    only the peers in the trusted subnets.

    Raises FastPathError if the TAP device is not on a bridge or no driver works; the mesh then
    keeps forwarding in user space. Raises ConfigError for an invalid argument or a mesh without a
    TAP device, and LocalProtocolError if the mesh is stopped or has a fast path.
    """
    if driver not in ("ovs", "odp", None):
        raise ConfigError(f"invalid Open vSwitch driver {driver!r}: expected 'ovs' or 'odp'")

    def create_drivers(tap: str, peer: PeerName, *, vni: int, port: int) -> list[Tunnels]:
        drivers: list[Tunnels] = []
        # A running ovs-vswitchd comes first, because it deletes all other kernel datapaths when it
        # starts or gets its first bridge (open_dpif_backer in its ofproto/ofproto-dpif.c).
        if driver != "odp":
            drivers.append(SwitchTunnels(tap, peer, vni=vni, port=port, kernel_only=not driver))
        if driver != "ovs":
            drivers.append(OdpTunnels(tap, peer, vni=vni, port=port))
        if vxlan_fallback:
            drivers.insert(1, VxlanTunnels(tap, peer, vni=vni, port=port))
        return drivers

    return await open_kernel_path(mesh, port, create_drivers, remove_tunnels, allows_esp=allows_esp)
