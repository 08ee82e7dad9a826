"""Selects and opens a driver for in-kernel frame forwarding, and reports its health warnings."""

from __future__ import annotations

import asyncio
import logging
import time
from functools import partial
from typing import TYPE_CHECKING

from meshnet.aio.mesh import Mesh
from meshnet.aio.shield import wait_shielded
from meshnet.errors import FastPathError
from meshnet.feature import Node
from meshnet.features.fastpath import FASTPATH, FASTPATH_PORT
from meshnet.features.workers import WORKERS
from meshnet.ids import PeerName, split_host_port
from meshnet.linux import kernel
from meshnet.linux.kernel.probes import has_openvswitch
from meshnet.troubles import Trouble

if TYPE_CHECKING:
    from meshnet.linux.fastpath.kernel_path import KernelPath
    from meshnet.linux.fastpath.tunnels import Tunnels

# `auto` tries the drivers in this order. A running ovs-vswitchd comes first, because it deletes all
# other kernel datapaths when it starts or gets its first bridge (open_dpif_backer in Open vSwitch's
# ofproto/ofproto-dpif.c).
_DRIVERS = ("ovs", "odp", "vxlan")
# How long `fast-path-deleted` is reported: enough for an operator to notice it.
_DELETED_TROUBLE_S = 3600.0
_OPT_OUT = "To forward in user space without this trouble, set --fastpath off."
# A session with a trusted peer is encrypted until both ends have agreed on plaintext.
_ENCRYPTED_PEER_S = 5.0

_log = logging.getLogger("meshnet")


async def open_fast_path(node: Node) -> None:
    """Open a kernel fast path or record why not. Raises FastPathError if a named driver fails."""
    # Shield from cancellation, so that whatever is opened is also registered for closing.
    await wait_shielded(asyncio.ensure_future(_open_fast_path(node)))


async def _open_fast_path(node: Node) -> None:
    mesh, settings = node.mesh, node.settings
    if mesh.port is None:
        return
    if settings[FASTPATH] == "off":
        mesh.no_fast_path = "disabled (--fastpath)"
        return
    if mesh.interface in ("", mesh.port.name):
        mesh.no_fast_path = "the TAP device is not on a bridge (--bridge)"
        return
    own_port = split_host_port(mesh.address, None)[1]
    port = settings[FASTPATH_PORT] or own_port + settings[WORKERS]
    # This may block for several seconds if a switch does not respond.
    found = await asyncio.to_thread(_try_drivers, settings[FASTPATH], mesh, mesh.port.name, port)
    missing = _list_missing_features(found)
    mesh.troubles.tell("fastpath.kernel", [each.build_trouble(_OPT_OUT) for each in missing])
    if isinstance(found, str):
        mesh.no_fast_path = found
    else:
        # Close last: peers keep sending to the tunnel until the mesh announces its shutdown.
        node.at_end(found.close)
        mesh.troubles.follow("fastpath", partial(_find_troubles, found, mesh))
        mesh.use_fast_path(found, found.held)


def _try_drivers(requested: str, mesh: Mesh, tap: str, port: int) -> KernelPath | str:
    """Return a kernel fast path on the first working tunnel driver, or why none works."""
    from meshnet.features.fastpath.stale_tunnels import remove_tunnels
    from meshnet.linux.fastpath.ipsec import Ipsec
    from meshnet.linux.fastpath.kernel_path import Inheritance, KernelPath
    from meshnet.wire.fast_path import compute_vni

    is_auto, vni = requested == "auto", compute_vni(mesh.config.network)
    handover, mesh.inherited_fast_path = mesh.inherited_fast_path, None
    remove = partial(remove_tunnels, mesh.name, tap=tap)
    inherited = Inheritance(handover, remove) if handover is not None else None
    if is_auto and not (inherited or mesh.config.trusted_subnets or Ipsec.open(mesh.name, 0)):
        return f"{kernel.ESP.absence}, and no --trusted-subnets allow plaintext"
    drivers = _DRIVERS if is_auto else (requested,)
    try:
        path = KernelPath(
            *(_create_driver(driver, is_auto, tap, mesh.name, vni, port) for driver in drivers),
            bridge=mesh.interface,
            tap=tap,
            peer=mesh.name,
            overlay_mtu=mesh.config.mtu,
            inherited=inherited,
        )
    except FastPathError as error:
        if not is_auto:
            raise
        _log.warning("no fast path", extra={"reason": str(error)})
        return str(error)
    # An adopted path has tried no other driver.
    if is_auto and path.driver == "vxlan" and not has_openvswitch():
        path.driver_errors.setdefault("odp", kernel.OPENVSWITCH.absence)
    _log_limitations(path)
    return path


def _list_missing_features(found: KernelPath | str) -> list[kernel.KernelFeature]:
    """Return the missing kernel features that keep all frames in user space."""
    if isinstance(found, str):
        # The driver vxlan needs no Open vSwitch, so its own failure is the one to remedy.
        return [each for each in kernel.find_named(found) if each is not kernel.OPENVSWITCH]
    return [] if found.in_kernel or has_openvswitch() else [kernel.OPENVSWITCH]


def _log_limitations(path: KernelPath) -> None:
    if not path.in_kernel:
        _log.warning("Open vSwitch carries frames in user space, slower than this node")
    if reason := path.oversize_error:
        _log.warning("packets longer than the overlay's MTU may get lost", extra={"reason": reason})
    if reason := path.fwmark_error:
        _log.info(
            "the fast path skips peers whose address an overlay route covers",
            extra={"reason": reason},
        )


def _find_troubles(path: KernelPath, mesh: Mesh) -> list[Trouble]:
    found = []
    if path.in_kernel and not path.can_seal:
        trouble = kernel.ESP.build_trouble(_OPT_OUT)
        if not mesh.config.trusted_subnets:
            found.append(trouble)
        elif any(row["path"] == "direct" and row["encrypted"] for row in mesh.connections()):
            found.append(trouble.replaced(lasts_s=_ENCRYPTED_PEER_S))
    if path.oversize_error:
        text = f"packets that exceed the overlay MTU may be lost: {path.oversize_error}"
        advice = "Set the containers' MTU to the overlay MTU, or load the missing kernel modules."
        found.append(Trouble("long-packets", text, "", advice))
    if path.icmp_error:
        text = f"ICMP errors could quote decrypted frames, as no rule drops them: {path.icmp_error}"
        advice, command = kernel.find_remedy(path.icmp_error)
        advice += " Alternatively, set --fastpath off."
        found.append(Trouble("rules-rejected", text, path.driver, advice, command))
    is_recent = time.monotonic() - path.deleted_at < _DELETED_TROUBLE_S
    # A stopping switch deletes its own device.
    if path.deleted and is_recent and path.driver != "ovs":
        text = f"another process deleted the fast path device {path.deleted}; it was recreated"
        found.append(Trouble("fast-path-deleted", text, "", _build_deletion_advice(path)))
    return found


def _build_deletion_advice(path: KernelPath) -> str:
    if path.driver != "odp":
        return "Configure this host's network manager to ignore that device."
    cause = "Open vSwitch deletes it each time it starts. "
    if reason := path.driver_errors.get("ovs"):
        return f"{cause}Let Open vSwitch forward the frames instead; this is blocked by: {reason}."
    return f"{cause}Let Open vSwitch forward the frames: start the node with --fastpath auto."


def _create_driver(
    driver: str, is_auto: bool, tap: str, peer: PeerName, vni: int, port: int
) -> Tunnels:
    """Create the named tunnel driver, importing its module on demand."""
    if driver == "odp":
        from meshnet.ovs.odp import OdpTunnels

        return OdpTunnels(tap, peer, vni=vni, port=port)
    if driver == "ovs":
        from meshnet.ovs.switch import SwitchTunnels

        return SwitchTunnels(tap, peer, vni=vni, port=port, kernel_only=is_auto)
    from meshnet.linux.fastpath.vxlan import VxlanTunnels

    return VxlanTunnels(tap, peer, vni=vni, port=port)
