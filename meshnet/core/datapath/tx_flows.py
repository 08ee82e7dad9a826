"""Transmit flow cache: looks up each flow once and reuses the result for subsequent frames.

An entry records the peer, session and datagram size. It expires quickly, or when the `CacheEpoch`
advances. Each super-frame is encrypted in place and sent before the next is read: batches of four
were no faster, because they do not fit in a core's cache. `Forwarder` handles the frames that
cannot be cached: floods, and frames without a session. All multicast frames for one peer
share a flow, which has the name of that peer in place of the MAC addresses.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, TypeVar

from meshnet.core.cache_epoch import FLOW_CACHE_TTL_S, MAX_CACHED_FLOWS
from meshnet.core.datapath.forwarding import Forwarder
from meshnet.core.datapath.multicast import Recipients
from meshnet.core.datapath.relay import BatchRelay
from meshnet.core.datapath.session_table import SessionTable
from meshnet.core.datapath.tx import RELAYED_BUNDLE_BYTES, SealedBurst, Transmitter
from meshnet.core.switch.ethernet import MAC_BYTES
from meshnet.core.switch.switch import Verdict
from meshnet.ids import Endpoint, PeerName
from meshnet.wire.datagram import HEADER_BYTES, PART_HEADER, PART_HEADER_BYTES, PartType
from meshnet.wire.fragmentation import fragment_evenly
from meshnet.wire.offload.bundles import (
    BundleBuffer,
    compute_bundle_capacity,
    fill_datagrams,
    is_segment,
)
from meshnet.wire.offload.relayed import compute_prefix_bytes, compute_relayed_room
from meshnet.wire.offload.runs import (
    MAX_BATCHED_HEADERS_BYTES,
    MAX_RUN_HEADER_BYTES,
    MIN_SEGMENT_BYTES,
    DatagramLimits,
    DatagramViews,
)
from meshnet.wire.offload.segmentation import TCP
from meshnet.wire.offload.virtio import (
    NO_OFFLOAD_HEADER,
    PREFIX_BYTES,
    VIRTIO_HEADER_BYTES,
    complete_packet,
)
from meshnet.wire.session import Session

if TYPE_CHECKING:
    from meshnet.wire.offload.tx_buffer import SuperFrame

_MACS_BYTES = 2 * MAC_BYTES
_FRAME, _SEGMENT = int(PartType.FRAME), int(PartType.SEGMENT)
_pack_part_header = PART_HEADER.pack
KeyT = TypeVar("KeyT")
FlowT = TypeVar("FlowT", bound="_Flow")


def _fragment_oversized(session: Session, parts: list[bytes], max_bytes: int) -> Iterator[bytes]:
    """Yield the parts, with end-to-end fragments in place of those that exceed ``max_bytes``."""
    for part in parts:
        if len(part) <= max_bytes:
            yield part
        else:
            session.texts_cut += 1
            yield from fragment_evenly(part, session.texts_cut, max_bytes)


class _Flow:
    """A transmit flow cache entry for Ethernet frames between two MAC addresses."""

    __slots__ = (
        "capacity_bytes",
        "counter_limit",
        "epoch",
        "expires_at",
        "hop",
        "is_clear",
        "keeps_partial",
        "largest_sent_bytes",
        "max_frame_bytes",
        "session",
    )

    def __init__(self, session: Session, hop: Session | None, epoch: int, now: float) -> None:
        self.session = session
        self.hop = hop
        """The session with the next hop, if the peer is reached through a relay."""
        self.is_clear = session.is_clear
        self.keeps_partial = False
        """True if the frames travel as SEGMENT parts, with a partial checksum."""
        room_bytes = session.room_bytes if hop is None else compute_relayed_room(session, hop)
        self.capacity_bytes = compute_bundle_capacity(room_bytes)
        self.max_frame_bytes = self.capacity_bytes - PART_HEADER_BYTES
        self.counter_limit = session.cipher.max_datagrams
        self.epoch = epoch
        self.expires_at = min(now + FLOW_CACHE_TTL_S, session.expires_at)
        self.largest_sent_bytes = 0
        """The size of the largest bundle sent so far."""

    def is_stale(self, epoch: int, now: float) -> bool:
        """Return True if the entry must be looked up again. The unicast paths inline this."""
        return (
            now >= self.expires_at
            or self.epoch != epoch
            or self.session.send_counter >= self.counter_limit
            or (self.hop is not None and self.hop.spent(now))
        )


class _SuperFlow(_Flow):
    """A transmit flow cache entry for TCP super-frames with one MAC pair and segment layout."""

    __slots__ = ("run_bytes", "segment_bytes", "views")

    def __init__(
        self, session: Session, hop: Session | None, views: DatagramViews, epoch: int, now: float
    ) -> None:
        super().__init__(session, hop, epoch, now)
        self.views = views
        self.run_bytes = views.geometry.run_bytes
        self.segment_bytes = views.geometry.segment_bytes


class TxFlowCache:
    """Encrypts local frames and super-frames, caching the lookups for each flow."""

    def __init__(
        self,
        forwarder: Forwarder,
        transmitter: Transmitter,
        batch_relay: BatchRelay,
        sessions: SessionTable,
    ) -> None:
        self._forwarder = forwarder
        self._transmitter = transmitter
        self._batch_relay = batch_relay
        self._by_peer = sessions.by_peer
        self._epoch = forwarder.switch.epoch
        self._max_frame_bytes = forwarder.switch.max_frame_bytes
        self._counters = transmitter.counters
        self._bundle_buffer = BundleBuffer()
        self.deadlines_changed = False
        """Set when deadlines may have changed. Reset by the driver."""
        self._flows: dict[bytes, _Flow] = {}
        """Keyed by the first `PREFIX_BYTES` of a packet, which include both MAC addresses."""
        self._super_flows: dict[tuple[bytes, DatagramViews, int], _SuperFlow] = {}
        """Keyed by MAC addresses and buffer layout, because streams with several layouts mix.

        The key includes the original segment size, because the layout for another path may have
        shrunk the segments, which would change the boundaries of UDP datagrams.
        """

    def clear(self) -> None:
        self._flows.clear()
        self._super_flows.clear()

    def send_packets(self, packets: Iterable[bytes], now: float) -> list[SealedBurst | list[bytes]]:
        """Encrypt packets that need no segmentation, in one bundle per peer.

        Return bursts, and lists of frames for `Forwarder`, in the order in which to send them.
        """
        output: list[SealedBurst | list[bytes]] = []
        bundles: dict[Session, tuple[_Flow, list[bytes]]] = {}
        prefix = flow = parts = None
        for packet in packets:
            if packet[:PREFIX_BYTES] != prefix:
                flow, parts = self._flows.get(prefix := packet[:PREFIX_BYTES]), None
                if (
                    flow is None
                    or now >= flow.expires_at
                    or flow.epoch != self._epoch.number
                    or flow.session.send_counter >= flow.counter_limit
                    or (flow.hop is not None and flow.hop.spent(now))
                ):
                    if self._bundle_multicast(packet, bundles, now):
                        prefix = None  # The next packet may be for another group.
                        continue
                    flow = self._create_flow(packet, now)
            size = len(packet) - VIRTIO_HEADER_BYTES
            if flow is None or size > flow.max_frame_bytes:
                while bundles:
                    output += self._seal_bundle(*bundles.popitem()[1], now)
                if not output or not isinstance(uncached := output[-1], list):
                    output.append(uncached := [])
                uncached.append(complete_packet(packet))
                parts = None
                continue
            if parts is None:
                parts = bundles.setdefault(flow.session, (flow, []))[1]
            if flow.keeps_partial:
                parts.append(_pack_part_header(_SEGMENT, size) + packet[VIRTIO_HEADER_BYTES:])
            else:
                parts.append(_pack_part_header(_FRAME, size) + complete_packet(packet))
        for flow, parts in bundles.values():
            output += self._seal_bundle(flow, parts, now)
        return output

    def _bundle_multicast(
        self, packet: bytes, bundles: dict[Session, tuple[_Flow, list[bytes]]], now: float
    ) -> bool:
        """Add a packet to the bundle of each subscriber. Return False if it needs the slow path."""
        frame = packet[VIRTIO_HEADER_BYTES:]
        if (recipients := self._find_recipients(frame, now)) is None:
            return False
        flows = []
        for peer in recipients.subscribed:
            if (flow := self._get_subscriber_flow(peer, packet, now)) is None:
                return False
            flows.append(flow)
        flooded = self._forwarder.admit_multicast(recipients, frame, 1, len(frame), now)
        if flows or flooded:
            frame = complete_packet(packet)
            part = _pack_part_header(_FRAME, len(frame)) + frame
            for flow in flows:
                bundles.setdefault(flow.session, (flow, []))[1].append(part)
            self._forwarder.send_copies(flooded, (frame,), now)
        return True

    def _get_subscriber_flow(self, peer: PeerName, packet: bytes, now: float) -> _Flow | None:
        """Return the multicast flow to ``peer``, or None if it cannot carry this packet."""
        flow = self._flows.get(peer)
        if flow is None or flow.is_stale(self._epoch.number, now):
            flow = self._create_flow(packet, now, peer)
        fits = flow is not None and len(packet) - VIRTIO_HEADER_BYTES <= flow.max_frame_bytes
        return flow if fits else None

    def _find_recipients(self, headers: bytes, now: float) -> Recipients | None:
        """Return the recipients of a valid multicast frame, and let the switch learn its source."""
        recipients = self._forwarder.multicast.find_recipients(headers, now)
        switch = self._forwarder.switch
        if recipients is None or switch.from_local(headers, now) is not Verdict.FLOOD:
            return None
        self.deadlines_changed |= bool(switch.unannounced or recipients.flooded)
        return recipients

    def _seal_bundle(self, flow: _Flow, parts: list[bytes], now: float) -> list[SealedBurst]:
        session, counters, joined = flow.session, self._counters, b"".join(parts)
        size_bytes, capacity_bytes, hop = len(joined), flow.capacity_bytes, flow.hop
        remote = (hop or session).remote  # Equal endpoints may differ in source.
        assert isinstance(remote, Endpoint), "the first hop is reached directly"
        if size_bytes > flow.largest_sent_bytes:
            # Report the whole size, so that discovery probes for an MTU that fits more frames.
            flow.largest_sent_bytes = size_bytes
            self.deadlines_changed = True
            self._transmitter.pmtud.on_sent(hop or session, size_bytes, now)
        if session.unanswered_since <= session.last_received_at:
            self._expect_response(session, now)
        counters.frames_sent += len(parts)
        counters.frame_bytes_sent += size_bytes - PART_HEADER_BYTES * len(parts)
        seal = session.write_clear if flow.is_clear else session.seal
        if size_bytes <= capacity_bytes and hop is None:
            counters.datagrams_sent += 1
            return [SealedBurst(datagram := seal(joined), len(datagram), remote)]
        # A later hop may have a smaller MTU than the first, and would have to fragment.
        fill_bytes = capacity_bytes if hop is None else min(capacity_bytes, RELAYED_BUNDLE_BYTES)
        if hop is not None and max(map(len, parts)) > capacity_bytes:
            parts = list(_fragment_oversized(session, parts, capacity_bytes))
        plaintexts = fill_datagrams(parts, fill_bytes)
        if session.accepts_bundles and len(plaintexts) > 1:
            bursts = self._bundle_buffer.seal(
                session, plaintexts, capacity_bytes, clear=flow.is_clear
            )
        else:
            bursts = [(each, len(each)) for each in map(seal, plaintexts)]
        if hop is not None:
            self.deadlines_changed = True  # A response from the next hop may now be expected.
            return self._batch_relay.encapsulate_bundle(bursts, session.peer, hop, now)
        counters.datagrams_sent += len(plaintexts)
        return [SealedBurst(data, stride, remote) for data, stride in bursts]

    def _create_flow(
        self, packet: bytes, now: float, subscriber: PeerName | None = None
    ) -> _Flow | None:
        peer = subscriber or self._forwarder.lookup_destination(packet[VIRTIO_HEADER_BYTES:], now)
        session = self._by_peer.get(peer) if isinstance(peer, PeerName) else None
        if session is None or session.spent(now):
            return None
        hop = self._find_hop(session)
        if (first_hop := hop or session).path_mtu is None or first_hop.spent(now):
            return None
        self._transmitter.expect_response(session, now)
        flow = _Flow(session, hop, self._epoch.number, now)
        flow.keeps_partial = session.accepts_bundles and is_segment(packet)
        can_fragment = hop is not None and hop.accepts_relayed and session.accepts_bundles
        if can_fragment or flow.max_frame_bytes > self._max_frame_bytes:
            flow.max_frame_bytes = self._max_frame_bytes
        self._insert(self._flows, subscriber or packet[:PREFIX_BYTES], flow)
        return flow

    def _find_hop(self, session: Session) -> Session | None:
        """Return the session with the first relay, or None if ``session`` is direct or unrouted."""
        is_direct = isinstance(session.remote, Endpoint)
        return None if is_direct else self._transmitter.get_next_hop(session.peer)

    def _expect_response(self, session: Session, now: float) -> None:
        """Restart peer failure detection after a response, as this frame may be the last sent."""
        if session.is_watched:
            session.unanswered_since = now  # No deadline changes, so the driver need not act.
        else:
            self._transmitter.expect_response(session, now)
            self.deadlines_changed = True

    def _insert(self, flows: dict[KeyT, FlowT], key: KeyT, flow: FlowT) -> None:
        flow.session.was_used = self.deadlines_changed = True
        if len(flows) >= MAX_CACHED_FLOWS:
            flows.clear()
        flows[key] = flow

    def send_multicast(self, super_frame: SuperFrame, now: float) -> Iterator[SealedBurst] | None:
        """Return a super-frame's burst for each subscriber, or None if it needs the slow path.

        Send each burst before taking the next, and finally the datagrams of `Transmitter`.
        """
        headers, _, payload_bytes, segment_bytes = super_frame[:4]
        frame_bytes, recipients = len(headers) + segment_bytes, self._find_recipients(headers, now)
        if recipients is None or frame_bytes > self._max_frame_bytes:
            return None
        count = -(-payload_bytes // segment_bytes)
        if flooded := self._forwarder.admit_multicast(recipients, headers, count, frame_bytes, now):
            # Older releases charge a flooded run to storm control many times over.
            self._forwarder.send_copies(flooded, super_frame.frames(), now)
        return self._replicate(super_frame, recipients.subscribed, now)

    def _replicate(
        self, super_frame: SuperFrame, peers: tuple[PeerName, ...], now: float
    ) -> Iterator[SealedBurst]:
        payload = super_frame.payload if len(peers) > 1 else b""
        for number, peer in enumerate(peers):
            copy = super_frame.buffer.restore(super_frame, payload) if number else super_frame
            if (burst := self.send(copy, now, peer)) is not None:
                yield burst
                continue
            frames = copy.frames()
            if flow := self._get_subscriber_flow(peer, NO_OFFLOAD_HEADER + frames[0], now):
                parts = [_pack_part_header(_FRAME, len(frame)) + frame for frame in frames]
                yield from self._seal_bundle(flow, parts, now)
            else:
                self._forwarder.send_copies((peer,), frames, now)
                self.deadlines_changed = True

    def send(
        self, super_frame: SuperFrame, now: float, subscriber: PeerName | None = None
    ) -> SealedBurst | None:
        """Encrypt a TCP super-frame in place. Return None if it must be sent frame by frame."""
        headers, views, payload_bytes, segment_bytes = super_frame[:4]
        flow = self._super_flows.get((subscriber or headers[:_MACS_BYTES], views, segment_bytes))
        if (
            flow is None
            or now >= flow.expires_at
            or flow.epoch != self._epoch.number
            or flow.session.send_counter >= flow.counter_limit
            or (flow.hop is not None and flow.hop.spent(now))
        ):
            if (flow := self._create_super_flow(super_frame, now, subscriber)) is None:
                return None
            views = flow.views
        session, run_bytes = flow.session, flow.run_bytes
        if session.unanswered_since <= session.last_received_at:
            self._expect_response(session, now)
        missing_bytes = -payload_bytes % run_bytes
        count = (payload_bytes + missing_bytes) // run_bytes
        views.write(headers, count, *session.take_counters(count, clear=flow.is_clear))
        if not flow.is_clear:
            size = views.plaintext_bytes
            views.slots.seal(session.cipher, session.send_key, size, count, size - missing_bytes)
        counters, frames = self._counters, -(-payload_bytes // flow.segment_bytes)
        counters.frames_sent += frames
        counters.frame_bytes_sent += frames * len(headers) + payload_bytes
        size_bytes = count * views.stride - missing_bytes
        if flow.hop is not None:
            self.deadlines_changed = True  # A response from the next hop may now be expected.
            return self._batch_relay.encapsulate(
                views.wire, size_bytes, views.stride, session.peer, flow.hop, now
            )
        assert isinstance(session.remote, Endpoint), "a flow without a next hop is direct"
        counters.datagrams_sent += count
        return SealedBurst(views.wire.view[:size_bytes], views.stride, session.remote)

    def _create_super_flow(
        self, super_frame: SuperFrame, now: float, subscriber: PeerName | None
    ) -> _SuperFlow | None:
        """Choose a TCP super-frame's session and datagram layout, or None if it is unbatchable."""
        headers = super_frame.headers
        peer = subscriber or self._forwarder.lookup_destination(headers, now)
        session = self._by_peer.get(peer) if isinstance(peer, PeerName) else None
        if session is None:
            return None
        hop = self._find_hop(session)
        limits = self._get_limits(super_frame, session, hop, now)
        if limits is None:
            return None
        views = super_frame.lay_out_for(limits)
        self._transmitter.expect_response(session, now)
        flow = _SuperFlow(session, hop, views, self._epoch.number, now)
        key = subscriber or headers[:_MACS_BYTES], views, super_frame.segment_bytes
        self._insert(self._super_flows, key, flow)
        return flow

    def _get_limits(
        self, super_frame: SuperFrame, session: Session, hop: Session | None, now: float
    ) -> DatagramLimits | None:
        """Return the limits of a super-frame's datagrams, or None if it cannot be batched."""
        first_hop = hop or session
        frame_bytes = len(super_frame.headers) + super_frame.segment_bytes
        if (
            frame_bytes > self._max_frame_bytes
            or super_frame.segment_bytes < MIN_SEGMENT_BYTES
            or super_frame.layout.nested_in is not None
            or len(super_frame.headers) > MAX_BATCHED_HEADERS_BYTES
            or first_hop.path_mtu is None
            or first_hop.spent(now)
            or session.spent(now)
        ):
            return None
        self._transmitter.pmtud.on_sent(first_hop, frame_bytes, now)
        limits = DatagramLimits(
            first_hop.path_mtu.size_bytes,
            0 if session.is_clear else session.cipher.tag_bytes,
            compute_prefix_bytes(hop) if hop is not None else 0,
        )
        # UDP boundaries must be preserved, so an oversized UDP segment is fragmented instead.
        overhead_bytes = (
            limits.prefix_bytes + HEADER_BYTES + MAX_RUN_HEADER_BYTES + limits.tag_bytes
        )
        fits = overhead_bytes + frame_bytes <= limits.datagram_bytes
        return limits if fits or super_frame.layout.protocol == TCP else None
