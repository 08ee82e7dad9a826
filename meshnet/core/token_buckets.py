"""Per-source rate limiting with a bounded table of token buckets."""

from __future__ import annotations

import functools
import ipaddress
from collections.abc import Hashable

# An attacker with more source addresses than this occasionally gets a fresh bucket.
MAX_BUCKETS = 4096


class TokenBuckets[K: Hashable]:
    """One token bucket per key, refilled at ``per_s`` up to ``burst``, with LRU eviction."""

    __slots__ = ("_buckets", "_burst", "_per_s", "refused_at")

    def __init__(self, per_s: float, burst: float) -> None:
        self._per_s = per_s
        self._burst = burst
        self._buckets: dict[K, tuple[float, float]] = {}
        self.refused_at = float("-inf")
        """When any key last lacked tokens."""

    def take(self, key: K, amount: float, now: float, reserve: float = 0.0) -> bool:
        """Take ``amount`` of the key's tokens if that leaves ``reserve``, or else return False."""
        tokens, filled_at = self._buckets.pop(key, (self._burst, now))
        # A clock that steps backwards neither adds nor removes tokens.
        tokens = min(self._burst, tokens + max(0.0, now - filled_at) * self._per_s)
        allowed = tokens >= amount + reserve
        if not allowed:
            self.refused_at = now
        if len(self._buckets) >= MAX_BUCKETS:
            del self._buckets[next(iter(self._buckets))]
        self._buckets[key] = (tokens - amount if allowed else tokens, now)
        return allowed

    def __len__(self) -> int:
        return len(self._buckets)


@functools.lru_cache(maxsize=512)  # Each new connection is compared with all half-open ones.
def compute_source_key(host: str) -> bytes:
    """Return a host's rate-limit key: its IPv4 address, or its IPv6 /64, which one host may own."""
    packed = ipaddress.ip_address(host).packed
    return packed if len(packed) == 4 else packed[:8]
