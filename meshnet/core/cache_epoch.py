"""Invalidation and limits of the flow caches, which store forwarding decisions."""

from __future__ import annotations

# Lifetime of a cache entry. The switch, sessions and PMTUD learn of traffic at most this late.
FLOW_CACHE_TTL_S = 0.5
# More flows than a busy host has within one entry lifetime.
MAX_CACHED_FLOWS = 1024


class CacheEpoch:
    """A counter that invalidates the flow caches when a session, address, path or MAC changes."""

    __slots__ = ("number",)

    def __init__(self) -> None:
        self.number = 0
