"""Receives trains: reassembles, authenticates and validates them, and reports the train limit."""

from __future__ import annotations

from collections.abc import Sequence

from meshnet.core.cache_epoch import FORWARDING_CACHE_TTL_S, MAX_CACHED_FLOWS
from meshnet.core.datapath.forwarding import Forwarder
from meshnet.core.datapath.tx import Transmitter
from meshnet.errors import AuthenticationError, DropReason
from meshnet.ids import Remote
from meshnet.wire.datagram import HEADER, HEADER_BYTES, PartType, pack_part
from meshnet.wire.inplace_aead import bind_decrypter
from meshnet.wire.offload.bundles import Bundle
from meshnet.wire.offload.rx_buffer import RxBuffer
from meshnet.wire.offload.train_packets import (
    NO_SHAPE,
    SIZE_BYTES,
    PacketKey,
    Shape,
    match_packet,
    parse_packets,
    read_segments,
    read_shape,
    read_sizes,
)
from meshnet.wire.offload.virtio import GSO_TYPE_OFFSET, VIRTIO_HEADER_BYTES, complete_packet
from meshnet.wire.session import Session
from meshnet.wire.trains import (
    LENGTH_OFFSET,
    MAX_TRAIN_DATAGRAMS,
    TRAIN_HEADER_BYTES,
    bind_identifier,
    compute_train_limit,
    get_train_id,
    has_valid_id,
)


class TrainReceiver:
    """Handles trains in any state of their session, whatever the order of their datagrams."""

    def __init__(self, forwarder: Forwarder, transmitter: Transmitter) -> None:
        self._forwarder = forwarder
        self._transmitter = transmitter
        self._drops = forwarder.counters.drops

    def reassemble(self, session: Session, datagrams: Sequence[bytes], now: float) -> bytes | None:
        """Add a result of `group_trains`; return the plaintext of a new, authentic train."""
        first, trains, drops = datagrams[0], session.trains, self._drops
        counter = HEADER.unpack_from(first)[4]
        if len(first) < TRAIN_HEADER_BYTES or not (
            get_train_id(first) in trains
            or has_valid_id(first, session.cipher, session.receive_key)
        ):
            drops[DropReason.BAD_TAG] += len(datagrams)
            return None
        if session.window.has_seen(counter):
            drops[DropReason.REPLAYED] += len(datagrams)
            return None
        self._evict(session, now)
        length = first[LENGTH_OFFSET]
        if length == 1:  # It has no token, so it must not be stored.
            sealed: bytes | None = first[:HEADER_BYTES] + first[TRAIN_HEADER_BYTES:]
        else:
            sealed, ignored = trains.add(datagrams, now)
            self._evict(session, now)
            if ignored:
                drops[DropReason.REPLAYED] += ignored
        if sealed is None:
            return None
        try:
            plaintext = session.open(sealed)
        except AuthenticationError:
            drops[DropReason.BAD_TAG] += length
            if length > 1:  # Its token is valid, so the peer has sent it.
                trains.record_loss(get_train_id(first))
            return None
        if session.window.accept_range(counter, length):
            return plaintext
        drops[DropReason.REPLAYED] += length
        return None

    def _evict(self, session: Session, now: float) -> None:
        if evicted := session.trains.evict(now):
            self._drops[DropReason.INCOMPLETE] += evicted

    def deliver(self, session: Session, plaintext: bytes, now: float) -> None:
        """Pass each packet of a train through the switch."""
        if (packets := parse_packets(plaintext)) is None:
            self._drops[DropReason.MALFORMED_PART] += 1
            return
        for packet in packets:
            if match_packet(packet) is None:
                self._drops[DropReason.MALFORMED_PART] += 1
                continue
            session.was_used = session.frame_came = True
            if packet[GSO_TYPE_OFFSET]:
                self._forwarder.receive_run(session, read_segments(packet), now)
            else:
                self._forwarder.receive_from_peer(complete_packet(packet), session.peer, now)

    def receive_limit(self, session: Session, body: bytes, now: float) -> None:
        """Process a TRAIN_LIMIT part: store the peer's limit, or respond to a request for ours."""
        if body:
            session.train_limit = min(body[0], MAX_TRAIN_DATAGRAMS)
            session.refuses_trains = not session.train_limit
            return
        self._evict(session, now)
        rate = session.trains.measure_rate(session.window.next_counter, now)
        if (limit := compute_train_limit(session.window, session.trains, rate)) is not None:
            part = pack_part(PartType.TRAIN_LIMIT, bytes((limit,)))
            self._transmitter.send(session, part, now, expects_response=False)


class TrainFlow:
    """An entry of the receive forwarding cache: the trains of one session and source."""

    def __init__(self, session: Session, source: Remote, forwarder: Forwarder, now: float) -> None:
        self.session, self.source = session, source
        self.expires_at = min(now + FORWARDING_CACHE_TTL_S, session.expires_at)
        self._forwarder, self._counters = forwarder, forwarder.counters
        self._identify = bind_identifier(session.cipher, session.receive_key, session.our_index)
        self._shapes: dict[PacketKey, Shape] = {}
        """The shapes of the packets whose addresses the switch has admitted."""
        self._buffer: RxBuffer | None = None

    def bind(self, buffer: RxBuffer) -> None:
        """Let `receive` process the bursts in a socket's buffer."""
        self._buffer = buffer
        self._decrypt = bind_decrypter(self.session.cipher, self.session.receive_key, buffer.opened)

    def receive(self, size: int, step: int, source: Remote, now: float) -> Bundle | None:
        """Return the packets of a burst, if it is exactly the next train and all are local.

        Otherwise the burst and the replay window are unchanged, so that the caller starts afresh.
        """
        session, buffer, full = self.session, self._buffer, (size - 1) // step
        if (
            source is not self.source
            or now >= self.expires_at
            or buffer is None
            or not buffer.memory[LENGTH_OFFSET] == full + 1 <= MAX_TRAIN_DATAGRAMS
            or size - full * step < TRAIN_HEADER_BYTES
            or (counter := session.window.next_counter) + full >= session.cipher.max_datagrams
            or not buffer.memory.startswith((train_id := self._identify(counter, full + 1)) + b"\0")
            or ((held := session.trains).size_bytes and (train_id in held or held.has_expired(now)))
        ):
            return None
        last = buffer.view[full * step + TRAIN_HEADER_BYTES : size]
        slices = full and buffer.get_fields(step, TRAIN_HEADER_BYTES, step - TRAIN_HEADER_BYTES)
        sealed = b"".join((*slices[:full], last)) if slices else last.tobytes()
        if not self._decrypt(train_id[:HEADER_BYTES], sealed):
            return None
        if bundle := self.extract(buffer.opened, len(sealed) - session.cipher.tag_bytes, now):
            session.window.next_counter += full + 1
            session.last_received_at = now
            self._counters.datagrams_received += full + 1
        return bundle

    def extract(self, memory: bytes | bytearray, size_bytes: int, now: float) -> Bundle | None:
        """Return and count the packets of a plaintext, or None unless all are valid and local."""
        if not (sizes := read_sizes(memory, size_bytes)):
            return None
        packets, frames, admitted = [], len(sizes), None
        frame_bytes = size_bytes - (at := SIZE_BYTES * (1 + frames)) - VIRTIO_HEADER_BYTES * frames
        for size in sizes:
            packet: bytes = memory[at : (at := at + size)]  # type: ignore[assignment]  # It saves a copy.
            if (match := match_packet(packet)) is None:
                return None
            if (key := match.groups()) != admitted:
                shape = self._shapes.get(admitted := key) or self._admit(key, packet, now)
                min_bytes, max_bytes, segment_bytes, headers_bytes = shape
            if not min_bytes <= size <= max_bytes:
                return None
            if headers_bytes:
                frames += (further := (size - min_bytes) // segment_bytes)
                frame_bytes += further * headers_bytes
            packets.append(packet)
        self.session.frame_came = True
        self._counters.frames_received += frames
        self._counters.frame_bytes_received += frame_bytes
        return packets

    def _admit(self, key: PacketKey, packet: bytes, now: float) -> Shape:
        """Cache the shape of unicast packets for the local segment, which teach nothing new."""
        forwarder = self._forwarder
        headers = bytes(packet[VIRTIO_HEADER_BYTES : VIRTIO_HEADER_BYTES + 64])
        if headers[0] & 1 or not forwarder.is_known_local(headers, self.session.peer, now):
            return NO_SHAPE
        self.session.was_used = True
        if len(self._shapes) >= MAX_CACHED_FLOWS:
            self._shapes.clear()
        shape = self._shapes[key] = read_shape(key, forwarder.switch.max_frame_bytes)
        return shape
