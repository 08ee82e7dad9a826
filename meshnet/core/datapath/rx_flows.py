"""Receive forwarding cache: looks up each flow once, and processes its bursts as a whole.

An entry expires quickly, or when the `CacheEpoch` advances. `Receiver` handles whatever the cache
declines, frame by frame, and with the same result.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from operator import itemgetter

from meshnet.core.datapath.forwarding import Delivery, Forwarder
from meshnet.core.datapath.relay import BatchRelay
from meshnet.core.datapath.rx import Receiver
from meshnet.core.datapath.rx_flow import RxFlow
from meshnet.core.datapath.rx_trains import TrainFlow
from meshnet.core.datapath.tx import Datagram
from meshnet.errors import DropReason
from meshnet.ids import Endpoint, PeerName, Remote
from meshnet.wire.datagram import HEADER, HEADER_BYTES, TRAIN_FLAG, DatagramType, PartType
from meshnet.wire.inplace_aead import bind_opener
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
from meshnet.wire.session import Session
from meshnet.wire.trains import TRAIN_HEADER_BYTES, group_trains

# The streams of one peer use only a few datagram sizes.
_MAX_READERS = 8


def _get_word(header: bytes) -> int:
    return int.from_bytes(header[:WORD_BYTES], sys.byteorder)


_TRAIN_BIT = _get_word(HEADER.pack(0, TRAIN_FLAG, 0, 0, 0))


class RxForwardingCache:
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
        self._counters = forwarder.counters
        self.flows: dict[int, RxFlow | TrainFlow] = forwarder.switch.epoch.create_cache()
        """Keyed by the first word of the header."""
        self._local: dict[bytes, RxFlow] = forwarder.switch.epoch.create_cache()
        receiver.deliver_cached = self._deliver_plaintext

    def receive(self, read: Read, now: float) -> Sequence[Delivery] | None:
        """Process one source's datagram burst. Return its local frames if it held nothing else.

        On None, drain all data path outputs. Consume either result before the next receive.
        """
        buffer, size, step, source = read
        flow = self.flows.get(buffer.words[0])
        if flow is None or flow.source is not source or now >= flow.expires_at:
            header = buffer.view[:HEADER_BYTES].tobytes()
            if (flow := self._create_flow(header, source, now)) is None:
                self._receive_individually(Burst(*read), source, now)
                return None
            if isinstance(flow, TrainFlow):
                flow.bind(buffer)
            elif header[0] == DatagramType.DATA:
                cipher, key = flow.session.cipher, flow.session.receive_key
                flow.opened = buffer.opened
                flow.open = bind_opener(cipher, key, header, buffer.memory, buffer.opened)
        if bundle := flow.receive(size, step, source, now):
            if size > step:
                self.verified = True
            return (bundle,)
        return self._receive_batch(Burst(*read), flow, now)

    def _deliver_plaintext(self, header: bytes, text: bytes, source: Remote, now: float) -> bool:
        """Queue a bundle that `Receiver` has decrypted: a relayed one, or one out of sequence."""
        # The session's other DATA flow must not outlive a change of its source.
        other = self.flows.get(word := _get_word(header) ^ _TRAIN_BIT)
        if other is not None and other.source is not source and isinstance(source, Endpoint):
            del self.flows[word]
        if (flow := self._find_flow(header, source, now)) is None:
            return False
        if isinstance(flow, TrainFlow):
            bundle = flow.extract(text, len(text), now)
        else:
            size = len(memory := header + text + header)  # `extract` reads beyond a short part.
            bundle = flow.extract(memory, 0, size, size, HEADER_BYTES, now)
        if bundle:
            flow.session.frame_came = True
            self._forwarder.queue_for_delivery(bundle)
        return bool(bundle)

    def _find_flow(self, header: bytes, source: Remote, now: float) -> RxFlow | TrainFlow | None:
        """Return a valid flow. Only `receive` creates direct ones, as they need its buffer."""
        flow, is_direct = self.flows.get(word := _get_word(header)), isinstance(source, Endpoint)
        if flow is not None and now < flow.expires_at:
            if flow.source is source or (flow.source == source and not is_direct):
                return flow
            del self.flows[word]  # The session may have roamed.
        return None if is_direct else self._create_flow(header, source, now)

    def _create_flow(self, header: bytes, source: Remote, now: float) -> RxFlow | TrainFlow | None:
        session = self._receiver.find_established(header, source, now)
        if session is None or self._forwarder.is_gated:
            return None
        word = _get_word(header)
        if header[1] == TRAIN_FLAG:
            self.flows[word] = TrainFlow(session, source, self._forwarder, now)
            return self.flows[word]
        if isinstance(previous := self.flows.get(word), RxFlow):
            previous.readers.clear()  # They are large, and `_local` may still refer to the flow.
        self.flows[word] = RxFlow(session, source, header[0], self._forwarder, self._local, now)
        return self.flows[word]

    def _receive_individually(self, burst: Burst, source: Remote, now: float) -> None:
        if isinstance(source, Endpoint):
            self.control_datagrams = self._receiver.receive_datagrams(burst.datagrams(), now)
            return
        for datagram, _ in burst.datagrams():
            self._receiver.receive_data(datagram, source, now)

    # Batches, which are decrypted in place: runs of segments, relayed datagrams, bursts with gaps.

    def _receive_trains(
        self, burst: Burst, flow: TrainFlow, now: float
    ) -> Sequence[Delivery] | None:
        """Process a burst that is relayed, or has parts of trains."""
        count, drops = burst.datagram_count, self._counters.drops
        is_truncated = burst.last_bytes - burst.gap_bytes < TRAIN_HEADER_BYTES
        if is_truncated or (count > 1 and not burst.is_uniform):
            self._receive_individually(burst, flow.source, now)
            return None
        if not burst.gap_bytes:
            self._counters.datagrams_received += count
        is_cached, failed_before = True, drops[DropReason.BAD_TAG]
        for train in group_trains(map(itemgetter(0), burst.datagrams())):
            is_cached &= self._receiver.receive_train(flow.session, train, flow.source, now)
        # A part of a train proves nothing about GRO, which may have corrupted it.
        if drops[DropReason.BAD_TAG] > failed_before:
            self.verified = False
            return None
        if frames := self._forwarder.runs_to_deliver() if is_cached else None:
            self.verified = True
        return frames

    def _receive_batch(
        self, burst: Burst, flow: RxFlow | TrainFlow, now: float
    ) -> Sequence[Delivery] | None:
        """Process a direct or decapsulated burst with a few operations on all its datagrams."""
        if isinstance(flow, TrainFlow):
            return self._receive_trains(burst, flow, now)
        session, count = flow.session, burst.datagram_count
        overhead_bytes = compute_prefix_bytes(session) if flow.is_relayed else flow.tag_bytes
        is_clear_bundle = flow.is_clear and burst.buffer.view[HEADER_BYTES] != PartType.RUN
        if (
            # A lone datagram may have any size, and each size has its set-up cost.
            (count == 1 and not is_clear_bundle and burst.datagram_bytes not in flow.readers)
            or ((first := burst.first_counter) is None and not burst.is_uniform)
            or burst.last_bytes - burst.gap_bytes < HEADER_BYTES + overhead_bytes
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
        self, burst: Burst, flow: RxFlow, failed: Sequence[int]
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

    def _dispatch(self, item: SegmentRun | Plaintexts | None, flow: RxFlow, now: float) -> bool:
        """Queue a result of `RunReader.read`; return True if it held only known local frames."""
        session, forwarder = flow.session, self._forwarder
        if not isinstance(item, Plaintexts):
            session.frame_came |= not flow.is_clear
            is_local = item is not None and flow.is_local(item.headers, now)
            return forwarder.receive_run(session, item, now, is_local=is_local) and is_local
        if bundle := flow.extract(*item, now):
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
