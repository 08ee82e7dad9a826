"""Steers the bridge's frames to either the tunnel devices or the TAP device.

The FDB maps each remote MAC address to a tunnel device if the peer's kernel data path responds, and
otherwise to the TAP device. Unknown and flooded frames go only to the TAP device. These ports are
isolated from each other, so frames cannot loop.

On a VLAN-filtering bridge (IEEE 802.1Q), the tunnel devices get the TAP device's VLANs.
"""

from __future__ import annotations

import contextlib
import select
import socket
import struct
from collections.abc import Iterable, Iterator, Mapping

from meshnet._util.socket_buffers import set_buffer_size
from meshnet.ids import PeerName
from meshnet.linux.bridge import find_owner
from meshnet.linux.fastpath import fdb
from meshnet.linux.fastpath.tunnels import MAX_DEVICE_MTU, FlowChange, select_device
from meshnet.linux.links import (
    VETH,
    Link,
    find_link,
    find_link_by_index,
    list_links,
    set_bridge_port,
    set_link,
)
from meshnet.linux.monitor import Changes, ChangeSocket
from meshnet.linux.netlink import (
    NLA_F_NESTED,
    Flags,
    RequestMessage,
    apply_batch,
    exchange,
    pack_attr,
    pack_u32,
    parse_attrs,
)
from meshnet.ports import Flow
from meshnet.values import Value
from meshnet.wire.fast_path import ETHERTYPE, compute_heartbeat_mac

_MAX_FRAME_BYTES = 65536
_MAX_FRAMES = 256
# A thousand peers may reply to heartbeats simultaneously.
_RECEIVE_BUFFER_BYTES = 4 * 1024 * 1024
_NONBLOCK = socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC
# Longer than the polling interval, and shorter than the bridge's ageing time.
_IN_USE_S = 120.0

# linux/rtnetlink.h, linux/if_link.h, linux/if_bridge.h
_RTM_DELLINK = 17
_RTM_GETLINK = 18
_RTM_SETLINK = 19
_IFLA_LINKINFO = 18
_IFLA_AF_SPEC = 26
_IFLA_EXT_MASK = 29
_IFLA_INFO_DATA = 2
_IFLA_BR_VLAN_FILTERING = 7
_IFLA_BRIDGE_VLAN_INFO = 2
_WITH_VLANS = 1 << 2
"""RTEXT_FILTER_BRVLAN_COMPRESSED: consecutive VLANs are reported as one range."""
_PVID, _RANGE_BEGIN, _RANGE_END = 1 << 1, 1 << 3, 1 << 4
"""Entry flags: the VLAN is the port's PVID, or starts or ends a range."""
_MIN_VLAN, _MAX_VLAN = 1, 4094

# family, device type, index, flags, which flags to change
_LINK = struct.Struct("=BxHiII")
# flags, VLAN
_ENTRY = struct.Struct("=HH")


def find_blocker(bridge: int, tap: int) -> str:
    """Return why the bridge's configuration prevents in-kernel forwarding (fast path), or ""."""
    with contextlib.suppress(OSError):  # The next setup step reports the error.
        return _check_isolated_ports(bridge, tap) or _check_native_vlan(bridge, tap)
    return ""


def _check_isolated_ports(bridge: int, tap: int) -> str:
    """Describe an isolated container port, which could not reach other hosts. Raises OSError.

    The TAP and tunnel devices are isolated ports, so they cannot reach any other isolated port.
    nftables rules could separate them instead, but flushing the ruleset would then cause a loop.
    """
    links = list_links()
    bridge_name = next((link.name for link in links if link.index == bridge), "")
    for link in links:
        is_ours = link.index == tap or find_owner(link) is not None
        if link.is_isolated and link.master == bridge and not is_ours:
            return f"port {link.name} of {bridge_name} is isolated and could not reach other hosts"
    return ""


def _check_native_vlan(bridge: int, tap: int) -> str:
    """Describe why untagged heartbeats would not reach the node, if so. Raises OSError."""
    vlans = read_vlans(bridge, tap)
    if not vlans.excludes_host:
        return ""
    names = [link.name for link in map(find_link_by_index, (bridge, tap)) if link is not None]
    bridge_name, port = names if len(names) == 2 else ("the bridge", "the TAP")
    if not (vlan := vlans.pvid):
        return f"{port} accepts only tagged frames: give it a native VLAN (bridge vlan, pvid)"
    command = f"bridge vlan add dev {bridge_name} vid {vlan} self"
    return f"{bridge_name} itself is not in VLAN {vlan}, the native VLAN of {port}: run {command}"


class BridgePorts:
    """Attaches the tunnel devices to the bridge and programs its FDB. Raises OSError."""

    def __init__(
        self, bridge: Link, tap: Link, peer: PeerName, devices: Mapping[bool, Link]
    ) -> None:
        self._stack = contextlib.ExitStack()
        self._devices = devices
        self._indexes = {device.index for device in devices.values()}
        self._own_mac = compute_heartbeat_mac(peer)
        self._bridge, self._tap = bridge, tap
        with contextlib.ExitStack() as on_failure:
            on_failure.callback(self.close)
            self._attach_devices()
            self._read_own_macs()
            self._learned = fdb.FdbMonitor(bridge.index)
            self._stack.callback(self._learned.close)
            self._changes = ChangeSocket()
            self._stack.callback(self._changes.close)
            self._heartbeats = socket.socket(socket.AF_PACKET, socket.SOCK_RAW | _NONBLOCK, 0)
            self._stack.callback(self._heartbeats.close)
            set_buffer_size(self._heartbeats, socket.SO_RCVBUF, _RECEIVE_BUFFER_BYTES)
            self._heartbeats.bind((bridge.name, int.from_bytes(ETHERTYPE, "big")))
            self._poll = select.epoll()
            self._stack.callback(self._poll.close)
            for readable in (self._learned, self._changes):
                self.watch(readable.fileno())
            apply_batch([fdb.build_local_entry(self._own_mac, devices[False].index)])
            on_failure.pop_all()

    def _read_own_macs(self) -> None:
        """Re-read the host's MAC addresses; a bridge without its own takes one from a port."""
        links = list_links()
        self.host_mac = next(
            (link.mac for link in links if link.index == self._bridge.index), self._bridge.mac
        )
        # A peer that claimed one of these could divert frames addressed to the host itself.
        ports = {link.mac for link in links if link.master == self._bridge.index}
        self._protected_macs = ports | {self.host_mac, self._own_mac}
        self._has_new_ports = False

    def _attach_devices(self) -> None:
        self._vlans = read_vlans(self._bridge.index, self._tap.index)
        # Disable learning on the TAP device. Otherwise a peer's broadcast would move its FDB entry
        # there from the tunnel device.
        set_bridge_port(self._tap.index, isolated=True, learning=False)
        # Adopted devices are attached already, and copying the VLANs would flush their FDB entries.
        for index in {d.index for d in self._devices.values() if d.master != self._bridge.index}:
            set_link(index, mtu=MAX_DEVICE_MTU, master=self._bridge.index)
            copy_vlans(index, self._vlans)
            set_bridge_port(index, isolated=True, learning=False, flood=False)

    def watch(self, descriptor: int) -> None:
        """Add ``descriptor`` to the epoll set that signals the fast path's pending events."""
        self._poll.register(descriptor, select.EPOLLIN)

    def fileno(self) -> int:
        """Return the descriptor of the packet socket that receives heartbeats."""
        return self._heartbeats.fileno()

    def events_fileno(self) -> int:
        """Return a descriptor that is readable when FDB or link notifications are pending."""
        return self._poll.fileno()

    def update_fdb(self, changes: Iterable[FlowChange]) -> None:
        """Update the bridge's FDB entries for remote MAC addresses. Raises OSError."""
        if self._has_new_ports:
            self._read_own_macs()
        requests: list[RequestMessage] = []
        for mac, old, new in changes:
            before, after = self._get_port(old), self._get_port(new)
            if mac in self._protected_macs or before == after:
                continue
            if after is not None:
                requests.append(fdb.build_port_entry(mac, after))
            elif before is not None:
                requests.append(fdb.build_port_delete(mac, before))
        apply_batch(requests)

    def _get_port(self, flow: Flow | None) -> int | None:
        """Return the bridge port for a remote MAC's flow, or None: local MACs are learned."""
        if flow is None or flow.is_here:
            return None
        if flow.goes_by is None:
            return self._tap.index
        return select_device(self._devices, flow.goes_by).index

    def send(self, frame: bytes, device: Link) -> None:
        """Transmit a frame on a tunnel device, best effort and without blocking.

        The frame takes the same path as bridged frames, so a heartbeat tests that path.
        """
        with contextlib.suppress(OSError):  # `detect_failure` reports a deleted device.
            self._heartbeats.sendto(frame, (device.name, 0))

    def frames(self) -> list[bytes]:
        """Receive the pending tunnel heartbeat frames addressed to this node."""
        frames: list[bytes] = []
        with contextlib.suppress(OSError):
            for _ in range(_MAX_FRAMES):
                frame = self._heartbeats.recv(_MAX_FRAME_BYTES)
                if frame.startswith(self._own_mac):
                    frames.append(frame)
        return frames

    def read_learned_macs(self) -> list[bytes]:
        """Return the MAC addresses that the bridge has just learned on local ports."""
        return [mac for mac, port in self._learned.read() if self._is_local_port(port)]

    def list_local_macs(self) -> list[bytes]:
        """Return the recently active local MAC addresses and the host's own. Raises OSError."""
        seen = fdb.list_active_entries(self._bridge.index, _IN_USE_S)
        return [self.host_mac, *(mac for mac, port in seen if self._is_local_port(port))]

    def _is_local_port(self, port: int) -> bool:
        return port not in self._indexes and port != self._tap.index

    def read_changes(self) -> Changes:
        """Return the host's link, address and route changes since the last read. Raises OSError."""
        return self._changes.read()

    def detect_failure(self, changes: Changes) -> str:
        """Return how ``changes`` broke the fast path's bridge ports, or "". Raises OSError."""
        self._has_new_ports = self._has_new_ports or changes.missed or bool(changes.devices)
        if changes.missed or self._bridge.name in changes.devices:
            self._read_own_macs()
        indexes = self._bridge.index, self._tap.index
        is_isolated = changes.missed or bool(changes.isolated)
        if is_isolated and (reason := find_blocker(*indexes)):
            return reason
        for device in (self._tap, *self._devices.values()):
            if changes.missed or device.name in changes.devices:
                current = find_link_by_index(device.index)
                # A detached and re-attached port loses its isolation, so frames could loop.
                if current is None or not (current.is_up and current.is_isolated):
                    return f"fast path device {device.name} was set down or removed from the bridge"
        may_differ = changes.missed or {self._bridge.name, self._tap.name} & changes.devices
        if may_differ and read_vlans(*indexes) != self._vlans:
            # FDB entries exist per VLAN that the port had when they were added (br_fdb_add).
            return f"the VLANs of {self._tap.name} changed: restarting the fast path"
        return ""

    def may_exceed_mtu(self, overlay_mtu: int, changes: Changes | None = None) -> bool:
        """Return True if a local port may send packets that exceed ``overlay_mtu``.

        With ``changes``, only changed devices are checked. A veth enforces its own MTU; other kinds
        of port may not. Raises OSError.
        """
        if changes is None or changes.missed:
            links = list_links()
        else:
            links = [link for name in changes.devices if (link := find_link(name)) is not None]
        return any(
            link.mtu > overlay_mtu or link.kind not in ("bridge", VETH)
            for link in links
            if link.index == self._bridge.index
            or (link.master == self._bridge.index and self._is_local_port(link.index))
        )

    def detach(self) -> None:
        """Detach the tunnel devices, and let the bridge learn on the TAP device again."""
        for index in self._indexes:
            with contextlib.suppress(OSError):
                set_link(index, master=0)
        restore_tap(self._bridge.index, self._tap.index)

    def close_sockets(self) -> None:
        self._stack.close()

    def close(self) -> None:
        self.detach()
        self.close_sockets()


def restore_tap(bridge: int, tap: int) -> None:
    """Make the TAP device an ordinary port of the bridge again."""
    with contextlib.suppress(OSError):  # The TAP device was deleted or detached.
        set_bridge_port(tap, isolated=False)
        apply_batch(fdb.build_port_flush(bridge, tap))


class Vlans(Value):
    """The raw VLAN entries of a bridge and of one of its ports."""

    is_filtering: bool
    bridge_entries: tuple[bytes, ...]
    """The VLANs of the bridge device itself, in which the host takes part."""
    port_entries: tuple[bytes, ...]

    @property
    def pvid(self) -> int:
        """The VLAN of the port's untagged frames, or 0 if the port drops them."""
        entries = map(_ENTRY.unpack, self.port_entries)
        return next((vlan for flags, vlan in entries if flags & _PVID), 0)

    @property
    def excludes_host(self) -> bool:
        """True if untagged frames that enter the port cannot reach the host itself."""
        return self.is_filtering and self.pvid not in _expand_ranges(self.bridge_entries)


def read_vlans(bridge: int, port: int) -> Vlans:
    """Read the VLAN membership of a bridge and a port, by interface index. Raises OSError."""
    entries: dict[int, tuple[bytes, ...]] = {}
    query = _LINK.pack(socket.AF_BRIDGE, 0, 0, 0, 0)
    query += pack_attr(_IFLA_EXT_MASK, pack_u32(_WITH_VLANS))
    for body in exchange(_RTM_GETLINK, Flags.DUMP, query):
        index = _LINK.unpack_from(body)[2]
        if index in (bridge, port):
            found = dict(parse_attrs(body[_LINK.size :])).get(_IFLA_AF_SPEC, b"")
            entries[index] = tuple(
                value for kind, value in parse_attrs(found) if kind == _IFLA_BRIDGE_VLAN_INFO
            )
    return Vlans(_has_vlan_filtering(bridge), entries.get(bridge, ()), entries.get(port, ()))


def _has_vlan_filtering(bridge: int) -> bool:
    [body] = exchange(_RTM_GETLINK, Flags.ACK, _LINK.pack(0, 0, bridge, 0, 0))
    info = dict(parse_attrs(dict(parse_attrs(body[_LINK.size :])).get(_IFLA_LINKINFO, b"")))
    return any(dict(parse_attrs(info.get(_IFLA_INFO_DATA, b""))).get(_IFLA_BR_VLAN_FILTERING, b""))


def copy_vlans(port: int, vlans: Vlans) -> None:
    """Give ``port`` exactly the port VLANs that ``vlans`` lists. Raises OSError."""
    if not (vlans.is_filtering or vlans.port_entries):
        return  # The kernel may not support bridge VLANs at all.
    everything = (_ENTRY.pack(_RANGE_BEGIN, _MIN_VLAN), _ENTRY.pack(_RANGE_END, _MAX_VLAN))
    for command, entries in ((_RTM_DELLINK, everything), (_RTM_SETLINK, vlans.port_entries)):
        if entries:
            attrs = b"".join(pack_attr(_IFLA_BRIDGE_VLAN_INFO, entry) for entry in entries)
            header = _LINK.pack(socket.AF_BRIDGE, 0, port, 0, 0)
            exchange(command, Flags.ACK, header + pack_attr(_IFLA_AF_SPEC | NLA_F_NESTED, attrs))


def _expand_ranges(entries: Iterable[bytes]) -> Iterator[int]:
    first = 0
    for flags, vlan in map(_ENTRY.unpack, entries):
        if flags & _RANGE_BEGIN:
            first = vlan
        else:
            yield from range(first if flags & _RANGE_END else vlan, vlan + 1)
