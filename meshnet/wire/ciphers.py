"""The data ciphers and their negotiation.

AEGIS-128L is several times faster when both CPUs have AES instructions. In software it is slow, and
its table lookups may leak the plaintext through timing, so libsodium's AEGIS-128L page recommends
ChaCha20 there. Two peers therefore use AEGIS-128L only if neither prefers ChaCha20.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Sequence

from meshnet.values import Value
from meshnet.wire import crypto

# RFC 9001 section 6.6: ChaCha20-Poly1305's confidentiality limit exceeds QUIC's 2^62 packets.
CHACHA20_POLY1305_MAX_DATAGRAMS = 2**62
# draft-irtf-cfrg-aegis-aead, security considerations: 2^48 messages per key with random nonces.
# Counter nonces cannot collide, so this limit is conservative.
AEGIS_128L_MAX_DATAGRAMS = 2**48


class CipherId(enum.IntEnum):
    """Cipher identifiers on the wire (wire.md section 5.2)."""

    CHACHA20_POLY1305 = 1
    AEGIS_128L = 2


class Cipher(Value):
    """An AEAD cipher and its parameters. The nonce is the last ``nonce_bytes`` of the header.

    ``max_datagrams`` is the usage limit of one key. A session rekeys at half of it.
    """

    id: CipherId
    name: str
    key_bytes: int
    nonce_bytes: int
    tag_bytes: int
    max_datagrams: int
    seal: Callable[[bytes, bytes, bytes, bytes], bytes]
    open: Callable[[bytes, bytes, bytes, bytes], bytes]


CIPHERS = {
    CipherId.CHACHA20_POLY1305: Cipher(
        CipherId.CHACHA20_POLY1305,
        "ChaCha20-Poly1305",
        crypto.KEY_BYTES,
        crypto.CHACHA_NONCE_BYTES,
        crypto.CHACHA_TAG_BYTES,
        CHACHA20_POLY1305_MAX_DATAGRAMS,
        crypto.chacha_seal,
        crypto.chacha_open,
    ),
    CipherId.AEGIS_128L: Cipher(
        CipherId.AEGIS_128L,
        "AEGIS-128L",
        crypto.AEGIS_KEY_BYTES,
        crypto.AEGIS_NONCE_BYTES,
        crypto.AEGIS_TAG_BYTES,
        AEGIS_128L_MAX_DATAGRAMS,
        crypto.aegis128l_seal,
        crypto.aegis128l_open,
    ),
}
"""The supported data ciphers, by id."""

DEFAULT_PREFERENCE = (CipherId.AEGIS_128L, CipherId.CHACHA20_POLY1305)
"""The order of preference on a CPU with AES instructions."""
# wire.md section 5.2: the responder breaks ties, and it may have AES instructions. Listing ChaCha20
# twice avoids the tie, while a peer that supports only AEGIS-128L can still connect.
PREFERENCE_WITHOUT_AES = (
    CipherId.CHACHA20_POLY1305,
    CipherId.CHACHA20_POLY1305,
    CipherId.AEGIS_128L,
)
LARGEST_TAG_BYTES = max(cipher.tag_bytes for cipher in CIPHERS.values())
"""The length of the longest authentication tag of any cipher."""


def choose(theirs: Sequence[int], ours: Sequence[CipherId]) -> CipherId | None:
    """Negotiate the common cipher whose worse rank in the two preference lists is best.

    The responder (``ours``) breaks ties. Unknown IDs in ``theirs`` come from a newer peer and only
    occupy a rank. Return None if there is no common cipher.
    """
    ranks = {number: rank for rank, number in reversed(list(enumerate(theirs)))}
    common = [(max(rank, ranks[c]), rank, c) for rank, c in enumerate(ours) if c in ranks]
    return min(common)[2] if common else None


def preference_here() -> tuple[CipherId, ...]:
    """Return the cipher preference order for this machine's CPU."""
    return DEFAULT_PREFERENCE if crypto.has_aes_instructions() else PREFERENCE_WITHOUT_AES
