"""The egress queue of a TCP tunnel, which keeps congestion from delaying failure detection."""

from __future__ import annotations

from collections import deque

from meshnet.core.counters import Counters
from meshnet.errors import DropReason
from meshnet.wire.datagram import RELAY_HEADER

# A PROBE or its ack has at most 66 bytes, and the shortest ARP or IP frame takes 77. The size is
# all that a relay knows about a datagram.
MAX_PRIORITY_BYTES = RELAY_HEADER.size + 72
MAX_PRIORITY_DATAGRAMS = 256
# Holds all that one read of the TAP device returns.
MAX_QUEUE_BYTES = 2 * 1024 * 1024
# Datagrams that wait longer are dropped, which signals congestion to the applications. This
# outlasts one retransmission at Linux's minimum RTO.
MAX_SOJOURN_S = 0.25
# A probe cannot overtake a record that has been written, so records are short.
RECORD_BYTES = 16 * 1024


class TunnelQueue:
    """A bounded queue of relayed datagrams, in which probes have strict priority over frames."""

    def __init__(self, counters: Counters) -> None:
        self._drops = counters.drops
        self._priority: deque[bytes] = deque()
        self._bulk: deque[tuple[float, bytes]] = deque()
        self._bulk_bytes = 0

    def put(self, datagram: bytes, now: float) -> None:
        """Queue a datagram with its relay header, or count a drop if the queue is full."""
        self._drop_expired(now)
        if len(datagram) <= MAX_PRIORITY_BYTES and len(self._priority) < MAX_PRIORITY_DATAGRAMS:
            self._priority.append(datagram)
        elif self._bulk_bytes < MAX_QUEUE_BYTES:
            self._bulk.append((now, datagram))
            self._bulk_bytes += len(datagram)
        else:
            self._drops[DropReason.TUNNEL_CONGESTED] += 1

    def take(self, now: float) -> list[bytes]:
        """Remove and return the datagrams for the next record."""
        self._drop_expired(now)
        datagrams, size_bytes = list(self._priority), 0
        self._priority.clear()
        while self._bulk and size_bytes < RECORD_BYTES:
            datagrams.append(datagram := self._bulk.popleft()[1])
            size_bytes += len(datagram)
        self._bulk_bytes -= size_bytes
        return datagrams

    def _drop_expired(self, now: float) -> None:
        while self._bulk and now - self._bulk[0][0] > MAX_SOJOURN_S:
            self._bulk_bytes -= len(self._bulk.popleft()[1])
            self._drops[DropReason.TUNNEL_CONGESTED] += 1
