"""The signed records of a locked mesh's roster (wire.md section 8.1).

A signature covers the owner's public key, so a record is void in every other mesh.
"""

from __future__ import annotations

import enum

from meshnet.ids import PEER_NAME_BYTES, PeerName
from meshnet.values import Value
from meshnet.wire.crypto import HASH_BYTES, PUBLIC_KEY_BYTES, SIGNATURE_BYTES, blake2s
from meshnet.wire.cursor import MAX_NICKNAME_BYTES, Cursor, MalformedError, pack_text
from meshnet.wire.identity import Identity, verify

MAX_RECORD_BYTES = 2 * 1024 * 1024
"""Holds the eviction of an admin that has signed as many records as a host stores of it."""

_CONTEXT = b"roster"
_NO_INVITATION = bytes(PUBLIC_KEY_BYTES)


class _Kind(enum.IntEnum):
    PROMOTE = 1
    LOCK = 2
    INVITE = 3
    ADMIT = 4
    EVICT = 5


class Promotion(Value):
    """The owner's appointment of an admin."""

    host: PeerName
    nickname: str = ""


class Lock(Value):
    """The owner's order to enforce the roster, even on hosts that still have a password."""


class Invitation(Value):
    """An admin's offer of membership to the holders of the secret half of ``key``.

    ``expires_at`` is a Unix time. It and ``uses`` are 0 if there is no limit.
    """

    key: bytes
    expires_at: int = 0
    uses: int = 0


class Admission(Value):
    """An admin's admission of ``host``, at the Unix time ``admitted_at``.

    Without an invitation, ``invitation`` is empty and ``issuer`` is the signer.
    """

    host: PeerName
    nickname: str
    invitation: bytes
    issuer: PeerName
    admitted_at: int = 0


class Eviction(Value):
    """The end of hosts and invitations. Of the records that depend on them, ``keep`` survive."""

    hosts: frozenset[PeerName]
    invitations: frozenset[bytes] = frozenset()
    keep: frozenset[bytes] = frozenset()


Body = Promotion | Lock | Invitation | Admission | Eviction


class Record(Value):
    """A roster record. ``id`` is the hash of the signed bytes, and ``raw`` the encoding."""

    id: bytes
    signer: PeerName
    body: Body
    raw: bytes


def sign_record(signer: Identity, owner: bytes, body: Body) -> Record:
    """Sign a record for the mesh of ``owner``. Raises ValueError if peers could not parse it."""
    kind, packed = _pack_body(body)
    content = bytes((kind,)) + signer.public_key + packed
    return parse_record(content + signer.sign(_CONTEXT, owner + content), owner)


def parse_record(raw: bytes, owner: bytes) -> Record:
    """Parse a record without verifying its signature. Raises MalformedError."""
    if len(raw) > MAX_RECORD_BYTES:
        raise MalformedError(f"roster record of {len(raw)} bytes")
    content = raw[:-SIGNATURE_BYTES]
    cursor = Cursor(content)
    kind, signer = cursor.read_u8(), PeerName.of(cursor.read_bytes(PUBLIC_KEY_BYTES))
    body = _read_body(kind, cursor)
    cursor.finish()
    return Record(blake2s(owner + content), signer, body, raw)


def verify_record(record: Record, owner: bytes) -> None:
    """Verify a record's signature. Raises AuthenticationError."""
    content, signature = record.raw[:-SIGNATURE_BYTES], record.raw[-SIGNATURE_BYTES:]
    verify(content[1 : 1 + PUBLIC_KEY_BYTES], _CONTEXT, owner + content, signature)


def _pack_body(body: Body) -> tuple[_Kind, bytes]:
    match body:
        case Promotion(host, nickname):
            return _Kind.PROMOTE, host + pack_text(nickname, MAX_NICKNAME_BYTES)
        case Lock():
            return _Kind.LOCK, b""
        case Invitation(key, expires_at, uses):
            return _Kind.INVITE, key + expires_at.to_bytes(8, "big") + uses.to_bytes(4, "big")
        case Admission(host, nickname, invitation, issuer, admitted_at):
            named = host + pack_text(nickname, MAX_NICKNAME_BYTES)
            origin = (invitation or _NO_INVITATION) + issuer
            return _Kind.ADMIT, named + origin + admitted_at.to_bytes(8, "big")
        case Eviction(hosts, invitations, keep):
            return _Kind.EVICT, b"".join(map(_pack_set, (hosts, invitations, keep)))


def _read_body(kind: int, cursor: Cursor) -> Body:
    match kind:
        case _Kind.PROMOTE:
            return Promotion(_read_name(cursor), cursor.read_text(MAX_NICKNAME_BYTES))
        case _Kind.LOCK:
            return Lock()
        case _Kind.INVITE:
            key = cursor.read_bytes(PUBLIC_KEY_BYTES)
            return Invitation(key, cursor.read_u64(), cursor.read_u32())
        case _Kind.ADMIT:
            host, nickname = _read_name(cursor), cursor.read_text(MAX_NICKNAME_BYTES)
            key = cursor.read_bytes(PUBLIC_KEY_BYTES)
            invitation = key if key != _NO_INVITATION else b""
            return Admission(host, nickname, invitation, _read_name(cursor), cursor.read_u64())
        case _Kind.EVICT:
            hosts = frozenset(map(PeerName, _read_set(cursor, PEER_NAME_BYTES)))
            invitations = _read_set(cursor, PUBLIC_KEY_BYTES)
            return Eviction(hosts, invitations, _read_set(cursor, HASH_BYTES))
    raise MalformedError(f"unknown kind of roster record: {kind}")


def _read_name(cursor: Cursor) -> PeerName:
    return PeerName(cursor.read_bytes(PEER_NAME_BYTES))


def _pack_set(items: frozenset[bytes]) -> bytes:
    return len(items).to_bytes(4, "big") + b"".join(sorted(items))


def _read_set(cursor: Cursor, item_bytes: int) -> frozenset[bytes]:
    packed = cursor.read_bytes(cursor.read_u32() * item_bytes)
    return frozenset(packed[at : at + item_bytes] for at in range(0, len(packed), item_bytes))
