"""Moves frames between an engine and a device with segmentation offloads (TSO and USO)."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from meshnet.aio import clock
from meshnet.aio.driver.frame_io import IDLE_GAP_S, MAX_BURST_FRAMES, PortIO
from meshnet.aio.net.udp import UdpSocket
from meshnet.errors import DropReason
from meshnet.ports import Offload, OffloadPort
from meshnet.wire.offload.bundles import Bundle
from meshnet.wire.offload.coalesce import SingleFrame, group_frames
from meshnet.wire.offload.run_reader import SegmentRun
from meshnet.wire.offload.tx_buffer import SuperFrame, TxBuffer
from meshnet.wire.offload.virtio import GSO_NONE, GSO_TYPE_OFFSET, GSO_UDP_L4, NO_OFFLOAD_HEADER

if TYPE_CHECKING:
    from meshnet.core.datapath.forwarding import Delivery
    from meshnet.core.engine.engine import Engine
    from meshnet.core.workers.worker import Worker

# This many super-frames of up to 64 KiB cost about as much as `MAX_BURST_FRAMES` plain frames.
_MAX_SUPER_FRAMES = 16
# Stop coalescing after this many consecutive rejected runs whose frames were accepted singly.
_MAX_RUNS_REJECTED = 3
_REJECTED_REASON = "the device rejects coalesced frames"
# UDP_MAX_SEGMENTS (include/linux/udp.h) rose from 64 to 128 in Linux 6.9, so a sender may coalesce
# more frames than the receiver's kernel accepts (virtio_net_hdr_to_skb, since Linux 6.6).
_MAX_UDP_SEGMENTS = 64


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
        self._read_at = 0.0
        self._was_alone = True
        """False after a read of several frames: on a busy host, a gap is only scheduling delay."""
        self._accepts_runs = [not port.offloads.get(each) for each in (Offload.TSO, Offload.USO)]
        """Indexed by `is_udp`. A device that emits no super-frames may not accept them either."""
        self._runs_rejected = [0, 0]
        """Consecutive rejections, indexed by `is_udp`."""

    def read(self) -> bool:
        buffer, read_pieces, now = self._tx_buffer, self._port.read_pieces, clock.now()
        frames, plain_frames, super_frames = list[SingleFrame](), 0, 0
        was_idle, self._read_at = now - self._read_at > IDLE_GAP_S, now
        self._flows.deadlines_changed = False
        while plain_frames < MAX_BURST_FRAMES and super_frames < _MAX_SUPER_FRAMES:
            if not (size := read_pieces(buffer.iovecs)):
                break
            frame = buffer.parse_read(size)
            if isinstance(frame, SingleFrame):
                plain_frames += 1
                if was_idle and self._was_alone:
                    # The frame is probably alone. Yielding early lets other processes run.
                    self._send_bundles([frame], now)
                    break
                frames.append(frame)
                continue
            super_frames += 1
            if frame is None:
                self._engine.counters.drops[DropReason.OVERSIZED_FRAME] += 1
                continue
            if frames:
                self._send_plain(frames, now)  # Preserve the order of frames.
                frames = []
            self._send(frame, now)
        if frames:
            self._send_plain(frames, now)
        if plain_frames:
            self._was_alone = plain_frames == 1
        return self._flows.deadlines_changed or self._udp.has_errors

    def _send_plain(self, frames: list[SingleFrame], now: float) -> None:
        for is_flow, group in group_frames(frames):
            coalesced = self._coalesce_buffer.coalesce(group) if is_flow else None
            if coalesced is not None:
                self._send(coalesced, now)
            else:
                self._send_bundles(group, now)

    def _send(self, super_frame: SuperFrame, now: float) -> None:
        """Send a TSO/USO super-frame to its peer now, because its buffer is about to be reused."""
        if (burst := self._flows.send(super_frame, now)) is None:
            self._send_singly(super_frame.frames(), now)
        elif failed := self._udp.send_burst(burst):
            self._engine.counters.drops[DropReason.UNDERLAY_SEND_FAILED] += failed

    def _send_bundles(self, frames: list[SingleFrame], now: float) -> None:
        for item in self._flows.send_frames(frames, now):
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
        dropped, write, accepts_runs = 0, self._port.write_pieces, self._accepts_runs
        for frame in frames:
            if isinstance(frame, Bundle):
                if accepts_runs[False]:
                    dropped += len(frame) - sum(map(write, frame))
                else:
                    dropped += self._port.write_frames(frame.frames())
                continue
            if isinstance(frame, bytes):
                dropped += not write((NO_OFFLOAD_HEADER, frame))
                continue
            pieces = frame.iovecs()
            kind = pieces[0][GSO_TYPE_OFFSET]
            is_udp = kind == GSO_UDP_L4
            if (accepts_runs[is_udp] or kind == GSO_NONE) and write(pieces):
                self._runs_rejected[is_udp] = 0
            else:
                dropped += self._deliver_singly(frame, is_udp=is_udp)
        if dropped:
            self._engine.counters.drops[DropReason.TAP_WRITE_FAILED] += dropped

    def _deliver_singly(self, run: SegmentRun, *, is_udp: bool) -> int:
        """Write a rejected run of TCP/UDP segments to the TAP singly; return the failure count."""
        count = run.frame_count
        dropped = sum(not self._port.write_pieces(pieces) for pieces in run.iovecs_per_frame())
        if self._accepts_runs[is_udp] and dropped < count and count > 1:
            self._engine.counters.offload_fallbacks += 1
            if not is_udp or count <= _MAX_UDP_SEGMENTS:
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
            self._accepts_runs[True] = False
            self._port.stop_offloads(_REJECTED_REASON)
