"""Denial-of-service protection for handshake initiations (wire.md section 4.2).

As in WireGuard, two cheap MACs precede the Noise message and are checked before any key exchange.
MAC1 proves that the sender knows the responder's public key, which scanners do not. MAC2 proves
that the sender can receive at its source address, because it is keyed with a cookie sent there. A
cookie is derived from the address and a local secret, so the responder keeps no per-source state.
"""

from __future__ import annotations

from meshnet.errors import AuthenticationError
from meshnet.ids import Endpoint
from meshnet.ports import Rng
from meshnet.wire import crypto
from meshnet.wire.datagram import COOKIE_BYTES, HEADER, HEADER_BYTES, MAC_BYTES, DatagramType

# From wire.md section 4.2.
COOKIE_LIFETIME_S = 120.0

_NONCE_BYTES = crypto.XCHACHA_NONCE_BYTES
_MAC1_END = HEADER_BYTES + MAC_BYTES
_MAC2_END = _MAC1_END + COOKIE_BYTES
COOKIE_REPLY_BYTES = HEADER_BYTES + _NONCE_BYTES + COOKIE_BYTES + crypto.CHACHA_TAG_BYTES


def build_initiation(header: bytes, noise_message: bytes, their_static: bytes) -> bytes:
    """Build a handshake initiation with MAC1 for the responder's static key and an empty MAC2."""
    mac1 = _compute_mac1(_derive_mac1_key(their_static), header, noise_message)
    return header + mac1 + bytes(COOKIE_BYTES) + noise_message


def add_mac2(initiation: bytes, cookie: bytes) -> bytes:
    """Return a copy of a handshake initiation whose MAC2 is computed from the DoS ``cookie``."""
    return initiation[:_MAC1_END] + _compute_mac2(cookie, initiation) + initiation[_MAC2_END:]


def read_cookie_reply(reply: bytes, initiation: bytes, their_static: bytes) -> bytes:
    """Decrypt a handshake cookie reply. Raises AuthenticationError if not for ``initiation``."""
    if len(reply) != COOKIE_REPLY_BYTES:
        raise AuthenticationError("COOKIE_REPLY has the wrong length")
    nonce = reply[HEADER_BYTES:][:_NONCE_BYTES]
    sealed = reply[HEADER_BYTES + _NONCE_BYTES :]
    mac1 = initiation[HEADER_BYTES:_MAC1_END]
    return crypto.xchacha_open(_derive_cookie_key(their_static), nonce, mac1, sealed)


def write_cookie_reply(initiation: bytes, cookie: bytes, nonce: bytes, our_static: bytes) -> bytes:
    """Build a handshake cookie reply, shorter than ``initiation`` and unreadable without it."""
    index = HEADER.unpack_from(initiation)[3]
    mac1 = initiation[HEADER_BYTES:_MAC1_END]
    sealed = crypto.xchacha_seal(_derive_cookie_key(our_static), nonce, mac1, cookie)
    return HEADER.pack(DatagramType.COOKIE_REPLY, 0, 0, index, 0) + nonce + sealed


class CookieJar:
    """Verifies handshake MACs and issues DoS cookies at the responder. It stores only a secret."""

    def __init__(self, our_static: bytes, rng: Rng) -> None:
        self._static = our_static
        self._rng = rng
        self._mac1_key = _derive_mac1_key(our_static)
        self._secret = b""
        self._secret_created_at = float("-inf")

    def verify_mac1(self, initiation: bytes) -> bool:
        """Return True if a handshake initiation, with header and both MACs, has a valid MAC1."""
        mac1 = _compute_mac1(self._mac1_key, initiation[:HEADER_BYTES], initiation[_MAC2_END:])
        return crypto.constant_time_equal(mac1, initiation[HEADER_BYTES:_MAC1_END])

    def verify_mac2(self, initiation: bytes, source: Endpoint, now: float) -> bool:
        """Return True if a handshake initiation's MAC2 uses the current cookie for ``source``."""
        mac2 = initiation[_MAC1_END:_MAC2_END]
        if not any(mac2):
            return False
        expected = _compute_mac2(self._compute_cookie(source, now), initiation)
        return crypto.constant_time_equal(mac2, expected)

    def reply(self, initiation: bytes, source: Endpoint, now: float) -> bytes:
        """Build a handshake cookie reply with the DoS cookie for the address ``source``."""
        cookie = self._compute_cookie(source, now)
        return write_cookie_reply(initiation, cookie, self._rng(_NONCE_BYTES), self._static)

    def _compute_cookie(self, source: Endpoint, now: float) -> bytes:
        if now - self._secret_created_at >= COOKIE_LIFETIME_S:
            self._secret = self._rng(crypto.KEY_BYTES)
            self._secret_created_at = now
        return crypto.keyed_blake2s_128(self._secret, str(source).encode())


def _derive_mac1_key(static: bytes) -> bytes:
    return crypto.blake2s(b"meshnet mac" + static)


def _derive_cookie_key(static: bytes) -> bytes:
    return crypto.blake2s(b"meshnet cookie" + static)


def _compute_mac1(key: bytes, header: bytes, noise_message: bytes) -> bytes:
    return crypto.keyed_blake2s_128(key, header + noise_message)


def _compute_mac2(cookie: bytes, initiation: bytes) -> bytes:
    data = initiation[:_MAC1_END] + initiation[_MAC2_END:]
    return crypto.keyed_blake2s_128(cookie, data)
