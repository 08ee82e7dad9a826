"""Lists, follows, changes and deletes connection tracking entries through ctnetlink."""

from __future__ import annotations

import contextlib
import errno
import os
import re
import socket
import struct
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import cache
from pathlib import Path
from typing import NamedTuple

from meshnet.linux.netlink import (
    NETLINK_NETFILTER,
    NETLINK_NO_ENOBUFS,
    NFGENMSG,
    NLA_F_NESTED,
    SOL_NETLINK,
    Flags,
    exchange,
    pack_attr,
    pack_request,
    parse_attrs,
    request_batch,
)
from meshnet.linux.packet_sampler import attach_filter
from meshnet.wire.packets import build_pseudo_header, insert_checksum

# linux/netfilter/nfnetlink_conntrack.h, linux/netfilter/nf_conntrack_common.h
_CHANGE, _GET, _DELETE = 1 << 8 | 0, 1 << 8 | 1, 1 << 8 | 2
_HELPER, _TIMEOUT = 5, 7
_ORIGINAL, _REPLY, _STATUS, _PROTOINFO, _ID, _ZONE, _STATUS_MASK = 1, 2, 3, 4, 12, 18, 26
_PROTOINFO_TCP, _TCP_STATE, _TCP_FLAGS_ORIGINAL, _TCP_FLAGS_REPLY = 1, 1, 4, 5
# ESTABLISHED, FIN_WAIT and CLOSE_WAIT (linux/netfilter/nf_conntrack_tcp.h)
_OPEN_STATES = _ESTABLISHED, _FIN_WAIT, _CLOSE_WAIT = b"\3", b"\4", b"\5"
_SACK_PERM, _BE_LIBERAL, _DATA_UNACKNOWLEDGED, _MAXACK_SET = 0x02, 0x08, 0x10, 0x20
_ESTABLISHED_TIMEOUT = Path("/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_established")
_TUPLE_IP, _TUPLE_PROTO = 1, 2
_IPV4_SOURCE, _IPV4_DESTINATION, _IPV6_SOURCE, _IPV6_DESTINATION = 1, 2, 3, 4
_PROTO_NUMBER, _SOURCE_PORT, _DESTINATION_PORT = 1, 2, 3
_SEEN_REPLY, _DST_NAT, _SEQ_ADJUST = 1 << 1, 1 << 5, 1 << 6
_NLMSG_NOOP = 1

HALF_CLOSED_TIMEOUT_S = 3600
"""The timeout that our rules give a half-closed connection with DNAT."""
DELETIONS_GROUP = 1 << 31
"""The nfnetlink group, unused by the kernel, in which `delete_entries` notifies the flow cache.

A subscription to the kernel's own events would add a message to every connection of the host.
"""

PICKED_UP_HINTS = [
    pack_attr(_TCP_FLAGS_ORIGINAL, bytes((flags, 0)))[:5]
    for flags in range(0x80)
    if flags & 0x0B == 0x0A
]
"""Hints for picked-up entries, whose flags have SACK_PERM and BE_LIBERAL, but no WINDOW_SCALE."""

# With more hints than this, searching the dump for each costs more than parsing it.
_MAX_HINTS = 256

# linux/netfilter/nfnetlink.h
_NFNLGRP_CONNTRACK_DESTROY = 3
_MAX_EVENT_BYTES = 512
# The kernel doubles this size, which then holds about 50 events.
_EVENT_BUFFER_BYTES = 32 * 1024
# Classic BPF that accepts an event if its entry had DNAT, but no reply (linux/filter.h).
_UNREPLIED_FILTER = b"".join(
    struct.pack("=HBBI", *instruction)
    for instruction in (
        (0x00, 0, 0, 20),  # A = the offset of the first attribute
        (0x01, 0, 0, _STATUS),  # X = CTA_STATUS
        (0x20, 0, 0, 2**32 - 0x1000 + 12),  # A = the offset of that attribute (SKF_AD_NLATTR)
        (0x15, 5, 0, 0),  # Drop the event if it has none.
        (0x07, 0, 0, 0),  # X = A
        (0x40, 0, 0, 4),  # A = the status
        (0x54, 0, 0, _DST_NAT | _SEEN_REPLY),
        (0x15, 0, 1, _DST_NAT),
        (0x06, 0, 0, 2**32 - 1),  # Truncation would also affect the other subscribers.
        (0x06, 0, 0, 0),
    )
)


class Direction(NamedTuple):
    """The packed addresses and the ports of one direction of a tracked connection."""

    source: bytes
    source_port: int
    destination: bytes
    destination_port: int


class Flow(NamedTuple):
    """A conntrack entry. ``reply`` is the reverse of ``original`` after address translation."""

    protocol: int
    original: Direction
    reply: Direction
    has_reply: bool


class Entry(NamedTuple):
    """A conntrack entry: its ``flow``, and the kernel's message that describes it."""

    flow: Flow
    message: bytes

    @property
    def is_picked_up(self) -> bool:
        """True if conntrack missed the TCP handshake, so the originator may be the server.

        tcp_new in Linux then disables the window checks.
        """
        return self.tcp_flags & (_BE_LIBERAL | _SACK_PERM) == _BE_LIBERAL | _SACK_PERM

    @property
    def is_relaxed(self) -> bool:
        """True for a TCP connection without window checks, whether picked up or not."""
        return bool(self.tcp_flags & _BE_LIBERAL)

    @property
    def tcp_flags(self) -> int:
        """The IP_CT_TCP_FLAG bits of the original direction, or 0."""
        return int.from_bytes(_parse_tcp_info(self.message).get(_TCP_FLAGS_ORIGINAL, b"")[:1])

    @property
    def needs_all_packets(self) -> bool:
        """True if a helper reads the payload, or if NAT or a SYN proxy shifts sequence numbers."""
        values = _parse_message(self.message)
        return _HELPER in values or bool(int.from_bytes(values[_STATUS]) & _SEQ_ADJUST)

    @property
    def is_open(self) -> bool:
        """True for a TCP connection that is established or half-closed."""
        return _parse_tcp_info(self.message).get(_TCP_STATE) in _OPEN_STATES


class Translation(NamedTuple):
    """Connections that DNAT sends to one backend. ``masquerade`` is the client after any SNAT."""

    protocol: int
    client: bytes
    destination: bytes
    port: int
    backend: bytes
    masquerade: bytes
    backend_port: int


def list_translations(limit: int) -> set[Translation]:
    """Return about ``limit`` distinct DNAT translations at most. Raises OSError.

    A regular expression extracts them from the dump, much faster than parsing each entry. Kernels
    before 5.15 ignore the status filter, and dump all entries.
    """
    found: set[tuple[bytes, ...]] = set()

    def scan(chunk: bytes) -> bool:
        if len(found) < limit:
            found.update(_find_tuples(chunk))
        return False

    status = _DST_NAT.to_bytes(4, "big")
    query = NFGENMSG.pack(0, 0, 0) + pack_attr(_STATUS, status) + pack_attr(_STATUS_MASK, status)
    for response in exchange(_GET, Flags.DUMP, query, NETLINK_NETFILTER, chunk_filter=scan):
        scan(response)
    return _build_translations(found)


class RefusalMonitor:
    """Receives the translations of the connections that ended without a reply. Raises OSError.

    A dump never shows a refused connection, because the kernel deletes its entry on the reset
    (nf_conntrack_tcp_packet in net/netfilter/nf_conntrack_proto_tcp.c).
    """

    def __init__(self) -> None:
        kind = socket.SOCK_RAW | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK
        self._socket = socket.socket(socket.AF_NETLINK, kind, NETLINK_NETFILTER)
        try:
            attach_filter(self._socket, _UNREPLIED_FILTER)
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _EVENT_BUFFER_BYTES)
            self._socket.setsockopt(SOL_NETLINK, NETLINK_NO_ENOBUFS, 1)
            self._socket.bind((0, 1 << _NFNLGRP_CONNTRACK_DESTROY - 1))
        except OSError:
            self._socket.close()
            raise

    def fileno(self) -> int:
        return self._socket.fileno()

    def read(self, limit: int) -> set[Translation]:
        """Return the translations of at most ``limit`` queued events."""
        found: set[tuple[bytes, ...]] = set()
        with contextlib.suppress(BlockingIOError):
            for _ in range(limit):
                found.update(_find_tuples(self._socket.recv(_MAX_EVENT_BYTES)))
        return _build_translations(found)

    def close(self) -> None:
        self._socket.close()


def _find_tuples(data: bytes) -> Iterator[tuple[bytes, ...]]:
    for pattern in _compile_tuples(_IPV4_SOURCE, 4), _compile_tuples(_IPV6_SOURCE, 16):
        yield from (m for m in set(pattern.findall(data)) if (m[1], m[3]) != (m[4], m[6]))


def _build_translations(found: Iterable[tuple[bytes, ...]]) -> set[Translation]:
    return {
        Translation(
            proto[0], client, to, int.from_bytes(port), backend, masquerade, int.from_bytes(target)
        )
        for client, to, proto, port, backend, masquerade, target in found
    }


@cache
def _compile_tuples(source_type: int, size: int) -> re.Pattern[bytes]:
    """Match an entry's two tuples, and capture all that distinguishes them but the client's port.

    The layout is that of ctnetlink_dump_tuples in net/netfilter/nf_conntrack_netlink.c.
    """

    def match(kind: int, length: int, template: bytes = b"(.{%d})") -> bytes:
        header = re.escape(pack_attr(kind, bytes(length))[:4])
        return header + template % length + b"." * (-length % 4)

    ignored, nest = b".{%d}", b".{4}"
    addresses = match(source_type, size) + match(source_type + 1, size) + nest
    original = match(_PROTO_NUMBER, 1) + match(_SOURCE_PORT, 2, ignored)
    original += match(_DESTINATION_PORT, 2)
    reply = match(_PROTO_NUMBER, 1, ignored) + match(_SOURCE_PORT, 2)
    return re.compile(addresses + original + 2 * nest + addresses + reply, re.DOTALL)


def delete_flows(is_stale: Callable[[Flow], bool], hints: Collection[bytes] = ()) -> int:
    """Delete the conntrack entries that ``is_stale`` selects; return their number. Raises OSError.

    `iter_entries` explains the ``hints``. A flush with CTA_FILTER would be much faster than the
    dump, but many kernels invert that filter for IPv6, and would delete all other entries.
    """
    return delete_entries(entry for entry in iter_entries(hints) if is_stale(entry.flow))


def iter_entries(hints: Collection[bytes] = ()) -> Iterator[Entry]:
    """Yield the host's conntrack entries. Raises OSError.

    A busy host has 100,000 entries, which take seconds to parse. If every wanted entry contains one
    of the ``hints`` (packed addresses, or results of `build_port_hint`), most are skipped.
    """

    def has_hint(chunk: bytes) -> bool:
        return not 0 < len(hints) <= _MAX_HINTS or any(hint in chunk for hint in hints)

    query = NFGENMSG.pack(0, 0, 0)
    for response in exchange(_GET, Flags.DUMP, query, NETLINK_NETFILTER, chunk_filter=has_hint):
        if has_hint(response):
            yield Entry(_parse_flow(_parse_message(response)), response)


def find_entry(protocol: int, direction: Direction) -> Entry | None:
    """Return the default zone's entry that has a tuple in either direction. Raises OSError."""
    is_ipv4 = len(direction.source) == 4
    first = _IPV4_SOURCE if is_ipv4 else _IPV6_SOURCE
    addresses = pack_attr(first, direction.source) + pack_attr(first + 1, direction.destination)
    ports = pack_attr(_PROTO_NUMBER, bytes((protocol,)))
    ports += pack_attr(_SOURCE_PORT, direction.source_port.to_bytes(2))
    ports += pack_attr(_DESTINATION_PORT, direction.destination_port.to_bytes(2))
    query = NFGENMSG.pack(socket.AF_INET if is_ipv4 else socket.AF_INET6, 0, 0)
    query += _nest(_ORIGINAL, _nest(_TUPLE_IP, addresses) + _nest(_TUPLE_PROTO, ports))
    try:
        [response] = exchange(_GET, Flags.ACK, query, NETLINK_NETFILTER)
    except FileNotFoundError:
        return None
    return Entry(_parse_flow(_parse_message(response)), response)


def relax_tracking(entry: Entry) -> bool:
    """Let an open TCP connection survive segments that conntrack does not see. Raises OSError.

    Returns False, and changes nothing, unless the connection is open and has had a reply.

    With BE_LIBERAL, conntrack accepts segments outside the window, but does not update its state
    from them (tcp_in_window in Linux). Two stale flags must therefore be cleared from time to time.
    MAXACK_SET would invalidate an RST once the sequence number has advanced by 2 GiB, and
    DATA_UNACKNOWLEDGED would reduce an idle connection's timeout to 300 s. SACK_PERM no longer
    matters, and is cleared to distinguish the entry from a picked-up one.
    """
    values, tcp = _parse_message(entry.message), _parse_tcp_info(entry.message)
    if (state := tcp.get(_TCP_STATE)) not in _OPEN_STATES or not entry.flow.has_reply:
        return False
    mask = _BE_LIBERAL | _MAXACK_SET | _DATA_UNACKNOWLEDGED | _SACK_PERM * (not entry.is_picked_up)
    kinds = _TCP_FLAGS_ORIGINAL, _TCP_FLAGS_REPLY
    flags = b"".join(pack_attr(kind, bytes((_BE_LIBERAL, mask))) for kind in kinds)
    body = NFGENMSG.pack(entry.message[0], 0, 0) + _nest(_ORIGINAL, values[_ORIGINAL])
    body += _nest(_PROTOINFO, _nest(_PROTOINFO_TCP, flags))
    if any(tcp[kind][0] & _DATA_UNACKNOWLEDGED for kind in kinds):
        if state == _ESTABLISHED:
            body += pack_attr(_TIMEOUT, int(_ESTABLISHED_TIMEOUT.read_bytes()).to_bytes(4))
        elif state == _CLOSE_WAIT and entry.flow.original[2:] != entry.flow.reply[:2]:
            body += pack_attr(_TIMEOUT, HALF_CLOSED_TIMEOUT_S.to_bytes(4))
    exchange(_CHANGE, Flags.ACK, body, NETLINK_NETFILTER)
    return True


def restore_relaxed_timeouts() -> None:
    """Repeat `relax_tracking` for all entries whose timeout it has reduced. Raises OSError."""
    wanted = _BE_LIBERAL | _DATA_UNACKNOWLEDGED
    hints = [
        pack_attr(kind, bytes((flags, 0)))[:5]
        for kind in (_TCP_FLAGS_ORIGINAL, _TCP_FLAGS_REPLY)
        for flags in range(0x80)
        if flags & (wanted | _SACK_PERM) == wanted
    ]
    for entry in iter_entries(hints):
        if entry.is_relaxed and not entry.is_picked_up:
            with contextlib.suppress(FileNotFoundError):  # The connection has just ended.
                relax_tracking(entry)


def delete_entries(entries: Iterable[Entry]) -> int:
    """Delete conntrack entries, and return how many of them still existed. Raises OSError.

    A translated connection cannot continue without its entry, so its client is challenged.
    """
    entries, requests = list(entries), []
    for _, message in entries:
        values = _parse_message(message)
        # The id spares a new connection with the same tuple.
        body = NFGENMSG.pack(message[0], 0, 0)
        body += _nest(_ORIGINAL, values[_ORIGINAL])
        body += b"".join(pack_attr(kind, values[kind]) for kind in (_ID, _ZONE) if kind in values)
        requests.append((_DELETE, int(Flags.ACK), body))
    errors = request_batch(requests, NETLINK_NETFILTER) if requests else {}
    if requests:
        with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_NETFILTER) as notifier:
            notifier.sendto(pack_request(_NLMSG_NOOP, b""), (0, DELETIONS_GROUP))
    for number in set(errors.values()) - {errno.ENOENT}:
        raise OSError(number, os.strerror(number))
    challenge_clients(entries)
    return len(requests) - len(errors)


def challenge_clients(entries: Iterable[Entry]) -> None:
    """Make the clients of open TCP connections with DNAT send an ACK, even if they only read.

    A valid reset needs the client's sequence number. Any SYN draws a challenge ACK (RFC 5961,
    section 4), and a server or a rule that does not know the connection answers that with a reset.
    The segment is a SYN-ACK, for which conntrack creates no entry.
    """
    with contextlib.ExitStack() as stack:

        @cache
        def open_socket(family: int) -> socket.socket:
            kind = socket.SOCK_RAW | socket.SOCK_NONBLOCK
            return stack.enter_context(socket.socket(family, kind, socket.IPPROTO_RAW))

        for flow, message in entries:
            has_dnat = flow.original[2:] != flow.reply[:2]
            if has_dnat and _parse_tcp_info(message).get(_TCP_STATE) in _OPEN_STATES:
                with contextlib.suppress(OSError):  # The client is unreachable.
                    client = socket.inet_ntop(family := message[0], flow.original.source)
                    open_socket(family).sendto(_build_syn_ack(flow.original), (client, 0))


def _nest(kind: int, value: bytes) -> bytes:
    return pack_attr(kind | NLA_F_NESTED, value)


def _parse_message(message: bytes) -> dict[int, bytes]:
    return dict(parse_attrs(message[NFGENMSG.size :]))


def _parse_tcp_info(message: bytes) -> dict[int, bytes]:
    protocols = dict(parse_attrs(_parse_message(message).get(_PROTOINFO, b"")))
    return dict(parse_attrs(protocols.get(_PROTOINFO_TCP, b"")))


def _build_syn_ack(original: Direction) -> bytes:
    """Build an IP packet from the address that a client has dialled."""
    ends, tcp = original.destination + original.source, socket.IPPROTO_TCP
    segment = struct.pack(">HH8xBB6x", original.destination_port, original.source_port, 0x50, 0x12)
    segment = insert_checksum(segment, 16, build_pseudo_header(ends, tcp, segment))
    if len(original.source) == 4:  # The kernel fills in the length and the checksum (raw(7)).
        return struct.pack(">B7xBB2x", 0x45, 64, tcp) + ends + segment
    return struct.pack(">IHBB", 6 << 28, len(segment), tcp, 64) + ends + segment


def build_port_hint(port: int) -> bytes:
    """Return the bytes that occur in every conntrack entry with this destination port."""
    return pack_attr(_DESTINATION_PORT, port.to_bytes(2, "big"))[:-2]


def _parse_flow(values: dict[int, bytes]) -> Flow:
    protocol, original = _parse_tuple(values[_ORIGINAL])
    status = int.from_bytes(values.get(_STATUS, b""), "big")
    return Flow(protocol, original, _parse_tuple(values[_REPLY])[1], bool(status & _SEEN_REPLY))


def _parse_tuple(data: bytes) -> tuple[int, Direction]:
    parts = dict(parse_attrs(data))
    addresses, proto = (dict(parse_attrs(parts[kind])) for kind in (_TUPLE_IP, _TUPLE_PROTO))
    return proto[_PROTO_NUMBER][0], Direction(
        addresses.get(_IPV4_SOURCE) or addresses[_IPV6_SOURCE],
        int.from_bytes(proto.get(_SOURCE_PORT, b""), "big"),
        addresses.get(_IPV4_DESTINATION) or addresses[_IPV6_DESTINATION],
        int.from_bytes(proto.get(_DESTINATION_PORT, b""), "big"),
    )
