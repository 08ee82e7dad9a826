"""Choice between eager push and lazy announcement for each neighbour (wire.md section 6.3).

This follows Plumtree (Leitão, Pereira, Rodrigues: Epidemic Broadcast Trees, SRDS 2007).

Plumtree prunes down to a tree. This variant keeps extra eager links so that most failures add no
delay, and because concurrent writers would keep pruning and repairing a single shared tree.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping

from meshnet.core.gossip.state.codec import Feed, Have, compute_short_id
from meshnet.core.gossip.state.fragments import Fragment
from meshnet.core.gossip.state.replica import FragmentId, Replica
from meshnet.core.gossip.sync.neighbour import Neighbour
from meshnet.core.timers import earliest
from meshnet.ids import ChannelId, PeerName

# Minimum number of eager links. A random graph of this degree has a small diameter and survives
# link failures. With 1,000 peers it sends a third to a sixth of the bytes of flooding. With 4, tail
# latency is much higher (see `benchmarks/dissemination.py`).
MIN_EAGER = 6
# The minimum while updates are being batched, when latency is preferable to fourfold duplicates.
MIN_EAGER_WHILE_BATCHING = 3
# Range of the delay before a lazy announcement. The delay derives from the peer name, so the link
# end with the lower name announces first and the other end need not. Load extends the delay.
MIN_ANNOUNCE_DELAY_S = 0.2
MAX_ANNOUNCE_DELAY_S = 0.5
# Time to wait after an announcement for the update to arrive from another neighbour. Under load it
# is extended by the local response time, as the update may be waiting to be read.
GRAFT_TIMEOUT_S = 0.3
MAX_MISSING = 1024
"""Announcements stored per neighbour until they are checked and requested, which stalls if the
neighbour stops reading. Anti-entropy rediscovers any excess."""

# Delay per update received in about the last second: at 1,000 updates/s, a hop takes 0.2 s. A total
# below the minimum, that is under 100 updates/s, means no delay.
DELAY_PER_UPDATE_S = 2e-4
# An overloaded peer cannot reach that rate, so each update adds this share of its response time.
RESPONSE_TIMES_PER_UPDATE = 0.025
MIN_BATCH_DELAY_S = 0.02
MAX_BATCH_DELAY_S = 0.25
# Number of channels without pending updates whose rate is remembered.
MAX_IDLE_CHANNELS = 64


class Plumtree:
    """Decides which neighbours get gossip updates by eager push and which by lazy announcement."""

    def __init__(
        self,
        our_name: PeerName,
        replica: Replica,
        neighbours: Mapping[PeerName, Neighbour],
        announces_link: Callable[[PeerName, PeerName], bool],
        estimate_response_s: Callable[[float], float],
        get_pace_s: Callable[[float], float],
    ) -> None:
        self.batcher = UpdateBatcher(estimate_response_s, get_pace_s)
        """Other peers' updates that are waiting to be relayed."""
        self._our_name = our_name
        self._replica = replica
        self._neighbours = neighbours
        self._announces_link = announces_link
        self._estimate_response_s = estimate_response_s
        spread_s = MAX_ANNOUNCE_DELAY_S - MIN_ANNOUNCE_DELAY_S
        self._announce_delay_s = MIN_ANNOUNCE_DELAY_S + spread_s * our_name[0] / 255
        self._announce_at: float | None = None
        self._graft_at: float | None = None

    def relay_updates(self, now: float) -> None:
        """Relay due gossip updates to the neighbours that may not receive them otherwise."""
        for key in self.batcher.pop_due(now):
            fragment, writer = self._replica.get(*key), key[1]
            if fragment is None:
                continue  # The fragment was removed in the meantime.
            writer_neighbours: list[Neighbour] = []
            for neighbour in self._neighbours.values():
                if neighbour.peer == writer:
                    continue
                if self._announces_link(writer, neighbour.peer):
                    writer_neighbours.append(neighbour)
                elif neighbour.known.get(key) is not fragment:
                    self.relay(neighbour, key, now)
            self.announce_as_backup(writer_neighbours, key, fragment, now)

    def relay(self, neighbour: Neighbour, key: FragmentId, now: float) -> None:
        """Relay a gossip update: push it to an eager neighbour, announce it later to a lazy one."""
        if neighbour.push.eager:
            neighbour.due[key] = None
        else:
            self._announce(neighbour, key, now)

    def announce_as_backup(
        self, writer_neighbours: list[Neighbour], key: FragmentId, fragment: Fragment, now: float
    ) -> None:
        """Announce a gossip update to some of the neighbours that its writer updates directly.

        The writer's link to such a neighbour may be down or blocked, which takes seconds to detect.
        Each therefore also gets an announcement from its predecessor by name among its own
        neighbours. In a full mesh, every peer sends one.
        """
        between: list[PeerName] = []
        for neighbour in sorted(writer_neighbours, key=lambda n: (n.peer < self._our_name, n.peer)):
            is_covered = any(self._announces_link(neighbour.peer, other) for other in between)
            if not is_covered and neighbour.known.get(key) is not fragment:
                self._announce(neighbour, key, now)
            between.append(neighbour.peer)

    def _announce(self, neighbour: Neighbour, key: FragmentId, now: float) -> None:
        neighbour.push.unannounced[key] = None
        if self._announce_at is None:
            self._announce_at = now + self._announce_delay_s + self._estimate_response_s(now)

    def handle_duplicate(self, neighbour: Neighbour, writer: PeerName, now: float) -> None:
        """Stop eager gossip push on a link that delivered a duplicate, if enough others remain."""
        # A writer that is a neighbour also sends directly, so the duplicate proves nothing.
        if writer in self._neighbours or not neighbour.push.eager:
            return
        if self._eager_count > self._get_min_eager(now):
            neighbour.push.set_eager(False)

    def handle_idle(self, neighbour: Neighbour, now: float) -> None:
        """Enable eager gossip push to an idle neighbour if there are too few eager links."""
        if not neighbour.push.eager and self._eager_count < self._get_min_eager(now):
            neighbour.push.set_eager(True)

    def receive_have(self, neighbour: Neighbour, have: Have, now: float) -> None:
        """Process a gossip HAVE announcement, and start a timer for missing state fragments."""
        for short_id, sequence in have.fragments:
            key = self._replica.find_by_short_id(short_id)
            stored = self._replica.get(*key) if key is not None else None
            if key is not None and stored is not None and stored.head.sequence >= sequence:
                if stored.head.sequence == sequence:
                    neighbour.push.cancel_announcement(key)
            elif neighbour.push.stored_announcements < MAX_MISSING:
                neighbour.push.missing.setdefault(short_id, (sequence, now))
                if self._graft_at is None:
                    self._graft_at = now + GRAFT_TIMEOUT_S

    def receive_feed(self, neighbour: Neighbour, feed: Feed) -> None:
        """Apply a neighbour's choice of eager or lazy gossip, and queue the state it requests."""
        neighbour.push.eager = feed.eager
        for short_id in feed.short_ids:
            key = self._replica.find_by_short_id(short_id)
            if key is not None:
                neighbour.due[key] = None

    def handle_timer(self, now: float, fetching: Iterable[FragmentId]) -> bool:
        """Run the due gossip announcement and re-request timers; return True if output may be due.

        State fragments in ``fetching`` are not requested again.
        """
        may_have_output = self.batcher.is_due(now)
        if self._announce_at is not None and now >= self._announce_at:
            self._announce_at = None
            for neighbour in self._neighbours.values():
                neighbour.push.to_announce.update(neighbour.push.unannounced)
                neighbour.push.unannounced.clear()
            may_have_output = True
        if self._graft_at is not None and now >= self._graft_at:
            self._graft_at = None
            self._request_missing(now, {compute_short_id(*key) for key in fetching})
            may_have_output = True
        return may_have_output

    def next_deadline(self) -> float | None:
        return earliest(self.batcher.next_deadline(), self._announce_at, self._graft_at)

    @property
    def _eager_count(self) -> int:
        return sum(neighbour.push.eager for neighbour in self._neighbours.values())

    def _get_min_eager(self, now: float) -> int:
        return MIN_EAGER_WHILE_BATCHING if self.batcher.is_batching(now) else MIN_EAGER

    def _request_missing(self, now: float, requested: set[bytes]) -> None:
        """Request each missing state fragment from just one neighbour that announced it."""
        timeout_s = GRAFT_TIMEOUT_S + self._estimate_response_s(now)
        for neighbour in self._neighbours.values():
            for short_id, (sequence, since) in list(neighbour.push.missing.items()):
                key = self._replica.find_by_short_id(short_id)
                stored = self._replica.get(*key) if key is not None else None
                if stored is not None and stored.head.sequence >= sequence:
                    del neighbour.push.missing[short_id]
                elif now >= since + timeout_s and short_id not in requested:
                    del neighbour.push.missing[short_id]
                    requested.add(short_id)
                    neighbour.push.set_eager(True)
                    neighbour.push.to_want.append(short_id)
            if neighbour.push.missing:
                self._graft_at = now + max(GRAFT_TIMEOUT_S, timeout_s / 4)


class _ChannelBatch:
    """The gossip updates awaiting relay, and the recent update rate, of one replicated channel."""

    def __init__(self, estimate_response_s: Callable[[float], float]) -> None:
        self._estimate_response_s = estimate_response_s
        self.pending: dict[FragmentId, None] = {}
        self.due_at = math.inf
        # Exponentially decaying update count, in which a second-old update weighs about a third.
        self._rate = 0.0
        self._counted_at = -math.inf

    def add(self, key: FragmentId, now: float) -> None:
        self._rate = self._rate * math.exp(self._counted_at - now) + 1.0
        self._counted_at = now
        self.pending[key] = None
        if self.due_at == math.inf:
            self.due_at = now + self.get_batch_delay_s(now)

    def get_batch_delay_s(self, now: float) -> float:
        loaded_s = RESPONSE_TIMES_PER_UPDATE * self._estimate_response_s(now)
        delay_s = self._rate * math.exp(self._counted_at - now) * max(DELAY_PER_UPDATE_S, loaded_s)
        return min(delay_s, MAX_BATCH_DELAY_S) if delay_s >= MIN_BATCH_DELAY_S else 0.0


class UpdateBatcher:
    """Delays gossip updates to relay them in batches, independently for each replicated channel.

    There is no delay at low rates, and a short one at high rates. When hundreds of peers start or
    lose links together, each rewrites its record several times, and every version would reach every
    peer over several links. A short delay lets a peer relay only the last version, skip neighbours
    that have sent it in the meantime, and do so in one iteration.
    """

    def __init__(
        self,
        estimate_response_s: Callable[[float], float] = lambda _now: 0.0,
        get_pace_s: Callable[[float], float] = lambda _now: 0.0,
    ) -> None:
        self._get_pace_s = get_pace_s
        self._paced_until = -math.inf
        self._estimate_response_s = estimate_response_s
        self._channels: dict[ChannelId, _ChannelBatch] = {}
        self._due_at = math.inf

    def add(self, key: FragmentId, now: float) -> None:
        """Queue a new version of a writer's state fragment for relaying to gossip neighbours."""
        channel = self._channels.get(key[0])
        if channel is None:
            if len(self._channels) > MAX_IDLE_CHANNELS:
                self._channels = {k: batch for k, batch in self._channels.items() if batch.pending}
            channel = self._channels[key[0]] = _ChannelBatch(self._estimate_response_s)
        channel.add(key, now)
        channel.due_at = max(channel.due_at, self._paced_until)
        self._due_at = min(self._due_at, channel.due_at)

    def get_batch_delay_s(self, channel: ChannelId, now: float) -> float:
        """Return how long to wait for more gossip updates before reprocessing a whole channel."""
        batch = self._channels.get(channel)
        return batch.get_batch_delay_s(now) if batch is not None else 0.0

    def is_batching(self, now: float) -> bool:
        """Return True if any channel's gossip update rate is high enough for batching."""
        return now < self._paced_until or any(
            batch.get_batch_delay_s(now) for batch in self._channels.values()
        )

    def is_due(self, now: float) -> bool:
        """Return True if a batch of gossip updates is ready to be relayed."""
        return now >= self._due_at

    def pop_due(self, now: float) -> list[FragmentId]:
        """Remove and return the state fragments whose gossip batching delay has elapsed."""
        if not self.is_due(now):
            return []
        due: list[FragmentId] = []
        if pace_s := self._get_pace_s(now):
            self._paced_until = now + pace_s
        for batch in self._channels.values():
            if now >= batch.due_at:
                due += batch.pending
                batch.pending, batch.due_at = {}, math.inf
        self._due_at = min(batch.due_at for batch in self._channels.values())
        return due

    def next_deadline(self) -> float | None:
        return self._due_at if self._due_at < math.inf else None
