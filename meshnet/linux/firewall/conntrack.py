"""Deletes connection tracking entries through ctnetlink."""

from __future__ import annotations

import errno
import os
import struct
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import NamedTuple

from meshnet.linux.netlink import (
    NETLINK_NETFILTER,
    Flags,
    exchange,
    pack_attr,
    parse_attrs,
    request_batch,
)

# linux/netfilter/nfnetlink_conntrack.h, linux/netfilter/nf_conntrack_common.h
_GET, _DELETE = 1 << 8 | 1, 1 << 8 | 2
_ORIGINAL, _REPLY, _STATUS, _ID, _ZONE = 1, 2, 3, 12, 18
_TUPLE_IP, _TUPLE_PROTO = 1, 2
_IPV4_SOURCE, _IPV4_DESTINATION, _IPV6_SOURCE, _IPV6_DESTINATION = 1, 2, 3, 4
_PROTO_NUMBER, _SOURCE_PORT, _DESTINATION_PORT = 1, 2, 3
_SEEN_REPLY = 1 << 1
_NLA_F_NESTED = 0x8000

# family, version, resource
_HEADER = struct.Struct(">BBH")
# With more hints than this, searching the dump for each costs more than parsing it.
_MAX_HINTS = 256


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

    query = _HEADER.pack(0, 0, 0)
    for response in exchange(_GET, Flags.DUMP, query, NETLINK_NETFILTER, chunk_filter=has_hint):
        if has_hint(response):
            yield Entry(_parse_flow(dict(parse_attrs(response[_HEADER.size :]))), response)


def delete_entries(entries: Iterable[Entry]) -> int:
    """Delete conntrack entries, and return how many of them still existed. Raises OSError."""
    requests = []
    for _, message in entries:
        values = dict(parse_attrs(message[_HEADER.size :]))
        # The id spares a new connection with the same tuple.
        body = _HEADER.pack(message[0], 0, 0)
        body += pack_attr(_ORIGINAL | _NLA_F_NESTED, values[_ORIGINAL])
        body += b"".join(pack_attr(kind, values[kind]) for kind in (_ID, _ZONE) if kind in values)
        requests.append((_DELETE, int(Flags.ACK), body))
    errors = request_batch(requests, NETLINK_NETFILTER) if requests else {}
    for number in set(errors.values()) - {errno.ENOENT}:
        raise OSError(number, os.strerror(number))
    return len(requests) - len(errors)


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
