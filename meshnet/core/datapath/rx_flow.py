"""An entry of the receive forwarding cache, and the short path for the bundles of small frames."""

from __future__ import annotations

import struct

from meshnet.core.cache_epoch import FORWARDING_CACHE_TTL_S, MAX_CACHED_FLOWS
from meshnet.core.datapath.forwarding import Forwarder
from meshnet.core.switch import ethernet
from meshnet.ids import Remote
from meshnet.wire.datagram import HEADER_BYTES, PART_HEADER, DatagramType, PartType
from meshnet.wire.inplace_aead import open_nothing
from meshnet.wire.offload.bundles import VIRTIO_HEADERS, Bundle, match_segment
from meshnet.wire.offload.run_reader import RunReader
from meshnet.wire.offload.virtio import NO_OFFLOAD_HEADER
from meshnet.wire.session import Session

Memory = bytes | bytearray | memoryview
_FRAME, _SEGMENT, _PAD = int(PartType.FRAME), int(PartType.SEGMENT), int(PartType.PAD)
_MACS_BYTES, _MIN_FRAME_BYTES = 2 * ethernet.MAC_BYTES, ethernet.HEADER_BYTES
_PART_HEADER_BYTES = PART_HEADER.size
# A part's header, and the MAC addresses if it is a frame.
_unpack_part = struct.Struct(f"{PART_HEADER.format}{_MACS_BYTES}s").unpack_from


class RxFlow:
    """The datagrams of one type, session and source, while they raise no session event.

    All flows share ``local``, which maps a frame's MAC addresses to the flow that may deliver it.
    """

    def __init__(
        self,
        session: Session,
        source: Remote,
        kind: int,
        forwarder: Forwarder,
        local: dict[bytes, RxFlow],
        now: float,
    ) -> None:
        self.session, self.source = session, source
        self.is_clear = is_clear = kind == DatagramType.CLEAR_DATA
        self.is_relayed = kind == DatagramType.RELAYED
        self.window = session.clear_window if is_clear else session.window
        self.tag_bytes = 0 if is_clear else session.cipher.tag_bytes
        self.expires_at = min(now + FORWARDING_CACHE_TTL_S, session.expires_at)
        self.open, self.opened = open_nothing, bytearray()
        """A result of `bind_opener` and its target, if the datagrams are direct and encrypted."""
        self.readers: dict[int, RunReader] = {}
        """Keyed by the datagram sizes that have needed batch processing."""
        self._forwarder, self._counters, self._local = forwarder, forwarder.counters, local
        self._max_frame_bytes = forwarder.switch.max_frame_bytes

    def receive(self, size: int, step: int, source: Remote, now: float) -> Bundle | None:
        """Return the frames of a burst, if it has the next bundles in sequence and all are local.

        Otherwise the burst and the replay window are unchanged, so that the caller starts afresh.
        """
        if (
            source is self.source
            and now < self.expires_at
            and step not in self.readers
            and (count := self.open(size, step, self.window.next_counter))
            and (bundle := self.extract(self.opened, 0, size, step, self.tag_bytes, now))
        ):
            self.window.next_counter += count
            self._counters.datagrams_received += count
            self.session.frame_came, self.session.last_received_at = True, now
            return bundle
        return None

    def extract(
        self, memory: Memory, start: int, end: int, step: int, trailer_bytes: int, now: float
    ) -> Bundle | None:
        """Return and count the frames of `Plaintexts`, or None unless all are valid and local."""
        bundle, frame_bytes, admitted = [], 0, None
        while start < end:
            at, start = start + HEADER_BYTES, start + step
            stop = (start if start < end else end) - trailer_bytes
            while at < stop:
                kind, length, macs = _unpack_part(memory, at)
                frame = memory[(at := at + _PART_HEADER_BYTES) : (at := at + length)]
                if kind == _SEGMENT and (segment := match_segment(frame)):
                    bundle.append(VIRTIO_HEADERS[segment.lastindex] + frame)
                elif kind == _PAD:
                    continue
                elif kind == _FRAME and length >= _MIN_FRAME_BYTES:
                    bundle.append(NO_OFFLOAD_HEADER + frame)
                else:
                    return None
                if length > self._max_frame_bytes:
                    return None
                if macs != admitted:
                    if self._local.get(macs) is self:
                        admitted = macs
                    elif at > stop or not self.is_local(bytes(frame), now):
                        return None
                frame_bytes += length
            if at > stop:
                return None
        self._counters.frames_received += len(bundle)
        self._counters.frame_bytes_received += frame_bytes
        return bundle

    def is_local(self, frame: bytes, now: float) -> bool:
        """Return True if a frame is for the local segment and teaches the switch nothing new."""
        if self._local.get(macs := frame[:_MACS_BYTES]) is self:
            return True
        if not self._forwarder.is_known_local(frame, self.session.peer, now):
            return False
        self.session.was_used = True
        # Multicast is not cached, because other groups and reports share its MAC addresses.
        if not frame[0] & 1:
            if len(self._local) >= MAX_CACHED_FLOWS:
                self._local.clear()
            self._local[macs] = self
        return True
