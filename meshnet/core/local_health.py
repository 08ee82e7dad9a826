"""Local health (Lifeguard, arXiv 1707.00788): event-loop lag, used to stretch timeouts.

A response waits in our socket until we read it. Peers on the same host, and often peers that start
together, are as overloaded as we are. Retransmitting meanwhile adds load and increases the lag:
forty nodes starting on two cores would spend most of their time on requests that were already
answered. So timeouts grow with our own lag. A node without lag uses the normal timeouts.

A node that has waited for much of the last minute is overloaded. Its backoff grows for as long as
that lasts, which lowers the rate of new work until the node can keep up.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from meshnet.core.timers import STALL_THRESHOLD_S

# Decay time constant: one lag sample says little about a few seconds later.
DECAY_S = 1.0
# A process that keeps waiting seconds for the CPU also samples its lag only that often. A single
# stall must not slow down failure detection, so this applies only to a long lag that recurs.
OVERLOAD_DECAY_S = 4.0
LONG_LAG_S = 0.5
RECURRENCE_S = 10.0

# An idle node samples its lag only every few seconds, so a bound on the lag must span many samples.
BOUND_DECAY_S = 120.0

MAX_LAG_S = 1.0
# A greater lag means that the machine was suspended rather than overloaded.
SUSPEND_THRESHOLD_S = 5.0
# A request waits one loop iteration at the peer, and its response one here. That is doubled to
# allow for peers with more lag than ours.
RESPONSE_LAG_FACTOR = 4.0
# A liveness check waits for at least this many expected response times.
LOST_RESPONSE_TIMES = 2.0

# Pressure is the recent time spent in stalls, as in Linux's pressure stall information. It decays
# with this time constant, and so approaches this value on a node that always lags.
PRESSURE_DECAY_S = 30.0
# A single stall adds less pressure than is tolerated, so only recurring ones cause a backoff.
MAX_STALL_PRESSURE_S = 2.0
TOLERATED_PRESSURE_S = 3.0
# The backoff is this multiple of the excess, and so below a minute.
BACKOFF_FACTOR = 2.0
# Queues hold several iterations' work under overload, so a response may take this share of it.
RESPONSE_BACKOFF_SHARE = 0.25


class LocalHealth:
    """Tracks the recent peak of event-loop lag, with exponential decay."""

    def __init__(self) -> None:
        self.estimate_remote_backoff_s: Callable[[float], float] = lambda _now: 0.0
        """Returns a lower bound of the backoff while other peers are probably overloaded."""
        self.estimate_remote_response_s: Callable[[float], float] = lambda _now: 0.0
        """Returns how long other peers may suddenly take to respond, though this node is idle."""
        self._lag_s = 0.0
        self._recorded_at = -math.inf
        self._decay_s = DECAY_S
        self._bound_s, self._bound_at = 0.0, -math.inf
        self._pressure_s, self._pressure_at = 0.0, -math.inf

    def record_lag(self, lag_s: float, now: float, threshold_s: float = STALL_THRESHOLD_S) -> None:
        """Record that a timer or received data has waited ``lag_s`` seconds for this process.

        A wait above ``threshold_s`` is a stall, which adds pressure.
        """
        if lag_s > threshold_s and now > self._pressure_at:
            stalled_s = min(lag_s, now - self._pressure_at, MAX_STALL_PRESSURE_S)
            self._pressure_s, self._pressure_at = self._estimate_pressure_s(now) + stalled_s, now
        if not 0.0 < lag_s < SUSPEND_THRESHOLD_S:
            return
        capped_s = min(lag_s, MAX_LAG_S)
        if capped_s >= self._estimate_bound_s(now):
            self._bound_s, self._bound_at = capped_s, now
        if capped_s >= self.estimate_lag_s(now):
            # A wait that mostly precedes the last sample belongs to the same stall.
            if now - self._recorded_at > lag_s / 2:
                has_recurred = now - self._recorded_at < RECURRENCE_S
                is_long = min(self._lag_s, lag_s) >= LONG_LAG_S
                self._decay_s = OVERLOAD_DECAY_S if has_recurred and is_long else DECAY_S
            self._lag_s, self._recorded_at = capped_s, now

    def estimate_lag_s(self, now: float) -> float:
        """Return the estimated event-loop lag: how long received data may wait to be read."""
        return _decay(self._lag_s, now - self._recorded_at, self._decay_s)

    def estimate_response_s(self, now: float) -> float:
        """Return how long a peer's response may take because of event-loop lag alone."""
        queued_s = RESPONSE_BACKOFF_SHARE * self.get_overload_backoff_s(now)
        return max(RESPONSE_LAG_FACTOR * self.estimate_lag_s(now), queued_s)

    def get_min_timeout_s(self, now: float) -> float:
        """Return how long any peer must get to respond, given this node's event-loop lag."""
        response_s = max(self.estimate_response_s(now), self.estimate_remote_response_s(now))
        return LOST_RESPONSE_TIMES * response_s

    def get_overload_backoff_s(self, now: float) -> float:
        """Return how long to defer work that loads all peers; 0 unless this node is overloaded."""
        backoff_s = BACKOFF_FACTOR * (self._estimate_pressure_s(now) - TOLERATED_PRESSURE_S)
        return max(backoff_s, self.estimate_remote_backoff_s(now))

    def estimate_max_response_s(self, now: float) -> float:
        """Return how much of an RTT the event-loop lag of the last minutes could explain."""
        return RESPONSE_LAG_FACTOR * self._estimate_bound_s(now)

    def _estimate_bound_s(self, now: float) -> float:
        return _decay(self._bound_s, now - self._bound_at, BOUND_DECAY_S)

    def _estimate_pressure_s(self, now: float) -> float:
        return _decay(self._pressure_s, now - self._pressure_at, PRESSURE_DECAY_S)


def _decay(value: float, age_s: float, time_constant_s: float) -> float:
    # Gossip passes the time of its last input, which can precede the sample, even by a suspend.
    return value * math.exp(-max(0.0, age_s) / time_constant_s)
