"""Both ends of a link without a socket, and a scripted dialler that can violate the protocol."""

from collections.abc import Callable, Iterable

from attrs import define, field

from meshnet.errors import CloseCode, RemoteProtocolError
from meshnet.ids import NETWORK_ID_BYTES
from meshnet.wire import noise
from meshnet.wire.identity import Identity
from meshnet.wire.link import (
    HEADER_BYTES,
    HELLO_BYTES,
    MAGIC,
    FrameKind,
    LinkAuthenticated,
    LinkClosed,
    LinkConfig,
    LinkEvent,
    LinkProtocol,
    RecordReceived,
)
from support.samples import NETWORK_ID, PSK, rng

Chunking = Callable[[bytes], Iterable[bytes]]
"""A function that splits a byte stream into the chunks in which it arrives."""


def whole(data: bytes) -> Iterable[bytes]:
    return [data]


def byte_by_byte(data: bytes) -> Iterable[bytes]:
    return [data[at : at + 1] for at in range(len(data))]


def hello(*, lowest: int = 1, highest: int = 1, network: bytes = NETWORK_ID) -> bytes:
    assert len(network) == NETWORK_ID_BYTES
    return MAGIC + bytes((lowest, highest, 0, 0)) + network


def frame(kind: int, body: bytes) -> bytes:
    return (len(body) + 1).to_bytes(2, "big") + bytes((kind,)) + body


def split_frames(stream: bytes) -> list[tuple[int, bytes]]:
    """Split a stream into (kind, body) frames, asserting that the last frame is complete."""
    frames = []
    while stream:
        end = 2 + int.from_bytes(stream[:2], "big")
        assert len(stream) >= end, "the stream ends inside a frame"
        frames.append((stream[2], stream[HEADER_BYTES:end]))
        stream = stream[end:]
    return frames


@define
class LinkEnd:
    """One end of a link: its protocol, and the events and error that it has produced."""

    protocol: LinkProtocol
    events: list[LinkEvent] = field(factory=list)
    error: RemoteProtocolError | None = None

    @classmethod
    def dialler(cls, config: LinkConfig, seed: object = "dialler", serial: int = 1) -> LinkEnd:
        return cls(LinkProtocol(config, dialler=True, rng=rng(seed), serial=serial))

    @classmethod
    def listener(cls, config: LinkConfig, seed: object = "listener") -> LinkEnd:
        return cls(LinkProtocol(config, dialler=False, rng=rng(seed)))

    def receive(self, data: bytes, now: float = 0.0) -> None:
        """Receive bytes as an engine does: record a protocol error and drain the events."""
        try:
            self.protocol.receive(data, now)
        except RemoteProtocolError as error:
            assert self.error is None, "a closed link raised again"
            self.error = error
        while (event := self.protocol.next_event()) is not None:
            self.events.append(event)

    @property
    def authenticated(self) -> list[LinkAuthenticated]:
        return [event for event in self.events if isinstance(event, LinkAuthenticated)]

    @property
    def records(self) -> list[bytes]:
        return [event.plaintext for event in self.events if isinstance(event, RecordReceived)]

    @property
    def closed(self) -> list[LinkClosed]:
        return [event for event in self.events if isinstance(event, LinkClosed)]

    @property
    def close_code(self) -> CloseCode | None:
        """The link's close code, detected locally or received from the other end."""
        if self.error is not None:
            return self.error.code
        return self.closed[0].code if self.closed else None


def pump(one: LinkEnd, other: LinkEnd, chunking: Chunking = whole, now: float = 0.0) -> None:
    """Exchange bytes in both directions until neither end has any to send."""
    while (outbound := one.protocol.data_to_send()) or (inbound := other.protocol.data_to_send()):
        if outbound:
            for chunk in chunking(outbound):
                other.receive(chunk, now)
        else:
            for chunk in chunking(inbound):
                one.receive(chunk, now)


def create_link_pair(
    dialler: LinkConfig, listener: LinkConfig, chunking: Chunking = whole
) -> tuple[LinkEnd, LinkEnd]:
    """Create a dialler and a listener, and run their handshake until it completes or fails."""
    ends = LinkEnd.dialler(dialler), LinkEnd.listener(listener)
    pump(*ends, chunking)
    return ends


@define
class ScriptedDialler:
    """A scripted dialler that can send what `LinkProtocol` never would."""

    who: Identity
    psk: bytes = PSK

    def run_handshake(self, listener: LinkEnd, payload: bytes) -> list[tuple[int, bytes]]:
        """Run the handshake with ``payload`` in message 3; return the frames sent in response."""
        ours = hello()
        listener.receive(ours)
        theirs = listener.protocol.data_to_send()
        assert len(theirs) == HELLO_BYTES
        state = noise.HandshakeState.start(
            noise.XX_PSK3,
            noise.Role.INITIATOR,
            prologue=b"meshnet link" + ours + theirs,
            static=self.who.static,
            ephemeral_secret=b"\x0f" * 32,
            psk=self.psk,
        )
        listener.receive(frame(FrameKind.HANDSHAKE, state.write_message(b"")))
        [(kind, body)] = split_frames(listener.protocol.data_to_send())
        assert kind == FrameKind.HANDSHAKE
        state.read_message(body)
        listener.receive(frame(FrameKind.HANDSHAKE, state.write_message(payload)))
        return split_frames(listener.protocol.data_to_send())


def build_handshake_payload(public_key: bytes, life: int = 1, extra: bytes = b"") -> bytes:
    """Build the payload of handshake message 3, which identifies its sender."""
    capabilities, serial = bytes(4), bytes(4)
    return public_key + life.to_bytes(8, "big") + capabilities + serial + extra
