"""Invalidates the flow cache whenever any process changes an input of its decisions.

The kernel broadcasts a netlink notification after it has applied a change, and before the writer's
system call returns. Each subscriber's socket filter runs during that call (do_one_broadcast in
net/netlink/af_netlink.c), even if the subscriber is stopped or its buffer is full. The filters here
increment the cache's epoch, so no writer needs to know of the cache.
"""

from __future__ import annotations

import contextlib
import errno
import socket

from meshnet.linux.bpf.assembler import R0, Assembler, Field, MapReference
from meshnet.linux.bpf.syscall import SOCKET_FILTER, Loader
from meshnet.linux.firewall.conntrack import DELETIONS_GROUP
from meshnet.linux.flow_cache.layout import State
from meshnet.linux.netlink import NETLINK_NETFILTER, NETLINK_NO_ENOBUFS, NETLINK_ROUTE, SOL_NETLINK

# asm-generic/socket.h, linux/rtnetlink.h, linux/netfilter/nfnetlink.h, linux/xfrm.h
_SO_ATTACH_BPF = 50
_NETLINK_XFRM = 6
_LINKS, _NEIGHBOURS_AND_FDB, _TC, _IPV4_ADDRESSES = 0x1, 0x4, 0x8, 0x10
_IPV4_ROUTES_AND_RULES, _IPV6_ADDRESSES_AND_ROUTES = 0x40 | 0x80, 0x100 | 0x400
_NFTABLES = 1 << 6
_XFRM_STATES_AND_POLICIES = 0x4 | 0x8
# A filter's result is the length to keep. Any smaller one would also truncate the message for the
# host's other subscribers, which receive the same skb.
_WHOLE_MESSAGE = -1


class Invalidator:
    """The subscriptions that increment the epoch until ``loader`` exits. Raises OSError."""

    def __init__(self, loader: Loader, state: MapReference, *, includes_xfrm: bool) -> None:
        self._loader, self._state = loader, state
        routing = _NEIGHBOURS_AND_FDB | _IPV4_ROUTES_AND_RULES | _IPV6_ADDRESSES_AND_ROUTES
        self._subscribe(NETLINK_ROUTE, routing, State.EPOCH)
        self._subscribe(NETLINK_NETFILTER, _NFTABLES | DELETIONS_GROUP, State.EPOCH)
        if includes_xfrm:
            self._subscribe(_NETLINK_XFRM, _XFRM_STATES_AND_POLICIES, State.EPOCH)
        self.sockets = [
            self._subscribe(NETLINK_ROUTE, _LINKS | _IPV4_ADDRESSES, State.EPOCH, wakes=True),
            # In this order, a packet that reads the new epoch also finds the cache suspended.
            self._subscribe(NETLINK_ROUTE, _TC, State.TC_CHANGES, State.EPOCH, wakes=True),
        ]
        """These are readable when the node must examine the bridge's ports."""

    def drain(self) -> None:
        """Discard the queued notifications."""
        for each in self.sockets:
            with contextlib.suppress(BlockingIOError):
                while True:
                    each.recv(1)

    def _subscribe(
        self, protocol: int, groups: int, *counters: Field, wakes: bool = False
    ) -> socket.socket:
        program = Assembler()
        program.move(R0, self._state)
        for counter in counters:
            program.add_atomically(R0[counter], 1)
        program.exit(_WHOLE_MESSAGE if wakes else 0)
        fd = self._loader.load_program(SOCKET_FILTER, program.assemble())
        try:
            subscriber = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, protocol)
        except OSError as error:
            if error.errno == errno.EPROTONOSUPPORT:
                raise OSError(
                    error.errno, f"the kernel lacks netlink protocol {protocol}"
                ) from None
            raise
        self._loader.enter_context(subscriber)
        subscriber.setblocking(False)
        subscriber.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_BPF, fd)
        subscriber.setsockopt(SOL_NETLINK, NETLINK_NO_ENOBUFS, 1)
        subscriber.bind((0, groups))
        return subscriber
