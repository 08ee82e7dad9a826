"""Decides when the keys of an `ExpiringMap` expire, and removes them.

Each key has two entries in an `OrMap`: its value, and the stamp of its latest write or touch. A
touch rewrites only the stamp, so it cannot revive a value that another peer removes concurrently.

Peers' wall clocks may disagree, so a key is removed only once its TTL has passed on the monotonic
clock since this peer first saw its stamp. A peer that sees a stamp late would keep it too long.
The stamp's writer removes the key in time while it runs; after that, the wall clock hides the key.
"""

from __future__ import annotations

import asyncio
import math
import random
import struct
import time
from contextlib import suppress
from functools import partial
from itertools import batched, count, islice
from typing import NamedTuple
from weakref import WeakSet

from meshnet.aio import clock
from meshnet.aio.channel import Channel
from meshnet.aio.key_feed import KeyFeed
from meshnet.core.engine.engine import Engine
from meshnet.core.timers import Timers
from meshnet.crdt.base import KeyChange
from meshnet.crdt.batch import Batch
from meshnet.crdt.orset import OrMap
from meshnet.errors import LocalProtocolError, StateError

# The first characters of a key's two entries.
VALUE, STAMP = "=", "@"
# The time of the write and the TTL, in milliseconds, and the `life` of the writer's run.
_STAMP = struct.Struct(">QQQ")
_MAX_MS = 2**63
# The mean. The jitter leaves most keys to one peer.
SWEEP_INTERVAL_S = 0.5
# The shortest interval at which a key that has expired only by the wall clock is looked at again.
MIN_REVIEW_INTERVAL_S = 60.0
_KEYS_PER_STEP = 250


class _Lifetime(NamedTuple):
    """What a peer has concluded from a key's stamps. The times are on its monotonic clock."""

    stamps: tuple[bytes, ...]
    lives: tuple[int, ...]
    """The runs that wrote the stamps. Empty once the key is hidden."""
    deadline_ms: int
    """The Unix time at which the key expires, by its writer's clock."""
    seen_at: float
    expire_at: float
    """When the key expires if the wall clocks agree."""
    remove_at: float


class Expiry:
    """Tracks the lifetimes of one map's keys until `close`. ``ttl_s`` is for unstamped values."""

    def __init__(self, engine: Engine, channel: Channel[OrMap], ttl_s: float) -> None:
        self.channel = channel
        self.feeds: WeakSet[KeyFeed] = WeakSet()
        """The feeds of `ExpiringMap.watch`, which also learn when a key is hidden or returns."""
        self.is_loaded = asyncio.Event()
        """Set once the keys that predate this object have their lifetimes."""
        self.read_wall_clock = time.time
        self._engine = engine
        self._ttl_s = ttl_s
        self._started_at = clock.now()
        self._lifetimes: dict[str, _Lifetime] = {}
        self._timers = Timers[str]()
        self._tasks = [asyncio.create_task(self._follow()), asyncio.create_task(self._sweep())]

    def close(self) -> None:
        self.is_loaded.set()
        for task in self._tasks:
            task.cancel()

    def pack_stamp(self, ttl_s: float) -> bytes:
        """Return the stamp of a write that happens now."""
        written_ms = round(self.read_wall_clock() * 1000)
        return _STAMP.pack(written_ms, round(ttl_s * 1000), self._engine.config.life)

    def is_hidden(self, key: str) -> bool:
        """Return True if ``key`` has expired, and its entries are yet to be removed."""
        lifetime, now = self.observe(key), clock.now()
        if lifetime is None or now < lifetime.expire_at:
            return False
        if now < lifetime.remove_at and any(map(self._is_running, lifetime.lives)):
            return False
        self._lifetimes[key] = lifetime._replace(lives=())
        return True

    def list_hidden(self) -> list[str]:
        """Return the hidden keys among those that have been observed."""
        now = clock.now()
        overdue = [key for key, lifetime in self._lifetimes.items() if lifetime.expire_at <= now]
        return list(filter(self.is_hidden, overdue))

    def observe(self, key: str) -> _Lifetime | None:
        """Return the lifetime of a key, which starts anew if its stamps have changed."""
        entries, known = self.channel.value, self._lifetimes.get(key)
        stamps = entries._list_values(STAMP + key)
        if not stamps and VALUE + key not in entries:
            self._lifetimes.pop(key, None)
            self._timers.cancel(key)
            return None
        if known is not None and known.stamps == stamps:
            return known
        self._lifetimes[key] = lifetime = self._compute_lifetime(stamps, known)
        self._timers.set(key, lifetime.expire_at)
        if known is not None and not known.lives:
            self._notify(key)
        return lifetime

    def _compute_lifetime(self, stamps: tuple[bytes, ...], known: _Lifetime | None) -> _Lifetime:
        valid = [each for each in stamps if len(each) == _STAMP.size]
        fields = [_STAMP.unpack(each) for each in valid or [self.pack_stamp(self._ttl_s)]]
        now = clock.now()
        remove_at = now + max(ttl_ms for _, ttl_ms, _ in fields) / 1000
        deadline_ms = min(max(written_ms + ttl_ms for written_ms, ttl_ms, _ in fields), _MAX_MS)
        expire_at = now + deadline_ms / 1000 - self.read_wall_clock()
        if known is not None:  # A touch by a peer with a slow clock must not shorten the lifetime.
            expire_at = max(expire_at, known.expire_at)
        lives = tuple(life for _, _, life in fields)
        return _Lifetime(stamps, lives, deadline_ms, now, min(expire_at, remove_at), remove_at)

    def _is_running(self, life: int) -> bool:
        engine = self._engine
        records = engine.parts.records.values()
        writers = (record.name for record in records if record.life == life)
        return life == engine.config.life or any(map(engine.membership.is_alive, writers))

    def _notify(self, key: str) -> None:
        """Tell the watchers that a key has been hidden or has returned, with unchanged entries."""
        if (raw := self.channel.value.get(VALUE + key)) is not None:
            values = (raw, None) if self.is_hidden(key) else (None, raw)
            for feed in list(self.feeds):
                feed.add([KeyChange(VALUE + key, *values)])

    async def _follow(self) -> None:
        """Observe each key when it changes."""
        changes = self.channel._open_feed("", with_entries=False)
        await self._observe_all(list(self.channel.value))
        self.is_loaded.set()
        steps = count()
        async for change in changes:
            self.observe(change.key[1:])
            if next(steps) % _KEYS_PER_STEP == 0:
                await asyncio.sleep(0)

    async def _observe_all(self, entry_keys: list[str]) -> None:
        for keys in batched(entry_keys, _KEYS_PER_STEP, strict=False):
            for key in keys:
                self.observe(key[1:])
            await asyncio.sleep(0)

    async def _sweep(self) -> None:
        while True:
            await asyncio.sleep(random.uniform(0.5, 1.5) * SWEEP_INTERVAL_S)
            # No change reports a stamp that loses against a concurrent one.
            await self._observe_all(self.channel.value._list_conflicts())
            pop_due = partial(self._timers.pop_first_due, clock.now())
            while keys := list(islice(iter(pop_due, None), _KEYS_PER_STEP)):
                await self._expire(keys)
                await asyncio.sleep(0)

    async def _expire(self, keys: list[str]) -> None:
        """Hide these keys, and remove those whose time has come."""
        now = clock.now()
        # The interval doubles, so that a long run rewrites each hidden key only a few times.
        review_at = now + max(MIN_REVIEW_INTERVAL_S, now - self._started_at)
        for key in keys:
            due_at = min(self._lifetimes[key].remove_at, review_at)
            self._timers.set(key, max(due_at, now + SWEEP_INTERVAL_S))
            if self.is_hidden(key):
                self._notify(key)
        # A touch may be among the writes that are yet to be merged.
        if not self.channel.is_behind and self._plan_sweep(keys):
            with suppress(LocalProtocolError, StateError):
                # Another peer repeats a lost removal, so its loss is no error for the application.
                await self.channel._submit(lambda value, at: self._plan_sweep(keys)(value, at))

    def _plan_sweep(self, keys: list[str]) -> Batch[OrMap]:
        """Remove the keys that are due, and deduct the observed time from other hidden keys' TTLs.

        Peers that restart more often than the TTL would otherwise never remove a key.
        """
        batch, now = Batch[OrMap](), clock.now()
        for key in filter(self.is_hidden, keys):
            lifetime = self._lifetimes[key]
            remaining_ms = min(math.ceil((lifetime.remove_at - now) * 1000), _MAX_MS)
            if remaining_ms <= 0:
                add_removal(batch, key)
            elif now - lifetime.seen_at >= MIN_REVIEW_INTERVAL_S:
                written_ms = max(0, lifetime.deadline_ms - remaining_ms)
                batch.add(OrMap.put, STAMP + key, _STAMP.pack(written_ms, remaining_ms, 0))
        return batch


def add_removal(batch: Batch[OrMap], key: str) -> None:
    """Make ``batch`` remove both entries of a key."""
    batch.add(OrMap.remove, VALUE + key)
    batch.add(OrMap.remove, STAMP + key)
