"""Peer identity (an Ed25519 key pair and the X25519 pair derived from it) and PSK derivation.

wire.md section 2 specifies the derivations, and section 3.2 how a link verifies an identity.
"""

from __future__ import annotations

import base64

from meshnet.errors import AuthenticationError
from meshnet.ids import PeerName
from meshnet.values import Value
from meshnet.wire import crypto
from meshnet.wire.noise import KeyPair

SEED_BYTES = 32
"""The length of the seed from which an identity's keys are derived."""
PSK_BYTES = 32
"""The length of a pre-shared key."""


class Identity(Value, secret=("_secret_key",)):
    """The local peer's keys. ``static`` is the Noise key pair, and ``repr`` omits secrets."""

    name: PeerName
    public_key: bytes
    static: KeyPair
    _secret_key: bytes

    @classmethod
    def of_seed(cls, seed: bytes) -> Identity:
        """Derive a peer's signing and Noise keys from a 32-byte Ed25519 seed."""
        public, secret = crypto.ed25519_keypair(seed)
        static = KeyPair.of(crypto.convert_secret_to_x25519(secret))
        return cls(PeerName.of(public), public, static, secret)

    def sign(self, context: bytes, message: bytes) -> bytes:
        """Return this peer's 64-byte Ed25519 signature of ``message``, bound to ``context``."""
        return crypto.ed25519_sign(self._secret_key, _with_context(context, message))


def verify(public_key: bytes, context: bytes, message: bytes, signature: bytes) -> None:
    """Verify a peer's context-bound Ed25519 signature. Raises AuthenticationError if invalid."""
    crypto.ed25519_verify(public_key, _with_context(context, message), signature)


def name_of_static(public_key: bytes, noise_static: bytes) -> PeerName:
    """Return the peer name for an Ed25519 key after checking it against the Noise static key.

    Raises AuthenticationError on a mismatch, which means that the peer is impersonating another.
    """
    if crypto.convert_public_to_x25519(public_key) != noise_static:
        raise AuthenticationError("the claimed Ed25519 key does not match the Noise static key")
    return PeerName.of(public_key)


def psk_of_password(password: str, network: str) -> bytes:
    """Derive the network's 32-byte PSK from its password, deliberately slowly (wire.md section 2).

    The PSK is derived on every start and never stored. A cached PSK would need a fast check that it
    still matches the password, and an attacker who stole that could guess passwords quickly.
    """
    salt = crypto.blake2s(b"meshnet psk salt" + network.encode())[:16]
    return crypto.argon2id(password.encode(), salt)


def psk_of_open_network(network: str) -> bytes:
    """Derive the well-known PSK of a network without a password: encrypted, but open to anyone."""
    return crypto.blake2s(b"meshnet open network" + network.encode())


def psk_of_key_text(text: str) -> bytes:
    """Decode a PSK from key file format, 32 bytes in base64. Raises ValueError if invalid."""
    try:
        psk = base64.b64decode(text.strip(), validate=True)
    except ValueError:
        raise ValueError(
            "invalid key: expected one line of 44 characters (base64 of 32 bytes)"
        ) from None
    if len(psk) != PSK_BYTES:
        raise ValueError(f"invalid key: expected {PSK_BYTES} bytes, got {len(psk)}")
    return psk


def _with_context(context: bytes, message: bytes) -> bytes:
    # The length prefix makes the boundary between context and message unambiguous.
    return b"meshnet" + bytes((len(context),)) + context + message
