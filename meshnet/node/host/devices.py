"""The node's host devices: its TAP device, the optional bridge, and their overlay addresses."""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple, NoReturn

from meshnet.aio.mesh import Mesh
from meshnet.aio.net.sockets import compute_gso_max_bytes
from meshnet.aio.tasks import Tasks
from meshnet.core.token_buckets import TokenBuckets
from meshnet.errors import TapError
from meshnet.features.workers import WORKERS
from meshnet.ids import Interface, PeerName
from meshnet.linux.addresses import (
    HostAddress,
    add_address,
    given_to,
    host_addresses,
    remove_our_addresses,
)
from meshnet.linux.bridge import Bridge, is_node_device, list_foreign_ports, list_users
from meshnet.linux.links import (
    Link,
    disable_accept_ra,
    find_link,
    find_link_by_index,
    list_links,
    set_link,
)
from meshnet.linux.monitor import Changes
from meshnet.linux.routing.multicast_groups import read_host_groups
from meshnet.linux.watcher import ChangeWatcher, poll
from meshnet.node.host.bridge_name import select_bridge
from meshnet.node.host.cleanup import abbreviate_names
from meshnet.node.host.neighbour_overflow import NeighbourOverflowDetector
from meshnet.node.host.route_pinner import RoutePinner
from meshnet.ports import FramePort, Offload
from meshnet.settings.options import NodeConfig
from meshnet.troubles import Trouble
lazy from meshnet.tap.device import Tap

# The maximum MTU of a Linux TAP device (drivers/net/tun.c).
MAX_TAP_MTU = 65521
# IEEE 802.3, and the default for containers.
ETHERNET_MTU = 1500
# A network manager that detaches the TAP device as it starts does not restart more often than this.
_REATTACH_INTERVAL_S = 60.0
# The rate limit keeps the node from fighting a process that removes an address every time.
_RESTORES_PER_S = 1 / 30
_RESTORE_BURST = 10

# Drift that the node repairs within this time is not reported.
_DRIFT_GRACE_S = 5.0

_log = logging.getLogger("meshnet")


class InheritedTap(NamedTuple):
    """The descriptor of a predecessor's TAP device, and why each unused offload is disabled."""

    descriptor: int
    offloads: Mapping[Offload, str]


class HostDevices:
    """Manages the host's overlay interface: the TAP device, or the bridge that it is a port of.

    Devices are tracked by interface index, because an operator or a udev rule may rename them.
    """

    def __init__(
        self,
        port: FramePort,
        tap: int,
        addresses: Iterable[Interface],
        bridge: Bridge | None,
        pinner: RoutePinner,
    ) -> None:
        self.port = port
        self.networks: Sequence[Interface] = ()
        """The overlay addresses last announced to the mesh, with their prefix lengths."""
        self._tap = tap
        self._bridge = bridge
        self._pinner = pinner
        self._index = tap if bridge is None else bridge.index
        self._interface = ""
        """The overlay interface's name at the last poll."""
        self._configured = frozenset(addresses)
        self._allocated: tuple[Interface, ...] = ()
        """The addresses that IPAM has allocated to this host."""
        self._restores: TokenBuckets[Interface] = TokenBuckets(_RESTORES_PER_S, _RESTORE_BURST)
        self._restore_error = ""
        self._may_reattach_at = 0.0
        """The earliest time to re-attach the TAP device, which avoids fighting another process."""
        self._overflows = NeighbourOverflowDetector()

    def set_allocated_addresses(self, addresses: Iterable[Interface]) -> None:
        """Replace the host's IPAM addresses, even an earlier run's. Raises TapError or OSError."""
        before, self._allocated = self._allocated, tuple(addresses)
        desired = (*self._configured, *self._allocated)
        if (link := find_link_by_index(self._index)) is None:
            return  # `watch_addresses` stops the node and reports why.
        self._pinner.prepare(desired)
        remove_our_addresses(link.name, keep=desired, given=before)
        for address in desired:  # All: the kernel removes secondaries with their primary.
            add_address(link.name, address)
        if self._bridge is not None:
            self._bridge.addresses = desired
            self._bridge.added += self._allocated

    def shared_devices(self) -> list[str]:
        """Return the bridge's name in a list if a node created it and others use it."""
        with contextlib.suppress(OSError):
            links = list_links()
            return [
                link.name
                for link in links
                if link.index == self._index and is_node_device(link) and list_users(link, links)
            ]
        return []

    async def watch_addresses(self, mesh: Mesh) -> NoReturn:
        """Report the host's overlay addresses to the mesh, and restore those that are removed.

        Also maintains the pinned routes and the host's multicast memberships. Raises TapError if
        the overlay interface is deleted.
        """
        mesh.set_multicast_memberships(lambda: read_host_groups(self._index))
        tasks = Tasks("host devices")
        tasks.spawn(self._pinner.run(mesh))
        try:
            await self._watch_interface(mesh)
        finally:
            await tasks.cancel_all()

    async def _watch_interface(self, mesh: Mesh) -> NoReturn:
        with ChangeWatcher(self._is_relevant) as watcher:
            async for link, entries in poll(self._read, watcher):
                if link is None:
                    kind = "TAP" if self._bridge is None else "bridge"
                    raise _build_deleted_error(kind, self._interface)
                self._restore_addresses(link, entries)
                if self._bridge is not None:
                    self._reattach_tap(self._bridge)
                    if not self._bridge.is_ours:
                        self._sync_tap_mtu(link)
                self._announce(mesh, link, entries)
        raise AssertionError("poll() never returns")

    def announce(self, mesh: Mesh) -> None:
        """Pass the host's initial overlay interface and addresses to the mesh."""
        with contextlib.suppress(OSError):  # `watch_addresses` retries and logs it.
            link, entries = self._read()
            if link is not None:
                self._announce(mesh, link, entries)

    def troubles(self) -> list[Trouble]:
        """Return health warnings for the node's devices, their addresses and their neighbours."""
        troubles = self._overflows.find_troubles(time.monotonic())
        with contextlib.suppress(OSError):  # The next check retries.
            device = find_link_by_index(self._index)
            tap = find_link_by_index(self._tap)
            if device is not None and tap is not None:  # Otherwise the node is stopping.
                present = [e.cidr for e in host_addresses()]  # An operator may move an address.
                desired = [*self._configured, *self._allocated]
                troubles += _find_drift(device, tap, desired, present, self._restore_error)
        return troubles

    def _announce(self, mesh: Mesh, link: Link, entries: Sequence[HostAddress]) -> None:
        addresses = [entry.address for entry in entries]
        router = _forwards_ipv6(link.name)
        mesh.set_own_addresses(link.mac, addresses, router=router, interface=link.name)
        self.networks = [e.cidr for e in entries]

    def _is_relevant(self, changes: Changes) -> bool:
        is_external = self._bridge is not None and not self._bridge.is_ours
        return (
            changes.addresses
            or changes.missed
            or self._interface in changes.devices
            or changes.may_stack  # A rename, or the TAP device left its bridge.
            or (is_external and bool(changes.devices))
        )

    def _read(self) -> tuple[Link | None, list[HostAddress]]:
        link, entries = find_link_by_index(self._index), []
        if link is not None:
            self._interface = link.name
            entries = [entry for entry in host_addresses() if entry.interface == link.name]
            # Read again, so that if an address vanished with the link, the link is seen as down.
            link = find_link_by_index(self._index)
        return link, entries

    def _reattach_tap(self, bridge: Bridge) -> None:
        """Re-attach a detached TAP device to its bridge. Raises TapError if it was deleted.

        systemd-networkd detaches all matching devices when it starts. A TAP device that was moved
        to another bridge is left there, as that is deliberate.
        """
        with contextlib.suppress(OSError):  # `troubles` reports it.
            tap = find_link_by_index(self._tap)
            if tap is None:
                raise _build_deleted_error("TAP", self.port.name)
            if not tap.master and time.monotonic() >= self._may_reattach_at:
                self._may_reattach_at = time.monotonic() + _REATTACH_INTERVAL_S
                bridge.join(tap)
                fields = {"device": self._interface, "text": tap.name}
                _log.info("TAP re-attached after it was removed from its bridge", extra=fields)

    def _sync_tap_mtu(self, bridge: Link) -> None:
        """Match the TAP device's MTU to the largest MTU among an external bridge's ports."""
        with contextlib.suppress(OSError):  # The next poll retries.
            links = list_links()
            users = set(list_foreign_ports(bridge, links))
            mtus = [link.mtu for link in links if link.name in users]
            for tap in links:
                if tap.index == self._tap:
                    desired = compute_tap_mtu(tap.mtu, bridge.mtu, mtus)
                    if desired != tap.mtu:
                        set_link(tap.index, mtu=desired)

    def _find_lost_addresses(self, link: Link, entries: Iterable[HostAddress]) -> list[Interface]:
        """Return the addresses that no device has, unless ``link`` has become a bridge port.

        The node may have restored an address while an operator was moving it to the bridge. That
        copy is removed, because its route would hide the bridge's.
        """
        present = {entry.cidr for entry in entries}
        desired = (*self._configured, *self._allocated)
        if present.issuperset(desired) and not link.master:
            return []
        moved = {entry.cidr for entry in host_addresses() if entry.interface != link.name}
        if _find_bridge_of(link) is None:
            return [each for each in desired if each not in present | moved]
        remove_our_addresses(link.name, only=present & moved, given=desired)
        return []

    def _restore_addresses(self, link: Link, entries: Iterable[HostAddress]) -> None:
        """Restore the addresses that the device has lost; the resulting event announces them.

        Linux removes IPv6 addresses from a device that goes down, and network managers flush all.
        """
        if not link.is_up:
            return
        missing: list[Interface] = []
        with contextlib.suppress(OSError):  # The next poll retries.
            missing = self._find_lost_addresses(link, entries)
        for address in missing:
            if not self._restores.take(address, 1, time.monotonic()):
                continue
            fields = {"device": link.name, "address": str(address)}
            try:
                add_address(link.name, address)
            except (OSError, TapError) as error:
                reason = str(error)
                if reason != self._restore_error:
                    _log.warning("address cannot be given back", extra={**fields, "reason": reason})
                self._restore_error = reason
            else:
                _log.info("address restored", extra=fields)
                self._restore_error = ""


def open_host_devices(
    config: NodeConfig,
    peer: PeerName,
    stack: contextlib.AsyncExitStack,
    inherited: InheritedTap | None,
    is_replaced: Callable[[], bool],
) -> HostDevices | None:
    """Set up the TAP device and bridge, if configured, until ``stack`` closes. Raises TapError.

    The bridge remains if ``is_replaced`` returns True at that time.
    """
    if config.tap is None:
        return None
    if inherited is not None:
        port = Tap.inherit(inherited.descriptor, config.tap, config.mesh.mtu, inherited.offloads)
    else:
        offloads = Offload if config.mesh.offloads is None else config.mesh.offloads
        port = Tap(config.tap, peer, config.mesh.mtu, offloads, queues=config.settings[WORKERS] > 1)
    stack.callback(port.close)
    tap = find_link(port.name)
    if tap is None:
        raise _build_deleted_error("TAP", port.name)
    interface, name, bridge = tap.name, select_bridge(config), None
    if name is None:
        _limit_gso_size(tap, config.mesh.mtu)
    else:
        found = find_link(name)
        # Containers may use the previous address, so keep it until IPAM allocates one.
        previous = given_to(name) if config.has_address_of_mesh or inherited else ()
        addresses = (*config.addresses, *previous)
        bridge = Bridge(name, tap=tap, peer=peer, overlay_mtu=config.mesh.mtu, addresses=addresses)
        if bridge.existing_users:
            fields = _build_log_fields(name, bridge.existing_users)
            _log.info("existing bridge adopted", extra=fields)
        stack.callback(_close_bridge, bridge, name, is_replaced)
        interface = name
        _raise_tap_mtu(tap, None if bridge.is_ours or found is None else found.mtu)
    # Otherwise any overlay host or container could become the default router (CVE-2020-11091).
    is_ours = bridge is None or bridge.is_ours
    if is_ours and not disable_accept_ra(interface):
        _log.warning("router advertisements are not refused", extra={"device": interface})
    pinner = RoutePinner(tap.index if bridge is None else bridge.index, config.state_dir)
    pinner.prepare(config.addresses)
    for address in config.addresses:
        if add_address(interface, address) and bridge is not None:
            bridge.added.append(address)
    return HostDevices(port, tap.index, config.addresses, bridge, pinner)


def _find_drift(
    device: Link,
    tap: Link,
    desired: Iterable[Interface],
    present: Iterable[Interface],
    restore_error: str,
) -> Iterator[Trouble]:
    """Yield health warnings for a TAP device off its bridge, and addresses that ``device`` lost.

    ``restore_error`` is the reason, if any, why the node could not restore an address.
    """
    if tap.index != device.index and tap.master != device.index:
        yield Trouble(
            "off-bridge",
            f"{tap.name} was removed from the bridge {device.name}, its only path to other hosts",
            advice="Re-attach it, and configure this host's network manager to ignore it.",
            command=f"ip link set {tap.name} master {device.name}",
            lasts_s=_DRIFT_GRACE_S,
        )
    if not device.is_up:
        return  # `device-down` covers this, and the addresses are restored once it is up.
    for address in sorted(set(desired).difference(present), key=str):
        text = f"the overlay address {address} was removed from {device.name}"
        if restore_error and address.version == 6:
            text += f"; {restore_error}"
        advice = f"The node keeps restoring it. Configure network managers to ignore {device.name}."
        if (bridge := _find_bridge_of(device)) is not None:
            advice = f"Add it to {bridge.name}, as an address does not work on a bridge port."
        command = f"ip address add {address} dev {(bridge or device).name}"
        yield Trouble(
            "address-gone",
            text,
            about=str(address.ip),
            advice=advice,
            command=command,
            lasts_s=_DRIFT_GRACE_S,
        )


def _find_bridge_of(device: Link) -> Link | None:
    """Return the bridge of which ``device`` is a port. A member of a VRF keeps its addresses."""
    master = find_link_by_index(device.master) if device.master else None
    return master if master is not None and master.kind != "vrf" else None


def _build_deleted_error(kind: str, device: str) -> TapError:
    return TapError(f"{kind} {device} was deleted by another process; restart the node")


def _close_bridge(bridge: Bridge, name: str, is_replaced: Callable[[], bool]) -> None:
    if not is_replaced() and (users := bridge.close()):
        _log.info("bridge kept, as it is still in use", extra=_build_log_fields(name, users))


def _build_log_fields(bridge: str, users: Sequence[str]) -> dict[str, str]:
    return {"device": bridge, "text": abbreviate_names(users)}


def _raise_tap_mtu(tap: Link, bridge_mtu: int | None) -> None:
    """Raise the TAP device's MTU, so that the node fragments or rejects oversized packets.

    The bridge would otherwise drop them silently. An external bridge (``bridge_mtu``) adopts the
    lowest MTU of its ports, so it would inherit the maximum once the TAP device is its only port.
    """
    mtu = MAX_TAP_MTU if bridge_mtu is None else max(bridge_mtu, ETHERNET_MTU)
    set_link(tap.index, mtu=min(mtu, MAX_TAP_MTU))


def compute_tap_mtu(tap_mtu: int, bridge_mtu: int, other_mtus: Collection[int]) -> int:
    """Compute the TAP device's MTU on an external bridge whose other ports have ``other_mtus``.

    A bridge without an explicit MTU adopts its lowest port MTU, so follow the largest other port.
    An explicit, larger bridge MTU also counts, because the host sends packets of that size. With no
    other ports the bridge may merely mirror the TAP device, so the MTU is not lowered.
    """
    if not other_mtus:
        return min(max(tap_mtu, bridge_mtu), MAX_TAP_MTU)
    is_set = bridge_mtu > min(tap_mtu, *other_mtus)
    desired = max(ETHERNET_MTU, *other_mtus, bridge_mtu if is_set else 0)
    return min(desired, MAX_TAP_MTU)


def _limit_gso_size(tap: Link, overlay_mtu: int) -> None:
    """Limit GSO super-frames to what one send call can carry; two calls take twice as long.

    Do not use this behind a bridge: containers send larger super-frames, which the kernel would
    then split into single frames.
    """
    with contextlib.suppress(OSError):  # Failure costs only throughput.
        set_link(tap.index, gso_max_bytes=compute_gso_max_bytes(overlay_mtu))


def _forwards_ipv6(interface: str) -> bool:
    try:
        sysctl = Path(f"/proc/sys/net/ipv6/conf/{interface}/forwarding")
        return sysctl.read_text(encoding="ascii").strip() == "1"
    except OSError:
        return False  # IPv6 is disabled, or the device was deleted.
