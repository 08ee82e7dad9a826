"""Counts simulated traffic as sent on the wire, with IP, UDP and TCP headers and ACKs."""

from collections import Counter

from attrs import define, field

from meshnet.testing import Packet, Trace, Transport

# Header sizes for IPv4. TCP includes the timestamps option, as on Linux.
UDP_HEADERS_BYTES = 20 + 8
TCP_HEADERS_BYTES = 20 + 32
SEGMENT_BYTES = 1500 - TCP_HEADERS_BYTES


@define
class TrafficTotals:
    """Packet and byte totals for an interval, including all headers."""

    packets: int = 0
    bytes: int = 0
    by_host: Counter[str] = field(factory=Counter)


class TrafficMeter(Trace):
    """A trace that counts packets instead of storing them.

    Each TCP segment is charged a separate ACK. This is an upper bound, as it ignores piggybacking.
    """

    def __init__(self) -> None:
        super().__init__(keep=0)
        self.sent = TrafficTotals()

    def add(self, packet: Packet) -> None:
        """Count a packet, and add it to the trace digest so that runs can be compared."""
        super().add(packet)
        size = len(packet.data)
        if packet.transport is Transport.UDP:
            # A packet that is dropped in flight is traced twice; count it once.
            if packet.fault not in ("cut on its way", "nobody there any more"):
                self._weigh(packet.source, 1, size + UDP_HEADERS_BYTES)
            return
        segments = -(-size // SEGMENT_BYTES)
        self._weigh(packet.source, segments, size + segments * TCP_HEADERS_BYTES)
        self._weigh(packet.to, segments, segments * TCP_HEADERS_BYTES)

    def pop_totals(self) -> TrafficTotals:
        """Return the totals since the last call, and reset them."""
        sent, self.sent = self.sent, TrafficTotals()
        return sent

    def _weigh(self, host: str, packets: int, size_bytes: int) -> None:
        sent = self.sent
        sent.packets += packets
        sent.bytes += size_bytes
        sent.by_host[host] += size_bytes
