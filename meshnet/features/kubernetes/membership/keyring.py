"""The keyring: the secrets that all nodes of a cluster use, and the steps of a key rotation.

Two peers can complete a handshake only if each accepts the secret that the other offers. A rotation
from OLD to NEW therefore takes three steps, each after all nodes have applied the previous one:

    (OLD,) -> (OLD, NEW) -> (NEW, OLD) -> (NEW,)
"""

from __future__ import annotations

import base64
from typing import Any

from msgspec import convert, structs

from meshnet.ports import Rng
from meshnet.values import Value
from meshnet.wire.identity import psk_of_key_text

MeshSecret = str | bytes
"""A password, or a pre-shared key."""

PAUSE_AFTER_ACCEPT, PAUSE_AFTER_OFFER = "accept", "offer"
# A new host that finds the Secret emptied starts a second lineage, which the other nodes overwrite
# within seconds. A lineage that survives this long is in use, and a returning host must adopt it.
PROVISIONAL_S = 600.0
_REVISION_BYTES = 8


class Keyring(Value, secret=("secrets", "target")):
    """One or two secrets, the offered one first, and the rotation's progress towards ``target``.

    ``created_at`` is the wall-clock time of the first keyring, and identifies the lineage, within
    which ``serial`` counts the steps. ``revision`` names this step to other peers; it is random,
    because a hash would let a holder of the old secret guess the new password offline.
    ``is_automatic`` is True if a node, and not the operator, wrote ``target`` into the Secret.
    ``overlay_mtu`` is the MTU that the cluster's first node chose, or 0 for the default. It is part
    of the keyring, so that one atomic write founds a cluster, and so that the nodes restore it too.
    """

    secrets: tuple[MeshSecret, ...]
    target: MeshSecret
    created_at: float
    serial: int
    revision: str
    pause_after: str = ""
    is_automatic: bool = False
    overlay_mtu: int = 0

    @property
    def step(self) -> str:
        """The rotation's step: ``accept`` or ``offer`` the target, or "" once it is complete."""
        if len(self.secrets) == 1:
            return ""
        return PAUSE_AFTER_OFFER if self.secrets[0] == self.target else PAUSE_AFTER_ACCEPT

    @property
    def is_paused(self) -> bool:
        """True if the rotation has reached the step at which the operator holds it."""
        return bool(self.pause_after) and self.step in (self.pause_after, PAUSE_AFTER_OFFER)

    def succeeds(self, other: Keyring) -> bool:
        """Return True if this keyring is a later step of the lineage of ``other``."""
        return self.created_at == other.created_at and self.serial > other.serial

    def supersedes(self, stored: Keyring, wall_now: float) -> bool:
        """Return True if this keyring must replace ``stored``, which the Secret holds."""
        is_provisional = wall_now - stored.created_at < PROVISIONAL_S
        return self.succeeds(stored) or (is_provisional and self.created_at < stored.created_at)

    def advance(self, target: MeshSecret, rng: Rng) -> Keyring:
        """Return the next step towards ``target``. All nodes must have applied this keyring."""
        offered, secrets = self.secrets[0], self.secrets
        if target not in secrets:
            secrets = (offered, target)
        elif target != offered and self.pause_after != PAUSE_AFTER_ACCEPT:
            secrets = (target, offered)
        elif not self.pause_after:
            secrets = (target,)
        if (secrets, target) == (self.secrets, self.target):
            return self
        return self.replaced(
            secrets=secrets,
            target=target,
            serial=self.serial + 1,
            revision=rng(_REVISION_BYTES).hex(),
            is_automatic=self.is_automatic and target == self.target,
        )


class _StoredKeyring(Value, secret=("secrets",)):
    """The JSON form of a `Keyring`, with the fields in the same order. ``target`` is an index."""

    secrets: list[object]
    target: int
    created_at: float
    serial: int
    revision: str
    pause_after: str
    is_automatic: bool
    mtu: int = 0


def create_keyring(secret: MeshSecret, wall_now: float, rng: Rng) -> Keyring:
    """Return the first keyring of a lineage, which holds only ``secret``."""
    return Keyring((secret,), secret, wall_now, 0, rng(_REVISION_BYTES).hex())


def format_secret(secret: MeshSecret) -> tuple[str, str]:
    """Return a secret's kind, ``password`` or ``key``, and its text as a file would hold it."""
    if isinstance(secret, str):
        return "password", secret
    return "key", base64.b64encode(secret).decode()


def pack_keyring(keyring: Keyring) -> dict[str, Any]:
    """Encode a keyring as a JSON object."""
    return {
        "secrets": [format_secret(secret) for secret in keyring.secrets],
        "target": keyring.secrets.index(keyring.target),
        "created_at": keyring.created_at,
        "serial": keyring.serial,
        "revision": keyring.revision,
        "pause_after": keyring.pause_after,
        "is_automatic": keyring.is_automatic,
    } | ({"mtu": keyring.overlay_mtu} if keyring.overlay_mtu else {})


def parse_keyring(content: object) -> Keyring:
    """Decode a keyring from a JSON object, ignoring unknown keys. Raises ValueError."""
    stored = convert(content, _StoredKeyring)
    packed, target, *other_fields = structs.astuple(stored)
    if not (0 <= target < len(packed) <= 2 and stored.revision.isalnum()):
        raise ValueError("invalid keyring")
    secrets = tuple(map(unpack_secret, packed))
    return Keyring(secrets, secrets[target], *other_fields)


def unpack_secret(packed: object) -> MeshSecret:
    """Decode the JSON form of `format_secret`'s result. Raises ValueError."""
    match packed:
        case ["key", str(text)]:
            return psk_of_key_text(text)
        case ["password", str(text)] if text.encode():
            return text
    raise ValueError("invalid secret in the keyring")
