"""The messages by which two peers exchange their rosters on a link (wire.md section 8.3)."""

from __future__ import annotations

import enum

from meshnet.ids import PeerName
from meshnet.values import Value
from meshnet.wire.crypto import HASH_BYTES, PUBLIC_KEY_BYTES, SIGNATURE_BYTES
from meshnet.wire.cursor import MAX_NICKNAME_BYTES, Cursor, MalformedError, pack_text
from meshnet.wire.identity import Identity, verify
from meshnet.wire.tokens import Token

MAX_BATCH_BYTES = 4096
"""The most records or IDs in one message. Verifying such a batch takes about 2 ms."""

_JOIN_CONTEXT = b"join"


class RosterMessage(enum.IntEnum):
    """The first byte of the body of a ROSTER message."""

    DIGEST = 1
    """The roster's digest. Between members, the first one is followed by the summary."""
    RECORDS = 2
    """Whole records, each with a u16 length."""
    PART = 3
    """A part of a record that exceeds one message."""
    LAST_PART = 4
    CREDENTIAL_END = 5
    IDS = 6
    """IDs of records, and digests of whole buckets, that the sender has."""
    LAST_IDS = 7
    """The end of those IDs, which requests all other records."""
    ACCEPT = 8
    JOIN = 9
    JOIN_REFUSED = 10


class JoinRefusal(enum.IntEnum):
    """The reason why a host with a token was not admitted."""

    UNKNOWN_INVITATION = 1
    NO_ADMIN = 2
    NOT_PERSISTED = 3
    CLOSED = 4
    EXPIRED = 5
    USED_UP = 6
    NICKNAME_TAKEN = 7
    EVICTED = 8
    ROSTER_FULL = 9

    @property
    def is_transient(self) -> bool:
        """True if a retry may succeed without an operator's help."""
        return self < JoinRefusal.CLOSED

    @property
    def text(self) -> str:
        """The cause and the remedy, in one line."""
        return _REFUSAL_TEXTS[self]


_INVITE = "run `meshnet invite` on an admin"
_REFUSAL_TEXTS = {
    JoinRefusal.UNKNOWN_INVITATION: (
        "the dialled host does not know the token's invitation, whose issuer may have been "
        f"evicted; if that persists, {_INVITE}"
    ),
    JoinRefusal.NO_ADMIN: (
        "no admin that can redeem the token is reachable; start the admin that issued it"
    ),
    JoinRefusal.NOT_PERSISTED: "the admin cannot write to its disk; free space there",
    JoinRefusal.CLOSED: f"the token's invitation was closed; {_INVITE}",
    JoinRefusal.EXPIRED: f"the token has expired; {_INVITE}",
    JoinRefusal.USED_UP: f"the token is used up; {_INVITE}",
    JoinRefusal.NICKNAME_TAKEN: (
        "a member has this nickname; set another --nickname, or evict that member "
        "with --keep-invitation"
    ),
    JoinRefusal.EVICTED: f"this host was evicted; run `meshnet reset` here, and {_INVITE}",
    JoinRefusal.ROSTER_FULL: (
        "the admin has signed too many records; run `meshnet evict --gone`, or use another admin"
    ),
}


class Join(Value):
    """The request of ``host`` for admission, signed with the secret half of ``invitation``."""

    host: PeerName
    nickname: str
    invitation: bytes
    signature: bytes


def sign_join(token: Token, host: PeerName, nickname: str) -> Join:
    """Build a request that proves possession of a token, and that no other host can use."""
    invitation = Identity.of_seed(token.seed)
    signature = invitation.sign(_JOIN_CONTEXT, token.owner + host + nickname.encode())
    return Join(host, nickname, invitation.public_key, signature)


def verify_join(join: Join, owner: bytes) -> None:
    """Verify a request for admission. Raises AuthenticationError."""
    message = owner + join.host + join.nickname.encode()
    verify(join.invitation, _JOIN_CONTEXT, message, join.signature)


def pack_join(join: Join) -> bytes:
    """Encode a request without its host, which the link identifies."""
    return join.invitation + join.signature + pack_text(join.nickname, MAX_NICKNAME_BYTES)


def parse_join(body: bytes, host: PeerName) -> Join:
    """Parse the request of ``host`` without verifying it. Raises MalformedError."""
    cursor = Cursor(body)
    invitation, signature = cursor.read_bytes(PUBLIC_KEY_BYTES), cursor.read_bytes(SIGNATURE_BYTES)
    nickname = cursor.read_text(MAX_NICKNAME_BYTES)
    cursor.finish()
    return Join(host, nickname, invitation, signature)


def parse_refusal(body: bytes) -> JoinRefusal:
    """Parse the body of JOIN_REFUSED. Raises MalformedError."""
    if len(body) != 1 or body[0] not in _REFUSAL_TEXTS:
        raise MalformedError("invalid reason for refusing a join")
    return JoinRefusal(body[0])


def parse_ids(body: bytes) -> list[bytes]:
    """Split the body of IDS or LAST_IDS. Raises MalformedError."""
    if len(body) % HASH_BYTES:
        raise MalformedError(f"record IDs of {len(body)} bytes")
    return [body[at : at + HASH_BYTES] for at in range(0, len(body), HASH_BYTES)]


def parse_roster_message(message: bytes) -> tuple[RosterMessage, bytes]:
    """Split a ROSTER message into its type and body. Raises MalformedError."""
    if len(message) > 1 + MAX_BATCH_BYTES:
        raise MalformedError(f"roster message of {len(message)} bytes")
    try:
        return RosterMessage(message[0]), message[1:]
    except IndexError, ValueError:
        raise MalformedError("unknown type of roster message") from None
