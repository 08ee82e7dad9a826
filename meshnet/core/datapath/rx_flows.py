"""Receive flow cache: the short path for the frames of established sessions.

An entry records a session whose datagrams raise no event, and the MAC addresses that it is known to
deliver locally. It expires quickly, or when the `CacheEpoch` advances. `Receiver` handles whatever
the cache declines, frame by frame, and with the same result.
"""

from __future__ import annotations

import struct
import sys
from collections.abc import Sequence

from meshnet.core.cache_epoch import FLOW_CACHE_TTL_S, MAX_CACHED_FLOWS
from meshnet.core.datapath.forwarding import Delivery, Forwarder
from meshnet.core.datapath.relay import BatchRelay
from meshnet.core.datapath.rx import Receiver
from meshnet.core.datapath.tx import Datagram
from meshnet.core.switch import ethernet
from meshnet.errors import DropReason
from meshnet.ids import Endpoint, PeerName, Remote
from meshnet.wire.datagram import HEADER_BYTES, PART_HEADER, DatagramType, PartType
from meshnet.wire.inplace_aead import bind_opener, open_nothing
from meshnet.wire.offload.bundles import VIRTIO_HEADERS, Bundle, match_segment
from meshnet.wire.offload.relayed import (
    HOP_HEADER_BYTES,
    compute_prefix_bytes,
    open_hop_headers,
    parse_hop_header,
    parse_relayed_batch,
)
from meshnet.wire.offload.run_reader import RunReader, SegmentRun
from meshnet.wire.offload.runs import WORD_BYTES
from meshnet.wire.offload.rx_buffer import Burst, Plaintexts, Read
from meshnet.wire.offload.virtio import NO_OFFLOAD_HEADER
from meshnet.wire.session import Session

_FRAME, _SEGMENT, _PAD = int(PartType.FRAME), int(PartType.SEGMENT), int(PartType.PAD)
_MACS_BYTES, _MIN_FRAME_BYTES = 2 * ethernet.MAC_BYTES, ethernet.HEADER_BYTES
_PART_HEADER_BYTES = PART_HEADER.size
_Plaintexts = tuple[bytes | bytearray | memoryview, int, int, int, int]
"""The fields of `Plaintexts`, which are quicker to create as a plain tuple."""
# The streams of one peer use only a few datagram sizes.
_MAX_READERS = 8
# A part's header, and the MAC addresses if it is a frame.
_unpack_part = struct.Struct(f"{PART_HEADER.format}{_MACS_BYTES}s").unpack_from


class _Flow:
    """A receive flow cache entry for the datagrams of one type, session and source."""

    def __init__(self, session: Session, source: Remote, kind: int, now: float) -> None:
        self.session = session
        self.source = source
        self.is_clear = is_clear = kind == DatagramType.CLEAR_DATA
        self.is_relayed = kind == DatagramType.RELAYED
        self.window = session.clear_window if is_clear else session.window
        self.tag_bytes = 0 if is_clear else session.cipher.tag_bytes
        overhead_bytes = compute_prefix_bytes(session) if self.is_relayed else self.tag_bytes
        self.min_bytes = HEADER_BYTES + overhead_bytes
        self.expires_at = min(now + FLOW_CACHE_TTL_S, session.expires_at)
        self.open = open_nothing
        """See `bind_opener`. Only direct, encrypted datagrams are opened in this way."""
        self.readers: dict[int, RunReader] = {}
        """Keyed by the datagram sizes that have needed batch processing."""


def _get_word(header: bytes) -> int:
    return int.from_bytes(header[:WORD_BYTES], sys.byteorder)


class RxFlowCache:
    """Processes bursts of underlay datagrams, caching the lookups for each flow."""

    def __init__(
        self, our_name: PeerName, receiver: Receiver, forwarder: Forwarder, batch_relay: BatchRelay
    ) -> None:
        self.control_datagrams: Sequence[Datagram] = ()
        """Non-data datagrams of the last burst, drained by the session manager."""
        self.verified: bool | None = None
        """Whether most datagrams of the last burst were authentic; drained by the driver."""
        self._our_name = our_name
        self._receiver = receiver
        self._forwarder = forwarder
        self._batch_relay = batch_relay
        self._max_frame_bytes = forwarder.switch.max_frame_bytes
        self._counters = forwarder.counters
        self._flows: dict[int, _Flow] = forwarder.switch.epoch.create_cache()
        """Keyed by the first word of the header."""
        self._local: dict[bytes, _Flow] = forwarder.switch.epoch.create_cache()
        """Maps both MAC addresses of a frame to the flow that may deliver it without a lookup."""
        receiver.deliver_cached = self._deliver_plaintext

    def receive(self, read: Read, now: float) -> Sequence[Delivery] | None:
        """Process one source's datagram burst. Return its local frames if it held nothing else.

        On None, drain all data path outputs. Consume either result before the next receive.
        """
        buffer, size, step, source = read
        flow = self._flows.get(buffer.words[0])
        if flow is None or flow.source is not source or now >= flow.expires_at:
            header = buffer.view[:HEADER_BYTES].tobytes()
            if (flow := self._create_flow(header, source, now)) is None:
                self._receive_individually(Burst(*read), source, now)
                return None
            if header[0] == DatagramType.DATA:
                cipher, key = flow.session.cipher, flow.session.receive_key
                flow.open = bind_opener(cipher, key, header, buffer.memory, buffer.opened)
        # Bundles that arrive in sequence are decrypted into another buffer, and are accepted only
        # if all their frames are local. Any other burst can therefore start afresh.
        if (
            step not in flow.readers
            and (count := flow.open(size, step, flow.window.next_counter))
            and (bundle := self._extract(flow, (buffer.opened, 0, size, step, flow.tag_bytes), now))
        ):
            flow.window.next_counter += count
            flow.session.frame_came, flow.session.last_received_at = True, now
            self._counters.datagrams_received += count
            if count > 1:
                self.verified = True
            return (bundle,)
        return self._receive_batch(Burst(*read), flow, now)

    def _extract(self, flow: _Flow, plaintexts: _Plaintexts, now: float) -> Bundle | None:
        """Return and count the frames of bundles, or None unless all are valid and local."""
        memory, start, end, step, trailer_bytes = plaintexts
        bundle, frame_bytes, admitted, max_bytes = [], 0, None, self._max_frame_bytes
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
                if length > max_bytes:
                    return None
                if macs != admitted:
                    if self._local.get(macs) is flow:
                        admitted = macs
                    elif at > stop or not self._admit(flow, bytes(frame), now):
                        return None
                frame_bytes += length
            if at > stop:
                return None
        counters = self._counters
        counters.frames_received += len(bundle)
        counters.frame_bytes_received += frame_bytes
        return bundle

    def _admit(self, flow: _Flow, frame: bytes, now: float) -> bool:
        """Return True if a frame is for the local segment and teaches the switch nothing new."""
        if not self._forwarder.is_known_local(frame, flow.session.peer, now):
            return False
        flow.session.was_used = True
        # Multicast is not cached, because other groups and reports share its MAC addresses.
        if not frame[0] & 1:
            if len(self._local) >= MAX_CACHED_FLOWS:
                self._local.clear()
            self._local[frame[:_MACS_BYTES]] = flow
        return True

    def _deliver_plaintext(self, header: bytes, text: bytes, source: Remote, now: float) -> bool:
        """Queue a bundle that `Receiver` has decrypted: a relayed one, or one out of sequence."""
        if (flow := self._find_flow(header, source, now)) is None:
            return False
        size = len(memory := header + text + header)  # `_unpack_part` reads beyond a short part.
        if bundle := self._extract(flow, (memory, 0, size, size, HEADER_BYTES), now):
            flow.session.frame_came = True
            self._forwarder.queue_for_delivery(bundle)
        return bool(bundle)

    def _find_flow(self, header: bytes, source: Remote, now: float) -> _Flow | None:
        """Return a valid flow. Only `receive` creates direct ones, as they need its buffer."""
        flow, is_direct = self._flows.get(word := _get_word(header)), isinstance(source, Endpoint)
        if flow is not None and now < flow.expires_at:
            if flow.source is source or (flow.source == source and not is_direct):
                return flow
            del self._flows[word]  # The session may have roamed.
        return None if is_direct else self._create_flow(header, source, now)

    def _create_flow(self, header: bytes, source: Remote, now: float) -> _Flow | None:
        if (session := self._receiver.find_established(header, source, now)) is None:
            return None
        if (previous := self._flows.get(word := _get_word(header))) is not None:
            previous.readers.clear()  # They are large, and `_local` may still refer to the flow.
        flow = self._flows[word] = _Flow(session, source, header[0], now)
        return flow

    def _receive_individually(self, burst: Burst, source: Remote, now: float) -> None:
        if isinstance(source, Endpoint):
            self.control_datagrams = self._receiver.receive_datagrams(burst.datagrams(), now)
            return
        for datagram, _ in burst.datagrams():
            self._receiver.receive_data(datagram, source, now)

    # Batches, which are decrypted in place: runs of segments, relayed datagrams, bursts with gaps.

    def _receive_batch(self, burst: Burst, flow: _Flow, now: float) -> Sequence[Delivery] | None:
        """Process a direct or decapsulated burst with a few operations on all its datagrams."""
        session, count = flow.session, burst.datagram_count
        is_clear_bundle = flow.is_clear and burst.buffer.view[HEADER_BYTES] != PartType.RUN
        if (
            # A lone datagram may have any size, and each size has its set-up cost.
            (count == 1 and not is_clear_bundle and burst.datagram_bytes not in flow.readers)
            or ((first := burst.first_counter) is None and not burst.is_uniform)
            or burst.last_bytes - burst.gap_bytes < flow.min_bytes
        ):
            self._receive_individually(burst, flow.source, now)
            return None
        reader = flow.readers.get(burst.datagram_bytes) or RunReader(flow.tag_bytes)
        if count > 1 and len(flow.readers) < _MAX_READERS:
            flow.readers[burst.datagram_bytes] = reader
        if not burst.gap_bytes:
            self._counters.datagrams_received += count
        if flow.is_relayed:
            failed = open_hop_headers(burst, session)
        else:
            failed = () if flow.is_clear else burst.open(session.cipher, session.receive_key)
        self.verified = 2 * len(failed) <= count
        if (
            failed
            or first is None
            or first + count > session.cipher.max_datagrams
            or not flow.window.accept_run(first, count)
        ):
            accepted = self._select_valid(burst, flow, failed)
        else:
            accepted = [(0, count)]
        if accepted and not flow.is_clear:
            session.last_received_at = now
        if flow.is_relayed:
            return self._dispatch_relayed(burst, session, accepted, now)
        is_cached = True
        for index, length in accepted:
            for item in reader.read(burst, index, length):
                is_cached &= self._dispatch(item, flow, now)
        return self._forwarder.runs_to_deliver() if is_cached and self.verified else None

    def _select_valid(
        self, burst: Burst, flow: _Flow, failed: Sequence[int]
    ) -> list[tuple[int, int]]:
        """Return the valid (index, count) datagram ranges in a burst with gaps or bad datagrams."""
        receiver, session, accepted = self._receiver, flow.session, list[tuple[int, int]]()
        if failed:
            self._counters.drops[DropReason.BAD_TAG] += len(failed)
        accept = receiver.accept_clear_counter if flow.is_clear else receiver.accept_counter
        for index, count, counter in burst.iter_counter_ranges(failed):
            end = counter + count
            if end <= session.cipher.max_datagrams and flow.window.accept_run(counter, count):
                accepted.append((index, count))
            else:
                accepted += [(index + n, 1) for n in range(count) if accept(session, counter + n)]
        return accepted

    def _dispatch(self, item: SegmentRun | Plaintexts | None, flow: _Flow, now: float) -> bool:
        """Queue a result of `RunReader.read`; return True if it held only known local frames."""
        session, forwarder = flow.session, self._forwarder
        if not isinstance(item, Plaintexts):
            session.frame_came |= not flow.is_clear
            is_local = item is not None and (
                self._local.get(item.headers[:_MACS_BYTES]) is flow
                or self._admit(flow, item.headers, now)
            )
            return forwarder.receive_run(session, item, now, is_local=is_local) and is_local
        if bundle := self._extract(flow, item, now):
            session.frame_came |= not flow.is_clear
            forwarder.queue_for_delivery(bundle)
            return True
        for plaintext in item.copy():
            if flow.is_clear:
                self._receiver.receive_clear_parts(session, plaintext, now)
            else:
                self._receiver.receive_payload(session, plaintext, flow.source, now)
        return False

    def _dispatch_relayed(
        self, burst: Burst, hop: Session, accepted: Sequence[tuple[int, int]], now: float
    ) -> Sequence[Delivery] | None:
        """Decapsulate or relay the accepted datagrams of a burst with decrypted hop headers."""
        prefix_bytes = compute_prefix_bytes(hop)
        is_intact = sum(count for _, count in accepted) == burst.datagram_count
        route = parse_relayed_batch(burst, prefix_bytes) if is_intact else None
        if route is not None and route.destination == self._our_name:
            inner = burst.strip_prefixes(prefix_bytes)
            header = inner.buffer.view[:HEADER_BYTES].tobytes()
            if (flow := self._find_flow(header, route.source, now)) is not None:
                return self._receive_batch(inner, flow, now)
        elif route is not None and self._batch_relay.relay(burst, route, hop, now):
            return None
        datagrams = burst.datagrams()
        for index, count in accepted:
            for datagram, _ in datagrams[index : index + count]:
                route = parse_hop_header(datagram[HEADER_BYTES:][:HOP_HEADER_BYTES])
                self._receiver.receive_inner(route, datagram[prefix_bytes:], hop.peer, now)
        return None
