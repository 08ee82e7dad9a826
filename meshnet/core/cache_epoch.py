"""Invalidation and limits of the forwarding caches, which store forwarding decisions."""

from __future__ import annotations

from typing import Any

# Lifetime of a cache entry. The switch, sessions and PMTUD learn of traffic at most this late.
FORWARDING_CACHE_TTL_S = 0.5
# More flows than a busy host has within one entry lifetime.
MAX_CACHED_FLOWS = 1024


class CacheEpoch:
    """Empties the forwarding caches when a session, address, path or MAC changes."""

    def __init__(self) -> None:
        self._caches: list[dict[Any, Any]] = []

    def create_cache(self) -> dict[Any, Any]:
        """Return a dictionary whose entries last until the epoch advances."""
        self._caches.append({})
        return self._caches[-1]

    def advance(self) -> None:
        for cache in self._caches:
            cache.clear()
