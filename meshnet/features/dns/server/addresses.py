"""Reads the addresses in an upstream server's response. Sans-IO."""

from __future__ import annotations

import contextlib
import struct

from meshnet._util.hostnames import Labels
from meshnet.features.dns.server.messages import (
    AAAA,
    CNAME,
    IN,
    MAX_NAME_BYTES,
    NOERROR,
    A,
    get_rcode,
    iter_answers,
    parse_question,
)

MAX_ADDRESSES = 128
# Resolvers follow fewer aliases. The limits bound the work for a hostile response.
_MAX_ALIASES = 32
_ADDRESS_BYTES = {A: 4, AAAA: 16}
_IPV4_MAPPED_PREFIX = bytes(10) + b"\xff\xff"
_POINTER_BITS = 0xC0


def read_addresses(response: bytes) -> tuple[list[bytes], int]:
    """Return the packed addresses of the question's name and its aliases, and their longest TTL.

    A client ignores the records of other names, so they admit nothing. A client connects to an
    IPv4-mapped address over IPv4.
    """
    aliases: dict[Labels, Labels] = {}
    records: list[tuple[Labels, bytes, int]] = []
    with contextlib.suppress(IndexError, struct.error):  # The rest is truncated or malformed.
        for record, class_, data_at in iter_answers(response, MAX_ADDRESSES + _MAX_ALIASES):
            owner, data = _read_name(response, record.start), response[data_at : record.end]
            if (class_, record.type) == (IN, CNAME):
                aliases.setdefault(owner, _read_name(response, data_at))
            elif (class_, len(data)) == (IN, _ADDRESS_BYTES.get(record.type)):
                records.append((owner, data.removeprefix(_IPV4_MAPPED_PREFIX), record.ttl))
    name, chain = parse_question(response)[0], set()
    while name and name not in chain and get_rcode(response) == NOERROR:
        chain.add(name)
        name = aliases.get(name, ())
    found = {address: ttl_s for owner, address, ttl_s in records if owner in chain}
    return list(found)[:MAX_ADDRESSES], max(found.values(), default=0)


def _read_name(message: bytes, at: int) -> Labels:
    """Return a compressed name (RFC 1035 section 4.1.4). Raises IndexError if it is malformed."""
    labels: list[bytes] = []
    for _ in range(MAX_NAME_BYTES):  # Pointers can form a loop.
        if not (size := message[at]):
            return tuple(labels)
        if size >= _POINTER_BITS:
            at = (size - _POINTER_BITS) << 8 | message[at + 1]
        else:
            labels.append(message[at + 1 : at + 1 + size].lower())
            at += 1 + size
    raise IndexError("the name never ends")
