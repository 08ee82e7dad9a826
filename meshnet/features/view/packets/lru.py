"""Bounds the tables that are keyed by what packets contain."""

from __future__ import annotations

from collections import OrderedDict


def put_lru[K, V](cache: OrderedDict[K, V], key: K, value: V, capacity: int) -> None:
    """Store an entry, and evict the least recently stored one beyond ``capacity``."""
    cache[key] = value
    cache.move_to_end(key)
    if len(cache) > capacity:
        cache.popitem(last=False)
