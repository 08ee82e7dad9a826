"""Parses DNS queries and builds or relays responses (RFC 1035 section 4, RFC 6891)."""

from __future__ import annotations

import contextlib
import struct
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from meshnet._util.hostnames import Labels

A, NS, CNAME, SOA, PTR, TXT, AAAA, SRV, OPT = 1, 2, 5, 6, 12, 16, 28, 33, 41
IXFR, AXFR, ANY = 251, 252, 255
IN = 1
NOERROR, FORMERR, SERVFAIL, NXDOMAIN, NOTIMP, REFUSED, BADVERS = 0, 1, 2, 3, 4, 5, 16

HEADER_BYTES = 12
ID_BYTES = 2
CLASSIC_UDP_BYTES = 512
# Avoids IP fragmentation at IPv6's minimum MTU and the overlay's (RFC 9715 appendix C).
MAX_UDP_BYTES = 1232
MAX_TCP_BYTES = 65535
MAX_NAME_BYTES = 255
_MAX_LABEL_BYTES = 63

_RESPONSE, _OPCODE, _AUTHORITATIVE, _TRUNCATED = 0x8000, 0x7800, 0x0400, 0x0200
_RECURSION_DESIRED, _RECURSION_AVAILABLE = 0x0100, 0x0080
_CHECKING_DISABLED, _RCODE = 0x0010, 0x000F
_ECHOED_FLAGS = _OPCODE | _RECURSION_DESIRED | _CHECKING_DISABLED
_DNSSEC_OK = 0x8000
_POINTER = 0xC000
MAX_POINTER_OFFSET = 0x3FFF

_HEADER = struct.Struct(">2sHHHHH")
_QUESTION = struct.Struct(">HH")
_RECORD = struct.Struct(">HHHIH")
"""A resource record header whose name is a compression pointer."""
_RECORD_FIELDS = struct.Struct(">HHIH")
"""The type, class, TTL and data length that follow a resource record's name."""
_SRV = struct.Struct(">HHH")
"""The priority, weight and port of an SRV record."""
SRV_TARGET_OFFSET = _RECORD.size + _SRV.size
_OPT = struct.Struct(">BHHBBHH")
"""Root name, type, payload size, extended RCODE, version, flags and length of the options."""
# The SOA values of RFC 6303 section 3 for locally served zones; there are no zone transfers.
_SOA = struct.Struct(">H16sIIIII")
_RNAME, _SERIAL, _REFRESH_S, _RETRY_S, _EXPIRE_S = b"\6nobody\7invalid\0", 1, 3600, 1200, 604800
_IPV4, _IPV6 = (b"in-addr", b"arpa"), (b"ip6", b"arpa")
_OCTETS = {b"%d" % number: number for number in range(256)}


class Query(NamedTuple):
    """A parsed DNS query. Its question ends at offset ``end``; ``edns_bytes`` is 0 without EDNS."""

    message: bytes
    flags: int
    name: Labels
    type: int
    class_: int
    end: int
    edns_bytes: int = 0
    edns_version: int = 0
    edns_flags: int = 0

    @property
    def udp_bytes(self) -> int:
        """The maximum size of a UDP response to this DNS query."""
        return min(self.edns_bytes, MAX_UDP_BYTES) or CLASSIC_UDP_BYTES

    def get_label_offset(self, label: int) -> int:
        """Return the offset in the DNS message of the query name's label with index ``label``."""
        return HEADER_BYTES + sum(map(len, self.name[:label])) + label


class _Record(NamedTuple):
    """A resource record and its offsets in a DNS message. ``end`` may lie beyond the message."""

    type: int
    ttl: int
    start: int
    end: int


class MalformedQuery(Exception):
    """A DNS query could not be parsed. ``response`` is the error to send, or empty for none."""

    def __init__(self, response: bytes = b"") -> None:
        self.response = response


def parse_query(message: bytes) -> Query:
    """Parse a DNS query. Raises MalformedQuery if it is invalid or unsupported."""
    if len(message) < HEADER_BYTES:
        raise MalformedQuery
    _, flags, questions, answers, authorities, additionals = _HEADER.unpack_from(message)
    if flags & _RESPONSE:
        raise MalformedQuery  # Otherwise two servers could respond to each other forever.
    if flags & _OPCODE or questions != 1 or answers:
        raise _build_error(message, flags, NOTIMP if flags & _OPCODE else FORMERR)
    try:
        labels, at = [], HEADER_BYTES
        while size := message[at]:
            # This also rejects compression pointers: no earlier name exists for them to refer to.
            if size > _MAX_LABEL_BYTES or at + size + 2 > HEADER_BYTES + MAX_NAME_BYTES:
                raise _build_error(message, flags, FORMERR)
            labels.append(message[at + 1 : at + 1 + size].lower())
            at += 1 + size
        type_, class_ = _QUESTION.unpack_from(message, at + 1)
        end = at + 1 + _QUESTION.size
        records = _iter_records(message, end, authorities + additionals)
        if not (authorities or additionals) or not (opts := [r for r in records if r.type == OPT]):
            return Query(message, flags, tuple(labels), type_, class_, end)
    except IndexError, struct.error:
        raise _build_error(message, flags, FORMERR) from None
    if len(opts) > 1 or message[opts[0].start] or opts[0].end > len(message):  # RFC 6891 6.1.1
        raise _build_error(message, flags, FORMERR)
    _, _, size, _, version, edns_flags, _ = _OPT.unpack_from(message, opts[0].start)
    size = max(size, CLASSIC_UDP_BYTES)
    return Query(message, flags, tuple(labels), type_, class_, end, size, version, edns_flags)


def parse_question(response: bytes) -> tuple[Labels, int]:
    """Return the name and the type of a response's question, or ``((), 0)`` if it has none."""
    with contextlib.suppress(IndexError, struct.error):
        if _HEADER.unpack_from(response)[2]:
            labels, at = [], HEADER_BYTES
            while size := response[at]:
                labels.append(response[at + 1 : at + 1 + size].lower())
                at += 1 + size
            return tuple(labels), _QUESTION.unpack_from(response, at + 1)[0]
    return (), 0


def _skip_name(message: bytes, at: int) -> int:
    """Return the offset after the possibly compressed name at ``at``. Raises IndexError."""
    while 0 < (size := message[at]) <= _MAX_LABEL_BYTES:
        at += 1 + size
    return at + (2 if size else 1)


def _iter_records(message: bytes, at: int, count: int) -> Iterator[_Record]:
    """Yield ``count`` records from offset ``at``. Raises IndexError or struct.error."""
    for _ in range(count):
        fields_at = _skip_name(message, at)
        type_, _, ttl, data_bytes = _RECORD_FIELDS.unpack_from(message, fields_at)
        record = _Record(type_, ttl, at, fields_at + _RECORD_FIELDS.size + data_bytes)
        yield record
        at = record.end


def _list_records(message: bytes) -> list[_Record]:
    """Return the records of all sections of any DNS message, up to the first malformed one."""
    _, _, questions, *counts = _HEADER.unpack_from(message)
    at, records = HEADER_BYTES, list[_Record]()
    with contextlib.suppress(IndexError, struct.error):
        for _ in range(questions):
            at = _skip_name(message, at) + _QUESTION.size
        records.extend(_iter_records(message, at, sum(counts)))
    return records


def iter_answers(response: bytes, limit: int) -> Iterator[tuple[_Record, int, int]]:
    """Yield up to ``limit`` answers to one question, each with its class and its data's offset.

    Raises IndexError or struct.error.
    """
    count = min(_HEADER.unpack_from(response)[3], limit)
    first_at = _skip_name(response, HEADER_BYTES) + _QUESTION.size
    for record in _iter_records(response, first_at, count):
        _, class_, _, size = _RECORD_FIELDS.unpack_from(
            response, _skip_name(response, record.start)
        )
        if record.end <= len(response):
            yield record, class_, record.end - size


def _pack_opt(edns_flags: int, extended_code: int = 0) -> bytes:
    return _OPT.pack(0, OPT, MAX_UDP_BYTES, extended_code, 0, edns_flags & _DNSSEC_OK, 0)


def _build_error(message: bytes, flags: int, code: int) -> MalformedQuery:
    """Build the error for a query, with an OPT record if it has one (RFC 6891 section 7)."""
    edns = next((_pack_opt(each.ttl) for each in _list_records(message) if each.type == OPT), b"")
    flags = _RESPONSE | flags & _ECHOED_FLAGS | code
    return MalformedQuery(_HEADER.pack(message[:ID_BYTES], flags, 0, 0, 0, bool(edns)) + edns)


def pack_response(
    query: Query,
    code: int,
    records: Iterable[bytes] = (),
    authority: bytes = b"",
    max_bytes: int = CLASSIC_UDP_BYTES,
    additional: Iterable[list[bytes]] = (),
) -> bytes:
    """Build a DNS response that echoes the question exactly, with as many ``records`` as fit.

    A truncated response keeps its records, because musl before 1.2.4 does not retry over TCP.
    Each group of ``additional`` records is included only if all of it fits (RFC 2181 section 9).
    """
    flags = _RESPONSE | _RECURSION_AVAILABLE | query.flags & _ECHOED_FLAGS | code & _RCODE
    if code in (NOERROR, NXDOMAIN):
        flags |= _AUTHORITATIVE
    edns = _pack_opt(query.edns_flags, code >> 4) if query.edns_bytes else b""
    max_bytes -= query.end + len(authority) + len(edns)
    fitting = []
    for record in records:
        max_bytes -= len(record)
        if max_bytes < 0:
            flags |= _TRUNCATED
            break
        fitting.append(record)
    extra = []
    for group in additional:
        max_bytes -= sum(map(len, group))
        if max_bytes < 0:
            break
        extra += group
    message, extra_count = query.message, len(extra) + bool(edns)
    header = _HEADER.pack(message[:ID_BYTES], flags, 1, len(fitting), bool(authority), extra_count)
    return b"".join((header, message[HEADER_BYTES : query.end], *fitting, authority, *extra, edns))


def pack_record(type_: int, ttl_s: int, data: bytes, name_at: int = HEADER_BYTES) -> bytes:
    """Encode a DNS resource record for the query name, or for its suffix at offset ``name_at``."""
    return _RECORD.pack(_POINTER | name_at, type_, IN, ttl_s, len(data)) + data


def pack_srv(ttl_s: int, port: int, target: bytes) -> bytes:
    """Encode an SRV record. All have the same priority and weight, so clients choose at random."""
    return pack_record(SRV, ttl_s, _SRV.pack(0, 1, port) + target)


def pack_soa(ttl_s: int, zone_at: int) -> bytes:
    """Encode the SOA record that permits negative caching for ``ttl_s`` (RFC 2308 section 5)."""
    data = _SOA.pack(_POINTER | zone_at, _RNAME, _SERIAL, _REFRESH_S, _RETRY_S, _EXPIRE_S, ttl_s)
    return pack_record(SOA, ttl_s, data, zone_at)


def pack_name(labels: Iterable[bytes]) -> bytes:
    return b"".join(bytes((len(label),)) + label for label in labels) + b"\0"


def pack_query(name: Labels, type_: int) -> bytes:
    """Encode a recursive DNS query with the id 0."""
    header = _HEADER.pack(bytes(ID_BYTES), _RECURSION_DESIRED, 1, 0, 0, 0)
    return header + pack_name(name) + _QUESTION.pack(type_, IN)


def relay_response(response: bytes, id_: bytes, query: Query) -> bytes | None:
    """Validate an upstream response to ``query``, and restore the client's id and question.

    ``id_`` is the id that was sent upstream. Returns None if the response does not match and may be
    spoofed (RFC 5452 section 9.1).
    """
    if len(response) < HEADER_BYTES:
        return None
    their_id, flags, questions, *_ = _HEADER.unpack_from(response)
    if their_id != id_ or not flags & _RESPONSE:
        return None
    our_id, question = query.message[:ID_BYTES], query.message[HEADER_BYTES : query.end]
    if not questions:  # Old servers reject EDNS with a response that has no question.
        return our_id + response[ID_BYTES:] if flags & _RCODE not in (NOERROR, NXDOMAIN) else None
    theirs, name_bytes = response[HEADER_BYTES : query.end], len(question) - _QUESTION.size
    if theirs.lower() != question.lower() or theirs[name_bytes:] != question[name_bytes:]:
        return None
    return our_id + response[ID_BYTES:HEADER_BYTES] + question + response[query.end :]


def truncate_response(response: bytes, query: Query) -> bytes:
    """Cut a relayed response to the whole records that fit the UDP payload size of ``query``.

    The TC bit is set unless only additional records are omitted (RFC 2181 section 9).
    """
    max_bytes = query.edns_bytes or CLASSIC_UDP_BYTES
    if len(response) <= max_bytes:
        return response
    id_, flags, _, answers, authorities, _ = _HEADER.unpack_from(response)
    records, edns = _list_records(response), b""
    if query.edns_bytes:
        extended_code = next((each.ttl >> 24 for each in records if each.type == OPT), 0)
        edns = _pack_opt(query.edns_flags, extended_code)
    # Compression pointers refer to earlier names, so any prefix of the records is valid.
    kept = [each for each in records[: answers + authorities] if each.end <= max_bytes - len(edns)]
    if len(kept) < answers + authorities:
        flags |= _TRUNCATED
    answers = min(answers, len(kept))
    header = _HEADER.pack(id_, flags, 1, answers, len(kept) - answers, bool(edns))
    question = query.message[HEADER_BYTES : query.end]
    return header + question + (response[query.end : kept[-1].end] if kept else b"") + edns


def parse_reverse_name(name: Labels) -> bytes:
    """Return the address in a reverse name (RFC 1035 section 3.5, RFC 3596 section 2.5), or b""."""
    digits = name[-3::-1]
    if name[-2:] == _IPV4 and len(digits) == 4 and all(each in _OCTETS for each in digits):
        return bytes(_OCTETS[each] for each in digits)
    if name[-2:] == _IPV6 and len(digits) == 32:
        text = b"".join(digits)
        if len(text) == 32 and not text.strip(b"0123456789abcdef"):
            return bytes.fromhex(text.decode())
    return b""


def get_rcode(response: bytes) -> int:
    return response[3] & _RCODE


def is_truncated(response: bytes) -> bool:
    return bool(response[2] << 8 & _TRUNCATED)
