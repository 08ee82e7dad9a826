"""Removals: signed tombstones that delete a fragment up to a given head (wire.md section 6.7).

Removals are excluded from the digest, so a peer may forget one at any time and equal fragments
still imply equal digests.

Removals are not channel entries. Otherwise the entries of departed removers would need removing
too, and two members could create removals that cancel each other.
"""

from __future__ import annotations

from collections.abc import Iterator

from meshnet.core.gossip.state.fragments import (
    HEAD_BYTES,
    Head,
    pack_channel,
    parse_head,
    read_channel,
)
from meshnet.core.gossip.state.replica import FragmentId
from meshnet.ids import COMMANDED_SERVICES, POLICIES, SERVICES, ChannelId, PeerName
from meshnet.values import Value
from meshnet.wire.crypto import PUBLIC_KEY_BYTES, SIGNATURE_BYTES
from meshnet.wire.cursor import Cursor
from meshnet.wire.identity import Identity, verify

# Limit on the removals that members can make this peer store; the oldest is evicted first. Its
# fragment may then reappear, and is removed again when the departed writer's lease expires.
MAX_REMOVALS = 4096
REMOVAL_TTL_S = 14 * 86400.0
# Removals do not apply to these channels, whose content must outlive its writers.
PERMANENT_CHANNELS = frozenset({POLICIES, SERVICES, COMMANDED_SERVICES})

_CONTEXT = b"removal"


class Removal(Value):
    """A signed tombstone for all versions of one writer's state fragment up to version ``head``."""

    channel: ChannelId
    head: Head
    remover_key: bytes
    signature: bytes

    @property
    def key(self) -> FragmentId:
        return self.channel, self.head.writer

    @property
    def by(self) -> PeerName:
        """The peer that signed this tombstone for a writer's replicated state."""
        return PeerName.of(self.remover_key)

    @property
    def is_self_signed(self) -> bool:
        """True if a writer signed its own state's tombstone, which applies even while reachable."""
        return self.remover_key == self.head.public_key

    def covers(self, head: Head) -> bool:
        """Return True if the tombstone covers state version ``head`` of its writer and channel."""
        return head.order <= self.head.order


def sign_removal(identity: Identity, network_id: bytes, channel: ChannelId, head: Head) -> Removal:
    """Sign a tombstone for a writer's state fragment at version ``head`` and all earlier ones."""
    signature = identity.sign(_CONTEXT, _pack_signed_data(network_id, channel, head))
    return Removal(channel, head, identity.public_key, signature)


def pack_removal(removal: Removal) -> bytes:
    signed = pack_channel(removal.channel) + removal.head.raw
    return signed + removal.remover_key + removal.signature


def parse_removal(body: bytes) -> Removal:
    """Parse a state fragment's tombstone without verifying signatures. Raises MalformedError."""
    cursor = Cursor(body)
    channel, head = read_channel(cursor), parse_head(cursor.read_bytes(HEAD_BYTES))
    remover_key = cursor.read_bytes(PUBLIC_KEY_BYTES)
    signature = cursor.read_bytes(SIGNATURE_BYTES)
    cursor.finish()
    return Removal(channel, head, remover_key, signature)


def verify_removal(removal: Removal, network_id: bytes) -> None:
    """Verify a tombstone's own signature, not the removed state's. Raises AuthenticationError."""
    message = _pack_signed_data(network_id, removal.channel, removal.head)
    verify(removal.remover_key, _CONTEXT, message, removal.signature)


def _pack_signed_data(network_id: bytes, channel: ChannelId, head: Head) -> bytes:
    return network_id + pack_channel(channel) + head.raw


class Removals:
    """A bounded store of tombstones, with the newest one for each writer's state fragment."""

    def __init__(self) -> None:
        self._removals: dict[FragmentId, tuple[Removal, float]] = {}

    def __len__(self) -> int:
        return len(self._removals)

    def __iter__(self) -> Iterator[Removal]:
        return (removal for removal, _ in self._removals.values())

    def get(self, key: FragmentId) -> Removal | None:
        found = self._removals.get(key)
        return found[0] if found is not None else None

    def find_covering(self, channel: ChannelId, head: Head) -> Removal | None:
        """Return the stored tombstone that covers the state fragment version ``head``, if any."""
        removal = self.get((channel, head.writer))
        return removal if removal is not None and removal.covers(head) else None

    def add(self, removal: Removal, now: float) -> None:
        """Store a tombstone, replacing any earlier one for the same writer's state fragment."""
        self.discard(removal.key)
        self._removals[removal.key] = (removal, now + REMOVAL_TTL_S)
        if len(self._removals) > MAX_REMOVALS:
            self.discard(next(iter(self._removals)))

    def discard(self, key: FragmentId) -> None:
        self._removals.pop(key, None)

    def expire(self, now: float) -> None:
        """Drop the expired state fragment tombstones. They are stored in order of expiry."""
        while self._removals:
            key, (_, expires_at) = next(iter(self._removals.items()))
            if now < expires_at:
                return
            self.discard(key)
