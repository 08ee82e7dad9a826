"""Storm control: limits flooding per switch port, so that a loop cannot overload the mesh.

The limit covers broadcast, multicast and unknown unicast frames. The local port is charged for each
copy sent, and a peer for each frame received from it.

The senders behind a port share its token bucket, with priority for the lightest. A sender may
overdraw the bucket, and the less it has recently offered, the further. Heavier senders then wait
until the debt is repaid, so the port's rate holds however many source addresses appear.
"""

from __future__ import annotations

import math

import attrs

from meshnet.core.switch.ethernet import BROADCAST
from meshnet.ids import PeerName
from meshnet.wire.packets import IPV4_HEADER, IPV6_HEADER, find_packet

# A copy takes 20 to 40 us to encrypt and send, so the worst storm uses a fifth of a core. With the
# return traffic of a loop between two hosts' bridges, nodes used 0.27 to 0.38 of a core. 5,000
# copies are 500 frames/s to ten peers, more than the ARP, ND and mDNS of 200 containers.
FLOOD_COPIES_PER_S = 5_000.0
# Limits full-size frames to 50 Mb/s of the underlay.
FLOOD_BYTES_PER_S = 6.25e6
# A two-second burst, because 100 containers that start together all resolve each other.
FLOOD_BURST_COPIES = 10_000.0
FLOOD_BURST_BYTES = 12.5e6
# The overdraft of an otherwise idle sender, as a fraction of the burst.
MAX_OVERDRAFT = 0.25
# The time constant of the moving average of a sender's offered load.
LOAD_WINDOW_S = 1.0
# The first frames of all new addresses count as one sender, which random addresses make heavy.
_NEW_SENDERS = b""
# A Linux bridge has at most this many ports. Further senders count as new addresses.
MAX_SENDERS_PER_PORT = 1024
_SENDER_IDLE_S = 30.0
# Interval between reports of an ongoing storm.
REPORT_INTERVAL_S = 60.0
# Ports are the local one and authenticated peers. This limits the state kept for departed peers.
_MAX_PORTS = 1024

_IPV4_MULTICAST = range(0xE000_0000, 0xF000_0000)
_LIMITED_BROADCAST = 0xFFFF_FFFF
# A /31 has no broadcast address (RFC 3021).
_MIN_HOST_BITS = 2


@attrs.define(eq=False, repr=False)
class _Bucket:
    filled_at: float
    copies: float = FLOOD_BURST_COPIES
    size_bytes: float = FLOOD_BURST_BYTES
    reported_at: float | None = None
    loads: dict[bytes, tuple[float, float]] = attrs.field(factory=dict)
    """Each sender's offered load, as a fraction of the port's limit, and when it last sent."""
    swept_at: float = 0.0

    def record_offer(self, sender: bytes, cost_s: float, now: float) -> float:
        """Add an offer worth ``cost_s`` of the port's rate, and return the sender's load."""
        if now - self.swept_at > _SENDER_IDLE_S:
            self.loads = {mac: row for mac, row in self.loads.items() if row[1] > self.swept_at}
            self.swept_at = now
        load = cost_s / LOAD_WINDOW_S
        if (known := self.loads.get(sender)) is None:
            known = self.loads.setdefault(_NEW_SENDERS, (0.0, now))
            if len(self.loads) < MAX_SENDERS_PER_PORT:
                self.loads[sender] = load, now
            sender = _NEW_SENDERS
        load += known[0] * math.exp(min(0.0, known[1] - now) / LOAD_WINDOW_S)
        self.loads[sender] = load, now
        return min(1.0, load)


class StormControl:
    """Flood rate limiter with a token bucket for each peer and one for the local port (None)."""

    def __init__(self) -> None:
        self._buckets: dict[PeerName | None, _Bucket] = {}

    def take(
        self,
        ingress: PeerName | None,
        copies: int,
        frame_bytes: int,
        now: float,
        sender: bytes = b"",
    ) -> bool:
        """Consume tokens for flooding ``copies`` of a frame. Return False if over the limit.

        ``sender`` is the frame's source MAC address. Without it, no overdraft is allowed.
        """
        bucket = self._buckets.get(ingress)
        if bucket is None:
            if len(self._buckets) >= _MAX_PORTS:
                del self._buckets[next(iter(self._buckets))]
            bucket = self._buckets[ingress] = _Bucket(now)
        elapsed_s = max(0.0, now - bucket.filled_at)
        bucket.filled_at = now
        bucket.copies = min(FLOOD_BURST_COPIES, bucket.copies + elapsed_s * FLOOD_COPIES_PER_S)
        bucket.size_bytes = min(
            FLOOD_BURST_BYTES, bucket.size_bytes + elapsed_s * FLOOD_BYTES_PER_S
        )
        size_bytes = copies * frame_bytes
        cost_s = max(copies / FLOOD_COPIES_PER_S, size_bytes / FLOOD_BYTES_PER_S)
        load = bucket.record_offer(sender, cost_s, now) if sender else 1.0
        overdraft = MAX_OVERDRAFT * (1.0 - load)
        if (
            bucket.copies + overdraft * FLOOD_BURST_COPIES < copies
            or bucket.size_bytes + overdraft * FLOOD_BURST_BYTES < size_bytes
        ):
            return False
        bucket.copies -= copies
        bucket.size_bytes -= size_bytes
        return True

    def get_load(self, ingress: PeerName | None, sender: bytes) -> float:
        """Return the load, from 0 to 1, of the sender that was last passed to `take`."""
        known = self._buckets[ingress].loads.get(sender)
        return min(1.0, known[0]) if known is not None else 1.0

    def should_report(self, ingress: PeerName | None, now: float) -> bool:
        """Return True if a flood-limited switch port should be reported, once per interval."""
        bucket = self._buckets[ingress]
        if bucket.reported_at is not None and now - bucket.reported_at < REPORT_INTERVAL_S:
            return False
        bucket.reported_at = now
        return True


def is_unicast_ip(frame: bytes) -> bool:
    """Return True if a frame has an IP packet that is neither a multicast nor a broadcast."""
    if (location := find_packet(frame)) is None:
        return False
    header = IPV6_HEADER if location.is_ipv6 else IPV4_HEADER
    if len(frame) < location.offset + header.size:
        return False
    *_, source, destination = header.unpack_from(frame, location.offset)
    if location.is_ipv6:
        return not destination.startswith(b"\xff")
    source, destination = int.from_bytes(source, "big"), int.from_bytes(destination, "big")
    if destination in _IPV4_MULTICAST or destination == _LIMITED_BROADCAST:
        return False
    return not (frame.startswith(BROADCAST) and _is_directed_broadcast(source, destination))


def _is_directed_broadcast(source: int, destination: int) -> bool:
    """Return True if ``destination`` is the last address of some subnet that has ``source``."""
    host_bits = max((source ^ destination).bit_length(), _MIN_HOST_BITS)
    host_mask = (1 << host_bits) - 1
    return destination & host_mask == host_mask
