"""Adaptive batching of relayed gossip updates: no delay at low rates, a short one at high rates.

When hundreds of peers start or lose links together, each rewrites its record several times, and
every version would reach every peer over several links. A short delay lets a peer relay only the
last version, skip neighbours that have sent it in the meantime, and do so in one iteration.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from meshnet.core.gossip.state.replica import FragmentId
from meshnet.ids import ChannelId

# Delay per update received in about the last second: at 1,000 updates/s, a hop takes 0.2 s. A total
# below the minimum, that is under 100 updates/s, means no delay.
DELAY_PER_UPDATE_S = 2e-4
# An overloaded peer cannot reach that rate, so each update adds this share of its response time.
RESPONSE_TIMES_PER_UPDATE = 0.025
MIN_BATCH_DELAY_S = 0.02
MAX_BATCH_DELAY_S = 0.25
# Number of channels without pending updates whose rate is remembered.
MAX_IDLE_CHANNELS = 64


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
    """Delays gossip updates to relay them in batches, independently for each replicated channel."""

    def __init__(self, estimate_response_s: Callable[[float], float] = lambda _now: 0.0) -> None:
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
        self._due_at = min(self._due_at, channel.due_at)

    def get_batch_delay_s(self, channel: ChannelId, now: float) -> float:
        """Return how long to wait for more gossip updates before reprocessing a whole channel."""
        batch = self._channels.get(channel)
        return batch.get_batch_delay_s(now) if batch is not None else 0.0

    def is_batching(self, now: float) -> bool:
        """Return True if any channel's gossip update rate is high enough for batching."""
        return any(batch.get_batch_delay_s(now) for batch in self._channels.values())

    def is_due(self, now: float) -> bool:
        """Return True if a batch of gossip updates is ready to be relayed."""
        return now >= self._due_at

    def pop_due(self, now: float) -> list[FragmentId]:
        """Remove and return the state fragments whose gossip batching delay has elapsed."""
        if not self.is_due(now):
            return []
        due: list[FragmentId] = []
        for batch in self._channels.values():
            if now >= batch.due_at:
                due += batch.pending
                batch.pending, batch.due_at = {}, math.inf
        self._due_at = min(batch.due_at for batch in self._channels.values())
        return due

    def next_deadline(self) -> float | None:
        return self._due_at if self._due_at < math.inf else None
