"""Cryptographic primitives, wrapping PyNaCl.

Keys, tags and signatures are plain ``bytes`` of the documented lengths. Every verification failure
raises `AuthenticationError`, never one of PyNaCl's exceptions.
"""

from __future__ import annotations

import functools
import hashlib

from nacl import bindings, exceptions

from meshnet.errors import AuthenticationError

KEY_BYTES = 32
CHACHA_TAG_BYTES = 16
CHACHA_NONCE_BYTES = 12
XCHACHA_NONCE_BYTES = 24
AEGIS_KEY_BYTES = 16
AEGIS_NONCE_BYTES = 16
AEGIS_TAG_BYTES = 32
PUBLIC_KEY_BYTES = 32
SIGNATURE_BYTES = 64
HASH_BYTES = 32

_BLAKE2S_BLOCK_BYTES = 64
_INNER_PAD, _OUTER_PAD = (bytes(byte ^ pad for byte in range(256)) for pad in (0x36, 0x5C))

# Argon2id cost, fixed by wire.md section 2: libsodium's "moderate" time limit, and 64 MiB. Changing
# it would change every password's PSK, and so require a new protocol version.
_ARGON2_OPS = 3
_ARGON2_MEMORY_BYTES = 64 * 1024 * 1024


def blake2s(data: bytes) -> bytes:
    return hashlib.blake2s(data).digest()


def blake2b(data: bytes, person: bytes) -> bytes:
    """Return a BLAKE2b-256 digest, using ``person`` (at most 16 bytes) for domain separation."""
    return hashlib.blake2b(data, digest_size=HASH_BYTES, person=person).digest()


def keyed_blake2s_128(key: bytes, data: bytes) -> bytes:
    """Return a 16-byte keyed BLAKE2s MAC. ``key`` is at most 32 bytes long."""
    return hashlib.blake2s(data, key=key, digest_size=16).digest()


def hmac_blake2s(key: bytes, data: bytes) -> bytes:
    """Return HMAC-BLAKE2s (RFC 2104). `hmac.new` is 1.7 times slower; handshakes need dozens."""
    if len(key) > _BLAKE2S_BLOCK_BYTES:
        key = blake2s(key)
    block = key.ljust(_BLAKE2S_BLOCK_BYTES, b"\0")
    inner = hashlib.blake2s(block.translate(_INNER_PAD) + data).digest()
    return hashlib.blake2s(block.translate(_OUTER_PAD) + inner).digest()


def constant_time_equal(one: bytes, other: bytes) -> bool:
    """Compare two byte strings in constant time, so that timing does not reveal the difference."""
    return bindings.sodium_memcmp(one, other)


def x25519_public(secret: bytes) -> bytes:
    return bindings.crypto_scalarmult_base(secret)


def x25519(secret: bytes, public: bytes) -> bytes:
    """Compute an X25519 shared secret. Raises AuthenticationError for a low-order point."""
    if len(public) != KEY_BYTES:
        raise AuthenticationError("X25519 key has the wrong length")
    try:
        return bindings.crypto_scalarmult(secret, public)
    except (exceptions.CryptoError, TypeError, ValueError) as error:
        raise AuthenticationError("degenerate X25519 key") from error


def chacha_seal(key: bytes, nonce: bytes, ad: bytes, plaintext: bytes) -> bytes:
    return bindings.crypto_aead_chacha20poly1305_ietf_encrypt(plaintext, ad, nonce, key)


def chacha_open(key: bytes, nonce: bytes, ad: bytes, ciphertext: bytes) -> bytes:
    try:
        return bindings.crypto_aead_chacha20poly1305_ietf_decrypt(ciphertext, ad, nonce, key)
    except (exceptions.CryptoError, TypeError, ValueError) as error:
        raise AuthenticationError("tag does not verify") from error


def xchacha_seal(key: bytes, nonce: bytes, ad: bytes, plaintext: bytes) -> bytes:
    """Encrypt with XChaCha20-Poly1305, whose 24-byte nonce is long enough to be random."""
    return bindings.crypto_aead_xchacha20poly1305_ietf_encrypt(plaintext, ad, nonce, key)


def xchacha_open(key: bytes, nonce: bytes, ad: bytes, ciphertext: bytes) -> bytes:
    try:
        return bindings.crypto_aead_xchacha20poly1305_ietf_decrypt(ciphertext, ad, nonce, key)
    except (exceptions.CryptoError, TypeError, ValueError) as error:
        raise AuthenticationError("tag does not verify") from error


def has_aes_instructions() -> bool:
    """Return True if libsodium uses this CPU's AES instructions, and so for AEGIS-128L too."""
    try:
        # libsodium rejects AES-256-GCM without them, using the same test that selects its
        # AEGIS-128L implementation (`sodium_runtime_has_aesni`, `sodium_runtime_has_armcrypto`).
        bindings.crypto_aead_aes256gcm_encrypt(b"", None, bytes(12), bytes(32))
    except exceptions.UnavailableError:
        return _has_arm_aes_instructions()
    return True


def _has_arm_aes_instructions() -> bool:
    """Ask libsodium directly: PyNaCl's arm64 wheels accelerate AEGIS-128L, but lack AES-256-GCM."""
    import ctypes

    import nacl._sodium as sodium

    try:
        return bool(ctypes.CDLL(sodium.__file__).sodium_runtime_has_armcrypto())
    except OSError, AttributeError:  # Another build may not export the function.
        return False


def aegis128l_seal(key: bytes, nonce: bytes, ad: bytes, plaintext: bytes) -> bytes:
    return bindings.crypto_aead_aegis128l_encrypt(plaintext, ad, nonce, key)


def aegis128l_open(key: bytes, nonce: bytes, ad: bytes, ciphertext: bytes) -> bytes:
    try:
        return bindings.crypto_aead_aegis128l_decrypt(ciphertext, ad, nonce, key)
    except (exceptions.CryptoError, TypeError, ValueError) as error:
        raise AuthenticationError("tag does not verify") from error


def ed25519_keypair(seed: bytes) -> tuple[bytes, bytes]:
    """Derive the Ed25519 (public key, 64-byte secret key) pair from a 32-byte seed."""
    return bindings.crypto_sign_seed_keypair(seed)


def ed25519_sign(secret_key: bytes, message: bytes) -> bytes:
    return bindings.crypto_sign(message, secret_key)[:SIGNATURE_BYTES]


def ed25519_verify(public_key: bytes, message: bytes, signature: bytes) -> None:
    """Verify a 64-byte Ed25519 signature. Raises AuthenticationError if it is invalid."""
    if len(signature) != SIGNATURE_BYTES or len(public_key) != KEY_BYTES:
        raise AuthenticationError("signature or key has the wrong length")
    try:
        bindings.crypto_sign_open(signature + message, public_key)
    except (exceptions.CryptoError, TypeError, ValueError) as error:
        raise AuthenticationError("signature does not verify") from error


@functools.lru_cache(maxsize=4096)
def convert_public_to_x25519(ed25519_public: bytes) -> bytes:
    """Convert an Ed25519 public key to X25519 (birational map, RFC 7748 section 4.1).

    The result is cached, because it costs as much as a signature check and every peer record needs
    it. Raises AuthenticationError if the key is not a point in the prime-order group.
    """
    try:
        return bindings.crypto_sign_ed25519_pk_to_curve25519(ed25519_public)
    except (exceptions.CryptoError, TypeError, ValueError) as error:
        raise AuthenticationError("not an Ed25519 public key") from error


def convert_secret_to_x25519(ed25519_secret: bytes) -> bytes:
    return bindings.crypto_sign_ed25519_sk_to_curve25519(ed25519_secret)


def argon2id(password: bytes, salt: bytes) -> bytes:
    """Stretch a password to 32 bytes with a 16-byte salt. This deliberately takes 0.1 to 0.3 s."""
    return bindings.crypto_pwhash_alg(
        KEY_BYTES,
        password,
        salt,
        _ARGON2_OPS,
        _ARGON2_MEMORY_BYTES,
        bindings.crypto_pwhash_ALG_ARGON2ID13,
    )
