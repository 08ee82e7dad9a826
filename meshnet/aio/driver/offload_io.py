"""Moves frames between an engine and a device with segmentation offloads (TSO and USO)."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from math import inf
from operator import itemgetter
from typing import TYPE_CHECKING

from meshnet.aio import clock
from meshnet.aio.driver.frame_io import MAX_BURST_FRAMES, PortIO
from meshnet.aio.net.udp import IDLE_GAP_S, LONE_STREAK, UdpSocket
from meshnet.core.multicast.packets import find_group
from meshnet.errors import DropReason
from meshnet.ports import Offload, OffloadPort
from meshnet.wire.offload.bundles import SEGMENT_HEADERS, Bundle
from meshnet.wire.offload.coalesce import MAX_UDP_SEGMENTS, MIN_COALESCED_PACKETS, group_packets
from meshnet.wire.offload.run_reader import SegmentRun
from meshnet.wire.offload.tcp_merge import group_by_connection
from meshnet.wire.offload.train_packets import split_packet
from meshnet.wire.offload.tx_buffer import SuperFrame, TxBuffer
from meshnet.wire.offload.virtio import (
    GSO_NONE,
    GSO_TYPE_OFFSET,
    GSO_UDP_L4,
    NO_OFFLOAD_HEADER,
    VIRTIO_HEADER_BYTES,
)

if TYPE_CHECKING:
    from meshnet.core.datapath.forwarding import Delivery
    from meshnet.core.engine.engine import Engine
    from meshnet.core.workers.worker import Worker

# A super-frame of up to 64 KiB counts as this many of the `MAX_BURST_FRAMES`.
_SUPER_FRAME_COST = 4
# Stop coalescing after this many consecutive rejected runs whose frames were accepted singly.
_MAX_RUNS_REJECTED = 3
_REJECTED_REASON = "the device rejects coalesced frames"
# A stream of datagrams is cheap per packet, and overflows the device's queue if it has to wait.
# Other traffic is faster in smaller batches, which let the peers and applications work in parallel.
_MAX_STREAM_PACKETS = 256
# A larger batch of super-frames and its copies do not fit in a core's cache.
_BATCH_BYTES = 260_000
# A bundle is cheaper for segments that fill only one datagram, such as ACKs and requests.
_MIN_TRAIN_BYTES = 1400
# A paced connection sends a few segments per millisecond. A backlog of such super-frames merges
# only if a batch is deep enough to hold several of each connection. Larger ones gain nothing.
_MAX_BACKLOG_PACKETS = 704
_MAX_BACKLOG_BYTES = 2_000_000
_SMALL_SUPER_FRAME_BYTES = 12_000
# Large super-frames may follow small ones. One step then exceeds the byte limit by at most 1 MiB.
_BACKLOG_STEP_PACKETS = 16

_are_segments = frozenset(SEGMENT_HEADERS).issuperset
_get_gso_type = itemgetter(GSO_TYPE_OFFSET)
_get_virtio_header = itemgetter(slice(VIRTIO_HEADER_BYTES))


class OffloadIO(PortIO):
    """I/O for a TAP device that passes many frames of one flow as one TSO/USO super-frame."""

    def __init__(self, engine: Engine | Worker, port: OffloadPort, udp: UdpSocket) -> None:
        super().__init__(engine)
        self._port = port
        self._udp = udp
        self._tx_buffer = TxBuffer(engine.data_path.switch.overlay_mtu)
        self._coalesce_buffer = TxBuffer(engine.data_path.switch.overlay_mtu)
        """The buffer for frames coalesced here; super-frames from the device use `_tx_buffer`."""
        self._flows = engine.data_path.tx_flows
        self._trains = engine.data_path.tx_trains
        self._read_limit = MAX_BURST_FRAMES
        self._alone_at = 0.0
        """If the last packet was alone, the time after which the next one probably is too."""
        self._lone_streak = 0
        self._accepts_runs = [not port.offloads.get(each) for each in (Offload.TSO, Offload.USO)]
        """Indexed by `is_udp`. A device that emits no super-frames may not accept them either."""
        self._runs_rejected = [0, 0]
        """Consecutive rejections, indexed by `is_udp`."""
        self._has_accepted_tso = False
        """True if the device has accepted a TCP super-frame since it last rejected a packet."""

    def read(self) -> bool:
        flows, now = self._flows, clock.now()
        flows.deadlines_changed = False
        if self._tx_buffer.is_predicting:
            self._send_mixed(self._read_scattered(now), now)
        # After a gap, a packet is probably alone again. Sending it at once saves a failed read.
        elif packets := self._port.read_packets(
            limit := 1 if now > self._alone_at else self._read_limit
        ):
            self._read_limit = MAX_BURST_FRAMES
            is_alone = len(packets) == 1
            self._lone_streak = streak = self._lone_streak + 1 if is_alone else 0
            if streak > LONE_STREAK and streak % LONE_STREAK:
                self._alone_at = 0.0
            else:
                self._alone_at = now + IDLE_GAP_S if is_alone else inf
            if is_alone and not packets[0][GSO_TYPE_OFFSET]:
                self._send_bundles(packets, now)
            elif _are_segments(map(_get_virtio_header, packets)):
                if now < self._trains.idle_until or sum(map(len, packets)) < _MIN_TRAIN_BYTES:
                    self._send_bundles(packets, now)
                else:
                    self._send_trains(packets, now)
            elif any(map(_get_gso_type, packets)):
                if len(packets) == limit > 1:
                    packets = self._gather_backlog(packets)
                self._read_limit = min(MAX_BURST_FRAMES, _BATCH_BYTES // max(map(len, packets)))
                self._send_trains(packets, now)
            else:
                self._send_plain(packets, now)  # This is cheaper than alternating with trains.
        return flows.deadlines_changed or self._udp.has_errors

    def _gather_backlog(self, packets: list[bytes]) -> list[bytes]:
        """Extend a full batch of small super-frames, and order it so that they can merge."""
        size_bytes = sum(map(len, packets))
        if size_bytes >= _SMALL_SUPER_FRAME_BYTES * len(packets):
            return packets
        while size_bytes < _MAX_BACKLOG_BYTES and len(packets) < _MAX_BACKLOG_PACKETS:
            packets += (more := self._port.read_packets(_BACKLOG_STEP_PACKETS))
            if len(more) < _BACKLOG_STEP_PACKETS:
                break
            size_bytes += sum(map(len, more))
        return group_by_connection(packets)

    def send_punted(self, frames: list[bytes], now: float) -> None:
        if any(map(find_group, frames)):  # Workers punt whole multicast streams.
            self._send_plain([NO_OFFLOAD_HEADER + frame for frame in frames], now)
        else:
            self._send_singly(frames, now)

    def _send_trains(self, packets: Iterable[bytes], now: float) -> None:
        for item in self._trains.send(packets, now):
            if not isinstance(item, list):
                if failed := self._udp.send_burst(item):
                    self._engine.counters.drops[DropReason.UNDERLAY_SEND_FAILED] += failed
            elif any(map(_get_gso_type, item)):
                self._send_mixed(map(self._tx_buffer.parse_packet, item), now)
            else:
                self._send_plain(item, now)

    def _read_scattered(self, now: float) -> Iterator[bytes | SuperFrame | None]:
        """Read packets one by one, so that super-frames land where they will be encrypted."""
        buffer, read_pieces, budget = self._tx_buffer, self._port.read_pieces, MAX_BURST_FRAMES
        while budget > 0 and (size := read_pieces(buffer.iovecs)):
            yield (parsed := buffer.parse_read(size))
            if isinstance(parsed, bytes):
                budget -= 1
            elif self._trains.accepts(buffer.last_headers, size, now):
                buffer.stop_predicting()  # Trains need whole packets.
                return
            else:
                budget -= _SUPER_FRAME_COST

    def _send_mixed(self, items: Iterable[bytes | SuperFrame | None], now: float) -> None:
        """Send the results of `TxBuffer.parse_packet` in order."""
        packets: list[bytes] = []
        for item in items:
            if isinstance(item, bytes):
                packets.append(item)
            elif item is None:
                self._engine.counters.drops[DropReason.OVERSIZED_FRAME] += 1
            else:
                if packets:
                    self._send_plain(packets, now)
                    packets = []
                self._send(item, now)
        if packets:
            self._send_plain(packets, now)

    def _send_plain(self, packets: list[bytes], now: float) -> None:
        """Send packets that need no segmentation, coalescing those of UDP flows."""
        if len(packets) < MIN_COALESCED_PACKETS or _are_segments(map(_get_virtio_header, packets)):
            self._send_bundles(packets, now)
            return
        for is_flow, group in group_packets(packets):
            coalesced = self._coalesce_buffer.coalesce(group) if is_flow else None
            if coalesced is not None:
                self._send(coalesced, now)
                self._read_limit = _MAX_STREAM_PACKETS
            else:
                self._send_bundles(group, now)

    def _send(self, super_frame: SuperFrame, now: float) -> None:
        """Send a TSO/USO super-frame to its peer now, because its buffer is about to be reused."""
        if (burst := self._flows.send(super_frame, now)) is None:
            self._send_multicast_or_split(super_frame, now)
        elif failed := self._udp.send_burst(burst):
            self._engine.counters.drops[DropReason.UNDERLAY_SEND_FAILED] += failed

    def _send_multicast_or_split(self, super_frame: SuperFrame, now: float) -> None:
        if (bursts := self._flows.send_multicast(super_frame, now)) is None:
            self._send_bundles([NO_OFFLOAD_HEADER + frame for frame in super_frame.frames()], now)
            return
        failed = sum(map(self._udp.send_burst, bursts))
        if datagrams := self._engine.datagrams_to_send():
            failed += self._udp.send(datagrams)
        if failed:
            self._engine.counters.drops[DropReason.UNDERLAY_SEND_FAILED] += failed

    def _send_bundles(self, packets: list[bytes], now: float) -> None:
        for item in self._flows.send_packets(packets, now):
            if isinstance(item, list):
                self._send_singly(item, now)
            elif failed := self._udp.send_burst(item):
                self._engine.counters.drops[DropReason.UNDERLAY_SEND_FAILED] += failed

    def _send_singly(self, frames: list[bytes], now: float) -> None:
        """Send uncacheable frames through the slow path immediately, to preserve their order."""
        engine = self._engine
        engine.receive_frames(frames, now)
        self._flows.deadlines_changed = True
        if failed := self._udp.send(engine.datagrams_to_send()):
            engine.counters.drops[DropReason.UNDERLAY_SEND_FAILED] += failed

    def deliver(self, frames: Sequence[Delivery]) -> None:
        dropped = 0
        for frame in frames:
            if isinstance(frame, list):
                self.write_bundle(frame)
            elif isinstance(frame, bytes):
                dropped += not self._port.write_pieces((NO_OFFLOAD_HEADER, frame))
            else:
                dropped += self._deliver_run(frame)
        if dropped:
            self._engine.counters.drops[DropReason.TAP_WRITE_FAILED] += dropped

    def write_bundle(self, bundle: Bundle) -> None:
        if not self._has_accepted_tso and (
            not self._accepts_runs[False] or any(map(_get_gso_type, bundle))
        ):
            self.deliver([*map(split_packet, bundle)])  # This falls back to single frames.
        elif dropped := self._port.write_packets(bundle):
            self._has_accepted_tso = False
            self._engine.counters.drops[DropReason.TAP_WRITE_FAILED] += dropped

    def _deliver_run(self, run: SegmentRun) -> int:
        """Write a run of TCP/UDP segments, singly if it is rejected; return the failure count."""
        pieces = run.iovecs()
        is_udp = (kind := pieces[0][GSO_TYPE_OFFSET]) == GSO_UDP_L4
        if (self._accepts_runs[is_udp] or kind == GSO_NONE) and self._port.write_pieces(pieces):
            self._runs_rejected[is_udp] = 0
            self._has_accepted_tso |= kind != GSO_NONE and not is_udp
            return 0
        count = run.frame_count
        dropped = sum(not self._port.write_pieces(pieces) for pieces in run.iovecs_per_frame())
        if self._accepts_runs[is_udp] and dropped < count and count > 1:
            self._engine.counters.offload_fallbacks += 1
            if not is_udp or count <= MAX_UDP_SEGMENTS:
                self._runs_rejected[is_udp] += 1
                if self._runs_rejected[is_udp] == _MAX_RUNS_REJECTED:
                    self._disable_runs(is_udp=is_udp)
        return dropped

    def _disable_runs(self, *, is_udp: bool) -> None:
        """Stop coalescing segments for a TAP device that rejects them but accepts single frames."""
        self._accepts_runs[is_udp] = False
        if is_udp:
            self.disabled_offloads = {Offload.USO: _REJECTED_REASON}
        else:
            self._accepts_runs[True] = self._has_accepted_tso = False
            self._port.stop_offloads(_REJECTED_REASON)
