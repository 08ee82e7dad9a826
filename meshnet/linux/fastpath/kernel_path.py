"""The fast path: the kernel forwards frames between the host's bridge and other hosts.

    container -- veth -- bridge -- [device] -- tunnels -- IPsec, if encrypted -- remote host
                            \\------ [TAP] -- node

`BridgePorts` manages the left half, a `Tunnels` driver the right half, and `Ipsec` the encryption.
"""

from __future__ import annotations

import contextlib
import errno
import math
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

from meshnet.core.fastpath.flows import FlowTable
from meshnet.core.fastpath.handover import FastPathHandover, HeldTunnel
from meshnet.core.switch.ethernet import DEFAULT_OVERLAY_MTU, MAC_BYTES
from meshnet.errors import FastPathError
from meshnet.ids import Endpoint, PeerName
from meshnet.linux import kernel
from meshnet.linux.fastpath.bridge_ports import BridgePorts, find_blocker, restore_tap
from meshnet.linux.fastpath.fwmark import TunnelMarker, needs_mark, remove_mark_rules
from meshnet.linux.fastpath.ingress_filter import IngressFilter
from meshnet.linux.fastpath.ipsec import Ipsec
from meshnet.linux.fastpath.leak_filter import LeakFilter
from meshnet.linux.fastpath.oversize_filter import add_oversize_filter, remove_oversize_filter
from meshnet.linux.fastpath.tunnels import FlowChange, Tunnels, select_device
from meshnet.linux.fastpath.vxlan import require_one_source
from meshnet.linux.firewall.nftables import NotificationSocket
from meshnet.linux.links import Link, Traffic, find_link, find_link_by_index, read_traffic
from meshnet.linux.privileges import explain_denial
from meshnet.ports import Flow, FlowDiff


class Inheritance(NamedTuple):
    """A predecessor's kernel state, and a function that removes it or raises OSError."""

    handover: FastPathHandover
    remove: Callable[[], object]


class KernelPath:
    """The in-kernel fast path, which picks the first working tunnel driver on every (re)start."""

    def __init__(
        self,
        *tunnels: Tunnels,
        bridge: str,
        tap: str,
        peer: PeerName,
        overlay_mtu: int = DEFAULT_OVERLAY_MTU,
        inherited: Inheritance | None = None,
    ) -> None:
        """Set up the fast path on ``bridge``. Raises FastPathError if no driver works.

        The ``inherited`` state keeps forwarding if it can be adopted, and is removed otherwise.
        """
        self.held: Sequence[HeldTunnel] = ()
        """The tunnels that were adopted from a predecessor."""
        self.allows_esp = True
        """False keeps encrypted frames in user space. Set it before the mesh uses the path."""
        self.lost = ""
        self.deleted = ""
        """The device that another process last deleted, if the same driver recreated it."""
        self.deleted_at = -math.inf
        self.driver_errors: dict[str, str] = {}
        """The error of each preferred driver that failed."""
        self.oversize_error = ""
        """Why oversized packets are lost; empty if they are handled."""
        self.fwmark_error = ""
        """Why tunnel packets cannot use the underlay bypass; empty if they can."""
        self._candidates = tunnels
        self._tunnels = tunnels[0]
        self._devices: Mapping[bool, Link] = {}
        self._names = bridge, tap
        self._indexes = 0, 0
        """The interface indexes of the bridge and the TAP device, which survive renames."""
        self._peer = peer
        self._overlay_mtu = overlay_mtu
        self._flows: dict[bytes, Flow] = {}
        self._marker: TunnelMarker | None = None
        self._leak_filter: LeakFilter | None = None
        self._rule_changes: NotificationSocket | None = None
        self._redirects_oversized = True
        self._stack = contextlib.ExitStack()
        adopted = self._adopt(inherited) if inherited is not None else None
        self._ipsec, self._ports = adopted or self._open_first()
        if reason := find_blocker(*self._indexes):
            self._fail(reason)  # The blocker may be removed later.

    def _adopt(self, inherited: Inheritance) -> tuple[Ipsec | None, BridgePorts] | None:
        """Take control of a predecessor's kernel state, or else remove it and return None."""
        drivers = {each.driver: each for each in self._candidates}
        if (previous := drivers.get(inherited.handover.driver)) is not None:
            installed = FlowTable().adopt(inherited.handover.tunnels)
            with contextlib.suppress(FastPathError, OSError):
                self._tunnels = self._choose_successor(previous, installed)
                opened = self._open(installed, has_devices=self._tunnels is previous)
                self.held = inherited.handover.tunnels
                return opened
        # Before `close`, which would remove the IPsec policies from under a tunnel that is in use.
        with contextlib.suppress(OSError):
            inherited.remove()
        restore_tap(*self._indexes)
        self.close()
        return None

    def _choose_successor(self, previous: Tunnels, installed: FlowDiff) -> Tunnels:
        """Return the driver for the ``installed`` tunnels, and delete any other driver's devices.

        Only a preferred vxlan replaces odp. Both use the same IPsec state, so the peers can keep
        their keys. They cannot share the UDP port, so frames are lost until the new devices
        forward. Raises OSError or FastPathError.
        """
        preferred = self._candidates[: self._candidates.index(previous)]
        successor = next((each for each in preferred if each.driver == "vxlan"), None)
        if successor is None or previous.driver != "odp":
            return previous
        try:
            require_one_source(installed)
            # The filter proves that nftables works. It also keeps decrypted packets from the closed
            # port, where ICMP errors would quote them.
            ingress_filter = IngressFilter(self._peer, vni=successor.vni, port=successor.port)
        except (FastPathError, OSError) as error:
            self.driver_errors[successor.driver] = str(error)
            return previous
        self._stack.callback(ingress_filter.close)
        with contextlib.closing(previous):
            previous.adopt(installed, ())
        return successor

    def _open_first(self) -> tuple[Ipsec | None, BridgePorts]:
        """Open the first tunnel driver that works. Raises FastPathError if none does."""
        self.driver_errors = {}
        for tunnels in self._candidates:
            self._tunnels = tunnels
            try:
                return self._open()
            except FastPathError as error:
                self.close()
                self.driver_errors[tunnels.driver] = str(error)
        raise FastPathError("; ".join(self.driver_errors.values()))

    def _open(
        self, installed: FlowDiff | None = None, *, has_devices: bool = False
    ) -> tuple[Ipsec | None, BridgePorts]:
        """Set up IPsec, the tunnels and the bridge ports, in an order that never leaks plaintext.

        Teardown runs in reverse. SAs are deleted and decrypted packets drained before the tunnel
        port closes, or ICMP errors for late packets would quote the plaintext.

        ``installed`` describes a predecessor's tunnels. The kernel has their IPsec state, and with
        ``has_devices`` also their devices and flows. Raises FastPathError, after which the caller
        must call `close`.
        """
        try:
            bridge, tap = self._find_bridge_and_tap()
            self._watch_rules()
            seals = installed.seals if installed is not None else {}
            encrypted = (Endpoint(host, seal.port) for host, seal in seals.items() if seal)
            self._leak_filter = LeakFilter(
                self._peer, vni=self._tunnels.vni, port=self.port, encrypted=encrypted
            )
            self._stack.callback(self._leak_filter.close)
            ipsec = Ipsec.open(self._peer, self.port, any_source=self._tunnels.any_source)
            if ipsec is not None:
                self._stack.callback(ipsec.close)
            self._stack.callback(self._tunnels.close)
            changes = self._adopt_keys_and_flows(installed, ipsec) if installed is not None else []
            if installed is not None and has_devices:
                self._devices = self._tunnels.adopt(installed, changes)
            else:
                self._devices = self._tunnels.open()
                self._add_oversize_filter()
            if ipsec is not None:
                self._stack.callback(ipsec.flush_keys)
            self._set_up_marking(installed.opened if installed is not None else ())
            ports = BridgePorts(bridge, tap, self._peer, self._devices)
            self._stack.callback(ports.close)
            needs_filter = not self.in_kernel or ports.may_exceed_mtu(self._overlay_mtu)
            if has_devices:
                self._adopt_oversize_filter(is_needed=needs_filter)
            elif not needs_filter:
                self._remove_oversize_filter()
            if installed is not None and not has_devices:
                self._tunnels.prepare(installed, changes)
                ports.update_fdb(changes)
            upcall_fd = self._tunnels.fileno()
            if upcall_fd is not None:
                ports.watch(upcall_fd)
            if self._rule_changes is not None:
                ports.watch(self._rule_changes.fileno())
        except OSError as error:
            is_denied = error.errno == errno.EPERM
            detail = explain_denial("NET_ADMIN", "NET_RAW") if is_denied else error.strerror
            raise FastPathError(f"no fast path on {self._names[0]}: {detail}") from error
        return ipsec, ports

    def _adopt_keys_and_flows(self, installed: FlowDiff, ipsec: Ipsec | None) -> list[FlowChange]:
        """Record a predecessor's SAs and flows, and return the changes that create those flows."""
        if seals := {host: seal for host, seal in installed.seals.items() if seal is not None}:
            if ipsec is None:
                raise FastPathError("ESP is not available")
            ipsec.adopt(seals)
        self._flows = {mac: flow for mac, flow in installed.flows.items() if flow is not None}
        return [FlowChange(mac, None, flow) for mac, flow in self._flows.items()]

    def _watch_rules(self) -> None:
        self._rule_changes = None
        with contextlib.suppress(OSError):  # A kernel without nftables has no rules to lose.
            changes = NotificationSocket(self._tunnels.ignore_generation)
            self._rule_changes = self._stack.enter_context(contextlib.closing(changes))

    def _check_rules(self) -> None:
        """Restore the fast path's missing nftables rules. Raises OSError or FastPathError."""
        if self._rule_changes is None:
            return
        has_changed = self._rule_changes.drain()
        if self._leak_filter is not None:
            self._leak_filter.maintain(has_ruleset_changed=has_changed)
        if has_changed:
            if self._marker is not None:
                self._marker.restore()
            self._tunnels.check()

    def _find_bridge_and_tap(self) -> tuple[Link, Link]:
        """Look up the current state of the bridge and the TAP device. Raises OSError."""
        if any(self._indexes):
            bridge, tap = map(find_link_by_index, self._indexes)
        else:
            bridge, tap = map(find_link, self._names)
        if bridge is None or tap is None or tap.master != bridge.index:
            raise OSError(errno.ENODEV, "the TAP is not on the bridge")
        self._names, self._indexes = (bridge.name, tap.name), (bridge.index, tap.index)
        return bridge, tap

    def _add_oversize_filter(self) -> None:
        """Install the tc filter that redirects oversized packets to the TAP. Raises OSError."""
        self.oversize_error = ""
        self._redirects_oversized = True
        # A user-space switch sends no ICMP errors for oversized packets. It also receives GSO
        # super-frames segment by segment, and is slower than the node (75 versus 240 Mbit/s), so
        # redirect all of them to the node.
        ignore_df = not self.in_kernel
        for index in {device.index for device in self._devices.values()}:
            try:
                add_oversize_filter(index, self._indexes[1], self._overlay_mtu, ignore_df=ignore_df)
            except OSError as error:
                if error.errno in (errno.EPERM, errno.ENODEV):
                    raise
                is_missing = error.errno in (errno.ENOENT, errno.EOPNOTSUPP)
                cause = kernel.TC.absence if is_missing else error.strerror
                self.oversize_error = f"no tc filter: {cause}"

    def _adopt_oversize_filter(self, *, is_needed: bool) -> None:
        """Update the tc filter for oversized packets, but never remove it. Raises OSError.

        A device drops frames while it gains or loses a qdisc (qdisc_graft in net/sched/sch_api.c).
        """
        self._redirects_oversized = False
        if is_needed:
            self._add_oversize_filter()

    def _remove_oversize_filter(self) -> None:
        """Remove the tc filter for oversized packets if no port exceeds the MTU. Raises OSError."""
        if not self.oversize_error:
            self._redirects_oversized = False
            for index in {device.index for device in self._devices.values()}:
                remove_oversize_filter(index)

    def _set_up_marking(self, hosts: Iterable[str]) -> None:
        self._marker = None
        try:
            names = sorted({device.name for device in self._devices.values()})
            self._marker = TunnelMarker(self._peer, names, hosts)
        except FastPathError as error:
            self.fwmark_error = str(error)
        else:
            self.fwmark_error = ""
            self._stack.callback(remove_mark_rules, self._peer)

    def renew(self) -> None:
        """Tear down the fast path and set it up again. Raises FastPathError."""
        driver, deleted = self.driver, self._find_deleted_device()
        self.close()
        if reason := find_blocker(*self._indexes):
            raise FastPathError(reason)
        self._ipsec, self._ports = self._open_first()
        self.lost = ""
        if self.driver != driver:
            self.deleted = ""
        elif deleted:
            self.deleted, self.deleted_at = deleted, time.monotonic()

    def _find_deleted_device(self) -> str:
        """Return the name of a tunnel device that another process deleted, or ""."""
        with contextlib.suppress(OSError):
            for device in self._devices.values():
                if find_link_by_index(device.index) is None:
                    return device.name
        return ""

    @property
    def driver(self) -> str:
        return self._tunnels.driver

    @property
    def skipped(self) -> str:
        """Why odp stands in for vxlan, and why encrypted tunnels over IPv6 send nothing.

        The driver ovs is omitted, because a host rarely runs its switch.
        """
        reasons = {
            "vxlan": self.driver_errors.get("vxlan"),
            "ESP over IPv6": self._ipsec and self._ipsec.ipv6_risk,
        }
        return "; ".join(f"{name}: {reason}" for name, reason in reasons.items() if reason)

    @property
    def port(self) -> int:
        return self._tunnels.port

    @property
    def any_port(self) -> bool:
        return self._tunnels.any_port

    @property
    def in_kernel(self) -> bool:
        return self._tunnels.in_kernel

    @property
    def can_seal(self) -> bool:
        return self._ipsec is not None and self.in_kernel and self.allows_esp

    @property
    def leak_filter_error(self) -> str:
        """Why no rule keeps encrypted tunnels from leaking plaintext; empty if one does."""
        return self._leak_filter.error if self._leak_filter is not None and self.can_seal else ""

    @property
    def host_mac(self) -> bytes:
        return self._ports.host_mac

    @property
    def refused(self) -> str:
        return self._tunnels.refused

    def fileno(self) -> int:
        return self._ports.fileno()

    def news_fileno(self) -> int:
        return self._ports.events_fileno()

    def apply(self, diff: FlowDiff) -> None:
        """Program tunnel, key and flow changes into the kernel. Raises FastPathError."""
        changes = [FlowChange(mac, self._flows.get(mac), new) for mac, new in diff.flows.items()]
        try:
            if self._marker is not None:
                self._marker.update_hosts(diff.opened, diff.closed)
            elif any(map(needs_mark, diff.opened)):
                kernel.worked_around.update(kernel.find_named(self.fwmark_error))
            self._install_keys(diff)
            self._tunnels.prepare(diff, changes)
            self._ports.update_fdb(changes)
            self._tunnels.finish(changes)
            self._remove_keys(diff)
        except (OSError, FastPathError) as error:
            detail = error.strerror if isinstance(error, OSError) else error
            self._fail(f"the kernel rejected a flow update: {detail}")
            raise FastPathError(self.lost) from error
        for mac, _, flow in changes:
            if flow is not None:
                self._flows[mac] = flow
            else:
                self._flows.pop(mac, None)

    def _install_keys(self, diff: FlowDiff) -> None:
        for host, seal in diff.seals.items():
            if seal is not None:
                if self._ipsec is None or not self.can_seal:
                    raise FastPathError("ESP is not available")
                self._ipsec.seal(host, seal, diff.sources.get(host, ""))
        if diff.seals:
            self._update_leak_filter()

    def _remove_keys(self, diff: FlowDiff) -> None:
        if self._ipsec is not None:
            for host, seal in diff.seals.items():
                if seal is None:
                    self._ipsec.remove_host(host)
            if diff.is_last:
                self._ipsec.remove_stale_policies()
                self._update_leak_filter()

    def _update_leak_filter(self) -> None:
        if self._ipsec is not None and self._leak_filter is not None:
            self._leak_filter.require_esp(self._ipsec.list_tunnels())

    def inject(self, frame: bytes) -> None:
        flow = self._flows.get(frame[:MAC_BYTES])
        if flow is not None and flow.goes_by is not None:
            self._ports.send(frame, select_device(self._devices, flow.goes_by))

    def misses(self) -> list[bytes]:
        return self._ports.frames()

    def arrivals(self) -> list[bytes]:
        try:
            self._check_rules()
            self._tunnels.handle_upcalls()
            changes = self._ports.read_changes()
            if not self._redirects_oversized and self._ports.may_exceed_mtu(
                self._overlay_mtu, changes
            ):
                self._add_oversize_filter()
            if reason := self._ports.detect_failure(changes):
                self._fail(reason)
            elif self._marker is not None and self._marker.needs_activation(changes):
                self._fail("an overlay route now covers a peer's address: restarting the fast path")
            return self._ports.read_learned_macs()
        except OSError as error:
            self._fail(f"cannot read kernel notifications: {error.strerror}")
        except FastPathError as error:
            self._fail(str(error))
        return []

    def present(self) -> list[bytes]:
        with contextlib.suppress(OSError):  # The failure is reported through `lost`.
            return self._ports.list_local_macs()
        return []

    def frames_sent(self) -> int:
        try:
            self._check_rules()
            self._tunnels.check()
            if self._ipsec is not None:
                self._ipsec.check()
            return sum(traffic.packets_sent for traffic in self._read_traffic())
        except (OSError, FastPathError) as error:
            self._fail(str(error.strerror) if isinstance(error, OSError) else str(error))
            return 0

    def stats(self) -> Mapping[str, int]:
        try:
            dropped, traffic = self._tunnels.read_drop_counts(), self._read_traffic()
        except OSError, FastPathError:
            return {}  # The failure is reported through `lost`.
        return {
            "frames_sent": sum(each.packets_sent for each in traffic),
            "frames_received": sum(each.packets_received for each in traffic),
            "bytes_sent": sum(each.bytes_sent for each in traffic),
            "bytes_received": sum(each.bytes_received for each in traffic),
            **dropped,
        }

    def _read_traffic(self) -> list[Traffic]:
        return read_traffic({device.name for device in self._devices.values()})

    def _fail(self, reason: str) -> None:
        """Record a fast path failure and immediately fall back to the TAP device."""
        self.lost = reason
        self._ports.detach()

    def abandon(self) -> None:
        self._stack.pop_all()
        self._stack.callback(self._ports.close_sockets)
        if self._leak_filter is not None:
            self._stack.callback(self._leak_filter.wait_for_retry)
        if self._rule_changes is not None:
            self._stack.callback(self._rule_changes.close)
        with contextlib.suppress(OSError):  # The successor's own check detects the remains.
            self._tunnels.abandon()
        self.close()

    def close(self) -> None:
        with contextlib.suppress(OSError, FastPathError):  # The next start removes any remains.
            self._stack.close()
        self._devices = {}
        self._rule_changes = None
        self._flows.clear()
