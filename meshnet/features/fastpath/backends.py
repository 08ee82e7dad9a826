"""Opens the fast path that the node's settings select, or records why the node has none."""

from __future__ import annotations

import asyncio
import logging

from meshnet import ovs
from meshnet.aio.mesh import Mesh
from meshnet.errors import FastPathError
from meshnet.feature import Node
from meshnet.features.fastpath import FASTPATH, compute_port, select_driver
from meshnet.linux import kernel
from meshnet.linux.fastpath.ipsec import Ipsec, lacks_aes_instructions
from meshnet.linux.kernel import has_openvswitch
from meshnet.ports import FastPath
lazy from meshnet import vxlan
lazy from meshnet.vxlan.opening import OPT_OUT_ADVICE

_log = logging.getLogger("meshnet")


async def open_fast_path(node: Node) -> None:
    """Open a kernel fast path or record why not. Raises FastPathError if a named driver fails."""
    mesh, settings = node.mesh, node.settings
    if mesh.port is None:
        return
    if settings[FASTPATH] == "off":
        mesh.no_fast_path = "disabled (--fastpath)"
        return
    if mesh.interface in ("", mesh.port.name):
        mesh.no_fast_path = "the TAP device is not on a bridge (--bridge)"
        return
    path = await _open_driver(mesh, select_driver(settings), compute_port(node))
    missing = _list_missing_features(path, mesh.no_fast_path)
    mesh.troubles.tell("fastpath.kernel", [each.build_trouble(OPT_OUT_ADVICE) for each in missing])


def _list_missing_features(path: FastPath | None, reason: str) -> list[kernel.KernelFeature]:
    """Return the missing kernel features that keep all frames in user space."""
    if path is None:
        # The driver vxlan needs no Open vSwitch, so its own failure is the one to remedy.
        return [each for each in kernel.find_named(reason) if each is not kernel.OPENVSWITCH]
    return [] if path.in_kernel or has_openvswitch() else [kernel.OPENVSWITCH]


async def _open_driver(mesh: Mesh, driver: str, port: int) -> FastPath | None:
    """Open the driver that ``--fastpath`` names. Return None if ``auto`` finds none that works."""
    if driver == "vxlan":
        return await vxlan.open_fast_path(mesh, port=port)
    if driver != "auto":
        return await ovs.open_fast_path(mesh, port=port, driver="ovs" if driver == "ovs" else "odp")
    needs_esp = mesh.inherited_fast_path is None and not mesh.config.trusted_subnets
    if needs_esp and not await asyncio.to_thread(Ipsec.open, mesh.name, 0):
        mesh.no_fast_path = f"{kernel.ESP.absence}, and no --trusted-subnets allow plaintext"
        return None
    # AES in software has a fifth of the speed of the node's ChaCha20. A host that offers no ESP
    # also keeps its peers in user space.
    allows_esp = not lacks_aes_instructions()
    if needs_esp and not allows_esp:
        mesh.no_fast_path = "the CPU lacks AES instructions, so ESP would be slower than the node"
        return None
    try:
        return await ovs.open_fast_path(mesh, port=port, vxlan_fallback=True, allows_esp=allows_esp)
    except FastPathError as error:
        _log.warning("no fast path", extra={"reason": str(error)})
        return None
