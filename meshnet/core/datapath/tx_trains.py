"""Sends the TCP packets of one read as trains, to the peers that have permitted them.

wire.md section 5.18 specifies how the sender obtains the receiver's limit. `TxForwardingCache`
takes the packets that no train can carry.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import inf
from operator import itemgetter

from meshnet.core.cache_epoch import MAX_CACHED_FLOWS
from meshnet.core.datapath.forwarding import Forwarder
from meshnet.core.datapath.pmtud import MAX_UNPROBED_BYTES
from meshnet.core.datapath.relay import BatchRelay
from meshnet.core.datapath.session_table import SessionTable
from meshnet.core.datapath.tx import SealedBurst, Transmitter
from meshnet.core.datapath.tx_flows import TxForwardingCache
from meshnet.wire.datagram import PartType, pack_part
from meshnet.wire.offload.relayed import compute_prefix_bytes
from meshnet.wire.offload.runs import WORD_BYTES
from meshnet.wire.offload.tcp_merge import merge_super_frames
from meshnet.wire.offload.train_packets import (
    NO_SHAPE,
    SIZE_BYTES,
    match_packet,
    pack_packets,
    read_shape,
)
from meshnet.wire.offload.virtio import GSO_TYPE_OFFSET, PREFIX_BYTES, VIRTIO_HEADER_BYTES
from meshnet.wire.path_mtu import MAX_SEND_BYTES
from meshnet.wire.session import Session
from meshnet.wire.trains import (
    MAX_PLAINTEXT_BYTES,
    TRAIN_HEADER_BYTES,
    TrainBuffer,
)

# The lifetime of the cached flows, and so the interval between requests for a peer's limit.
RENEWAL_S = 0.25
# Fewer new datagrams hardly change the limit, so light traffic causes few requests.
MIN_DATAGRAMS_PER_REQUEST = 128
_get_gso_type = itemgetter(GSO_TYPE_OFFSET)
_LIMIT_REQUEST = pack_part(PartType.TRAIN_LIMIT, b"")


class _Path:
    """The size of one session's trains, and the train that is being filled."""

    def __init__(self, session: Session, hop: Session | None, buffer: TrainBuffer) -> None:
        first_hop = hop or session
        assert first_hop.path_mtu is not None, "a first hop is reached directly"
        self.session, self.hop = session, hop
        prefix_bytes = compute_prefix_bytes(hop) if hop is not None else 0
        self.stride = first_hop.path_mtu.size_bytes // WORD_BYTES * WORD_BYTES
        self.slice_bytes = self.stride - prefix_bytes - TRAIN_HEADER_BYTES
        self.max_packet_bytes = self._compute_capacity(session.train_limit)
        self.capacity_bytes = self._compute_capacity(
            min(session.train_limit, MAX_SEND_BYTES // self.stride)
        )
        """Further packets join a train only while one system call can send it."""
        self.seal = buffer.bind_sealer(
            session.cipher, session.send_key, session.their_index, self.slice_bytes, prefix_bytes
        )
        self.max_unreported_bytes: float = MAX_UNPROBED_BYTES
        """A larger train is news to path MTU discovery."""
        self.packets: list[bytes] = []
        self.free_bytes = 0

    def _compute_capacity(self, length: int) -> int:
        """Return the size of the largest packet that fits a train of ``length`` datagrams."""
        plaintext_bytes = length * self.slice_bytes - self.session.cipher.tag_bytes
        return min(plaintext_bytes, MAX_PLAINTEXT_BYTES) - 2 * SIZE_BYTES

    def has_fresh_keys(self) -> bool:
        """Return True if half of each key's limit remains, which no read's trains can use up."""
        return not (self.session.half_spent or (self.hop is not None and self.hop.half_spent))


_Flow = tuple[_Path, int, int, int, int, int, int]
"""The path of the packets with one prefix, and the fields of their `Shape`.

The index and the value of the byte with the TCP data offset follow, as the prefix lacks it.
"""
_NO_FLOW: _Flow = None, *NO_SHAPE, 0, 0  # type: ignore[assignment]  # No packet gets to use the path.


class TrainSender:
    """Encrypts local TCP packets in trains, caching the lookups for each flow."""

    def __init__(
        self,
        tx_flows: TxForwardingCache,
        forwarder: Forwarder,
        transmitter: Transmitter,
        batch_relay: BatchRelay,
        sessions: SessionTable,
    ) -> None:
        self.idle_until = -inf
        """Until this time, no peer is known to permit trains, so the caller may bypass `send`."""
        self._by_peer = sessions.by_peer
        self._tx_flows = tx_flows
        self._transmitter = transmitter
        self._batch_relay = batch_relay
        self._counters = transmitter.counters
        self._max_frame_bytes = forwarder.switch.max_frame_bytes
        self._flows: dict[bytes, _Flow] = forwarder.switch.epoch.create_cache()
        self._paths: dict[Session, _Path] = forwarder.switch.epoch.create_cache()
        self._expires_at = -inf
        self._buffer: TrainBuffer | None = None

    def accepts(self, headers: bytes, size_bytes: int, now: float) -> bool:
        """Return True if a train would carry a packet of this size that starts with ``headers``."""
        if now >= self._expires_at:
            self._renew(now)
        elif now < self.idle_until:
            return False
        flow = self._flows.get(headers[:PREFIX_BYTES]) or self._create_flow(headers, now)
        return flow[1] <= size_bytes <= flow[2]

    def send(self, packets: Iterable[bytes], now: float) -> list[SealedBurst | list[bytes]]:
        """Return trains, and lists of the packets for `TxForwardingCache`, in the order of sending.

        All trains are sealed before any is sent, as the interpreter is slow after a system call.
        The other packets thus get later counters than the trains that follow them.
        """
        if now >= self._expires_at:
            self._renew(now)
        output: list[SealedBurst | list[bytes]] = []
        filling: list[_Path] = []
        frames = frame_bytes = 0
        prefix = None
        for packet in packets:
            if packet[:PREFIX_BYTES] != prefix:
                prefix = packet[:PREFIX_BYTES]
                flow = self._flows.get(prefix) or self._create_flow(packet, now)
                path, min_bytes, max_bytes, segment_bytes, headers_bytes, at, data_offset = flow
            if not (
                min_bytes <= (size := len(packet)) <= max_bytes
                and packet[at] == data_offset
                and (path.packets or path.has_fresh_keys())
            ):
                while filling:
                    output.append(self._seal(filling.pop(0), now))
                if not output or not isinstance(declined := output[-1], list):
                    output.append(declined := [])
                declined.append(packet)
                continue
            if size > path.free_bytes:
                if path.packets:
                    output.append(self._seal(path, now))
                else:
                    filling.append(path)
                path.free_bytes = path.capacity_bytes
            path.packets.append(packet)
            path.free_bytes -= size + SIZE_BYTES
            if headers_bytes:
                frames += (further := (size - min_bytes) // segment_bytes)
                frame_bytes += further * headers_bytes
        self._counters.frames_sent += frames
        self._counters.frame_bytes_sent += frame_bytes
        return output + [self._seal(path, now) for path in filling]

    def _seal(self, path: _Path, now: float) -> SealedBurst:
        """Encrypt a path's train, and count one frame for each of its packets."""
        session, hop, counters = path.session, path.hop, self._counters
        packets, path.packets, path.free_bytes = path.packets, [], 0
        counters.trains_sent += 1
        counters.frames_sent += (count := len(packets))
        counters.frame_bytes_sent += sum(map(len, packets)) - VIRTIO_HEADER_BYTES * count
        if count > 1 and any(map(_get_gso_type, packets)):
            packets = merge_super_frames(packets)
        plaintext = pack_packets(packets)
        datagrams, length = path.seal(session.send_counter, plaintext)
        session.send_counter += length
        if (size_bytes := len(plaintext)) > path.max_unreported_bytes:
            path.max_unreported_bytes, self._tx_flows.deadlines_changed = inf, True
            self._transmitter.pmtud.on_sent(hop or session, size_bytes, now)
        if session.unanswered_since <= session.last_received_at:
            self._tx_flows.expect_response(session, now)
        if hop is not None:
            self._tx_flows.expect_response(hop, now)
            stride = min(path.stride, len(datagrams))
            return self._batch_relay.encapsulate_copy(datagrams, stride, session.peer, hop, now)
        counters.datagrams_sent += length
        return datagrams, path.stride, session.remote  # type: ignore[return-value]  # It is direct.

    def _renew(self, now: float) -> None:
        self._flows.clear()
        self._paths.clear()
        self._expires_at = now + RENEWAL_S
        if not any(session.train_limit for session in self._by_peer.values()):
            self.idle_until = self._expires_at

    def _create_flow(self, packet: bytes, now: float) -> _Flow:
        self._tx_flows.deadlines_changed = True  # The lookup may queue datagrams.
        flow, match = _NO_FLOW, match_packet(packet)
        if match and (path := self._find_path(packet[VIRTIO_HEADER_BYTES:PREFIX_BYTES], now)):
            shape = read_shape(match.groups(), self._max_frame_bytes)
            shape = shape._replace(max_bytes=min(shape.max_bytes, path.max_packet_bytes))
            # A single segment may have any data offset, and the first byte always matches.
            at = match.start(match.lastindex or 0) if shape.headers_bytes else 0
            flow = path, *shape, at, packet[at]
        if len(self._flows) >= MAX_CACHED_FLOWS:
            self._flows.clear()
        self._flows[packet[:PREFIX_BYTES]] = flow
        return flow

    def _find_path(self, headers: bytes, now: float) -> _Path | None:
        if (found := self._tx_flows.find_sessions(headers, now)) is None:
            return None
        session, hop = found
        if (path := self._paths.get(session)) is not None:
            return path
        if not session.accepts_trains or session.is_clear:
            return None
        self._buffer = self._buffer or TrainBuffer()
        path = self._paths[session] = _Path(session, hop, self._buffer)
        self._expires_at = min(self._expires_at, session.expires_at, (hop or session).expires_at)
        session.was_used = True
        if session.send_counter >= session.limit_requested_at + MIN_DATAGRAMS_PER_REQUEST:
            session.limit_requested_at = session.send_counter
            self._transmitter.send(session, _LIMIT_REQUEST, now, expects_response=False)
        return path
