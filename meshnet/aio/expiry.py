"""Decides when the keys of an `ExpiringMap` expire, and removes them.

Each key has two entries in an `OrMap`: its value, and the stamp of its latest write or touch. A
touch rewrites only the stamp, so it cannot revive a value that another peer removes concurrently.

Peers' wall clocks may disagree, so a key is removed only once its TTL has passed on the monotonic
clock since this peer first saw its stamp. The stamp's wall-clock time can only hide a key earlier,
and only from a peer that cannot tell the stamp's age otherwise.
"""

from __future__ import annotations

import asyncio
import random
import struct
import time
from collections.abc import Iterable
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
from meshnet.crdt.dots import Origin
from meshnet.crdt.orset import OrMap
from meshnet.errors import LocalProtocolError, StateError

# The first characters of a key's two entries.
VALUE, STAMP = "=", "@"
# The time of the write and the TTL, in milliseconds, and the `life` of the writer's run.
_STAMP = struct.Struct(">QQQ")
# The mean. The jitter leaves most keys to one peer.
SWEEP_INTERVAL_S = 0.5
_KEYS_PER_STEP = 250


class _Lifetime(NamedTuple):
    """What a peer has concluded from a key's stamp. The times are on its monotonic clock."""

    stamp: bytes | None
    hide_at: float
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
        lifetime = self._observe(key)
        return lifetime is not None and lifetime.hide_at <= clock.now()

    def _observe(self, key: str) -> _Lifetime | None:
        """Return the lifetime of a key, which starts anew if the stamp has changed."""
        entries, known = self.channel.value, self._lifetimes.get(key)
        stamp = entries.get(STAMP + key)
        if stamp is None and VALUE + key not in entries:
            self._lifetimes.pop(key, None)
            self._timers.cancel(key)
            return None
        if known is not None and known.stamp == stamp:
            return known
        self._lifetimes[key] = lifetime = self._compute_lifetime(stamp)
        self._timers.set(key, lifetime.hide_at)
        if known is not None and known.hide_at <= clock.now():
            self._notify(key)
        return lifetime

    def _compute_lifetime(self, stamp: bytes | None) -> _Lifetime:
        now = clock.now()
        if stamp is None or len(stamp) != _STAMP.size:
            return _Lifetime(stamp, now + self._ttl_s, now + self._ttl_s)
        written_ms, ttl_ms, life = _STAMP.unpack(stamp)
        age_s = max(0.0, self.read_wall_clock() - written_ms / 1000)
        # A stamp that only looks old needs no care, as its writer removes the key in time.
        if age_s > SWEEP_INTERVAL_S and self.is_loaded.is_set() and self._is_running(life):
            age_s = 0.0
        remove_at = now + ttl_ms / 1000
        return _Lifetime(stamp, remove_at - age_s, remove_at)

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
        changes = self.channel._open_feed("")
        for keys in batched(list(self.channel.value), _KEYS_PER_STEP, strict=False):
            for key in keys:
                self._observe(key[1:])
            await asyncio.sleep(0)
        self.is_loaded.set()
        steps = count()
        async for change in changes:
            self._observe(change.key[1:])
            if next(steps) % _KEYS_PER_STEP == 0:
                await asyncio.sleep(0)

    async def _sweep(self) -> None:
        while True:
            await asyncio.sleep(random.uniform(0.5, 1.5) * SWEEP_INTERVAL_S)
            pop_due = partial(self._timers.pop_first_due, clock.now())
            while keys := list(islice(iter(pop_due, None), _KEYS_PER_STEP)):
                await self._expire(keys)
                await asyncio.sleep(0)

    async def _expire(self, keys: list[str]) -> None:
        """Hide these keys, and remove those whose time has come."""
        retry_at = clock.now() + SWEEP_INTERVAL_S
        for key in keys:
            self._timers.set(key, max(self._lifetimes[key].remove_at, retry_at))
            if self.is_hidden(key):
                self._notify(key)
        # A touch may be among the writes that are yet to be merged.
        if not self.channel.is_behind and any(map(self._is_due, keys)):
            with suppress(LocalProtocolError, StateError):
                # Another peer repeats a lost removal, so its loss is no error for the application.
                await self.channel._commit(
                    lambda entries, origin: remove_keys(entries, origin, filter(self._is_due, keys))
                )

    def _is_due(self, key: str) -> bool:
        lifetime = self._observe(key)
        return lifetime is not None and lifetime.remove_at <= clock.now()


def remove_keys(entries: OrMap, origin: Origin, keys: Iterable[str]) -> OrMap:
    """Return the delta that removes both entries of these keys."""
    batch = Batch[OrMap]()
    for key in keys:
        batch.add(OrMap.remove, VALUE + key)
        batch.add(OrMap.remove, STAMP + key)
    return batch(entries, origin)
