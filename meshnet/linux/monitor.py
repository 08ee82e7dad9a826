"""Receives rtnetlink(7) notifications about the host's addresses, routes and devices."""

from __future__ import annotations

import errno
import ipaddress
import select
import socket
import struct
from collections.abc import Iterator
from functools import lru_cache
from typing import NamedTuple

from meshnet._util.socket_buffers import set_buffer_size
from meshnet.ids import Network
from meshnet.linux.device_stack import may_change_stacking
from meshnet.linux.links import (
    Link,
    find_link_by_index,
    is_bridge_feature_change,
    is_isolated_port_message,
    list_links,
    parse_link_index,
    parse_link_name,
)
from meshnet.linux.netlink import NETLINK_ROUTE, parse_attrs, parse_messages
from meshnet.linux.routing.routes import RTA_DST, RTN_UNICAST, parse_route_devices
from meshnet.values import Value

# linux/rtnetlink.h
_RTM_NEWLINK = 16
_RTM_DELLINK = 17
_RTM_NEWADDR = 20
_RTM_DELADDR = 21
_RTM_NEWROUTE = 24
_RTM_DELROUTE = 25
_RTM_NEWRULE = 32
_RTM_DELRULE = 33
_RTMGRP_LINK = 0x1
_RTMGRP_IPV4_IFADDR = 0x10
_RTMGRP_IPV4_ROUTE = 0x40
_RTMGRP_IPV6_IFADDR = 0x100
_RTMGRP_IPV6_ROUTE = 0x400
_RTMGRP_IPV4_RULE = 0x80
_RTMGRP_IPV6_RULE = 0x40000
_ADDRESSES = _RTMGRP_IPV4_IFADDR | _RTMGRP_IPV6_IFADDR
_ROUTES = _RTMGRP_IPV4_ROUTE | _RTMGRP_IPV6_ROUTE
_RULES = _RTMGRP_IPV4_RULE | _RTMGRP_IPV6_RULE
_GROUPS = _RTMGRP_LINK | _ADDRESSES | _ROUTES | _RULES

# family, destination prefix length, source prefix length, TOS, table, protocol, scope, type, flags
_ROUTE = struct.Struct("=BBBBBBBBI")
_RECEIVE_BYTES = 65536
# Limit per event-loop iteration; any remaining data keeps the socket readable.
_MAX_READS = 16
_LINK_INDEX = struct.Struct("=4xi")
# The notifications about some fifty containers. The kernel allocates only what is queued.
_LINK_BACKLOG_BYTES = 1024 * 1024


class Changes(Value):
    """A summary of the host's network changes since the last read.

    ``missed`` means that the socket buffer overflowed. ``devices`` names the devices that were
    added, changed or removed, and ``isolated`` the isolated bridge ports among them. ``may_stack``
    means that device stacking may have changed, and ``rules`` that policy rules did.
    ``route_devices`` holds the interface indexes that ``routes`` use.
    """

    addresses: bool
    routes: tuple[Network, ...]
    missed: bool
    devices: frozenset[str] = frozenset()
    isolated: frozenset[str] = frozenset()
    may_stack: bool = False
    rules: bool = False
    route_devices: frozenset[int] = frozenset()
    indexes: frozenset[int] = frozenset()
    """The indexes of ``devices``, which identify a renamed one."""

    def __bool__(self) -> bool:
        return self.addresses or self.missed or self.rules or bool(self.routes or self.devices)


class ChangeSocket:
    """A netlink subscription to link, address, route and rule changes. Raises OSError."""

    _is_congested = False

    def __init__(self) -> None:
        # After an overflow the socket is in an error state until read, and libuv (so uvloop) stops
        # watching such a descriptor. An epoll descriptor around it merely becomes readable.
        self._poll = select.epoll()
        kind = socket.SOCK_RAW | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK
        self._socket = socket.socket(socket.AF_NETLINK, kind, NETLINK_ROUTE)
        try:
            self._socket.bind((0, _GROUPS))
            self._poll.register(self._socket, select.EPOLLIN)
        except OSError:
            self.close()
            raise

    def fileno(self) -> int:
        return self._poll.fileno()

    def close(self) -> None:
        self._poll.close()
        self._socket.close()

    def read(self) -> Changes:
        """Read and summarise a bounded batch of rtnetlink notifications. Raises OSError."""
        # After one ENOBUFS, the kernel silently drops notifications until the queue is empty
        # (NETLINK_S_CONGESTED in net/netlink/af_netlink.c).
        missed = self._is_congested
        addresses = may_stack = rules = False
        routes: dict[Network, None] = {}
        devices: set[str] = set()
        isolated: set[str] = set()
        route_devices: set[int] = set()
        indexes: set[int] = set()
        for _ in range(_MAX_READS):
            try:
                data = self._socket.recv(_RECEIVE_BYTES)
            except BlockingIOError:
                self._is_congested = False
                break
            except OSError as error:
                if error.errno != errno.ENOBUFS:
                    raise
                missed = self._is_congested = True
                continue
            for kind, body in parse_messages(data):
                addresses = addresses or kind in (_RTM_NEWADDR, _RTM_DELADDR)
                rules = rules or kind in (_RTM_NEWRULE, _RTM_DELRULE)
                if kind in (_RTM_NEWROUTE, _RTM_DELROUTE):
                    for network, output_devices in parse_route_change(body):
                        routes[network] = None
                        route_devices.update(output_devices)
                if kind in (_RTM_NEWLINK, _RTM_DELLINK) and (link := _parse_link_change(body)):
                    devices.add(link.name)
                    indexes.add(parse_link_index(body))
                    may_stack = may_stack or link.may_stack
                    if link.is_isolated:
                        isolated.add(link.name)
        return Changes(
            *(addresses, tuple(routes), missed, frozenset(devices), frozenset(isolated)),
            may_stack=may_stack,
            rules=rules,
            route_devices=frozenset(route_devices),
            indexes=frozenset(indexes),
        )


class _LinkChange(NamedTuple):
    name: str
    may_stack: bool
    is_isolated: bool


# Each of a node's subscribers receives the same notifications, about a dozen for one container.
@lru_cache(maxsize=_MAX_READS)
def _parse_link_change(body: bytes) -> _LinkChange | None:
    """Summarise a link notification, or return None if no subscriber needs it.

    A bridge reports a feature change whenever it gains or loses a port. Subscribers would respond
    with dumps of all devices and addresses, whose cost grows with the number of containers.
    """
    if not (name := parse_link_name(body)) or is_bridge_feature_change(body):
        return None
    return _LinkChange(name, may_change_stacking(body), is_isolated_port_message(body))


def parse_route_change(body: bytes) -> Iterator[tuple[Network, tuple[int, ...]]]:
    """Yield the destination and output devices of a route message, if it is a unicast route."""
    if len(body) < _ROUTE.size:
        return
    family, prefix, _, _, _, _, _, kind, _ = _ROUTE.unpack_from(body)
    if kind != RTN_UNICAST or family not in (socket.AF_INET, socket.AF_INET6):
        return
    values = dict(parse_attrs(body[_ROUTE.size :]))
    unspecified = bytes(4 if family == socket.AF_INET else 16)
    packed = values.get(RTA_DST, unspecified)
    if len(packed) == len(unspecified) and prefix <= 8 * len(packed):
        yield ipaddress.ip_network((packed, prefix), strict=False), parse_route_devices(values)


class LinkCache:
    """A cache of network devices that rereads only changed ones: dumping hundreds takes 30 ms."""

    def __init__(self) -> None:
        self._socket: socket.socket | None = None
        self._links: dict[int, Link] = {}

    def get(self) -> list[Link]:
        """Return the current list of network devices. Raises OSError."""
        try:
            changed = self._read_changed_indexes()
            if changed is None:
                self._subscribe()
                self._links = {link.index: link for link in list_links()}
            for index in changed or ():
                if (link := find_link_by_index(index)) is not None:
                    self._links[index] = link
                else:
                    self._links.pop(index, None)
        except OSError:
            self.close()  # The next call starts with a dump.
            raise
        return list(self._links.values())

    def close(self) -> None:
        if self._socket is not None:
            self._socket.close()
            self._socket = None

    def _subscribe(self) -> None:
        self.close()
        self._socket = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_ROUTE)
        set_buffer_size(self._socket, socket.SO_RCVBUF, _LINK_BACKLOG_BYTES)
        self._socket.bind((0, _RTMGRP_LINK))

    def _read_changed_indexes(self) -> set[int] | None:
        """Return the interface indexes in the pending notifications, or None if any were lost."""
        indexes: set[int] = set()
        while self._socket is not None:
            try:
                data = self._socket.recv(_RECEIVE_BYTES, socket.MSG_DONTWAIT)
            except BlockingIOError:
                return indexes
            except OSError:
                break  # The socket buffer overflowed.
            indexes.update(_LINK_INDEX.unpack_from(body)[0] for _, body in parse_messages(data))
        return None
