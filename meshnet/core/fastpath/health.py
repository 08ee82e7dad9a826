"""Heartbeat scheduling and failure detection for one fast-path tunnel."""

from __future__ import annotations

import math
from collections import deque

from meshnet._util.backoff import compute_backoff_s

# Heartbeat interval of a healthy tunnel while it is busy or idle. With many tunnels, the busy
# interval is at least `INTERVAL_PER_TUNNEL_S` times their number, to bound the work.
BUSY_S = 0.25
IDLE_S = 5.0
INTERVAL_PER_TUNNEL_S = 0.001
# Heartbeat interval while a reply is outstanding, since heartbeats can be lost.
GAP_S = 0.08
LOST_S = 0.5
LOST_RTTS = 3.0
# Backoff for retrying an unhealthy tunnel, and the consecutive replies that make it healthy.
MIN_RETRY_BACKOFF_S = 1.0
MAX_RETRY_BACKOFF_S = 4.0
REQUIRED_REPLIES = 3
# Only replies to this many most recent heartbeats count.
MAX_OUTSTANDING = 16


class TunnelHealth:
    """Decides whether a fast-path tunnel is healthy, from the replies to numbered heartbeats."""

    def __init__(self) -> None:
        self.is_healthy = False
        self._number = 0
        self.reset()

    def reset(self) -> None:
        """Reset the health state of a fast-path tunnel, because its VXLAN endpoint has changed."""
        self.is_healthy = False
        self._sent_at = -math.inf
        self._unanswered_since: float | None = None
        self._replies = 0
        self._timeouts = 0
        self._outstanding = deque[int](maxlen=MAX_OUTSTANDING)

    @property
    def is_waiting(self) -> bool:
        """True if the reply to a fast-path tunnel heartbeat is outstanding."""
        return self._unanswered_since is not None

    def overdue_since(self, now: float, rtt_s: float) -> float | None:
        """Return the send time of the first unanswered tunnel heartbeat if overdue, else None."""
        since = self._unanswered_since
        is_late = since is not None and now - since >= max(GAP_S, 2.0 * rtt_s)
        return since if is_late else None

    def restart_timeout(self) -> None:
        """Restart the tunnel heartbeat timeout, as a local stall delayed reading the replies."""
        self._unanswered_since = None

    def check_timeout(self, now: float, rtt_s: float) -> bool:
        """Return True if heartbeats have timed out, and then mark the tunnel as unhealthy."""
        since = self._unanswered_since
        if since is None or now - since < max(LOST_S, LOST_RTTS * rtt_s):
            return False
        self.is_healthy = False
        self._unanswered_since = None
        self._replies = 0
        self._timeouts += 1
        return True

    def next_heartbeat(self, now: float, busy_s: float | None) -> int | None:
        """Return the number of the tunnel heartbeat to send now, or None if none is due.

        ``busy_s`` is the heartbeat interval if frames may be in flight, and None if idle.
        """
        if self.is_waiting or (self._replies and not self.is_healthy):
            wait_s = GAP_S
        elif self.is_healthy:
            wait_s = busy_s if busy_s is not None else IDLE_S
        else:
            wait_s = compute_backoff_s(
                self._timeouts, min_s=MIN_RETRY_BACKOFF_S, max_s=MAX_RETRY_BACKOFF_S
            )
        if now - self._sent_at < wait_s:
            return None
        self._number = (self._number + 1) % 2**32
        self._outstanding.append(self._number)
        self._sent_at = now
        if self._unanswered_since is None:
            self._unanswered_since = now
        return self._number

    def receive_reply(self, number: int) -> bool:
        """Record a heartbeat reply; return True if it makes the tunnel healthy."""
        if number not in self._outstanding:
            return False
        self._outstanding.clear()
        self._unanswered_since = None
        self._timeouts = 0
        self._replies += 1
        if self.is_healthy or self._replies < REQUIRED_REPLIES:
            return False
        self.is_healthy = True
        return True
