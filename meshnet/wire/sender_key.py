"""Sender keys, with which a source encrypts a broadcast once for all peers (wire.md section 5.9).

The source's signature prevents a relay from substituting another key, but every holder of the key
can forge the source's broadcasts. Signing each datagram would prevent that, but would cost each
receiver twelve times as much as encrypting 300 bytes.
"""

from __future__ import annotations

import math
import struct

from attrs import define, field

from meshnet.errors import AuthenticationError
from meshnet.ids import PEER_NAME_BYTES, PeerName
from meshnet.values import Value
from meshnet.wire.ciphers import CIPHERS, Cipher, CipherId
from meshnet.wire.crypto import KEY_BYTES, SIGNATURE_BYTES
from meshnet.wire.cursor import Cursor, MalformedError
from meshnet.wire.datagram import HEADER, HEADER_BYTES, DatagramType
from meshnet.wire.identity import Identity, verify
from meshnet.wire.replay import ReplayWindow

# From wire.md section 5.9.
SENDER_KEY_BYTES = PEER_NAME_BYTES + 8 + 4 + 1 + KEY_BYTES + SIGNATURE_BYTES + 4
KEY_REQUEST_BYTES = PEER_NAME_BYTES + 4
MAX_AGE_MS = 2**32 - 1

_CONTEXT = b"sender key"
_KEY_REQUEST = struct.Struct(">16sI")


class SignedKey(Value, secret=("key",)):
    """A broadcast encryption key with its source's signature and process start ID (``life``)."""

    source: PeerName
    life: int
    id: int
    cipher_id: int
    key: bytes
    signature: bytes

    def check(self, public_key: bytes, network_id: bytes) -> None:
        """Verify the broadcast key's signature for this network. Raises AuthenticationError."""
        fields = self.source, self.life, self.id, self.cipher_id, self.key
        verify(public_key, _CONTEXT, _build_signed_message(network_id, *fields), self.signature)
        if self.cipher_id not in CIPHERS:
            raise AuthenticationError(f"cipher {self.cipher_id} is unknown")


def sign_key(
    identity: Identity, network_id: bytes, *, life: int, key_id: int, cipher: CipherId, key: bytes
) -> SignedKey:
    """Sign the local peer's new broadcast key. ``key`` must be 32 fresh random bytes."""
    message = _build_signed_message(network_id, identity.name, life, key_id, cipher, key)
    signature = identity.sign(_CONTEXT, message)
    return SignedKey(identity.name, life, key_id, int(cipher), key, signature)


def pack_sender_key(signed: SignedKey, age_s: float) -> bytes:
    """Encode a signed broadcast key and its estimated age as the body of a KEY part."""
    age_ms = min(math.ceil(age_s * 1000), MAX_AGE_MS)
    unsigned = _pack_fields(signed.source, signed.life, signed.id, signed.cipher_id, signed.key)
    return unsigned + signed.signature + age_ms.to_bytes(4, "big")


def parse_sender_key(body: bytes) -> tuple[SignedKey, float]:
    """Parse an unverified broadcast key and its age in seconds. Raises MalformedError."""
    cursor = Cursor(body)
    source = PeerName(cursor.read_bytes(PEER_NAME_BYTES))
    life, key_id, cipher_id = cursor.read_u64(), cursor.read_u32(), cursor.read_u8()
    key, signature = cursor.read_bytes(KEY_BYTES), cursor.read_bytes(SIGNATURE_BYTES)
    age_s = cursor.read_u32() / 1000
    cursor.finish()
    return SignedKey(source, life, key_id, cipher_id, key, signature), age_s


def pack_key_request(source: PeerName, key_id: int) -> bytes:
    """Encode a request for a peer's broadcast encryption key (the body of a KEY_WANT part)."""
    return _KEY_REQUEST.pack(source, key_id)


def parse_key_request(body: bytes) -> tuple[PeerName, int]:
    """Parse a broadcast key request (KEY_WANT) into (source, key ID). Raises MalformedError."""
    if len(body) != KEY_REQUEST_BYTES:
        raise MalformedError(f"invalid key request of {len(body)} bytes")
    source, key_id = _KEY_REQUEST.unpack(body)
    return PeerName(source), key_id


@define(eq=False, repr=False)
class SenderKey:
    """A verified broadcast key. Its source peer encrypts with it, and all other peers decrypt."""

    signed: SignedKey
    created_at: float
    expires_at: float
    counter: int = 0
    """The next counter. It only increases and the key is never stored, so no nonce is reused."""
    window: ReplayWindow = field(factory=ReplayWindow)
    cipher: Cipher = field(init=False)
    _key: bytes = field(init=False)

    def __attrs_post_init__(self) -> None:
        self.cipher = CIPHERS[CipherId(self.signed.cipher_id)]
        # The signature binds the key to one cipher.
        self._key = self.signed.key[: self.cipher.key_bytes]

    def seal(self, parts: bytes) -> bytes:
        """Encrypt the encoded messages ``parts`` into a BROADCAST datagram for all peers."""
        header = HEADER.pack(DatagramType.BROADCAST, 0, 0, self.signed.id, self.counter)
        self.counter += 1
        nonce, ad = header[-self.cipher.nonce_bytes :], self.signed.source + header
        return header + self.cipher.seal(self._key, nonce, ad, parts)

    def open(self, datagram: bytes) -> bytes:
        """Decrypt a BROADCAST datagram, without a replay check. Raises AuthenticationError."""
        if len(datagram) < HEADER_BYTES + self.cipher.tag_bytes:
            raise AuthenticationError("shorter than header and tag")
        header = datagram[:HEADER_BYTES]
        nonce, ad = header[-self.cipher.nonce_bytes :], self.signed.source + header
        return self.cipher.open(self._key, nonce, ad, datagram[HEADER_BYTES:])


def _pack_fields(source: PeerName, life: int, key_id: int, cipher_id: int, key: bytes) -> bytes:
    numbers = life.to_bytes(8, "big") + key_id.to_bytes(4, "big") + bytes((cipher_id,))
    return source + numbers + key


def _build_signed_message(
    network_id: bytes, source: PeerName, life: int, key_id: int, cipher_id: int, key: bytes
) -> bytes:
    return network_id + _pack_fields(source, life, key_id, cipher_id, key)
