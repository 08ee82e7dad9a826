"""Packetization layer path MTU discovery for datagrams (RFC 8899), using acknowledged probes.

It does not rely on ICMP, which firewalls drop and attackers can forge. IP fragmentation would need
no search, but many firewalls drop IP fragments too. The binary search starts at the minimum MTU:
starting at 1500 bytes would lose the first large datagrams of every session on a smaller path.
While large datagrams are being sent, the current size is confirmed periodically, because a shrunken
path drops them silently. The search then restarts from the minimum.
"""

from __future__ import annotations

# RFC 8899 section 5.1.2 (5.2 for the number of attempts): the minimum link MTU of RFC 791 and RFC
# 8200, less the IP and UDP headers.
MIN_DATAGRAM_BYTES = {False: 576 - 20 - 8, True: 1280 - 40 - 8}
"""Keyed by whether the path is IPv6."""
MAX_DATAGRAM_BYTES = {False: 9000 - 20 - 8, True: 9000 - 40 - 8}
TYPICAL_DATAGRAM_BYTES = {False: 1500 - 20 - 8, True: 1500 - 40 - 8}
MAX_SEND_BYTES = 65507
"""The maximum UDP payload over IPv4, which also limits one GSO send."""
MAX_PROBE_ATTEMPTS = 3
# The probe timeout is the greater of this time and this multiple of the RTT.
PROBE_TIMEOUT_S = 0.1
PROBE_TIMEOUT_RTTS = 1.5
# Interval for confirming the size in use, so a reduced MTU is detected within 0.6 s.
# Acknowledgements that long queues delay beyond all attempts still count when they arrive.
CONFIRM_S = 0.3
# Interval for checking whether the path MTU has grown.
RAISE_S = 30.0
# The search stops when the remaining range is this small.
SEARCH_RESOLUTION_BYTES = 8
# This many consecutive failures of the minimum size indicate a black hole, which is then rechecked
# at this interval even without traffic.
BLACK_HOLE_FAILURES = 3
BLACK_HOLE_RECHECK_S = 5.0


class PathMtu:
    """The MTU search state of one path. ``size_bytes`` is the largest usable UDP payload."""

    def __init__(self, *, ipv6: bool) -> None:
        self._ipv6 = ipv6
        self.size_bytes = MIN_DATAGRAM_BYTES[ipv6]
        self._ceiling_bytes = MAX_DATAGRAM_BYTES[ipv6] + 1
        """The smallest size that is known to fail."""
        self._probe_bytes = 0
        """The size being probed, or 0 if no probe is in flight."""
        self._probe_started_at = 0.0
        self._attempts = 0
        self._due_at: float | None = None
        self._raise_at = 0.0
        self._was_used = False
        self._resolution_bytes = SEARCH_RESOLUTION_BYTES
        self._minimum_failures = 0

    @property
    def is_black_hole(self) -> bool:
        """True if the path passes small datagrams, but not even those of the minimum MTU."""
        return self._minimum_failures >= BLACK_HOLE_FAILURES

    @property
    def ip_bytes(self) -> int:
        """The path MTU including the IP and UDP headers, as it is conventionally reported."""
        return self.size_bytes + (48 if self._ipv6 else 28)

    def next_deadline(self) -> float | None:
        """Return when path MTU probing is next due, or None while no large datagrams are sent."""
        return self._due_at

    def use(self, now: float) -> None:
        """Record that a datagram above the minimum MTU was sent, which keeps probing active."""
        self._was_used = True
        if self._due_at is None:
            self._due_at = now

    def measure(self, now: float) -> int | None:
        """Search to the exact byte from now on. Return `ip_bytes`, or None during a search."""
        self._resolution_bytes = 1
        self.use(now)
        return None if self._is_searching else self.ip_bytes

    def probe_due(self, now: float, *, rtt_s: float, last_received_at: float) -> int | None:
        """Return the size of the path MTU probe to send now, or None.

        Report its ACK to `on_probe_ack`. A probe fails only if ``last_received_at`` shows other
        traffic, ruling out an outage.
        """
        if self._due_at is None or now < self._due_at:
            return None
        if self._probe_bytes and self._attempts == MAX_PROBE_ATTEMPTS:
            if self.is_black_hole:
                self._on_probe_failed(now)
                return None
            if last_received_at < self._probe_started_at:
                self._start_probe(self._probe_bytes, now)
            else:
                self._on_probe_failed(now)
        if not self._probe_bytes and not self._select_probe(now):
            self._due_at = None
            return None
        self._attempts += 1
        self._due_at = now + max(PROBE_TIMEOUT_S, PROBE_TIMEOUT_RTTS * rtt_s)
        return self._probe_bytes

    def on_probe_ack(self, size_bytes: int, now: float) -> None:
        """Record that a path MTU probe of ``size_bytes`` was acknowledged."""
        self.size_bytes = max(self.size_bytes, size_bytes)
        self._minimum_failures = 0
        if size_bytes >= self._ceiling_bytes:
            self._ceiling_bytes = MAX_DATAGRAM_BYTES[self._ipv6] + 1
        if 0 < self._probe_bytes <= size_bytes:
            self._probe_bytes = 0
            self._due_at = now if self._is_searching else now + CONFIRM_S

    def on_too_big(self, size_bytes: int, now: float) -> None:
        """Record that the local host refused to send a datagram of ``size_bytes``."""
        if size_bytes <= max(self._probe_bytes, self.size_bytes):
            self._start_probe(size_bytes, now)
            self._on_probe_failed(now)

    @property
    def _is_searching(self) -> bool:
        return self._ceiling_bytes - self.size_bytes > self._resolution_bytes

    def _select_probe(self, now: float) -> bool:
        """Select the next path MTU probe size. Return False if no probe is needed."""
        size_bytes, max_bytes = self.size_bytes, self._ceiling_bytes - 1
        if self._is_searching:
            if size_bytes < TYPICAL_DATAGRAM_BYTES[self._ipv6] <= max_bytes:
                self._start_probe(TYPICAL_DATAGRAM_BYTES[self._ipv6], now)
            elif max_bytes == MAX_DATAGRAM_BYTES[self._ipv6]:
                self._start_probe(max_bytes, now)
            else:
                self._start_probe((size_bytes + max_bytes + 1) // 2, now)
            return True
        if not self._was_used:
            return False
        self._was_used = False
        if now >= self._raise_at and size_bytes < MAX_DATAGRAM_BYTES[self._ipv6]:
            # Probe one step up, in case the path MTU has grown.
            self._raise_at = now + RAISE_S
            self._ceiling_bytes = MAX_DATAGRAM_BYTES[self._ipv6] + 1
            self._start_probe(
                min(size_bytes + SEARCH_RESOLUTION_BYTES, MAX_DATAGRAM_BYTES[self._ipv6]), now
            )
        else:
            self._start_probe(size_bytes, now)
        return True

    def _start_probe(self, size_bytes: int, now: float) -> None:
        self._probe_bytes, self._probe_started_at, self._attempts = size_bytes, now, 0
        self._due_at = now

    def _on_probe_failed(self, now: float) -> None:
        if not self._raise_at:
            self._raise_at = now + RAISE_S
        self._ceiling_bytes, self._probe_bytes = self._probe_bytes, 0
        if self._ceiling_bytes <= MIN_DATAGRAM_BYTES[self._ipv6]:
            self._minimum_failures += 1
            self._was_used = True
        if self._ceiling_bytes <= self.size_bytes:
            # This size worked before, so the path MTU has shrunk.
            self.size_bytes = MIN_DATAGRAM_BYTES[self._ipv6]
        if self.is_black_hole:
            self._start_probe(self.size_bytes, now + BLACK_HOLE_RECHECK_S)
