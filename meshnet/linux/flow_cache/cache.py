"""Loads the flow cache, and admits and removes its entries in a thread of its own."""

from __future__ import annotations

import contextlib
import errno
import math
import os
import select
import socket
import time
from collections.abc import Iterable, Iterator
from pathlib import Path

from meshnet.linux.bpf import syscall
from meshnet.linux.bpf.assembler import R0, Assembler, Field, MapReference
from meshnet.linux.bpf.syscall import SOCKET_FILTER, Hook, Loader, SharedArray
from meshnet.linux.containers.interfaces import find_port_index
from meshnet.linux.firewall import conntrack
from meshnet.linux.firewall.conntrack import DELETIONS_GROUP
from meshnet.linux.firewall.inspection import is_bridge_filtered
from meshnet.linux.firewall.nftables import NO_SUBSYSTEM
from meshnet.linux.flow_cache import layout
from meshnet.linux.flow_cache.layout import MAX_ENTRIES, Candidate, Maps, Pending, Slot, State
from meshnet.linux.flow_cache.ports import Ports, Programs
from meshnet.linux.flow_cache.programs import IngressProgram, Learner, Program
from meshnet.linux.flow_cache.table import Entry, Request, Table
from meshnet.linux.links import find_link_by_index
from meshnet.linux.netlink import NETLINK_NETFILTER, NETLINK_NO_ENOBUFS, NETLINK_ROUTE, SOL_NETLINK
from meshnet.linux.privileges import explain_denial
lazy from meshnet.linux.flow_cache import shortcut

# A new container causes a dozen notifications.
_DEBOUNCE_S, _RETRY_S = 0.1, 1.0
_SWEEP_INTERVAL_S = 5.0
# Well below the 300 s after which conntrack forgets a connection with unacknowledged data.
_MAX_IDLE_S = 30.0
# An admission costs as much as a hundred cached packets save. While many flows request one, the
# threshold therefore rises, and short connections no longer crowd out the busy flows.
_MIN_PACKETS, _MIN_PACKETS_UNDER_LOAD = 8, 128
_MAX_REQUESTS_PER_SWEEP, _LOAD_HOLD_S = 512, 60.0
# Admissions take at most this share of a core, on average over the period.
_CPU_SHARE, _CPU_PERIOD_S = 0.05, 5.0
# Beyond that share, requests are handled in batches, because each wakeup costs as much as one.
_BATCH_DELAY_S = 0.1
# About 450 requests, and a multiple of every page size.
_REQUEST_QUEUE_BYTES = 64 * 1024
_LOOPBACK_INDEX = 1
_CONNTRACK_COUNT = Path("/proc/sys/net/netfilter/nf_conntrack_count")
_UNEXAMINED = 2**64 - 1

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
    """The subscriptions that increment the epoch until ``loader`` exits. Raises OSError.

    The kernel broadcasts a netlink notification after it has applied a change, and before the
    writer's system call returns. Each subscriber's socket filter runs during that call
    (do_one_broadcast in net/netlink/af_netlink.c), even if the subscriber is stopped or its buffer
    is full. The filters here increment the cache's epoch, so no writer needs to know of the cache.
    """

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


class FlowCache:
    """The flow cache of the bridge that the device ``tap`` is a port of. Loading raises OSError."""

    def __init__(self, tap: str, *, has_shortcut: bool = False) -> None:
        self.error = ""
        """Why the ports could not be examined, which suspends the cache, or an empty string."""
        self._has_shortcut = has_shortcut
        self._has_ctnetlink = True
        self._has_settled_connections = False
        self._is_stopping = False
        self._budget_spent_until = self._throttled_until = self._loaded_until = -math.inf
        self._requests_since_sweep = 0
        with syscall.Loader() as loader:
            # This fails without tcx. Before Linux 5.11, RLIMIT_MEMLOCK denies the maps with EPERM.
            syscall.count_programs(_LOOPBACK_INDEX, Hook.INGRESS)
            maps = self._create_maps(loader)
            self._table = Table(maps, self._slots)
            self._ports = Ports(tap, *_load_programs(loader, maps, has_shortcut=has_shortcut))
            self._invalidator = Invalidator(loader, maps.state, includes_xfrm=has_shortcut)
            # The sockets outlast the attachments, which would otherwise miss invalidations.
            loader.callback(self._ports.close)
            self._stop_fd = os.eventfd(0)
            loader.callback(os.close, self._stop_fd)
            self._resources = loader.pop_all()

    def _create_maps(self, loader: syscall.Loader) -> Maps:
        self._state = SharedArray(loader, State.MIN_PACKETS.end)
        self._state.write(State.MIN_PACKETS, _MIN_PACKETS)
        last_field = Slot.OUTER if self._has_shortcut else Slot.SHORTCUT_PACKETS
        self._slots = SharedArray(loader, last_field.end, MAX_ENTRIES)
        self._candidates = SharedArray(loader, Candidate.MISSES.end, layout.CANDIDATES)
        indexes = {
            each: loader.create_map(
                syscall.HASH, each.key.size, 4, MAX_ENTRIES, syscall.NO_PREALLOC
            )
            for each in layout.FAMILIES
        }
        pending = loader.create_map(syscall.PERCPU_ARRAY, 4, Pending.EPOCH.end, 1)
        self._requests = syscall.RingBuffer(loader, _REQUEST_QUEUE_BYTES)
        state, slots = self._state.map._replace(is_value=True), self._slots.map
        return Maps(state, indexes, slots, self._candidates.map, pending, self._requests.map)

    def read_counters(self) -> dict[str, int]:
        """Return the packet counts since the start, and the numbers of entries and ports."""
        return {
            "hits": self._slots.compute_total(Slot.PACKETS),
            "misses": self._candidates.compute_total(Candidate.MISSES),
            "shortcut_hits": self._slots.compute_total(Slot.SHORTCUT_PACKETS),
            "entries": len(self._table.entries),
            "ports": len(self._ports.by_index),
        }

    def iter_traffic(self) -> Iterator[tuple[bytes, int]]:
        """Yield a frame of each flow, and its payload bytes since it was last yielded."""
        return self._table.iter_traffic()

    def run(self) -> None:
        """Maintain the cache until `stop` is called, and then remove all entries."""
        update_at, sweep_at = 0.0, math.inf
        while not self._is_stopping:
            now = time.monotonic()
            # A sweep also examines the ports, because the kernel announces no tcx programs.
            if now >= min(update_at, sweep_at):
                update_at = math.inf if self._update_ports() else now + _RETRY_S
            if now >= sweep_at:
                self._sweep(now)
                sweep_at = math.inf
            self._handle_requests()
            is_idle = not self._requests_since_sweep and self._table.free_slots == MAX_ENTRIES
            if not is_idle or self._state.read(State.MIN_PACKETS) > _MIN_PACKETS:
                sweep_at = min(sweep_at, now + _SWEEP_INTERVAL_S)
            notifiers = self._invalidator.sockets if update_at == math.inf else []
            if self._wait(min(update_at, sweep_at), notifiers):
                update_at = time.monotonic() + _DEBOUNCE_S
        for entry in list(self._table.entries.values()):
            self._remove(entry)

    def stop(self) -> None:
        """Make `run` return. Any thread may call this method."""
        self._is_stopping = True
        os.eventfd_write(self._stop_fd, 1)

    def close(self) -> None:
        """Unload the cache, after `run` has returned. This takes about 20 ms for each port."""
        self._resources.close()

    def _wait(self, deadline: float, notifiers: Iterable[socket.socket]) -> bool:
        """Sleep until there is work, and return True if one of ``notifiers`` is readable."""
        poll, now = select.poll(), time.monotonic()
        watched = {each.fileno() for each in notifiers}
        for fd in (self._stop_fd, *watched):
            poll.register(fd, select.POLLIN)
        if self._throttled_until > now:
            deadline = min(deadline, self._throttled_until)
        else:
            poll.register(self._requests.map.fd, select.POLLIN)
        ready = poll.poll(None if deadline == math.inf else max(0, deadline - now) * 1000)
        return any(fd in watched for fd, _ in ready)

    def _update_ports(self) -> bool:
        """Examine the ports, remove the entries of changed ones, and return True on success."""
        before = self._ports.by_index
        try:
            self._invalidator.drain()
            tc_changes = self._state.read(State.TC_CHANGES)
            self._ports.update()
        except OSError as error:
            self.error = f"cannot attach to the bridge's ports: {error.strerror}"
            self._state.write(State.TC_CHANGES_EXAMINED, _UNEXAMINED)
            return False
        if changed := {i for i, port in before.items() if port != self._ports.by_index.get(i)}:
            for entry in list(self._table.entries.values()):
                if not changed.isdisjoint(entry.port_indexes):
                    self._remove(entry)
        self._state.write(State.TC_CHANGES_EXAMINED, tc_changes)
        self.error = ""
        if self._ports.by_index and not self._has_settled_connections:
            self._has_settled_connections = True
            with contextlib.suppress(OSError):  # A killed node has not removed its entries.
                conntrack.restore_relaxed_timeouts()
        return True

    def _handle_requests(self) -> None:
        if time.monotonic() < self._throttled_until:
            return
        for record in self._requests.read():
            started_at, now = time.thread_time(), time.monotonic()
            self._requests_since_sweep += 1
            if self._requests_since_sweep == _MAX_REQUESTS_PER_SWEEP:
                self._state.write(State.MIN_PACKETS, _MIN_PACKETS_UNDER_LOAD)
                self._loaded_until = now + _LOAD_HOLD_S
            with contextlib.suppress(OSError):  # The flow stays uncached until its next request.
                self._admit(Request.parse(record), now)
            cost_s = (time.thread_time() - started_at) / _CPU_SHARE
            self._budget_spent_until = max(self._budget_spent_until, now - _CPU_PERIOD_S) + cost_s
            if self._budget_spent_until > now:
                self._throttled_until = self._budget_spent_until + _BATCH_DELAY_S
                return

    def _admit(self, request: Request, now: float) -> None:
        """Create an entry, which the learner validates with the flow's next packet."""
        table = self._table
        if (entry := table.entries.get(request.key)) is not None:
            if entry.request == request and not table.read(entry, Slot.CLOSED_BY):
                return
            self._remove(entry)
        ingress, egress = map(self._ports.by_index.get, request.port_indexes)
        if ingress is None or egress is None or ingress.is_filtered or not table.free_slots:
            return
        # A frame that the bridge has flooded has also left through other ports.
        if find_port_index(egress.bridge, request.destination_mac) != request.port_indexes[1]:
            return
        # The entry must exist first, so that it is closed if a SYN replaces the conntrack entry.
        entry = table.add(request, egress, now)
        with contextlib.suppress(OSError):
            if self._prepare_conntrack(request, egress.bridge):
                table.approve(entry)
                return
        table.remove(entry, now)

    def _prepare_conntrack(self, request: Request, bridge: int) -> bool:
        """Relax the tracking of a flow; return False if conntrack must see all its packets."""
        tracked = self._find_tracked(request)
        if tracked is None:
            # A TCP connection may still be tracked, in another conntrack zone.
            version = request.family.version
            return request.protocol == socket.IPPROTO_UDP or not _may_track(bridge, version)
        if tracked.needs_all_packets:
            return False
        return request.protocol == socket.IPPROTO_UDP or conntrack.relax_tracking(tracked)

    def _find_tracked(self, request: Request) -> conntrack.Entry | None:
        try:
            if self._has_ctnetlink:
                return conntrack.find_entry(request.protocol, request.direction)
        except OSError as error:
            if error.errno not in NO_SUBSYSTEM:
                raise
            self._has_ctnetlink = False  # Each further attempt would run modprobe.
        return None

    def _sweep(self, now: float) -> None:
        """Remove the closed and the idle entries, and restore the threshold after a load."""
        self._requests_since_sweep = 0
        if now >= self._loaded_until:
            self._state.write(State.MIN_PACKETS, _MIN_PACKETS)
        table = self._table
        table.free_removed_slots(now)
        max_idle_s = _MAX_IDLE_S if table.free_slots > MAX_ENTRIES // 4 else 0
        for number, entry in enumerate(list(table.entries.values())):
            if (expiry := table.read(entry, Slot.EXPIRY)) != entry.expiry:
                entry.expiry, entry.used_at = expiry, now
            if table.read(entry, Slot.CLOSED_BY) or now - entry.used_at > max_idle_s:
                self._remove(entry)
            if number % 100 == 0:
                time.sleep(0)  # Release the GIL for the forwarding loop.

    def _remove(self, entry: Entry) -> None:
        """Remove an entry, and undo its effect on the timeout of its conntrack entry."""
        self._table.remove(entry, time.monotonic())
        is_reset = self._table.read(entry, Slot.CLOSED_BY) & layout.RST
        if entry.request.protocol == socket.IPPROTO_TCP and not is_reset:
            with contextlib.suppress(OSError):
                tracked = self._find_tracked(entry.request)
                if tracked is not None and tracked.is_relaxed:
                    conntrack.relax_tracking(tracked)


def describe_error(error: OSError) -> str:
    """Return why the cache could not be loaded."""
    if error.errno == errno.EPERM:
        return explain_denial("BPF", "NET_ADMIN")
    if error.errno in (errno.EINVAL, errno.ENOSYS):
        return "it needs Linux 6.6 or newer with eBPF and tcx, on x86-64 or arm64"
    return f"cannot load it: {error.strerror}"


def _load_programs(
    loader: syscall.Loader, maps: Maps, *, has_shortcut: bool
) -> tuple[Programs, Programs | None, Programs | None]:
    """Return the programs of a port, of a VXLAN device and of an underlay device."""

    def load(kind: type[Program]) -> list[int]:
        return [loader.load_program(syscall.SCHED_CLS, kind(maps).build())]

    if not has_shortcut:
        return {Hook.INGRESS: load(IngressProgram), Hook.EGRESS: load(Learner)}, None, None
    port = {Hook.INGRESS: load(shortcut.Encapsulator), Hook.EGRESS: load(Learner)}
    tunnel = port | {Hook.INGRESS: load(shortcut.DecapsulationLearner) + port[Hook.INGRESS]}
    ingress, egress = load(shortcut.Decapsulator), load(shortcut.EncapsulationLearner)
    return port, tunnel, {Hook.INGRESS: ingress, Hook.EGRESS: egress}


def _may_track(bridge: int, version: int) -> bool:
    """Return True if br_netfilter shows a bridge's packets to a conntrack that is in use."""
    try:
        is_in_use = int(_CONNTRACK_COUNT.read_bytes()) > 0
    except FileNotFoundError:  # The module is not loaded.
        return False
    link = find_link_by_index(bridge)
    return is_in_use and (link is None or is_bridge_filtered(link, version))
