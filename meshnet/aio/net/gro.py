"""Disables UDP_GRO temporarily if the kernel appears to corrupt coalesced datagrams.

Some drivers and kernels coalesce incorrectly, so that almost nothing authenticates. Forged
datagrams fail too, and any on-path attacker can send those. GRO is therefore disabled only after a
second without a valid burst, and stays off only if datagrams then authenticate. An attacker who
sends junk while the socket is otherwise idle can still reduce throughput for a minute.
"""

from __future__ import annotations

import math

from meshnet._util.backoff import compute_backoff_s

MAX_FAILED_BURSTS = 3
FAILURE_WINDOW_S = 1.0
DISABLED_S = 60.0
MIN_BACKOFF_S = 60.0
MAX_BACKOFF_S = 3600.0


class GroMonitor:
    """Decides, from authentication failures, when to disable and re-enable GRO on one socket."""

    def __init__(self) -> None:
        self.is_disabled = False
        self._failures = 0
        self._failing_since = 0.0
        self._is_confirmed = False
        self._enable_at = 0.0
        self._trusted_until = -math.inf
        self._false_alarms = 0

    @property
    def is_healthy(self) -> bool:
        """True if UDP GRO is enabled and no datagrams have recently failed authentication."""
        return not (self.is_disabled or self._failures)

    def record_burst(self, now: float, *, verified: bool, coalesced: bool) -> None:
        """Record whether most datagrams of a burst authenticated, and if GRO coalesced them."""
        if self.is_disabled:
            if verified:
                self._is_confirmed = True
            elif not self._is_confirmed:
                # Datagrams also fail without GRO, so they were forged. Ignore failures for a period
                # that grows exponentially.
                backoff_s = compute_backoff_s(
                    self._false_alarms, min_s=MIN_BACKOFF_S, max_s=MAX_BACKOFF_S
                )
                self.is_disabled, self._trusted_until = False, now + backoff_s
                self._false_alarms += 1
        elif verified:
            self._failures = 0
        elif coalesced and now >= self._trusted_until:
            if not self._failures:
                self._failing_since = now
            self._failures += 1
            if (
                self._failures >= MAX_FAILED_BURSTS
                and now >= self._failing_since + FAILURE_WINDOW_S
            ):
                self.is_disabled, self._is_confirmed, self._failures = True, False, 0
                self._enable_at = now + DISABLED_S

    def poll(self, now: float) -> None:
        """Re-enable UDP GRO on the socket once its temporary suspension has expired."""
        if self.is_disabled and now >= self._enable_at:
            self.is_disabled = False
