"""The loss, delay, jitter and rate limit of a lab's underlay, and a sans-IO model of such a link.

The model serves kernels without netem. A frame passes a short queue, a rate limit and a propagation
delay. The queue is a virtual clock (GCRA, ATM Forum TM 4.0): a frame starts when the previous one
has been transmitted.
"""

from __future__ import annotations

from collections import deque
from random import Random

from meshnet.values import Value

# A typical switch's queue. A longer one would add delay, which has its own option.
MAX_QUEUE_S = 0.05
# Even a slow link must absorb a burst of full-size frames, such as a handshake.
MAX_QUEUE_BYTES = 32 * 1514
# Limits the frames in flight, and so memory use, to about 25 MB per direction.
MAX_FRAMES = 16_384


class Impairments(Value):
    """Underlay impairments, applied independently in each direction; none by default."""

    loss_percent: float = 0.0
    """The percentage of packets between two hosts that are dropped at random."""
    delay_s: float = 0.0
    """The one-way delay added between two hosts."""
    jitter_s: float = 0.0
    """The maximum random delay added to each packet. Packets are never reordered."""
    rate_bits_per_s: float = 0.0
    """Each host's transmit and receive rate limit; 0 means unlimited."""

    @property
    def needs_emulator(self) -> bool:
        """True if packets must be queued, which needs the link emulator: a bridge can only drop."""
        return bool(self.delay_s or self.jitter_s or self.rate_bits_per_s)


class EmulatedLink:
    """A one-way FIFO link with delay, jitter and a rate limit; it drops when its queue is full."""

    def __init__(self, impairments: Impairments, rng: Random) -> None:
        """Configure the emulated link's delay, jitter and rate; the lab's bridge applies loss."""
        self._delay_s = impairments.delay_s
        self._jitter_s = impairments.jitter_s
        self._rate = impairments.rate_bits_per_s
        self._max_queue_s = 0.0
        if self._rate:
            self._max_queue_s = max(MAX_QUEUE_S, 8 * MAX_QUEUE_BYTES / self._rate)
        self._rng = rng
        self._in_flight: deque[tuple[float, bytes]] = deque()
        self._sent_at = 0.0
        self._last_arrival = 0.0
        self.lost = 0

    def put(self, frame: bytes, now: float) -> None:
        """Enqueue ``frame`` on the emulated link at time ``now``, which must be monotonic."""
        start = max(now, self._sent_at)
        if start - now > self._max_queue_s or len(self._in_flight) >= MAX_FRAMES:
            self.lost += 1
            return
        self._sent_at = start + 8 * len(frame) / self._rate if self._rate else now
        arrival = self._sent_at + self._delay_s
        if self._jitter_s:
            arrival += self._rng.uniform(0.0, self._jitter_s)
        self._last_arrival = max(arrival, self._last_arrival)
        self._in_flight.append((self._last_arrival, frame))

    def pop_arrived(self, now: float) -> list[bytes]:
        """Remove and return the frames that have crossed the emulated link by ``now``."""
        frames = []
        while self._in_flight and self._in_flight[0][0] <= now:
            frames.append(self._in_flight.popleft()[1])
        return frames

    @property
    def next_arrival(self) -> float | None:
        """The time at which the next frame exits the emulated link; None if none is in flight."""
        return self._in_flight[0][0] if self._in_flight else None
