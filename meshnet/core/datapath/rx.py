"""The receive path: decrypts underlay datagrams, then delivers, relays or queues their contents."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING

from meshnet.core.counters import Counters
from meshnet.core.datapath.forwarding import Forwarder
from meshnet.core.datapath.pmtud import is_mtu_probe
from meshnet.core.datapath.rx_trains import TrainReceiver
from meshnet.core.datapath.session_table import SessionTable
from meshnet.core.datapath.tx import Datagram, Transmitter
from meshnet.errors import AuthenticationError, DropReason
from meshnet.ids import Endpoint, PeerName, Remote
from meshnet.wire.cursor import MalformedError
from meshnet.wire.datagram import (
    ACK_DELAY_BYTES,
    FRAME_PARTS,
    HEADER,
    HEADER_BYTES,
    PARTS_ACTED_ON,
    PARTS_OF_BROADCASTS,
    PARTS_OF_PROCESSES,
    PROBE_BYTES,
    RELAY_HEADER,
    TRAIN_FLAG,
    DatagramType,
    PartType,
    pack_part,
    parse_parts,
)
from meshnet.wire.offload.bundles import complete_segment
from meshnet.wire.offload.relayed import HopHeader, compute_prefix_bytes, parse_hop_header
from meshnet.wire.offload.run_reader import read_run
from meshnet.wire.session import Session
from meshnet.wire.trains import LENGTH_OFFSET

if TYPE_CHECKING:
    from meshnet.core.datapath.interfaces import KernelPaths, PartHandler

# A shorter ack delay is not reported, because it cannot change a link cost.
_MIN_ACK_DELAY_S = 0.0005
_MAX_ACK_DELAY_US = 0xFFFF_FFFF
# Traffic above the node's capacity fills the socket for up to this long. That is not a stall,
# because the control plane still gets its share of each iteration.
_MAX_TRAFFIC_WAIT_S = 1.0
_TRAIN = DatagramType.DATA, TRAIN_FLAG


class Receiver:
    """Decrypts each datagram with the session that it names, and dispatches its contents.

    The owner drains the output lists after every burst, which bounds their length.
    """

    def __init__(
        self,
        our_name: PeerName,
        forwarder: Forwarder,
        transmitter: Transmitter,
        sessions: SessionTable,
        counters: Counters,
    ) -> None:
        # Drivers that start after the engine assign the next three. Each has one provider, and is a
        # plain attribute instead of a `Signal` because the receive loop reads it.
        self.lanes: PartHandler | None = None
        """Set if this node has workers."""
        self.fast_paths: KernelPaths | None = None
        """Set if this node uses the kernel fast path."""
        self.get_arrival_time: Callable[[float], float] = lambda now: now
        """Given ``now``, returns when the host received the datagram that is being processed.

        The driver sets this if it has receive timestamps. It is called only for probes and acks.
        """
        self.deliver_cached: Callable[[bytes, bytes, Remote, float], bool] = lambda *_: False
        """Given a header and a plaintext, returns True if the forwarding cache took its frames."""
        self.messages: list[tuple[PeerName, PartType, bytes]] = []
        """Received MESSAGE and MESSAGE_ACK parts, with their senders."""
        self.traversal: list[tuple[Session, bytes]] = []
        """Received TRAVERSAL parts."""
        # The session manager drains the remaining lists.
        self.confirmed: list[Session] = []
        """Sessions whose first datagram has just confirmed the peer's keys."""
        self.probe_acks: list[tuple[Session, int, float]] = []
        """Acknowledged probes, with their IDs and the seconds that they waited at the two hosts."""
        self.probed: list[Session] = []
        """Sessions whose peer sent a liveness probe while also sending frames."""
        self.roamed: list[Session] = []
        """Sessions whose peer has roamed to another address."""
        self.revived: list[Session] = []
        """Sessions that were declared dead but have received a datagram."""
        self.unlinked: list[Session] = []
        """Sessions whose peer reports that the TCP link to it is down."""
        self._is_from_tunnel = False
        self._our_name = our_name
        self._forwarder = forwarder
        self._transmitter = transmitter
        self._by_index = sessions.by_index
        self._counters = counters
        self._trains = TrainReceiver(forwarder, transmitter)

    @property
    def has_session_events(self) -> bool:
        """True if the session manager has session events to process."""
        return bool(
            self.confirmed
            or self.probe_acks
            or self.probed
            or self.roamed
            or self.revived
            or self.unlinked
            or self.traversal
        )

    def receive_datagrams(self, datagrams: Iterable[Datagram], now: float) -> list[Datagram]:
        """Process data datagrams from the underlay, and return those of all other types."""
        others: list[Datagram] = []
        drops = self._counters.drops
        for datagram, source in datagrams:
            self._counters.datagrams_received += 1
            if len(datagram) < HEADER_BYTES:
                drops[DropReason.TRUNCATED] += 1
            elif datagram[0] == DatagramType.DATA:
                self.receive_data(datagram, source, now)
            elif datagram[0] == DatagramType.CLEAR_DATA:
                self._receive_clear(datagram, source, now)
            elif datagram[0] == DatagramType.RELAYED:
                self._receive_relayed(datagram, source, now)
            else:
                others.append((datagram, source))
        return others

    def find_established(self, header: bytes, source: Remote, now: float) -> Session | None:
        """Return the session of a data datagram, unless it would raise an event or be dropped."""
        kind, flags, reserved, index, _counter = HEADER.unpack(header)
        session = self._by_index.get(index)
        # A peer could multiply its cache entries by varying the unused fields.
        if session is None or now >= session.expires_at or reserved:
            return None
        if flags and not (session.accepts_trains and (kind, flags) == _TRAIN):
            return None
        if kind == DatagramType.CLEAR_DATA:
            return session if session.clear_with == source else None
        is_data = kind in (DatagramType.DATA, DatagramType.RELAYED)
        is_up = session.confirmed and not session.given_up
        return session if is_data and is_up and not _may_roam(session, source) else None

    def lookup_session(self, index: int, now: float) -> Session | None:
        """Return the unexpired session for a receiver index, or count a drop and return None."""
        session = self._by_index.get(index)
        if session is None:
            self._counters.drops[DropReason.UNKNOWN_SESSION] += 1
        elif now >= session.expires_at:
            self._counters.drops[DropReason.EXPIRED_KEY] += 1
            return None
        return session

    def receive_data(self, datagram: bytes, source: Remote, now: float) -> None:
        """Decrypt and process a direct or relayed DATA datagram."""
        _type, flags, _reserved, index, counter = HEADER.unpack_from(datagram)
        if (session := self.lookup_session(index, now)) is None:
            return
        if flags == TRAIN_FLAG and session.accepts_trains:
            self.receive_train(session, (datagram,), source, now)
            return
        try:
            payload = session.open(datagram)
        except AuthenticationError:
            self._counters.drops[DropReason.BAD_TAG] += 1
            return
        if self.accept_counter(session, counter):
            self._mark_received(session, source, counter, now)
            if not self.deliver_cached(datagram[:HEADER_BYTES], payload, source, now):
                self.receive_payload(session, payload, source, now)

    def receive_train(
        self, session: Session, datagrams: Sequence[bytes], source: Remote, now: float
    ) -> bool:
        """Process a result of `group_trains`. Return False if the switch had to see its packets."""
        if (plaintext := self._trains.reassemble(session, datagrams, now)) is None:
            return True
        last_counter = HEADER.unpack_from(datagrams[0])[4] + datagrams[0][LENGTH_OFFSET] - 1
        self._mark_received(session, source, last_counter, now)
        if self.deliver_cached(datagrams[0][:HEADER_BYTES], plaintext, source, now):
            return True
        self._trains.deliver(session, plaintext, now)
        return False

    def accept_counter(self, session: Session, counter: int) -> bool:
        """Return True if a datagram's nonce counter is within the key's limit and not replayed."""
        if counter >= session.cipher.max_datagrams:
            self._counters.drops[DropReason.EXPIRED_KEY] += 1
        elif not session.window.accept(counter):
            self._counters.drops[DropReason.REPLAYED] += 1
        else:
            return True
        return False

    def _mark_received(self, session: Session, source: Remote, counter: int, now: float) -> None:
        """Record a valid datagram as proof of liveness."""
        if isinstance(source, Endpoint) and _may_roam(session, source):
            self._roam(session, source, counter)
        session.last_received_at = now
        if session.given_up:
            self.revived.append(session)
        if not session.confirmed:
            session.confirmed = True
            self.confirmed.append(session)

    def _roam(self, session: Session, source: Endpoint, counter: int) -> None:
        """Roam the session to the source of its newest datagram, such as after NAT rebinding.

        Only the newest datagram counts (RFC 9000 section 9.3), or a reordered one would restore the
        old address. There is no path validation (RFC 9000 section 8.2): it costs an RTT, and only
        an attacker who can already drop all traffic could redirect the session.
        """
        if source == session.remote:
            session.remote = source  # It may name another local address to reply from.
        elif session.window.is_newest(counter):
            session.remote, session.train_limit = source, 0
            self._transmitter.pmtud.reset(session)
            self.roamed.append(session)

    def receive_payload(
        self,
        session: Session,
        payload: bytes,
        source: Remote,
        now: float,
        *,
        reassembled: bool = False,
    ) -> None:
        """Parse a decrypted datagram payload, and dispatch its frames and control messages."""
        counters = self._counters
        try:
            parts = parse_parts(payload)
        except MalformedError:
            counters.drops[DropReason.MALFORMED_PART] += 1
            return
        has_acted, ack_delay_s = False, 0.0
        for part_type, body in parts:
            if part_type in PARTS_ACTED_ON:
                if has_acted:
                    counters.drops[DropReason.MALFORMED_PART] += 1
                    continue
                has_acted = True
            if part_type in FRAME_PARTS:
                session.was_used = session.frame_came = True
                self._receive_frame(part_type, body, session.peer, now)
            elif part_type == PartType.RUN:
                session.frame_came = True
                self._forwarder.receive_run(session, read_run(body), now)
            elif part_type == PartType.PIECE and not reassembled:
                self._receive_fragment(session, body, source, now)
            elif part_type in (PartType.PROBE, PartType.PROBE_ACK):
                if len(body) != PROBE_BYTES:
                    counters.drops[DropReason.MALFORMED_PART] += 1
                elif part_type == PartType.PROBE:
                    self._acknowledge_probe(session, body, now)
                elif is_mtu_probe(probe_id := int.from_bytes(body, "big")):
                    self._transmitter.pmtud.on_probe_ack(session, probe_id, now)
                else:
                    waited_s = ack_delay_s + self._measure_wait_s(now)
                    self.probe_acks.append((session, probe_id, waited_s))
            elif part_type == PartType.ACK_DELAY:
                if len(body) != ACK_DELAY_BYTES:
                    counters.drops[DropReason.MALFORMED_PART] += 1
                else:
                    ack_delay_s = int.from_bytes(body, "big") / 1e6
            elif part_type in PARTS_OF_BROADCASTS:
                if (broadcaster := self._forwarder.get_broadcaster()) is not None:
                    kind = PartType(part_type)
                    drop = broadcaster.receive(kind, body, session.peer, now)
                    if drop is not None:
                        counters.drops[drop] += 1
            elif part_type == PartType.UNLINKED:
                self.unlinked.append(session)
            elif part_type == PartType.TRAVERSAL and session.accepts_checks:
                self.traversal.append((session, body))
            elif part_type == PartType.TRAIN_LIMIT and session.accepts_trains:
                self._trains.receive_limit(session, body, now)
            elif part_type in PARTS_OF_PROCESSES:
                handler = self.lanes if part_type == PartType.LANE else self.fast_paths
                drop = handler.receive(session.peer, body, now) if handler is not None else None
                if drop is not None:
                    counters.drops[drop] += 1
            elif part_type in (PartType.MESSAGE, PartType.MESSAGE_ACK):
                session.was_used = True
                self.messages.append((session.peer, PartType(part_type), body))
            elif part_type == PartType.RELAY:
                if isinstance(source, Endpoint):
                    self._receive_relay_part(body, session.peer, now)
                else:
                    # Nested relay encapsulation is only useful to an attacker.
                    counters.drops[DropReason.MALFORMED_PART] += 1

    def _receive_frame(self, part_type: int, body: bytes, peer: PeerName, now: float) -> None:
        frame = complete_segment(body) if part_type == PartType.SEGMENT else body
        if frame is None:
            self._counters.drops[DropReason.MALFORMED_PART] += 1
        else:
            self._forwarder.receive_from_peer(frame, peer, now)

    def _measure_wait_s(self, now: float) -> float:
        """Return how long this datagram was queued. A backlog delays acks, but not the timers."""
        if self._is_from_tunnel:
            return 0.0  # The arrival time belongs to the last UDP datagram, which may be very old.
        wait_s = now - self.get_arrival_time(now)
        self._forwarder.local_health.record_lag(wait_s, now, _MAX_TRAFFIC_WAIT_S)
        return wait_s

    def _acknowledge_probe(self, session: Session, probe_id: bytes, now: float) -> None:
        """Send a PROBE_ACK, with the time that the probe waited here (RFC 9002 section 5.3)."""
        ack = pack_part(PartType.PROBE_ACK, probe_id)
        if (delay_s := self._measure_wait_s(now)) >= _MIN_ACK_DELAY_S:
            delay_us = min(round(delay_s * 1e6), _MAX_ACK_DELAY_US)
            ack = pack_part(PartType.ACK_DELAY, delay_us.to_bytes(ACK_DELAY_BYTES, "big")) + ack
        self._transmitter.send(session, ack, now, expects_response=False)
        if session.frame_came:
            session.frame_came = False
            self.probed.append(session)

    def _receive_fragment(self, session: Session, body: bytes, source: Remote, now: float) -> None:
        discarded = session.assembly.discarded
        try:
            plaintext = session.assembly.add(body, now)
        except MalformedError:
            self._counters.drops[DropReason.MALFORMED_PART] += 1
            plaintext = None
        if lost := session.assembly.discarded - discarded:
            self._counters.drops[DropReason.INCOMPLETE] += lost
        if plaintext is not None:
            # Fragments must not nest, because unbounded nesting would never finish.
            self.receive_payload(session, plaintext, source, now, reassembled=True)

    # Relayed datagrams.

    def receive_tunnelled(self, datagrams: list[bytes], previous_hop: PeerName, now: float) -> None:
        """Process datagrams from a TCP tunnel, each of which starts with a relay header."""
        self._is_from_tunnel = True
        try:
            for datagram in datagrams:
                self._receive_relay_part(datagram, previous_hop, now)
        finally:
            self._is_from_tunnel = False

    def _receive_relay_part(self, body: bytes, previous_hop: PeerName, now: float) -> None:
        if len(body) < RELAY_HEADER.size:
            self._counters.drops[DropReason.MALFORMED_PART] += 1
            return
        source, destination, hops_left = RELAY_HEADER.unpack_from(body)
        inner = body[RELAY_HEADER.size :]
        route = HopHeader(PeerName(source), PeerName(destination), hops_left, len(inner))
        self.receive_inner(route, inner, previous_hop, now)

    def _receive_relayed(self, datagram: bytes, source: Endpoint, now: float) -> None:
        """Authenticate the hop header of a RELAYED datagram, and process the inner datagram."""
        _type, _flags, _reserved, index, counter = HEADER.unpack_from(datagram)
        if (session := self.lookup_session(index, now)) is None:
            return
        prefix_bytes = compute_prefix_bytes(session)
        try:
            if len(datagram) < prefix_bytes:
                raise AuthenticationError("shorter than a hop header")
            route = parse_hop_header(session.open(datagram[:prefix_bytes]))
        except AuthenticationError:
            self._counters.drops[DropReason.BAD_TAG] += 1
            return
        if self.accept_counter(session, counter):
            self._mark_received(session, source, counter, now)
            self.receive_inner(route, datagram[prefix_bytes:], session.peer, now)

    def receive_inner(
        self, route: HopHeader, inner: bytes, previous_hop: PeerName, now: float
    ) -> None:
        """Process a relayed datagram addressed to this peer, or relay it to the next hop."""
        drops, transmitter, size = self._counters.drops, self._transmitter, len(inner)
        if size != route.inner_bytes or size < HEADER_BYTES or inner[0] != DatagramType.DATA:
            drops[DropReason.MALFORMED_PART] += 1
        elif route.destination == self._our_name:
            self.receive_data(inner, route.source, now)
        elif route.hops_left == 0:
            drops[DropReason.HOP_LIMIT] += 1
        elif not (
            transmitter.may_relay(previous_hop, size, now)
            and transmitter.relay_rate.take(previous_hop, size, now)
        ):
            drops[DropReason.RELAY_RATE] += 1
        else:
            self._counters.datagrams_relayed += 1
            transmitter.relay(route.source, route.destination, route.hops_left - 1, inner, now)

    # Unencrypted datagrams, which may carry only frames.

    def _receive_clear(self, datagram: bytes, source: Endpoint, now: float) -> None:
        """Process an unencrypted datagram, which cannot confirm a session or make it roam."""
        _type, _flags, _reserved, index, counter = HEADER.unpack_from(datagram)
        if (session := self.lookup_session(index, now)) is None:
            return
        if session.clear_with != source:
            self._counters.drops[DropReason.UNTRUSTED] += 1
        elif self.accept_clear_counter(session, counter):
            self.receive_clear_parts(session, datagram[HEADER_BYTES:], now)

    def accept_clear_counter(self, session: Session, counter: int) -> bool:
        """Return True if the counter of an unencrypted datagram is not a replay."""
        if session.clear_window.accept(counter):
            return True
        self._counters.drops[DropReason.REPLAYED] += 1
        return False

    def receive_clear_parts(self, session: Session, plaintext: bytes, now: float) -> None:
        """Deliver the Ethernet frames in an unencrypted datagram, and drop its other contents."""
        try:
            parts = parse_parts(plaintext)
        except MalformedError:
            self._counters.drops[DropReason.MALFORMED_PART] += 1
            return
        session.was_used = True
        for part_type, body in parts:
            if part_type in FRAME_PARTS:
                self._receive_frame(part_type, body, session.peer, now)
            elif part_type == PartType.RUN:
                self._forwarder.receive_run(session, read_run(body), now)
            elif part_type != PartType.PAD:
                self._counters.drops[DropReason.UNTRUSTED] += 1


def _may_roam(session: Session, source: Remote) -> bool:
    """A session never switches between direct and relayed: only a relay vouches for its source."""
    remote = session.remote
    return source is not remote and isinstance(source, Endpoint) and isinstance(remote, Endpoint)
