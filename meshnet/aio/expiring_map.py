"""`ExpiringMap`: a `Map` whose keys disappear a fixed time after their last write or touch."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator, Mapping

from meshnet.aio.expiry import STAMP, VALUE, Expiry, add_removal
from meshnet.aio.shared_map import Codec, Map, MapChange, _Absent, _Removal, _Watch
from meshnet.core.gossip.state.fragments import MAX_CHANNEL_NAME_BYTES
from meshnet.crdt.base import MAX_KEY_BYTES, KeyChange
from meshnet.crdt.batch import Batch
from meshnet.crdt.orset import OrMap
from meshnet.crdt.puts import Put, pack_put
from meshnet.errors import ConfigError
from meshnet.wire.cursor import pack_text

# It keeps the stamps from a plain map of the same name.
_CHANNEL_PREFIX = "expiring:"
MIN_TTL_S, MAX_TTL_S = 0.001, 100 * 365 * 86400


def build_channel_name(name: str) -> str:
    """Return the name of an expiring map's channel. Raises ConfigError."""
    try:
        pack_text(name, MAX_CHANNEL_NAME_BYTES - len(_CHANNEL_PREFIX))
    except (ValueError, TypeError) as error:
        raise ConfigError(f"map name: {error}") from None
    return _CHANNEL_PREFIX + name


def _check_key(key: str) -> str:
    pack_text(key, MAX_KEY_BYTES - len(VALUE))
    return key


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

    def __len__(self) -> int:
        entries, others = self._channel.value, self._filter.find_invalid(self._is_value)
        hidden = (VALUE + key for key in self._expiry.list_hidden())
        return (
            len(entries) - len(others) - sum(key in entries and key not in others for key in hidden)
        )

    def _is_value(self, entry_key: str, raw: bytes) -> bool:
        self._expiry.observe(key := entry_key[1:])  # `list_hidden` must know of every change.
        return entry_key.startswith(VALUE) and self._is_decodable(key, raw)

    def _iter_entries(self) -> Iterator[tuple[str, bytes]]:
        for key, raw in self._channel.value.items():
            if key.startswith(VALUE) and not self._expiry.is_hidden(key[1:]):
                yield key[1:], raw

    async def put(self, key: str, value: V) -> None:
        """Set ``key``, which has up to 254 bytes, and restart its lifetime; see `Map.put`."""
        await self.put_all({key: value})

    async def put_all(self, items: Mapping[str, V]) -> None:
        """Set many keys, as `Map.put_all` does. Up to 5,000 keys form one atomic update."""
        await self._put_packed(self._iter_puts(items))

    def _iter_puts(self, items: Mapping[str, V]) -> Iterator[tuple[str, Put]]:
        stamp = self._expiry.pack_stamp(self._ttl_s)
        for key, value in items.items():
            raw = self._encode(_check_key(key), value)
            yield VALUE + key, pack_put(VALUE + key, 1, raw)
            yield STAMP + key, pack_put(STAMP + key, 1, stamp)

    async def touch(self, key: str) -> bool:
        """Restart the lifetime of ``key``, and return whether the map has it when the call returns.

        Unlike `put`, this does not undo another peer's concurrent `remove`.
        """
        if key not in self:
            return False
        await self._channel._update_map(
            OrMap.put, STAMP + key, self._expiry.pack_stamp(self._ttl_s)
        )
        return key in self  # A removal may have arrived during the update.

    async def remove(self, key: str) -> None:
        """Remove ``key`` if it exists. A concurrent `put` wins, but a `touch` does not."""
        batch = Batch[OrMap]()
        add_removal(batch, _check_key(key))
        await self._channel._update_map(batch)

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
