"""Link costs: a stable routing metric derived from RTT and loss.

A route's cost is the sum of its link costs, so a cost is a time: a fixed per-hop part plus the RTT,
scaled by the expected retransmissions (ETX: De Couto et al., MobiCom 2003; RTT as in Babel, RFC
9616).

Every cost change is flooded and makes all peers recompute routes. Costs are therefore quantised
into steps and re-announced only when off by more than a step (hysteresis, as in RFC 8966 appendix
A.3). A single outlier has no effect, and jitter around one RTT yields one announcement.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable

from meshnet.core.token_buckets import TokenBuckets
from meshnet.ids import PeerName

# From wire.md section 6.4.
COST_UNIT_S = 1e-4
HOP_COST = 100
"""10 ms: the cost of the fastest or an unmeasured link. An extra hop must save more than this."""
MAX_COST = 0xFFFF
NO_UDP_COST = 1 << 20
"""Penalty for a link on which TCP works but UDP is blocked.

It exceeds the sum of all other costs on a route, so a cheaper route has UDP end to end. Such a
link is a last resort, on which datagrams need a TCP tunnel.
"""
NO_FRAMES_COST = NO_UDP_COST + MAX_COST
"""The cost of a link that has neither UDP nor the TCP fallback, so that routes prefer a tunnel."""
_COST_BYTES = 2
_NO_UDP_FLAG = 1

STEPS_PER_DOUBLING = 2.0
# Small enough that 20 % loss in one direction changes the announced cost.
HYSTERESIS_STEPS = 1.25
# Hysteresis while the average has few samples. It corrects a small initial error, which together
# with later jitter could otherwise reach `HYSTERESIS_STEPS`.
WARMUP_HYSTERESIS_STEPS = 0.75
# A link within this many steps of the minimum cost is announced at the minimum.
MIN_STEPS = 0.6
# Samples needed to compute a cost. This many consecutive outliers on one side reset the average.
MIN_SAMPLES = 3
OUTLIER_STEPS = 2.0
# At one sample per 5 s, the RTT is smoothed over two minutes. Loss samples are binary and need more
# smoothing; a lossy path is probed every second (LOSSY_INTERVAL_S). With a single gain, the cost of
# a link with 20 % loss would oscillate by several steps.
RTT_GAIN = 1.0 / 24.0
LOSS_GAIN = 1.0 / 32.0
# A link with more loss than this is probed even while idle. Traffic avoids a bad link, so its
# recovery would otherwise go unnoticed.
MAX_STABLE_LOSS = 0.01
# A link with this much loss is unusable. The cap keeps the divisor above zero.
MAX_LOSS = 0.9
# A flapping cost is announced at most once a minute, after an initial burst.
CHANGES_PER_S = 1.0 / 60.0
CHANGES_BURST = 2.0

_OUTLIER_FACTOR = math.pow(2.0, OUTLIER_STEPS / STEPS_PER_DOUBLING)
_MAX_STEP = math.ceil(STEPS_PER_DOUBLING * math.log2(MAX_COST / HOP_COST))

Sample = tuple[PeerName, float | None]
"""The probed peer and the RTT in seconds, or None if the probe was lost."""


def step_to_cost(step: int) -> int:
    """Return the link cost that is announced for a step of the logarithmic cost scale."""
    return min(round(HOP_COST * math.pow(2.0, step / STEPS_PER_DOUBLING)), MAX_COST)


def cost_to_step(cost: int) -> int:
    """Return the step of the logarithmic link cost scale that is nearest to ``cost``."""
    return round(_steps(cost))


def pack_cost(cost: int) -> bytes:
    """Encode a link cost as an entry value of the peer record (wire.md section 6.4)."""
    if cost == HOP_COST:
        return b""
    measured = cost % NO_UDP_COST
    flags = bytes((_NO_UDP_FLAG,)) if cost > measured else b""
    return measured.to_bytes(_COST_BYTES, "big") + flags


def parse_cost(value: bytes) -> int:
    """Parse an announced link cost, ignoring unknown flags and trailing bytes.

    The result is at least `HOP_COST`, so that a peer cannot attract traffic by announcing less.
    """
    if len(value) < _COST_BYTES:
        return HOP_COST
    without_udp = len(value) > _COST_BYTES and value[_COST_BYTES] & _NO_UDP_FLAG
    measured = max(HOP_COST, int.from_bytes(value[:_COST_BYTES], "big"))
    return measured + NO_UDP_COST if without_udp else measured


class CostMeter:
    """Smooths one link's RTT and loss into a quantised routing cost, initially ``cost``."""

    def __init__(self, cost: int = HOP_COST) -> None:
        self.announced_step = cost_to_step(cost)
        """The current step. The owner sets it to `compute_target_step` when it may announce."""
        self._recent: deque[float] = deque(maxlen=MIN_SAMPLES)
        self._smoothed = float(cost)
        self._gain = 1.0
        self._loss = 0.0

    @property
    def cost(self) -> int:
        return step_to_cost(self.announced_step)

    @property
    def rtt_s(self) -> float:
        """The smoothed RTT."""
        return (self._smoothed - HOP_COST) * COST_UNIT_S

    def record_rtt(self, rtt_s: float) -> None:
        """Record the RTT of a UDP probe, or of the link's TCP ping if UDP is blocked."""
        self._recent.append(HOP_COST + max(0.0, rtt_s) / COST_UNIT_S)
        self._loss -= LOSS_GAIN * self._loss
        if len(self._recent) < MIN_SAMPLES:
            return
        ordered = sorted(self._recent)
        # Compute the median directly: importing `statistics` adds 4 ms to a node's startup.
        median = (ordered[(len(ordered) - 1) // 2] + ordered[len(ordered) // 2]) / 2
        if self._are_all_outliers(self._smoothed):
            self._smoothed, self._gain = median, 1.0 / MIN_SAMPLES
            return
        # After warm-up, avoid the median: overlapping windows would triple the average's noise.
        sample = median if self._is_warming_up else self._recent[-1]
        low, high = self._smoothed / _OUTLIER_FACTOR, self._smoothed * _OUTLIER_FACTOR
        sample = min(max(sample, low), high)
        self._smoothed += self._gain * (sample - self._smoothed)
        # Weight early samples equally, so that the first one does not dominate.
        self._gain = max(RTT_GAIN, self._gain / (1.0 + self._gain))

    def record_loss(self) -> None:
        """Record a lost probe in the loss estimate that scales a link's routing cost."""
        self._loss += LOSS_GAIN * (1.0 - self._loss)

    @property
    def is_stable(self) -> bool:
        """False if the link needs more RTT samples soon, as it is lossy or may have changed."""
        if self._loss > MAX_STABLE_LOSS:
            return False
        deviation = _steps(self._recent[-1]) - _steps(self._smoothed) if self._recent else 0.0
        return abs(deviation) < OUTLIER_STEPS

    def compute_target_step(self) -> int:
        """Return the quantised link cost to announce, unchanged within the hysteresis band."""
        delivery_ratio = 1.0 - min(self._loss, MAX_LOSS)
        steps = _steps(self._smoothed / (delivery_ratio * delivery_ratio))
        if steps < MIN_STEPS:
            return 0
        hysteresis = WARMUP_HYSTERESIS_STEPS if self._is_warming_up else HYSTERESIS_STEPS
        if abs(steps - self.announced_step) <= hysteresis:
            return self.announced_step
        return min(round(steps), _MAX_STEP)

    @property
    def _is_warming_up(self) -> bool:
        return self._gain > RTT_GAIN

    def _are_all_outliers(self, smoothed: float) -> bool:
        """Return True if all recent RTTs are outliers on one side; both sides mean jitter."""
        deviation = [_steps(sample) - _steps(smoothed) for sample in self._recent]
        return min(deviation) >= OUTLIER_STEPS or max(deviation) <= -OUTLIER_STEPS


def _steps(cost: float) -> float:
    return STEPS_PER_DOUBLING * math.log2(cost / HOP_COST)


class LinkCosts:
    """Tracks the measured cost of each local link and rate-limits its announcements."""

    def __init__(self, can_tunnel: Callable[[PeerName], bool] = lambda _peer: True) -> None:
        self._meters: dict[PeerName, CostMeter] = {}
        self.without_udp: set[PeerName] = set()
        """The linked peers to which UDP is blocked. The owner of this object maintains the set."""
        self._can_tunnel = can_tunnel
        """Returns True if both ends of the link to a peer have the TCP fallback."""
        # Buckets outlive their links, so that a flapping link cannot bypass the rate limit.
        self._rate_limiter: TokenBuckets[PeerName] = TokenBuckets(CHANGES_PER_S, CHANGES_BURST)

    def get(self, peer: PeerName) -> int:
        """Return the routing cost to announce for the link to ``peer``."""
        meter = self._meters.get(peer)
        cost = meter.cost if meter is not None else HOP_COST
        if peer not in self.without_udp:
            return cost
        return cost + NO_UDP_COST if self._can_tunnel(peer) else NO_FRAMES_COST

    def choose_sample_s(self, peer: PeerName, min_rtt_s: float, max_rtt_s: float) -> float:
        """Return the RTT within these bounds that is closest to the link's average.

        Scheduling delay makes a sample an interval, which moves the average only if the average
        lies outside it.
        """
        meter = self._meters.get(peer)
        return min(max(meter.rtt_s if meter is not None else 0.0, min_rtt_s), max_rtt_s)

    def seed(self, peer: PeerName, cost: int) -> None:
        """Seed a new link's routing cost with the one the peer still announces for the old link."""
        if cost >= NO_UDP_COST:
            self.without_udp.add(peer)
        self._meters[peer] = CostMeter(cost % NO_UDP_COST if cost < NO_FRAMES_COST else HOP_COST)

    def is_stable(self, peer: PeerName) -> bool:
        """Return True if the link to ``peer`` needs no more probes than an idle link."""
        meter = self._meters.get(peer)
        return meter is None or meter.is_stable

    def add_samples(self, samples: Iterable[Sample], now: float) -> bool:
        """Feed RTT and loss samples to the link costs; return True if an announced one changed."""
        changed = False
        for peer, rtt_s in samples:
            meter = self._meters.setdefault(peer, CostMeter())
            if rtt_s is None:
                meter.record_loss()
            else:
                meter.record_rtt(rtt_s)
            target = meter.compute_target_step()
            if target != meter.announced_step and self._rate_limiter.take(peer, 1.0, now):
                meter.announced_step = target
                changed = True
        return changed

    def forget(self, peer: PeerName) -> None:
        """Drop the RTT and loss measurements of the closed link to ``peer``."""
        self._meters.pop(peer, None)
        self.without_udp.discard(peer)
