"""The messages of NAT traversal (wire.md section 4.5).

`Request` and `Response` travel in CHECK datagrams, to the address under test. The others travel in
TRAVERSAL parts, over the session's current path.
"""

from __future__ import annotations

import enum
import ipaddress

from meshnet.core.topology.records import pack_endpoint, read_endpoint
from meshnet.ids import Endpoint
from meshnet.report import NatKind
from meshnet.values import Value
from meshnet.wire.cursor import Cursor, MalformedError

# One per address family, and one more for a second layer of NAT.
MAX_CANDIDATES = 3

NAT_KINDS = (
    NatKind.NONE,
    NatKind.UNCLASSIFIED,
    NatKind.FULL_CONE,
    NatKind.RESTRICTED,
    NatKind.PORT_RESTRICTED,
    NatKind.SYMMETRIC,
    NatKind.CONE,
)
"""Indexed by the number on the wire."""


class _Type(enum.IntEnum):
    REQUEST = 1
    RESPONSE = 2
    STATUS = 3
    OFFER = 4
    REFLECT = 5


class Request(Value):
    """A connectivity check, like a STUN Binding request (RFC 8489)."""

    transaction: int
    wants_other_port: bool = False


class Response(Value):
    """The reply to a check: its source address, and optionally a second port that also replies."""

    transaction: int
    observed: Endpoint
    other_port: int = 0


class Status(Value):
    """The sender's kind of NAT, and the receiver's address if that appears to be translated."""

    kind: NatKind
    observed: Endpoint | None


class Offer(Value):
    """The sender's progress in a round of hole punching, and its reflexive candidates."""

    round_id: int
    attempt: int
    step: int
    candidates: tuple[Endpoint, ...]


class Reflect(Value):
    """A request to send a `Response` to ``target`` from a port that it has never contacted."""

    transaction: int
    target: Endpoint


Message = Request | Response | Status | Offer | Reflect


def pack_message(message: Message) -> bytes:
    match message:
        case Request(transaction, wants_other_port):
            return bytes((_Type.REQUEST, *transaction.to_bytes(4), wants_other_port))
        case Response(transaction, observed, other_port):
            head = bytes((_Type.RESPONSE, *transaction.to_bytes(4), *other_port.to_bytes(2)))
            return head + pack_endpoint(observed)
        case Status(kind, observed):
            head = bytes((_Type.STATUS, NAT_KINDS.index(kind)))
            return head + _pack_endpoints((observed,) if observed is not None else ())
        case Offer(round_id, attempt, step, candidates):
            head = bytes((_Type.OFFER, *round_id.to_bytes(4), attempt, step))
            return head + _pack_endpoints(candidates)
        case Reflect(transaction, target):
            return bytes((_Type.REFLECT, *transaction.to_bytes(4))) + pack_endpoint(target)


def parse_message(data: bytes) -> Message | None:
    """Parse a message, or return None for an unknown type. Raises MalformedError."""
    cursor = Cursor(data)
    match cursor.read_u8():
        case _Type.REQUEST:
            return Request(cursor.read_u32(), bool(cursor.read_u8() & 1))
        case _Type.RESPONSE:
            transaction, other_port = cursor.read_u32(), cursor.read_u16()
            return Response(transaction, read_endpoint(cursor), other_port)
        case _Type.STATUS:
            number, observed = cursor.read_u8(), _read_endpoints(cursor)
            kind = NAT_KINDS[number] if number < len(NAT_KINDS) else NatKind.UNCLASSIFIED
            return Status(kind, observed[0] if observed else None)
        case _Type.OFFER:
            round_id, attempt, step = cursor.read_u32(), cursor.read_u8(), cursor.read_u8()
            candidates = tuple(map(_check_reflexive, _read_endpoints(cursor)))
            return Offer(round_id, attempt, step, candidates)
        case _Type.REFLECT:
            return Reflect(cursor.read_u32(), _check_reflexive(read_endpoint(cursor)))
    return None


def _check_reflexive(endpoint: Endpoint) -> Endpoint:
    """Reject an address that no NAT has, and with which a peer could reach local services."""
    address = ipaddress.ip_address(endpoint.host)
    if address.is_loopback or address.is_link_local:
        raise MalformedError(f"{address} is not a reflexive address")
    return endpoint


def _pack_endpoints(endpoints: tuple[Endpoint, ...]) -> bytes:
    return bytes((len(endpoints),)) + b"".join(map(pack_endpoint, endpoints))


def _read_endpoints(cursor: Cursor) -> tuple[Endpoint, ...]:
    if (count := cursor.read_u8()) > MAX_CANDIDATES:
        raise MalformedError(f"{count} candidates")
    return tuple(read_endpoint(cursor) for _ in range(count))
