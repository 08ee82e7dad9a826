"""Receive flow cache: looks up each flow once and reuses the result for subsequent bursts.

An entry records the session that decrypts a flow and whether its frames are local. It expires
quickly, or when the `CacheEpoch` advances. Bursts are decrypted in place and coalesced into
super-frames. `Receiver` handles parts other than frames, and frames that cannot be cached.
"""

from __future__ import annotations

from collections.abc import Sequence

from meshnet.core.cache_epoch import FLOW_CACHE_TTL_S, MAX_CACHED_FLOWS
from meshnet.core.datapath.forwarding import Delivery, Forwarder
from meshnet.core.datapath.relay import BatchRelay
from meshnet.core.datapath.rx import Receiver
from meshnet.core.datapath.tx import Datagram
from meshnet.errors import DropReason
from meshnet.ids import Endpoint, PeerName, Remote
from meshnet.wire.datagram import HEADER, HEADER_BYTES, DatagramType
from meshnet.wire.offload.relayed import (
    HOP_HEADER_BYTES,
    compute_prefix_bytes,
    open_hop_headers,
    parse_hop_header,
    parse_relayed_batch,
)
from meshnet.wire.offload.run_reader import RunReader
from meshnet.wire.offload.rx_buffer import Burst
from meshnet.wire.session import Session

_DATA, _RELAYED = int(DatagramType.DATA), int(DatagramType.RELAYED)


class _Flow:
    """A receive flow cache entry for datagrams with the same session, source and size."""

    __slots__ = (
        "counter_limit",
        "epoch",
        "expires_at",
        "is_clear",
        "is_relayed",
        "min_bytes",
        "reader",
        "session",
        "source",
        "trailer_bytes",
        "window",
    )

    def __init__(self, session: Session, source: Remote, kind: int, gap_bytes: int) -> None:
        self.session = session
        self.source = source
        self.is_clear = is_clear = kind == DatagramType.CLEAR_DATA
        self.is_relayed = kind == DatagramType.RELAYED
        self.window = session.clear_window if is_clear else session.window
        self.trailer_bytes = gap_bytes + (0 if is_clear else session.cipher.tag_bytes)
        """The tag, and in a decapsulated burst the prefix of the next datagram."""
        overhead_bytes = compute_prefix_bytes(session) if self.is_relayed else self.trailer_bytes
        self.min_bytes = HEADER_BYTES + overhead_bytes
        self.counter_limit = session.cipher.max_datagrams
        self.expires_at = 0.0
        """Expiry time. 0 limits the entry to one burst, as each still changes session state."""
        self.epoch = 0
        self.reader = RunReader(self.trailer_bytes)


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
        self._epoch = forwarder.switch.epoch
        self._counters = forwarder.counters
        self._flows: dict[tuple[int, int, int], _Flow] = {}

    def clear(self) -> None:
        self._flows.clear()

    def receive(self, burst: Burst, now: float) -> Sequence[Delivery] | None:
        """Process one source's datagram burst. Return its local frames if it held nothing else.

        On None, drain all data path outputs. Consume either result before the next receive.
        """
        buffer, size_bytes = burst.buffer, burst.size_bytes
        if burst.datagram_count == 1 and (buffer.words[0], size_bytes, 0) not in self._flows:
            # Usually small, latency-sensitive frames.
            datagram = buffer.view[:size_bytes].tobytes()
            if datagram[0] == _DATA and size_bytes >= HEADER_BYTES:
                self._counters.datagrams_received += 1
                bundle = self._receiver.receive_data(datagram, burst.source, now)
                return (bundle,) if bundle is not None else None
            if datagram[0] == _RELAYED:
                self._receiver.receive_datagrams([(datagram, burst.source)], now)
                return None
        first = burst.first_counter
        if first is None and not burst.is_uniform:
            self.control_datagrams = self._receiver.receive_datagrams(burst.datagrams(), now)
            return None
        self._counters.datagrams_received += burst.datagram_count
        return self._open(burst, first, burst.source, now)

    def _open(
        self, burst: Burst, first: int | None, source: Remote, now: float
    ) -> Sequence[Delivery] | None:
        """Decrypt and process a direct or decapsulated burst of datagrams of one type and session.

        ``first`` is the first counter if all counters are consecutive, and otherwise None.
        """
        key = burst.buffer.words[0], burst.datagram_bytes, burst.gap_bytes
        flow = self._flows.get(key)
        if (
            flow is None
            or now >= flow.expires_at
            or flow.epoch != self._epoch.number
            or flow.source != source
        ):
            if (flow := self._create_flow(burst, source, now)) is None:
                return None
            self._flows[key] = flow
        session, count = flow.session, burst.datagram_count
        if burst.last_bytes < flow.min_bytes:
            self._receive_individually(burst, source, now)
            return None
        if flow.is_relayed:
            failed = open_hop_headers(burst, session)
        else:
            failed = () if flow.is_clear else burst.open(session.cipher, session.receive_key)
        if (
            failed
            or first is None
            or first + count > flow.counter_limit
            or not flow.window.accept_run(first, count)
        ):
            return self._dispatch(burst, flow, self._select_valid(burst, flow, failed, now), now)
        if not flow.is_clear:
            if flow.expires_at:
                session.last_received_at = now
            else:
                self._receiver.mark_received(session, source, first + count - 1, now)
        self.verified = True
        return self._dispatch(burst, flow, ((0, count),), now)

    def _create_flow(self, burst: Burst, source: Remote, now: float) -> _Flow | None:
        """Look up the session for a datagram burst. Return None if it was dropped or not data."""
        receiver, count = self._receiver, burst.datagram_count
        kind, _, _, index, _ = HEADER.unpack_from(burst.buffer.view)
        is_clear = kind == DatagramType.CLEAR_DATA
        if is_clear and isinstance(source, Endpoint):
            session = receiver.lookup_clear_session(index, source, count, now)
        elif kind in (DatagramType.DATA, DatagramType.RELAYED):
            session = receiver.lookup_session(index, count, now)
        else:
            self.control_datagrams = burst.datagrams()
            return None
        if session is None:
            return None
        flow = _Flow(session, source, kind, burst.gap_bytes)
        has_event = session.given_up or not session.confirmed or source != session.remote
        if is_clear or not has_event:
            flow.expires_at = min(now + FLOW_CACHE_TTL_S, session.expires_at)
            flow.epoch = self._epoch.number
        if len(self._flows) >= MAX_CACHED_FLOWS:
            self._flows.clear()
        return flow

    def _select_valid(
        self, burst: Burst, flow: _Flow, failed: Sequence[int], now: float
    ) -> list[tuple[int, int]]:
        """Return the valid (index, count) datagram ranges in a burst with gaps or bad datagrams."""
        receiver, session, accepted = self._receiver, flow.session, list[tuple[int, int]]()
        if failed:
            self._counters.drops[DropReason.BAD_TAG] += len(failed)
        self.verified = 2 * len(failed) <= burst.datagram_count
        for index, count, counter in burst.iter_counter_ranges(failed):
            end = counter + count
            if end <= flow.counter_limit and flow.window.accept_run(counter, count):
                accepted.append((index, count))
                counters = [end - 1]
            else:
                accept = receiver.accept_clear_counter if flow.is_clear else receiver.accept_counter
                counters = [at for at in range(counter, end) if accept(session, at)]
                accepted += [(index + at - counter, 1) for at in counters]
            for at in () if flow.is_clear else counters:
                receiver.mark_received(session, flow.source, at, now)
        return accepted

    def _dispatch(
        self, burst: Burst, flow: _Flow, accepted: Sequence[tuple[int, int]], now: float
    ) -> Sequence[Delivery] | None:
        """Dispatch a burst's accepted datagrams. Return its frames if they need no further work."""
        session, forwarder = flow.session, self._forwarder
        if flow.is_relayed:
            frames = self._dispatch_relayed(burst, session, accepted, now)
            if frames is None or flow.expires_at:
                return frames
            forwarder.queue_for_delivery(*frames)  # The hop's session may have raised events.
            return None
        # A flow that is not cached may have raised session events.
        is_complete = bool(flow.expires_at and self.verified)
        for index, count in accepted:
            for item in flow.reader.read(burst, index, count):
                if isinstance(item, list):
                    is_complete &= self._receive_plaintexts(item, flow, now)
                else:
                    session.frame_came |= not flow.is_clear
                    is_complete &= forwarder.receive_run(session, item, now)
        return forwarder.runs_to_deliver() if is_complete else None

    def _receive_plaintexts(self, plaintexts: list[bytes], flow: _Flow, now: float) -> bool:
        """Process decrypted datagrams; return True if they held only frames known to be local."""
        session = flow.session
        if bundle := self._forwarder.extract_local_frames(plaintexts, session.peer, now):
            session.was_used = True
            session.frame_came |= not flow.is_clear
            self._forwarder.queue_for_delivery(bundle)
            return True
        for plaintext in plaintexts:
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
            if (first := inner.first_counter) is not None or inner.is_uniform:
                return self._open(inner, first, route.source, now)
        elif route is not None and self._batch_relay.relay(burst, route, hop, now):
            return None
        datagrams = burst.datagrams()
        for index, count in accepted:
            for datagram, _ in datagrams[index : index + count]:
                route = parse_hop_header(datagram[HEADER_BYTES:][:HOP_HEADER_BYTES])
                self._receiver.receive_inner(route, datagram[prefix_bytes:], hop.peer, now)
        return None

    def _receive_individually(self, burst: Burst, source: Remote, now: float) -> None:
        if isinstance(source, Endpoint):
            self._counters.datagrams_received -= burst.datagram_count  # `Receiver` counts them.
            self.control_datagrams = self._receiver.receive_datagrams(burst.datagrams(), now)
            return
        for datagram, _ in burst.datagrams():
            if frames := self._receiver.receive_data(datagram, source, now):
                self._forwarder.queue_for_delivery(frames)
