"""Finds the host's overlay devices: nodes' TAP devices and everything stacked on them."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator

from meshnet.linux.links import VETH, Link, parse_link_message
lazy from meshnet.linux.bridge import is_node_device

_VRF = "vrf"


def may_change_stacking(body: bytes) -> bool:
    """Return True if a link message may change the set of overlay devices; a veth's cannot."""
    device = parse_link_message(body)
    return device is not None and not device.is_loopback and device.kind != VETH


class DeviceStack:
    """The host's device stacking graph, and the devices in it that belong to the overlay.

    A bridge with a TAP device belongs to the overlay unless it also carries the underlay. It does
    if a NIC is one of its ports, or if the host's only other addresses are on container bridges
    (``addressed`` names the devices that have the host's own addresses). On such a shared bridge,
    overlay and underlay are distinguished by address.
    """

    def __init__(
        self, links: Iterable[Link], taps: Collection[str], addressed: Collection[str] = ()
    ) -> None:
        devices = [link for link in links if not link.is_loopback]
        self._all = {device.index: device for device in devices}
        self._ports: dict[int, list[Link]] = {}
        for device in devices:
            self._ports.setdefault(device.master, []).append(device)
        self._seeds = {
            device.index
            for device in devices
            if device.name in taps or (device.kind == "tun" and is_node_device(device))
        }
        # A node's bridge belongs to the overlay even while it has no TAP device.
        self._seeds |= {
            device.index
            for device in devices
            if device.kind == "bridge" and is_node_device(device) and not self._has_nic(device)
        }
        self.shared: set[int] = set()
        """Bridges that carry both the overlay and the underlay."""
        self.overlay = self._find_overlay_devices()
        host_devices = {
            device.index
            for device in devices
            if device.name in addressed
            # Container bridges lead to no other host.
            and (device.index in self.overlay or not self.is_inner(device.name))
        }
        if host_devices and host_devices <= self.overlay:
            self.shared |= {index for index in host_devices if index in self._ports}
            self.overlay = self._find_overlay_devices()

    @property
    def overlay_names(self) -> set[str]:
        return {self._all[index].name for index in self.overlay}

    def is_inner(self, name: str) -> bool:
        """Return True if the device is a bridge without a NIC, usually a container bridge."""
        return any(
            device.kind == "bridge" and not self._has_nic(device)
            for device in self._all.values()
            if device.name == name
        )

    def _find_overlay_devices(self) -> set[int]:
        found, pending = set[int](), list(self._seeds - self.shared)
        while pending:
            index = pending.pop()
            if index not in found:
                found.add(index)
                pending += self._iter_upper_devices(self._all[index])
        return found

    def _iter_upper_devices(self, device: Link) -> Iterator[int]:
        yield from (other.index for other in self._all.values() if other.lower == device.index)
        master = self._all.get(device.master)
        if master is None or master.kind == _VRF or master.index in self.shared:
            return
        if self._has_nic(master):
            self.shared.add(master.index)
        else:
            yield master.index

    def _has_nic(self, device: Link) -> bool:
        """Return True if the device is a NIC, or has one below it as a port or VLAN parent."""
        seen, pending = set[int](), [device]
        while pending:
            device = pending.pop()
            if device.index in seen:
                continue
            seen.add(device.index)
            if not device.kind:
                return True
            pending += self._ports.get(device.index, ())
            if device.lower in self._all:
                pending.append(self._all[device.lower])
        return False
