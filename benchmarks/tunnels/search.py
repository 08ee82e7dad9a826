"""Searches for the highest packet rate that a tunnel sustains with acceptable loss."""

import math
from collections.abc import Callable
from typing import NamedTuple

MAX_LOSS = 0.01
PROBES = 8
_INITIAL_RATE_PER_S = 20_000.0
# A sender that achieves less than this fraction of the requested rate is saturated.
_MIN_SEND_RATIO = 0.5


class Probe(NamedTuple):
    """The result of one trial, in datagrams per second."""

    sent_per_s: float
    received_per_s: float


def find_max_rate(probe: Callable[[float], Probe]) -> float:
    """Return the highest receive rate at which the loss is at most `MAX_LOSS`.

    ``probe`` runs one trial at the given send rate. The rate is doubled or halved until the limit
    is bracketed, and then bisected, for `PROBES` trials in total.
    """
    best = below = 0.0
    above = math.inf
    rate = _INITIAL_RATE_PER_S
    for _ in range(PROBES):
        trial = probe(rate)
        is_acceptable = trial.received_per_s >= (1 - MAX_LOSS) * trial.sent_per_s
        if is_acceptable:
            best = max(best, trial.received_per_s)
        if is_acceptable and trial.sent_per_s > _MIN_SEND_RATIO * rate:
            below = rate
        else:
            above = rate
        if above == math.inf:
            rate = 2 * below
        elif below == 0.0:
            rate = above / 2
        else:
            rate = math.sqrt(below * above)
    return best
