"""Opens a kernel fast path for a mesh and reports its troubles, for `ovs` and `vxlan` alike."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Protocol

from meshnet._platform import require_linux
from meshnet.aio.loop_check import check_loop
from meshnet.aio.shield import wait_shielded
from meshnet.errors import ConfigError, FastPathError, LocalProtocolError
from meshnet.ids import PeerName, split_host_port
from meshnet.linux import kernel
from meshnet.linux.bridge import find_owner
from meshnet.linux.links import is_aux_name, list_links
from meshnet.troubles import Trouble
from meshnet.wire.fast_path import MIN_PORT, compute_vni

if TYPE_CHECKING:
    from meshnet.aio.mesh import Mesh
    from meshnet.linux.fastpath.kernel_path import KernelPath
    from meshnet.linux.fastpath.tunnels import Tunnels

# How long `fast-path-deleted` is reported: enough for an operator to notice it.
_DELETED_TROUBLE_S = 3600.0
OPT_OUT_ADVICE = "To forward in user space without this trouble, set --fastpath off."
# A session with a trusted peer is encrypted until both ends have agreed on plaintext.
_ENCRYPTED_PEER_S = 5.0

_log = logging.getLogger("meshnet")


class DriverFactory(Protocol):
    """A function that imports and creates the tunnel drivers to try, in order of preference."""

    def __call__(self, tap: str, peer: PeerName, *, vni: int, port: int) -> Sequence[Tunnels]: ...


class TunnelRemover(Protocol):
    """A function that removes what those drivers left for a stopped peer. It raises OSError."""

    def __call__(self, peer: PeerName, *, tap: str) -> object: ...


async def open_kernel_path(
    mesh: Mesh,
    port: int | None,
    create_drivers: DriverFactory,
    remove_tunnels: TunnelRemover,
    *,
    allows_esp: bool = True,
) -> KernelPath:
    """Open the first tunnel driver that works, and pass it to ``mesh``, which closes it.

    Raises FastPathError if none works, ConfigError for an invalid port or a mesh without a frame
    port, and LocalProtocolError if the mesh is not running or already has a fast path.
    """
    require_linux("a fast path")
    check_loop(mesh, "open_fast_path")
    peer, own_port = mesh.name, split_host_port(mesh.address, None)[1]
    if mesh.port is None:
        raise ConfigError("a fast path needs a TAP device: use Mesh(config, tap)")
    # Opening the drivers again would replace the devices that are in use.
    if not mesh.no_fast_path and mesh.report()["fastpath"]["driver"]:
        raise LocalProtocolError("the mesh already has a fast path")
    tap, udp_port = mesh.port.name, own_port + 1 if port is None else port
    # A node that listens on a privileged port derives another privileged port from it.
    if not min(MIN_PORT, own_port + 1) <= udp_port < 65536:
        raise ConfigError(f"invalid fast path port {udp_port}: expected {MIN_PORT} to 65535")

    def open_drivers() -> KernelPath:
        from meshnet.linux.fastpath.kernel_path import Inheritance, KernelPath

        handover, remove = mesh.inherited_fast_path, partial(remove_tunnels, peer, tap=tap)
        try:
            bridge = _find_bridge(mesh, tap)
            if handover is None:
                _remove_stale_tunnels(tap, remove_tunnels)
        except OSError as error:
            raise FastPathError(f"no fast path for {tap}: {error.strerror}") from error
        return KernelPath(
            *create_drivers(tap, peer, vni=compute_vni(mesh.config.network), port=udp_port),
            bridge=bridge,
            tap=tap,
            peer=peer,
            overlay_mtu=mesh.config.mtu,
            inherited=Inheritance(handover, remove) if handover is not None else None,
        )

    async def open_and_use() -> KernelPath:
        try:
            # This may block for several seconds if a switch does not respond.
            path = await asyncio.to_thread(open_drivers)
        except FastPathError as error:
            mesh.no_fast_path = str(error)
            raise
        finally:
            mesh.inherited_fast_path = None  # Until now, the mesh has confirmed no eviction.
        path.allows_esp = allows_esp
        try:
            mesh.use_fast_path(path, path.held, owns_port=True)
        except LocalProtocolError:  # The mesh has stopped in the meantime.
            path.close()
            raise
        _log_limitations(path)
        mesh.troubles.follow("fastpath", partial(_find_troubles, path, mesh))
        return path

    # Shield from cancellation, so that the mesh closes whatever is opened.
    return await wait_shielded(asyncio.ensure_future(open_and_use()))


def _find_bridge(mesh: Mesh, tap: str) -> str:
    """Return the name of the TAP device's bridge. Raises FastPathError or OSError."""
    if mesh.interface not in ("", tap):
        return mesh.interface
    links = list_links()
    masters = [link.master for link in links if link.name == tap]
    for link in links:
        if link.index in masters and link.kind == "bridge":
            return link.name
    raise FastPathError(f"no fast path: {tap} is not on a bridge; use meshnet.tap.open_bridge")


def _remove_stale_tunnels(tap: str, remove_tunnels: TunnelRemover) -> None:
    """Remove the tunnels that a killed process left for this TAP device's name. Raises OSError.

    That process may have had another identity, whose ingress filter would drop the new tunnels.
    """
    links = (link for link in list_links() if link.kind != "bridge" and is_aux_name(link.name, tap))
    for owner in set(filter(None, map(find_owner, links))):
        remove_tunnels(owner, tap=tap)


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
    if path.in_kernel and path.allows_esp and not path.can_seal:
        trouble = kernel.ESP.build_trouble(OPT_OUT_ADVICE)
        if not mesh.config.trusted_subnets:
            found.append(trouble)
        elif any(row["path"] == "direct" and row["encrypted"] for row in mesh.connections()):
            found.append(trouble.replaced(lasts_s=_ENCRYPTED_PEER_S))
    if path.oversize_error:
        text = f"packets that exceed the overlay MTU may be lost: {path.oversize_error}"
        advice = "Set the containers' MTU to the overlay MTU, or load the missing kernel modules."
        found.append(Trouble("long-packets", text, advice=advice))
    if reason := path.leak_filter_error:
        text = f"ICMP errors or a flush of the IPsec policies could leak plaintext: {reason}"
        advice, command = kernel.find_remedy(reason)
        advice += " Alternatively, set --fastpath off."
        found.append(
            Trouble("rules-rejected", text, about=path.driver, advice=advice, command=command)
        )
    is_recent = time.monotonic() - path.deleted_at < _DELETED_TROUBLE_S
    # A stopping switch deletes its own device.
    if path.deleted and is_recent and path.driver != "ovs":
        text = f"another process deleted the fast path device {path.deleted}; it was recreated"
        found.append(Trouble("fast-path-deleted", text, advice=_build_deletion_advice(path)))
    return found


def _build_deletion_advice(path: KernelPath) -> str:
    if path.driver != "odp":
        return "Configure this host's network manager to ignore that device."
    cause = "Open vSwitch deletes it each time it starts. "
    if reason := path.driver_errors.get("ovs"):
        return f"{cause}Let Open vSwitch forward the frames instead; this is blocked by: {reason}."
    return f"{cause}Let Open vSwitch forward the frames: start the node with --fastpath auto."
