"""The text forms of a locked mesh's owner, recovery key and tokens (wire.md section 8.2).

Error messages never quote the text, because it may be a secret.
"""

from __future__ import annotations

import base64

from meshnet.values import Value
from meshnet.wire.crypto import PUBLIC_KEY_BYTES, blake2s
from meshnet.wire.identity import SEED_BYTES, Identity

TOKEN_PREFIX = "meshnet-token-"
_OWNER_PREFIX = "meshnet-owner-"
_RECOVERY_KEY_PREFIX = "meshnet-recovery-"
_KINDS = {
    TOKEN_PREFIX: "a token",
    _OWNER_PREFIX: "an owner",
    _RECOVERY_KEY_PREFIX: "a recovery key",
}
_CHECKSUM_BYTES = 3
# The largest encoding has 122 characters.
_MAX_CHARACTERS = 1024


class Token(Value, secret=("seed",)):
    """A mesh's owner, and the Ed25519 seed of an invitation to that mesh."""

    owner: bytes
    seed: bytes


def format_token(token: Token) -> str:
    return _encode(TOKEN_PREFIX, token.owner + token.seed)


def parse_token(text: str) -> Token:
    """Parse a token, or the whole command that `meshnet invite` prints. Raises ValueError."""
    content = _decode(TOKEN_PREFIX, _strip_command(text), PUBLIC_KEY_BYTES + SEED_BYTES)
    return Token(content[:PUBLIC_KEY_BYTES], content[PUBLIC_KEY_BYTES:])


def is_token(text: str) -> bool:
    """Return True if ``text`` is meant as a token, although it may be damaged."""
    return _strip_command(text).startswith(TOKEN_PREFIX)


def format_owner(owner: bytes) -> str:
    return _encode(_OWNER_PREFIX, owner)


def parse_owner(text: str) -> bytes:
    """Return the public half of a recovery key. Raises ValueError."""
    return _decode(_OWNER_PREFIX, text, PUBLIC_KEY_BYTES)


def format_recovery_key(seed: bytes) -> str:
    return _encode(_RECOVERY_KEY_PREFIX, seed)


def parse_recovery_key(text: str) -> Identity:
    """Return the key pair that signs the owner's records. Raises ValueError."""
    return Identity.of_seed(_decode(_RECOVERY_KEY_PREFIX, text, SEED_BYTES))


def derive_roster_psk(owner: bytes) -> bytes:
    """Return a locked mesh's PSK. Former members know it too, so it only deters strangers."""
    return blake2s(b"meshnet roster" + owner)


def _encode(prefix: str, content: bytes) -> str:
    checksum = blake2s(prefix.encode() + content)[:_CHECKSUM_BYTES]
    return prefix + base64.b32encode(content + checksum).decode().rstrip("=").lower()


def _decode(prefix: str, text: str, size_bytes: int) -> bytes:
    text = _normalise(text)
    if not text.startswith(prefix):
        found = next((kind for other, kind in _KINDS.items() if text.startswith(other)), None)
        raise ValueError(f"it must start with {prefix}" + (f", but is {found}" if found else ""))
    digits = text.removeprefix(prefix)
    try:
        content = base64.b32decode(digits + "=" * (-len(digits) % 8), casefold=True)[:size_bytes]
    except ValueError:
        content = b""
    if len(content) != size_bytes or _encode(prefix, content) != text:
        raise ValueError("it is truncated or mistyped; copy it again")
    return content


def _strip_command(text: str) -> str:
    """Return the token in ``echo TOKEN | meshnet install PEER``, in an assignment, or in quotes."""
    token = _normalise(text).removeprefix("echo").partition("|")[0]
    return token.rpartition("=")[2].strip("\"'")


def _normalise(text: str) -> str:
    """Remove a BOM, upper case and white space, including the line breaks of wrapped text."""
    # A variable or a library's caller supplies text that no file reader has decoded.
    return "".join(text[:_MAX_CHARACTERS].lstrip("\ufeff").split()).lower()
