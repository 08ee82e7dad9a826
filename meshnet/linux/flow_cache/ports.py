"""Attaches the flow cache's programs to the bridge's ports, and finds foreign tc objects."""

from __future__ import annotations

import array
import contextlib
import errno
import fcntl
import os
import socket
import struct
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from meshnet.linux.addresses import host_addresses
from meshnet.linux.bpf.syscall import Hook, attach_program, count_programs
from meshnet.linux.bridge import is_node_device
from meshnet.linux.fastpath.oversize_filter import OVERSIZE_PRIORITY
from meshnet.linux.flow_cache.layout import Action
from meshnet.linux.links import VETH, Link
from meshnet.linux.monitor import LinkCache
from meshnet.linux.netlink import TCMSG, Flags, exchange, pack_attr, pack_str

MAX_PORTS = 256
"""Each port takes two descriptors, and prolongs the node's exit by two RCU grace periods."""
# The cache leaves a NIC that is a port of the bridge alone.
_PORT_KINDS = VETH, "tun", "vxlan", "openvswitch"
# linux/rtnetlink.h, linux/pkt_sched.h
_RTM_GETQDISC, _RTM_GETTFILTER = 38, 46
_CLSACT = 0xFFFFFFF1
_FILTER_PARENTS = {Hook.INGRESS: 0xFFFFFFF2, Hook.EGRESS: 0xFFFFFFF3}
_NO_QUEUE = pack_attr(1, pack_str("noqueue"))
# linux/sockios.h, linux/ethtool.h
_SIOCETHTOOL, _ETHTOOL_GTSO = 0x8946, 0x1E

Programs = Mapping[Hook, Sequence[int]]
"""The descriptors of the programs that a device gets, in the order of their execution."""


class Port(NamedTuple):
    """A bridge port with the cache's programs. Its entries are void once any field changes."""

    bridge: int
    mtu: int
    action: Action
    is_filtered: bool
    """True if the ingress program would bypass someone else's ingress filter."""


class Ports:
    """The devices that have the cache's programs.

    With the tunnel shortcut, these include the underlay devices, and VXLAN devices get the
    ``tunnel`` programs.
    """

    def __init__(
        self, tap: str, port: Programs, tunnel: Programs | None, underlay: Programs | None
    ) -> None:
        self.by_index: dict[int, Port] = {}
        self._tap_name, self._tap_index = tap, 0
        self._port_programs, self._tunnel_programs, self._underlay_programs = port, tunnel, underlay
        self._links = LinkCache()
        self._attachments: dict[int, list[int]] = {}
        self._qdiscs: dict[int, set[int]] = {}
        """The parents of each device's qdiscs."""

    def update(self) -> None:
        """Follow the changes of the host's devices. Raises OSError."""
        self._qdiscs = _list_qdiscs()
        links = {link.index: link for link in self._links.get()}
        named = (link for link in links.values() if link.name == self._tap_name)
        tap = links.get(self._tap_index) or next(named, None)
        members = [
            link
            for link in links.values()
            if tap and tap.master and link.master == tap.master and link.kind in _PORT_KINDS
        ]
        ports, used = {}, set[int]()
        # The host's own traffic is never cached, so it need not pay for the programs.
        if tap and any(link is not tap and not is_node_device(link) for link in members):
            self._tap_index = tap.index
            members.sort(key=lambda link: (not is_node_device(link), link.index))
            for link in members[:MAX_PORTS]:
                with _suppress_deletion():
                    ports[link.index] = self._update_port(link, tap)
            used = {*ports, *self._update_underlay(links, tap.master, ports)}
        self.by_index = ports
        for index in self._attachments.keys() - used:
            self._detach(index)

    def _update_port(self, link: Link, tap: Link) -> Port:
        programs = self._tunnel_programs if link.kind == "vxlan" and is_node_device(link) else None
        has_shortcut, programs = programs is not None, programs or self._port_programs
        shared = self._attach(link.index, programs)
        qdiscs = self._qdiscs.get(link.index, set())
        is_filtered = Hook.INGRESS in shared or bool(self._list_filters(link.index, Hook.INGRESS))
        action, mtu = Action.TRANSMIT, link.mtu
        if Hook.EGRESS not in shared and qdiscs <= {_CLSACT}:
            filters = self._list_filters(link.index, Hook.EGRESS)
            # The oversize filter matches no packet that takes the shortcut.
            if has_shortcut and filters <= {OVERSIZE_PRIORITY}:
                action, mtu = Action.ENCAPSULATE, tap.mtu
            elif link.peer_netns_id is not None and not filters and _has_tso(link):
                action = Action.TO_PEER
        return Port(link.master, mtu, action, is_filtered)

    def _update_underlay(
        self, links: Mapping[int, Link], bridge: int, ports: Mapping[int, Port]
    ) -> set[int]:
        """Attach the shortcut to the Ethernet devices with an IPv4 address, and return them."""
        used: set[int] = set()
        if self._underlay_programs is None:
            return used
        names = {each.interface for each in host_addresses() if each.address.version == 4}
        for index, link in links.items():
            is_ethernet = len(link.mac) == 6 and not link.is_loopback
            if link.name in names and is_ethernet and index != bridge and index not in ports:
                with _suppress_deletion():
                    own = len(self._underlay_programs[Hook.INGRESS]) * (index in self._attachments)
                    is_shared = count_programs(index, Hook.INGRESS) > own
                    if not (is_shared or self._list_filters(index, Hook.INGRESS)):
                        self._attach(index, self._underlay_programs)
                        used.add(index)
        return used

    def _attach(self, index: int, programs: Programs) -> set[Hook]:
        """Give a device the programs that it lacks; return the hooks that have others' too."""
        counts = {hook: count_programs(index, hook) for hook in Hook}
        # The device has replaced another with the same index, or has got another role.
        is_incomplete = any(counts[hook] < len(programs[hook]) for hook in Hook)
        if is_incomplete or index not in self._attachments:
            self._detach(index)
            links = self._attachments[index] = []
            for hook in Hook:
                links.extend(attach_program(each, index, hook) for each in programs[hook])
                counts[hook] = count_programs(index, hook)
        return {hook for hook in Hook if counts[hook] > len(programs[hook])}

    def _list_filters(self, index: int, hook: Hook) -> set[int]:
        """Return the priorities of a device's tc filters."""
        if _CLSACT not in self._qdiscs.get(index, ()):
            return set()
        query = TCMSG.pack(0, index, 0, _FILTER_PARENTS[hook], 0)
        responses = exchange(_RTM_GETTFILTER, Flags.DUMP, query)
        return {TCMSG.unpack_from(each)[4] >> 16 for each in responses}

    def _detach(self, index: int) -> None:
        for link in self._attachments.pop(index, ()):
            os.close(link)

    def close(self) -> None:
        """Detach all programs, each of which takes an RCU grace period."""
        for index in list(self._attachments):
            self._detach(index)
        self._links.close()


def _list_qdiscs() -> dict[int, set[int]]:
    parents = defaultdict(set)
    for response in exchange(_RTM_GETQDISC, Flags.DUMP, bytes(TCMSG.size)):
        _, index, _, parent, _ = TCMSG.unpack_from(response)
        if not response.startswith(_NO_QUEUE, TCMSG.size):
            parents[index].add(parent)
    return parents


def _has_tso(link: Link) -> bool:
    """Return False if a veth must segment or checksum packets, or if its peer runs XDP."""
    value = array.array("I", (_ETHTOOL_GTSO, 0))
    request = struct.pack("16sP16x", link.name.encode(), value.buffer_info()[0])
    with contextlib.suppress(OSError), socket.socket(type=socket.SOCK_DGRAM) as s:
        fcntl.ioctl(s, _SIOCETHTOOL, request)
    return bool(value[1])


@contextlib.contextmanager
def _suppress_deletion() -> Iterator[None]:
    """Ignore the error of a device that has just been deleted."""
    try:
        yield
    except OSError as error:
        if error.errno != errno.ENODEV:
            raise
