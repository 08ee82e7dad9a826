"""Exponential backoff."""

from __future__ import annotations

# Every delay reaches its maximum well before this exponent; a larger one could overflow a float.
_MAX_EXPONENT = 64


def compute_backoff_s(retries: int, *, min_s: float, max_s: float, factor: float = 2.0) -> float:
    """Return ``min_s`` multiplied by ``factor`` once per previous retry, capped at ``max_s``."""
    return min(min_s * factor ** min(retries, _MAX_EXPONENT), max_s)
