"""A scripted peer that links to one real engine and sends whatever the test chooses."""

from meshnet.core.datapath.datapath import Datagram
from meshnet.core.engine.config import EngineConfig
from meshnet.core.engine.dialer import Dial
from meshnet.core.engine.engine import Engine
from meshnet.errors import DropReason
from meshnet.events import Event
from meshnet.ids import Endpoint
from meshnet.wire.ciphers import DEFAULT_PREFERENCE
from meshnet.wire.cookies import add_mac2, read_cookie_reply
from meshnet.wire.datagram import HEADER, DatagramType
from meshnet.wire.handshake import PendingHandshake, initiate, read_initiation
from meshnet.wire.identity import Identity
from meshnet.wire.link import LinkState
from meshnet.wire.messages import MessageType, pack_message
from meshnet.wire.session import Session
from support.link_pair import LinkEnd
from support.samples import ALICE, BOB, NETWORK, NETWORK_ID, PSK, endpoint, link_config, rng

ENGINE_AT = endpoint(1)
NOW = 100.0


def create_engine(who: Identity = ALICE, **changes: object) -> Engine:
    """Create an engine that starts at `NOW` and is driven only by the test."""
    config: dict[str, object] = {"psk": PSK, "network": NETWORK, "endpoints": (ENGINE_AT,)}
    config.update(changes)
    return Engine(EngineConfig(who, **config), rng("engine"), NOW)  # type: ignore[arg-type]


class ScriptedPeer:
    """The remote end of one of an engine's links and of its UDP socket.

    The engine's output is drained and recorded here after each input. Link output is routed to the
    scripted peer that owns the link (see `add_peer`).
    """

    def __init__(
        self, engine: Engine, who: Identity = BOB, *, at: Endpoint | None = None, link: int = 1
    ) -> None:
        self.engine, self.who, self.link = engine, who, link
        self.at = at or endpoint(2)
        self.now = NOW
        self.end = LinkEnd.dialler(link_config(who, life=link), seed=link)
        self._closed = False
        self.received_bytes = b""
        """All bytes that the engine has sent on the link."""
        self.datagrams: list[Datagram] = []
        self.frames: list[bytes] = []
        self.events: list[Event] = []
        self.dials: list[Dial] = []
        self._peers = {link: self}

    def add_peer(self, who: Identity, **changes: Endpoint) -> ScriptedPeer:
        """Create another scripted peer for the same engine, with the next link id."""
        other = ScriptedPeer(self.engine, who, link=max(self._peers) + 1, **changes)
        self._peers[other.link] = other
        other._peers = self._peers
        return other

    @property
    def drops(self) -> dict[DropReason, int]:
        return dict(self.engine.counters.drops)

    def dial(self) -> ScriptedPeer:
        """Establish the link as the dialler."""
        return self.open_link(target_id=None)

    def accept(self, dial: Dial) -> ScriptedPeer:
        """Establish the link as the listener, accepting the engine's ``dial``."""
        self.end = LinkEnd.listener(link_config(self.who, life=self.link))
        return self.open_link(target_id=dial.target_id)

    def open_link(self, *, target_id: int | None) -> ScriptedPeer:
        self.engine.link_opened(self.link, self.at, target_id, self.now)
        self.pump()
        return self

    def closed(self) -> bool:
        """Return True if the engine has closed the connection."""
        return self._closed

    def established(self) -> bool:
        return not self._closed and self.end.protocol.state is LinkState.ESTABLISHED

    def send_message(self, kind: MessageType | int, body: bytes) -> None:
        """Send one message on the link."""
        self.send_record(bytes((kind,)) + body)

    def send_record(self, record: bytes) -> None:
        self.end.protocol.send_record(record)
        self.pump()

    def send_raw_bytes(self, data: bytes) -> None:
        """Feed raw bytes to the engine's end of the link, bypassing the link protocol."""
        self.engine.receive_link_bytes(self.link, data, self.now)
        self.drain()

    def send_datagram(self, datagram: bytes, source: Endpoint | None = None) -> None:
        self.engine.receive_datagrams([(datagram, source or self.at)], self.now)
        self.drain()

    def wait(self, duration_s: float) -> None:
        """Advance time by ``duration_s`` and run the engine's timers as they become due."""
        end = self.now + duration_s
        while (deadline := self.engine.next_deadline()) is not None and deadline <= end:
            self.now = max(self.now, deadline)
            self.engine.handle_timer(self.now)
            self.drain()
        self.now = end

    def start_handshake(self, handshake_counter: int = 1) -> PendingHandshake:
        """Start a session handshake without sending its INITIATION to the engine."""
        engine = self.engine
        return initiate(
            self.who,
            NETWORK_ID,
            peer=engine.name,
            their_static=engine.config.identity.static.public,
            our_index=0x600D,
            handshake_counter=handshake_counter,
            ciphers=DEFAULT_PREFERENCE,
            capabilities=0,
            ephemeral_secret=handshake_counter.to_bytes(32, "big"),
            remote=ENGINE_AT,
            now=self.now,
        )

    def add_cookie(self, pending: PendingHandshake) -> bytes:
        """Get a cookie from the engine, which must be under load; return the INITIATION with
        MAC2."""
        self.send_datagram(pending.datagram)
        static = self.engine.config.identity.static.public
        reply = self.get_last_datagram(DatagramType.COOKIE_REPLY)
        return add_mac2(pending.datagram, read_cookie_reply(reply, pending.datagram, static))

    def open_session(self, handshake_counter: int = 1) -> Session:
        """Establish a session with the engine and confirm it with an empty datagram."""
        pending = self.start_handshake(handshake_counter)
        self.send_datagram(pending.datagram)
        session = pending.finish(self.get_last_datagram(DatagramType.RESPONSE), (PSK,), self.now)
        self.send_datagram(session.seal(b""))
        return session

    def read_sender_index(self, initiation: bytes) -> int:
        """Return the sender index of an INITIATION that the engine sent."""
        return read_initiation(self.who, NETWORK_ID, initiation, bytes(32)).sender_index

    def get_last_datagram(self, kind: DatagramType) -> bytes:
        """Return the last datagram of type ``kind`` that the engine sent."""
        return [data for data, _ in self.datagrams if data[0] == kind][-1]

    def pump(self) -> None:
        """Exchange link bytes in both directions until neither end has any to send."""
        self.drain()
        while (data := self.end.protocol.data_to_send()) and not self._closed:
            self.engine.receive_link_bytes(self.link, data, self.now)
            self.drain()

    def drain(self) -> None:
        for output in self.engine.links_to_send():
            peer = self._peers.get(output.link)
            if peer is not None:
                peer.received_bytes += output.data
                peer.end.receive(output.data)
                peer._closed = peer._closed or output.close
        self.datagrams += self.engine.datagrams_to_send()
        self.frames += self.engine.frames_to_deliver()
        self.dials += self.engine.dials_to_make()
        while (event := self.engine.next_event()) is not None:
            self.events.append(event)

    def messages(self, kind: MessageType) -> list[bytes]:
        """Return the bodies of all link messages of type ``kind`` that the engine sent."""
        head = pack_message(kind, b"")
        return [record[1:] for record in self.end.records if record.startswith(head)]


def build_response(index: int, body: bytes) -> bytes:
    return HEADER.pack(DatagramType.RESPONSE, 0, 0, index, 0) + body
