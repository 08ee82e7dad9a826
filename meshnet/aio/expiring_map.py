"""`ExpiringMap`: a `Map` whose keys disappear a fixed time after their last write or touch."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator, Mapping
from itertools import batched

from meshnet.aio.expiry import STAMP, VALUE, Expiry, remove_keys
from meshnet.aio.shared_map import Codec, Map, MapChange, _Absent, _Removal, _Watch
from meshnet.crdt.base import MAX_KEY_BYTES, KeyChange
from meshnet.crdt.batch import MAX_BATCH_OPERATIONS, Batch
from meshnet.crdt.dots import Origin
from meshnet.crdt.orset import OrMap
from meshnet.errors import ConfigError
from meshnet.wire.cursor import pack_text

CHANNEL_PREFIX = "expiring:"
"""Precedes the map's name in that of its channel, which keeps the stamps from plain maps."""
MIN_TTL_S, MAX_TTL_S = 0.001, 100 * 365 * 86400


def check_ttl(ttl_s: float) -> None:
    """Raise ConfigError unless a stamp can express ``ttl_s``."""
    if not (isinstance(ttl_s, int | float) and MIN_TTL_S <= ttl_s <= MAX_TTL_S):
        raise ConfigError(f"invalid ttl_s {ttl_s!r}: expected seconds, from 0.001 up to 100 years")


class ExpiringMap[V](Map[V]):
    """A shared dictionary whose keys expire; see `Mesh.expiring_map`."""

    def __init__(self, expiry: Expiry, codec: Codec[V], ttl_s: float) -> None:
        super().__init__(expiry.channel, codec)
        self._expiry = expiry
        self._ttl_s = ttl_s

    def __getitem__(self, key: str) -> V:
        is_live = isinstance(key, str) and not self._expiry.is_hidden(key)
        value = self._decode(key, self._channel.value.get(VALUE + key) if is_live else None)
        if value is _Absent.VALUE:
            raise KeyError(key)
        return value

    def __iter__(self) -> Iterator[str]:
        keys = (each[1:] for each in self._channel.value if each.startswith(VALUE))
        return filter(self.__contains__, keys)

    def _iter_entries(self) -> Iterator[tuple[str, bytes]]:
        for key, raw in self._channel.value.items():
            if key.startswith(VALUE) and not self._expiry.is_hidden(key[1:]):
                yield key[1:], raw

    async def put(self, key: str, value: V) -> None:
        """Set ``key``, which has up to 254 bytes, and restart its lifetime; see `Map.put`."""
        await self.put_all({key: value})

    async def put_all(self, items: Mapping[str, V]) -> None:
        """Set many keys, as `Map.put_all` does. Up to 5,000 keys form one atomic update."""
        stamp = self._expiry.pack_stamp(self._ttl_s)
        entries: list[tuple[str, bytes]] = []
        for key, value in items.items():
            pack_text(key, MAX_KEY_BYTES - len(VALUE))
            entries += (VALUE + key, self._encode(key, value)), (STAMP + key, stamp)
        for part in batched(entries, MAX_BATCH_OPERATIONS, strict=False):
            await self._channel.update(self._put_entries, part)

    async def touch(self, key: str) -> bool:
        """Restart the lifetime of ``key``, or return False if it is absent.

        Unlike `put`, this does not undo another peer's concurrent `remove`.
        """
        if key not in self:
            return False
        stamp = self._expiry.pack_stamp(self._ttl_s)
        await self._channel.update(self._put_entries, ((STAMP + key, stamp),))
        return True

    def _put_entries(
        self, entries: OrMap, origin: Origin, items: tuple[tuple[str, bytes], ...]
    ) -> OrMap:
        batch = Batch[OrMap]()
        for key, raw in items:
            batch.add(OrMap.put, key, raw)
        # Of two concurrent stamps, the later one must win, however often the other was rewritten.
        now_us = round(self._expiry.read_wall_clock() * 1e6)
        return batch(entries, origin).with_min_lamport(origin.peer, now_us)

    async def remove(self, key: str) -> None:
        """Remove ``key`` if it exists. A concurrent `put` wins, but a `touch` does not."""
        await self._channel.update(remove_keys, [key])

    def watch(self, prefix: str = "") -> AsyncIterator[MapChange[V]]:
        """Yield the entries and their changes, as `Map.watch` does. An expiry is a removal."""
        shown: set[str] = set()

        def translate(change: KeyChange) -> MapChange[V] | None:
            key = change.key[1:]
            value = self._decode(key, None if self._expiry.is_hidden(key) else change.after)
            if value is not _Absent.VALUE:
                shown.add(key)
                return MapChange(key, value)
            if key not in shown:
                return None
            shown.remove(key)
            return _Removal(key, None)

        feed = self._channel._open_feed(VALUE + prefix)
        self._expiry.feeds.add(feed)
        return _Watch(feed, translate)
