"""Dial backoff: exponential, with jitter and a ceiling.

When a host fails, many peers lose it simultaneously. Jitter keeps them from redialling in step.
"""

from __future__ import annotations

from meshnet._util.backoff import compute_backoff_s
from meshnet.ports import Rng

# The first retry is quick, because most links are lost to a node restart. With this ceiling, a host
# that rejoins a small mesh waits less than 3 s for its links.
MIN_DIAL_BACKOFF_S = 0.25
BACKOFF_FACTOR = 1.6
MAX_DIAL_BACKOFF_S = 2.0
# After a rejection that needs operator action, such as a wrong password.
REJECTED_DELAY_S = 15.0
# If the peer is at its link limit: initial backoff, initial backoff while we have no link, maximum.
MIN_PEER_FULL_BACKOFF_S = 30.0
MIN_ISOLATED_BACKOFF_S = 6.0
MAX_PEER_FULL_BACKOFF_S = 600.0
# Retry interval while this node is at its own link limit, which is cheap to check.
CONN_LIMIT_DELAY_S = 3.0
# Aggregate dial rate limit across all targets.
MAX_DIALS_PER_S = 10.0


def compute_dial_backoff_s(failures: int, ceiling: float, rng: Rng) -> float:
    """Return the jittered dial backoff after ``failures`` (>= 1) consecutive failures."""
    return _compute_jittered_s(MIN_DIAL_BACKOFF_S, failures, ceiling, rng)


def compute_peer_full_backoff_s(failures: int, rng: Rng, *, alone: bool) -> float:
    """Return the backoff for a peer at its link limit; ``alone`` means that we have no link."""
    min_s = MIN_ISOLATED_BACKOFF_S if alone else MIN_PEER_FULL_BACKOFF_S
    return _compute_jittered_s(min_s, failures, MAX_PEER_FULL_BACKOFF_S, rng)


def _compute_jittered_s(min_s: float, failures: int, max_s: float, rng: Rng) -> float:
    backoff_s = compute_backoff_s(failures - 1, min_s=min_s, max_s=max_s, factor=BACKOFF_FACTOR)
    return backoff_s * (0.5 + 0.5 * random_fraction(rng))


def compute_ceiling_s(targets: int) -> float:
    """Return the maximum dial backoff that keeps this many targets within the dial rate limit."""
    return max(MAX_DIAL_BACKOFF_S, targets / MAX_DIALS_PER_S)


def random_fraction(rng: Rng) -> float:
    """Return a uniform random number in [0, 1)."""
    return int.from_bytes(rng(4), "big") / 2**32
