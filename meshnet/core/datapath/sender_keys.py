"""Stores broadcast sender keys, pending key requests, and the datagrams awaiting those keys.

Every table has per-source and total limits. wire.md section 5.9 specifies the requests.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

import attrs

from meshnet.ids import PeerName
from meshnet.wire.sender_key import SenderKey

# A source has two keys while it rekeys. The third is for delayed datagrams.
MAX_KEYS_PER_SOURCE = 3
MAX_SOURCES = 2048
# A malicious peer can name keys that do not exist, so pending requests are limited.
MAX_PENDING_KEYS_PER_SOURCE = 4
MAX_PENDING_SOURCES = 512
# Per key: the peers to request it from, and the peers waiting for it.
MAX_KEY_PROVIDERS = 8
MAX_KEY_REQUESTERS = 64
# Datagrams awaiting a key: a few per key, and 4 MiB in total.
MAX_QUEUED_PER_KEY = 64
MAX_QUEUED_BYTES = 4 * 1024 * 1024

KeyName = tuple[PeerName, int]
"""The identifier of a sender key: (source, key ID)."""


@attrs.define(eq=False, repr=False)
class PendingKey:
    """A pending request for a broadcast key. ``providers`` relayed datagrams that use the key."""

    providers: list[PeerName] = attrs.field(factory=list)
    requesters: list[PeerName] = attrs.field(factory=list)
    """Peers that have requested the key from this peer."""
    queued: list[bytes] = attrs.field(factory=list)
    """Encrypted datagrams waiting for the key."""
    attempts: int = 0


class SenderKeys:
    """Bounded tables of broadcast sender keys and pending key requests, indexed by source peer."""

    def __init__(self) -> None:
        self._keys: dict[PeerName, dict[int, SenderKey]] = {}
        self._pending: dict[PeerName, dict[int, PendingKey]] = {}
        self._queued_bytes = 0

    def __len__(self) -> int:
        return sum(map(len, self._keys.values()))

    @property
    def queued_bytes(self) -> int:
        return self._queued_bytes

    def get(self, name: KeyName) -> SenderKey | None:
        source, key_id = name
        keys = self._keys.get(source)
        return keys.get(key_id) if keys is not None else None

    def add(self, key: SenderKey) -> None:
        """Store a broadcast key; evict its source's oldest or the least recently rekeyed source."""
        source = key.signed.source
        keys = self._keys.pop(source, {})
        keys[key.signed.id] = key
        if len(keys) > MAX_KEYS_PER_SOURCE:
            del keys[next(iter(keys))]
        if len(self._keys) >= MAX_SOURCES:
            del self._keys[next(iter(self._keys))]
        self._keys[source] = keys

    def forget_forbidden(self, permits: Callable[[PeerName], bool]) -> None:
        self._keys = {source: keys for source, keys in self._keys.items() if permits(source)}

    def expire(self, now: float) -> None:
        for source, keys in list(self._keys.items()):
            fresh = {key_id: key for key_id, key in keys.items() if now < key.expires_at}
            if fresh:
                self._keys[source] = fresh
            else:
                del self._keys[source]

    def get_pending(self, name: KeyName) -> PendingKey | None:
        source, key_id = name
        by_key_id = self._pending.get(source)
        return by_key_id.get(key_id) if by_key_id is not None else None

    def add_pending(self, name: KeyName) -> PendingKey | None:
        """Register a pending request for a broadcast sender key. Return None at the limit."""
        source, key_id = name
        if source not in self._pending and len(self._pending) >= MAX_PENDING_SOURCES:
            return None
        pending = self._pending.setdefault(source, {})
        if len(pending) >= MAX_PENDING_KEYS_PER_SOURCE:
            return None
        return pending.setdefault(key_id, PendingKey())

    def enqueue(self, pending: PendingKey, datagram: bytes) -> bool:
        """Queue a broadcast datagram until its sender key arrives. Return False at the limit."""
        fits = self._queued_bytes + len(datagram) <= MAX_QUEUED_BYTES
        if len(pending.queued) >= MAX_QUEUED_PER_KEY or not fits:
            return False
        pending.queued.append(datagram)
        self._queued_bytes += len(datagram)
        return True

    def pop_pending(self, name: KeyName) -> PendingKey | None:
        """Remove and return the request for a broadcast sender key that arrived or timed out."""
        source, key_id = name
        by_key_id = self._pending.get(source, {})
        pending = by_key_id.pop(key_id, None)
        if pending is not None:
            self._queued_bytes -= sum(map(len, pending.queued))
            if not by_key_id:
                del self._pending[source]
        return pending

    def iter_pending_names(self) -> Iterator[KeyName]:
        """Yield the identifiers of all broadcast sender keys with a pending request."""
        for source, pending in self._pending.items():
            for key_id in pending:
                yield source, key_id
