"""Measures the sustained loss of a direct path, and decides when a relay is better.

Probes are small and rare, so they pass a policer that drops much of the traffic. The gaps in a
session's replay window show the loss of all datagrams, at no cost per datagram.

A *held-down* path (wire.md section 4.3) is tested with handshakes, because that needs no support
from the peer, and disturbs no traffic.
"""

from __future__ import annotations

import attrs

# TCP causes far less loss than this when it saturates a path, even a slow one.
HIGH_LOSS = 0.15
# A sample with less loss than this ends a lossy period.
LOW_LOSS = 0.05
MIN_LOSSY_S = 30.0
MIN_SAMPLE_DATAGRAMS = 30
# A path that is too idle to fill a sample in this time shows no evidence of loss.
MAX_SAMPLE_S = 30.0
# A path that delivers this many datagrams per second, about 10 Mb/s, is congested rather than bad.
MAX_LOSSY_RATE = 1000.0
# A relay must be better for this long, as the cost of its idle links lags. The greater name waits
# twice as long, because two ends that both hold the path down refuse each other's test handshakes.
BETTER_RELAY_S = 20.0
# At 30 % loss in one direction, this many consecutive successes take over an hour on average.
TEST_INTERVAL_S = 5.0
TEST_HANDSHAKES = 16
MAX_HOLD_DOWN_S = 1800.0
# A hold-down lasts only while a relay carries the session, which has this long to be established.
SWITCH_S = 5.0


@attrs.define(eq=False, repr=False)
class LossMeter:
    """Tracks the current period of consecutive lossy samples of the datagrams from one peer."""

    _sampled_at: float = float("-inf")
    _lossy_since: float = 0.0
    _sample: tuple[int, int] = (0, 0)
    _period: tuple[int, int] = (0, 0)

    def add(self, sent: int, lost: int, now: float) -> None:
        """Record that the peer has sent further datagrams, of which ``lost`` did not arrive."""
        self._sample = sent, lost = self._sample[0] + sent, self._sample[1] + lost
        elapsed_s = now - self._sampled_at
        if elapsed_s > MAX_SAMPLE_S:
            self.reset(now)
        elif sent >= MIN_SAMPLE_DATAGRAMS:
            if lost < LOW_LOSS * sent or sent - lost > MAX_LOSSY_RATE * elapsed_s:
                self.reset(now)
                return
            self._period = self._period[0] + sent, self._period[1] + lost
            self._sample, self._sampled_at = (0, 0), now

    def reset(self, now: float) -> None:
        """End the lossy period."""
        self._sample = self._period = (0, 0)
        self._sampled_at = self._lossy_since = now

    @property
    def sustained_loss(self) -> float:
        """The fraction of datagrams lost, or 0 unless the loss is both high and lasting."""
        sent, lost = self._period
        is_lasting = self._sampled_at - self._lossy_since >= MIN_LOSSY_S
        return lost / sent if is_lasting and lost >= HIGH_LOSS * sent else 0.0


@attrs.define(eq=False, repr=False)
class HoldDown:
    """The state of a direct path that was left for a relay of at most this ``cost``."""

    since: float
    cost: int
    successes: int = 0
    """The consecutive test handshakes that got a response."""
