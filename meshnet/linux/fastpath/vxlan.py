"""The kernel VXLAN driver: one device each for IPv4 and IPv6, with an FDB that the node manages.

`IngressFilter` checks the senders, but `nft flush ruleset` deletes it. While no tunnel is
unencrypted, an XFRM policy therefore also drops all plaintext for the UDP port.
"""

from __future__ import annotations

import contextlib
import errno
from collections.abc import Iterable, Mapping, Sequence

from meshnet.errors import FastPathError
from meshnet.ids import Endpoint, PeerName
from meshnet.linux import kernel
from meshnet.linux.bridge import build_alias
from meshnet.linux.fastpath import fdb, ipsec
from meshnet.linux.fastpath.ingress_filter import IngressFilter, remove_rules
from meshnet.linux.fastpath.tunnels import (
    FlowChange,
    bring_up,
    find_stale_device,
    require_link,
    select_device,
)
from meshnet.linux.links import (
    Link,
    build_aux_name,
    create_vxlan,
    delete_link,
    find_link,
    list_links,
    set_vxlan_source,
)
from meshnet.linux.netlink import apply_batch
from meshnet.linux.privileges import explain_denial
from meshnet.ports import FlowDiff

# The first means that the kernel was built without IPv6 (vxlan_config_validate in Linux's
# drivers/net/vxlan/vxlan_core.c); the others mean that IPv6 is disabled.
_NO_IPV6 = (errno.EPFNOSUPPORT, errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL, errno.EPROTONOSUPPORT)
_ANY_SOURCE = {False: "0.0.0.0", True: "::"}
# Other programs' VXLAN devices may share IANA's port and Linux's default port. An XFRM policy would
# cut them off, because it cannot match the VNI.
_SHARED_PORTS = (4789, 8472)


class VxlanTunnels:
    """A `Tunnels` driver that uses kernel VXLAN devices named after ``tap``."""

    driver = "vxlan"
    any_port = True
    any_source = False
    in_kernel = True
    refused = ""

    def __init__(self, tap: str, peer: PeerName, *, vni: int, port: int) -> None:
        self.port = port
        self._tap = tap
        self._peer = peer
        self.vni = vni
        self._stack = contextlib.ExitStack()
        self._devices: dict[bool, Link] = {}
        self._entries: dict[bytes, Endpoint] = {}
        self._hosts: set[str] = set()
        self._encrypted_hosts: set[str] = set()
        self._requires_esp = False
        self._sources = dict(_ANY_SOURCE)

    def open(self) -> Mapping[bool, Link]:
        self._filter = IngressFilter(self._peer, vni=self.vni, port=self.port)
        self._stack.callback(self._filter.close)
        for ipv6 in (False, True):
            try:
                self._devices[ipv6] = self._create_device(ipv6=ipv6)
            except OSError as error:
                if not ipv6 or error.errno not in _NO_IPV6:
                    raise FastPathError(self._describe_error(error)) from error
        self._require_esp(True)
        return self._devices

    def adopt(self, diff: FlowDiff, changes: Sequence[FlowChange]) -> Mapping[bool, Link]:
        self._record_tunnels(diff, changes)
        self._filter = IngressFilter(self._peer, vni=self.vni, port=self.port, is_adopted=True)
        self._stack.callback(self._filter.close)
        self._devices[False] = require_link(self._build_name(ipv6=False))
        if (device := find_link(self._build_name(ipv6=True))) is not None:
            self._devices[True] = device
        for device in self._devices.values():
            self._stack.callback(delete_link, device.index)
        self._require_esp(self._hosts <= self._encrypted_hosts)
        return self._devices

    def abandon(self) -> None:
        self._stack.pop_all()
        self._require_esp(False)  # A successor of release 0.5 would never lift the requirement.

    def _require_esp(self, is_required: bool) -> None:
        """Add or remove the XFRM policies that drop plaintext from every sender."""
        if is_required == self._requires_esp or self.port in _SHARED_PORTS:
            return
        self._requires_esp = is_required
        for ipv6 in self._devices:
            with contextlib.suppress(OSError):  # Unencrypted tunnels work without XFRM.
                ipsec.set_default_policy(self._peer, self.port, ipv6=ipv6, requires_esp=is_required)

    def _build_name(self, *, ipv6: bool) -> str:
        return build_aux_name(self._tap, "vx6" if ipv6 else "vx4")

    def _create_device(self, *, ipv6: bool) -> Link:
        name = self._build_name(ipv6=ipv6)
        if stale := find_stale_device(name, "vxlan"):
            delete_link(stale.index)
        create_vxlan(name, vni=self.vni, port=self.port, ipv6=ipv6)
        device = require_link(name)
        self._stack.callback(delete_link, device.index)
        bring_up(device, self._peer)  # The kernel binds the UDP port only now.
        return device

    def prepare(self, diff: FlowDiff, changes: Sequence[FlowChange]) -> None:
        self._filter.update(diff, changes)
        requests = [
            fdb.build_tunnel_entry(change.mac, self._get_device_index(tunnel), tunnel)
            for change in changes
            if (tunnel := change.new_tunnel) is not None and tunnel != change.old_tunnel
        ]
        previous = self._sources.copy()
        self._record_tunnels(diff, changes)
        self._require_esp(self._hosts <= self._encrypted_hosts)
        for ipv6, device in self._devices.items():
            if self._sources[ipv6] != previous[ipv6]:
                set_vxlan_source(device.index, self._sources[ipv6])
                # An FDB entry caches its source address, and vxlan_changelink keeps that cache.
                for mac, to in self._entries.items():
                    if to.is_ipv6 == ipv6:
                        requests.append(fdb.build_tunnel_delete(mac, device.index))
                        requests.append(fdb.build_tunnel_entry(mac, device.index, to))
        apply_batch(requests)

    def _record_tunnels(self, diff: FlowDiff, changes: Sequence[FlowChange]) -> None:
        """Track the FDB, and select each device's source address, if all its tunnels share one."""
        for change in changes:
            self._entries.pop(change.mac, None)
            if change.new_tunnel is not None:
                self._entries[change.mac] = change.new_tunnel
        self._hosts = self._hosts.union(diff.opened).difference(diff.closed)
        self._encrypted_hosts.difference_update(diff.seals)
        self._encrypted_hosts.update(host for host, seal in diff.seals.items() if seal)
        for ipv6, default in _ANY_SOURCE.items():
            wanted = _list_sources(self._hosts, diff, ipv6=ipv6)
            self._sources[ipv6] = wanted.pop() if len(wanted) == 1 else default

    def finish(self, changes: Sequence[FlowChange]) -> None:
        requests = [
            fdb.build_tunnel_delete(change.mac, self._get_device_index(tunnel))
            for change in changes
            if (tunnel := change.old_tunnel) is not None
            and (change.new_tunnel is None or change.new_tunnel.is_ipv6 != tunnel.is_ipv6)
        ]
        apply_batch(requests)

    def _get_device_index(self, tunnel: Endpoint) -> int:
        return select_device(self._devices, tunnel).index

    def fileno(self) -> None:
        """Return None, because kernel VXLAN makes no upcalls."""

    def handle_upcalls(self) -> None:
        """Do nothing, because kernel VXLAN makes no upcalls."""

    def check(self) -> None:
        self._filter.check()

    def ignore_generation(self, generation: int) -> None:
        self._filter.ignore_generation(generation)

    def read_drop_counts(self) -> Mapping[str, int]:
        return self._filter.read_drop_counts()

    def close(self) -> None:
        """Delete the VXLAN devices, then their ingress filter."""
        self._require_esp(False)
        self._stack.close()
        self._devices.clear()
        self._encrypted_hosts.clear()
        self._entries, self._hosts, self._sources = {}, set(), dict(_ANY_SOURCE)

    def _describe_error(self, error: OSError) -> str:
        reason = {
            errno.EPERM: explain_denial("NET_ADMIN"),
            errno.EOPNOTSUPP: kernel.VXLAN.absence,
            errno.EEXIST: f"another device, perhaps of another network, uses VNI {self.vni} on "
            f"UDP port {self.port}: choose another --fastpath-port",
            errno.EADDRINUSE: f"UDP port {self.port} is in use: choose another --fastpath-port",
        }.get(error.errno or 0, str(error.strerror))
        return f"no VXLAN: {reason}"


def require_one_source(diff: FlowDiff) -> None:
    """Raise FastPathError if the tunnels that ``diff`` opens cannot share the VXLAN devices."""
    for ipv6 in _ANY_SOURCE:
        if len(_list_sources(diff.opened, diff, ipv6=ipv6)) > 1:
            raise FastPathError("the peers use different addresses of this host")


def _list_sources(hosts: Iterable[str], diff: FlowDiff, *, ipv6: bool) -> set[str]:
    """Return the source addresses of the tunnels to those ``hosts`` that have one IP version."""
    return {diff.sources.get(host, _ANY_SOURCE[ipv6]) for host in hosts if (":" in host) == ipv6}


def remove_stale_devices(peer: PeerName) -> list[str]:
    """Delete the VXLAN devices that a killed node of ``peer`` left, and return their names.

    They would otherwise keep forwarding frames with a stale FDB. Raises OSError.
    """
    alias = build_alias(peer)
    stale = [link for link in list_links() if link.kind == "vxlan" and link.alias == alias]
    for link in stale:
        delete_link(link.index)
    if stale:
        remove_rules(peer)
    return [link.name for link in stale]
