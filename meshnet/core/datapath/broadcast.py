"""Broadcast forwarding for meshes too large for all-pairs sessions (wire.md section 5.9).

Because of the replay window, loops, redundant paths and temporarily inconsistent trees cannot
duplicate a frame.

A peer relays a datagram even before it has the sender key, because the first frame under a new key
would otherwise wait for a round trip at each hop. Datagrams that cannot be decrypted are
deduplicated by their full content, so an attacker who forges a counter cannot suppress the genuine
datagram.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence

from meshnet._util.backoff import compute_backoff_s
from meshnet.core.datapath.forwarding import Forwarder
from meshnet.core.datapath.sender_keys import (
    MAX_KEY_PROVIDERS,
    MAX_KEY_REQUESTERS,
    KeyName,
    SenderKeys,
)
from meshnet.core.datapath.session_table import SessionTable
from meshnet.core.datapath.tx import Transmitter
from meshnet.core.switch.ethernet import MAC_BYTES
from meshnet.core.timers import Timers
from meshnet.core.token_buckets import TokenBuckets
from meshnet.core.topology.records import PeerRecord
from meshnet.core.topology.routes import MAX_HOPS
from meshnet.errors import AuthenticationError, DropReason
from meshnet.ids import PeerName
from meshnet.ports import Rng
from meshnet.wire.ciphers import CipherId
from meshnet.wire.crypto import blake2s
from meshnet.wire.cursor import MalformedError
from meshnet.wire.datagram import (
    BROADCAST_HEADER,
    HEADER,
    HEADER_BYTES,
    PART_HEADER_BYTES,
    DatagramType,
    PartType,
    pack_part,
    parse_parts,
)
from meshnet.wire.identity import Identity
from meshnet.wire.key_lifetime import KeyLifetime
from meshnet.wire.sender_key import (
    SenderKey,
    pack_key_request,
    pack_sender_key,
    parse_key_request,
    parse_sender_key,
    sign_key,
)

# Fetching a key takes one RTT per hop to a peer that has it. Each retry goes to another peer.
MIN_KEY_REQUEST_BACKOFF_S = 0.2
MAX_KEY_REQUEST_BACKOFF_S = 1.0
MAX_KEY_REQUESTS = 8
# Per-neighbour limit on the key requests that it triggers, and on those that it sends. When 1,000
# peers start broadcasting together, each neighbour triggers hundreds. Every response costs the
# requester a signature verification.
KEY_REQUESTS_PER_S = 100.0
KEY_REQUEST_BURST = 1000.0
# Per-neighbour limit on datagrams relayed without a key, whose content no hop has verified.
UNVERIFIED_PER_S = 500.0
UNVERIFIED_BURST = 1000.0
# Size of the deduplication cache for those datagrams.
MAX_UNVERIFIED = 4096
SWEEP_INTERVAL_S = 60.0
# The addresses of the first frame in a broadcast. All of its frames have the same sender.
_FIRST_MACS = slice(PART_HEADER_BYTES, PART_HEADER_BYTES + 2 * MAC_BYTES)

TreeChildren = Callable[[PeerName, float], Collection[PeerName] | None]
"""Returns the peers to relay a source's broadcasts to, or None while its tree is unknown."""


class TreeBroadcaster:
    """Sends, receives and relays the broadcast frames of one peer."""

    def __init__(
        self,
        identity: Identity,
        network_id: bytes,
        life: int,
        cipher: CipherId,
        *,
        records: Mapping[PeerName, PeerRecord],
        sessions: SessionTable,
        transmitter: Transmitter,
        forwarder: Forwarder,
        rng: Rng,
        key_life: KeyLifetime,
        tree_children: TreeChildren | None = None,
    ) -> None:
        self.tree_children = tree_children
        """The router's lookup function. Without it, every broadcast is flooded."""
        self._identity = identity
        self._our_name = identity.name
        self._network_id = network_id
        self._life = life
        self._cipher = cipher
        self._records = records
        self._sessions = sessions
        self._transmitter = transmitter
        self._forwarder = forwarder
        self._counters = transmitter.counters
        self._rng = rng
        self._key_life = key_life
        self._local_key: SenderKey | None = None
        self._keys = SenderKeys()
        self._unverified: dict[bytes, None] = {}
        self._unverified_rate: TokenBuckets[PeerName] = TokenBuckets(
            UNVERIFIED_PER_S, UNVERIFIED_BURST
        )
        self._request_rate: TokenBuckets[PeerName] = TokenBuckets(
            KEY_REQUESTS_PER_S, KEY_REQUEST_BURST
        )
        self._response_rate: TokenBuckets[PeerName] = TokenBuckets(
            KEY_REQUESTS_PER_S, KEY_REQUEST_BURST
        )
        self._timers: Timers[KeyName | None] = Timers()

    @property
    def keys(self) -> SenderKeys:
        """The store of each sender's broadcast encryption keys. Callers must not modify it."""
        return self._keys

    def forget_forbidden(self, permits: Callable[[PeerName], bool]) -> None:
        """Delete the sender keys of the peers that a locked mesh no longer permits."""
        self._keys.forget_forbidden(permits)

    def get_next_hops(
        self, source: PeerName, previous_hop: PeerName | None, now: float
    ) -> list[PeerName]:
        """Return the next hops for a broadcast frame that originated at ``source``.

        If a child in the tree is unreachable, use all neighbours, which may reach its subtree.
        """
        reachable = self._sessions.by_peer
        tree = self.tree_children(source, now) if self.tree_children is not None else None
        if tree is None or not all(peer in reachable for peer in tree):
            tree = self._sessions.neighbours
        return [peer for peer in tree if peer not in (previous_hop, source) and peer in reachable]

    def send(self, frames: Sequence[bytes], now: float) -> DropReason | None:
        """Send local frames to all peers in one datagram. Return the drop reason, if any."""
        size_bytes = sum(map(len, frames))
        children = self.get_next_hops(self._our_name, None, now)
        if not children:
            return DropReason.NO_SESSION
        if not self._forwarder.may_flood(None, len(children), size_bytes, now, frames[0]):
            return DropReason.STORM
        parts = b"".join([pack_part(PartType.FRAME, frame) for frame in frames])
        datagram = self._get_local_key(now).seal(parts)
        self._send_to(children, self._our_name, MAX_HOPS, datagram, now)
        counters = self._counters
        counters.frames_sent += len(frames)
        counters.frame_bytes_sent += size_bytes
        counters.broadcasts_sent += 1
        return None

    def receive(
        self, kind: PartType, body: bytes, previous_hop: PeerName, now: float
    ) -> DropReason | None:
        """Handle a peer's broadcast, key request or sender key. Return the drop reason, if any."""
        try:
            if kind is PartType.BROADCAST:
                return self._receive_broadcast(body, previous_hop, now)
            if kind is PartType.KEY_WANT:
                return self._receive_key_request(parse_key_request(body), previous_hop, now)
            return self._receive_key(body, previous_hop, now)
        except MalformedError:
            return DropReason.MALFORMED_PART

    def handle_timer(self, now: float) -> None:
        for name in self._timers.pop_due(now):
            if name is not None:
                self._request_key(name, now)
                continue
            self._keys.expire(now)
            if len(self._keys):
                self._timers.set(None, now + SWEEP_INTERVAL_S)

    def next_deadline(self) -> float | None:
        return self._timers.next_deadline()

    def _receive_broadcast(
        self, body: bytes, previous_hop: PeerName, now: float
    ) -> DropReason | None:
        datagram = body[BROADCAST_HEADER.size :]
        if len(datagram) < HEADER_BYTES or datagram[0] != DatagramType.BROADCAST:
            raise MalformedError("part does not contain a BROADCAST datagram")
        source_bytes, hops_left = BROADCAST_HEADER.unpack_from(body)
        source = PeerName(source_bytes)
        _type, _flags, _reserved, key_id, counter = HEADER.unpack_from(datagram)
        key = self._keys.get((source, key_id))
        if source == self._our_name or (key is not None and key.window.has_seen(counter)):
            self._counters.broadcasts_repeated += 1
            return None
        if key is None:
            return self._relay_unverified((source, key_id), hops_left, datagram, previous_hop, now)
        payload = self._open(key, counter, datagram, now)
        if isinstance(payload, DropReason):
            return payload
        load = self._forwarder.get_flood_load(source, payload[_FIRST_MACS])
        drop = self._relay(source, hops_left, datagram, previous_hop, now, load)
        return self._deliver(source, payload, now) or drop

    def _open(
        self, key: SenderKey, counter: int, datagram: bytes, now: float
    ) -> bytes | DropReason:
        if now >= key.expires_at or counter >= key.cipher.max_datagrams:
            return DropReason.EXPIRED_KEY
        try:
            payload = key.open(datagram)
        except AuthenticationError:
            return DropReason.BAD_TAG
        # Check for replay after authentication, so that a forged counter cannot move the window.
        if not key.window.accept(counter):
            return DropReason.REPLAYED
        # Charge the source's flood budget before other peers have to relay the frame.
        if not self._forwarder.may_flood(
            key.signed.source, 1, len(payload), now, payload[_FIRST_MACS]
        ):
            return DropReason.STORM
        return payload

    def _deliver(self, source: PeerName, payload: bytes, now: float) -> DropReason | None:
        try:
            parts = parse_parts(payload)
        except MalformedError:
            return DropReason.MALFORMED_PART
        for part_type, body in parts:
            # Only frames may be broadcast: a broadcast PROBE would trigger thousands of replies.
            if part_type == PartType.FRAME:
                self._forwarder.deliver(body, source, now)
        return None

    def _relay_unverified(
        self, name: KeyName, hops_left: int, datagram: bytes, previous_hop: PeerName, now: float
    ) -> DropReason | None:
        digest = blake2s(name[0] + datagram)
        if digest in self._unverified:
            self._counters.broadcasts_repeated += 1
            self._add_provider(name, previous_hop)
            return None
        if not self._unverified_rate.take(previous_hop, 1.0, now):
            return DropReason.RELAY_RATE
        if len(self._unverified) >= MAX_UNVERIFIED:
            del self._unverified[next(iter(self._unverified))]
        self._unverified[digest] = None
        drop = self._relay(name[0], hops_left, datagram, previous_hop, now)
        return self._queue_for_key(name, datagram, previous_hop, now) or drop

    def _relay(
        self,
        source: PeerName,
        hops_left: int,
        datagram: bytes,
        previous_hop: PeerName,
        now: float,
        load: float = 0.0,
    ) -> DropReason | None:
        children = self.get_next_hops(source, previous_hop, now)
        if not children:
            return None
        if hops_left == 0:
            return DropReason.HOP_LIMIT
        if not self._transmitter.may_relay(previous_hop, len(children) * len(datagram), now, load):
            return DropReason.RELAY_RATE
        self._send_to(children, source, hops_left - 1, datagram, now)
        self._counters.broadcasts_passed_on += 1
        return None

    def _send_to(
        self,
        peers: Collection[PeerName],
        source: PeerName,
        hops_left: int,
        datagram: bytes,
        now: float,
    ) -> None:
        part = pack_part(PartType.BROADCAST, BROADCAST_HEADER.pack(source, hops_left) + datagram)
        for peer in peers:
            self._transmitter.send_part(peer, part, now)

    def _get_local_key(self, now: float) -> SenderKey:
        """Return this peer's broadcast key, rotating it if old or half its counters are used."""
        key = self._local_key
        if key is not None:
            fresh = now < key.created_at + self._key_life.rekey_after_s
            if fresh and key.counter < key.cipher.max_datagrams // 2:
                return key
        signed = sign_key(
            self._identity,
            self._network_id,
            life=self._life,
            key_id=int.from_bytes(self._rng(4), "big"),
            cipher=self._cipher,
            key=self._rng(32),
        )
        self._local_key = key = SenderKey(signed, now, now + self._key_life.reject_after_s)
        self._add(key, now)
        return key

    def _add(self, key: SenderKey, now: float) -> None:
        self._keys.add(key)
        self._timers.set_if_unset(None, now + SWEEP_INTERVAL_S)

    def _queue_for_key(
        self, name: KeyName, datagram: bytes, previous_hop: PeerName, now: float
    ) -> DropReason | None:
        pending = self._keys.get_pending(name)
        if pending is None:
            if not self._request_rate.take(previous_hop, 1.0, now):
                return DropReason.KEY_RATE
            pending = self._keys.add_pending(name)
        if pending is None or not self._keys.enqueue(pending, datagram):
            return DropReason.NO_SENDER_KEY
        self._add_provider(name, previous_hop)
        if pending.attempts == 0:
            self._request_key(name, now)
        return None

    def _add_provider(self, name: KeyName, provider: PeerName) -> None:
        pending = self._keys.get_pending(name)
        if (
            pending is None
            or provider in pending.providers
            or len(pending.providers) >= MAX_KEY_PROVIDERS
        ):
            return
        pending.providers.append(provider)

    def _request_key(self, name: KeyName, now: float) -> None:
        pending = self._keys.get_pending(name)
        if pending is None:
            return
        if pending.attempts >= MAX_KEY_REQUESTS or not pending.providers:
            self._abandon_request(name)
            return
        provider = pending.providers[pending.attempts % len(pending.providers)]
        self._transmitter.send_part(
            provider, pack_part(PartType.KEY_WANT, pack_key_request(*name)), now
        )
        wait_s = compute_backoff_s(
            pending.attempts, min_s=MIN_KEY_REQUEST_BACKOFF_S, max_s=MAX_KEY_REQUEST_BACKOFF_S
        )
        pending.attempts += 1
        self._timers.set(
            name, now + max(wait_s, self._forwarder.local_health.estimate_response_s(now))
        )

    def _abandon_request(self, name: KeyName) -> None:
        self._timers.cancel(name)
        pending = self._keys.pop_pending(name)
        if pending is not None:
            self._counters.drops[DropReason.NO_SENDER_KEY] += len(pending.queued)

    def _receive_key_request(
        self, name: KeyName, requester: PeerName, now: float
    ) -> DropReason | None:
        if not self._response_rate.take(requester, 1.0, now):
            return DropReason.KEY_RATE
        key, pending = self._keys.get(name), self._keys.get_pending(name)
        if key is not None:
            self._send_key(key, requester, now)
        elif (
            pending is not None
            and requester not in pending.requesters
            and len(pending.requesters) < MAX_KEY_REQUESTERS
        ):
            pending.requesters.append(requester)
        return None

    def _send_key(self, key: SenderKey, peer: PeerName, now: float) -> None:
        """Send a broadcast encryption key to ``peer``, whose session proves mesh membership."""
        if now < key.expires_at:
            body = pack_sender_key(key.signed, now - key.created_at)
            self._transmitter.send_part(peer, pack_part(PartType.KEY, body), now)

    def _receive_key(self, body: bytes, provider: PeerName, now: float) -> DropReason | None:
        signed, age_s = parse_sender_key(body)
        name = (signed.source, signed.id)
        pending = self._keys.get_pending(name)
        if pending is None or provider not in pending.providers:
            return None  # A duplicate response to a retransmitted request.
        record = self._records.get(signed.source)
        if record is None:
            return None  # The record is in flight or the source is unknown; retries continue.
        expires_at = now - age_s + self._key_life.reject_after_s
        if now >= expires_at:
            return DropReason.EXPIRED_KEY
        if signed.life != record.life:
            return DropReason.BAD_SENDER_KEY  # From an old or not yet known process start.
        try:
            signed.check(record.public_key, self._network_id)
        except AuthenticationError:
            # Stop asking this peer, so that it cannot force repeated signature verifications.
            pending.providers.remove(provider)
            return DropReason.BAD_SENDER_KEY
        self._timers.cancel(name)
        self._keys.pop_pending(name)
        key = SenderKey(signed, now - age_s, expires_at)
        self._add(key, now)
        for requester in pending.requesters:
            self._send_key(key, requester, now)
        for datagram in pending.queued:
            self._open_queued(key, datagram, now)
        return None

    def _open_queued(self, key: SenderKey, datagram: bytes, now: float) -> None:
        """Decrypt and deliver an already relayed broadcast that was queued awaiting its key."""
        opened = self._open(key, HEADER.unpack_from(datagram)[4], datagram, now)
        source = key.signed.source
        drop = opened if isinstance(opened, DropReason) else self._deliver(source, opened, now)
        if drop is not None:
            self._counters.drops[drop] += 1
