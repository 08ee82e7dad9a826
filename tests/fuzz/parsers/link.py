"""Link input raises at most RemoteProtocolError and never authenticates the wrong peer.

The first byte selects the role under test and what the rest is: a stream from an unauthenticated
source; the handshake payload of a dialler that knows the password; or the actions of an
authenticated peer, which seals arbitrary frames, responds to rekeys or lets time pass.
"""

from collections.abc import Iterator

from fuzz.plan import Plan, pack_sized
from meshnet.wire import noise
from meshnet.wire.identity import Identity
from meshnet.wire.link import (
    HEADER_BYTES,
    MAX_HANDSHAKE_FRAME_BYTES,
    FrameKind,
    LinkProtocol,
    LinkState,
)
from support.link_pair import (
    LinkEnd,
    ScriptedDialler,
    build_handshake_payload,
    byte_by_byte,
    create_link_pair,
    frame,
    hello,
    pump,
)
from support.samples import ALICE, BOB, CAROL, OTHER_PSK, PSK, link_config

COVERS = tuple(
    f"meshnet.wire.link:LinkProtocol.{name}"
    for name in (
        *("receive", "rekey_if_due", "_advance", "_read_hello", "_next_frame", "_on_frame"),
        *("_on_close", "_on_handshake", "_on_record", "_on_rekey", "_respond_to_rekey"),
        *("_finish_rekey", "_parse_payload"),
    )
)

_LISTENER, _DIALLER = 0, 1
_STREAM, _PAYLOAD, _AUTHENTICATED = 0, 2, 4
_SEAL, _RAW, _WAIT, _REKEY, _RESPOND, _FLUSH, _PSKS = range(7)
_WAIT_UNIT_S = 5.0


def check(data: bytes) -> None:
    plan = Plan(data)
    kind = plan.read_int()
    if kind & _AUTHENTICATED:
        _check_established(plan, dialler=bool(kind & _DIALLER))
    elif kind & _PAYLOAD:
        _check_payload(plan.read_rest())
    else:
        _check_stream(plan.read_rest(), dialler=bool(kind & _DIALLER))


def _check_stream(data: bytes, *, dialler: bool) -> None:
    ends = []
    for chunking in (lambda whole: [whole], byte_by_byte):
        end = LinkEnd.dialler(link_config(BOB)) if dialler else LinkEnd.listener(link_config(BOB))
        sent = [end.protocol.data_to_send()]
        for part in chunking(data):
            end.receive(part)  # Any exception other than RemoteProtocolError propagates.
            sent.append(end.protocol.data_to_send())
        assert end.authenticated == []
        assert end.records == []
        assert all(not closed.authenticated for closed in end.closed)
        assert dialler or not b"".join(sent) or data.startswith(hello()[:8])
        # An unauthenticated source can make the link buffer only a bounded number of bytes.
        assert len(end.protocol._buffer) <= MAX_HANDSHAKE_FRAME_BYTES + HEADER_BYTES
        ends.append((end.events, str(end.error), b"".join(sent), end.protocol.state))
    assert ends[0] == ends[1], "the result depends on how the stream is chunked"


def _check_payload(payload: bytes) -> None:
    listener = LinkEnd.listener(link_config(BOB))
    ScriptedDialler(CAROL).run_handshake(listener, payload)
    if listener.error is None:
        [who] = listener.authenticated
        assert (who.peer, who.public_key) == (CAROL.name, CAROL.public_key)
    else:
        assert listener.authenticated == []


class _MaliciousPeer:
    """An authenticated peer that uses its link's keys to seal arbitrary frames."""

    def __init__(self, *, dialler: bool) -> None:
        one, other = create_link_pair(link_config(ALICE), link_config(BOB))
        # ``dialler`` is the role of the end under test.
        self.tested, self.end = (one, other) if dialler else (other, one)
        self.now = 0.0
        self.before = list(self.tested.authenticated)

    def seal(self, kind: int, body: bytes) -> None:
        protocol: LinkProtocol = self.end.protocol
        send = protocol._send
        if send is None:
            return
        header = (len(body) + noise.TAG_BYTES + 1).to_bytes(2, "big") + bytes((kind,))
        self.send_raw(header + send.encrypt(header, body))

    def send_raw(self, data: bytes) -> None:
        self.tested.receive(data, self.now)

    def receive(self) -> None:
        """Pass the output of the end under test to this peer's protocol."""
        self.end.receive(self.tested.protocol.data_to_send(), self.now)


def _check_established(plan: Plan, *, dialler: bool) -> None:
    peer = _MaliciousPeer(dialler=dialler)
    while not plan.exhausted and peer.tested.error is None:
        _step(peer, plan)
    # The peer's identity never changes, and a closed link sends nothing further.
    assert peer.tested.authenticated == peer.before
    if peer.tested.error is not None:
        assert peer.tested.protocol.state is LinkState.CLOSED
        peer.tested.protocol.data_to_send()
        peer.send_raw(b"more")
        assert peer.tested.protocol.data_to_send() == b""


def _step(peer: _MaliciousPeer, plan: Plan) -> None:
    step = plan.read_int() % 7
    tested = peer.tested.protocol
    if step == _SEAL:
        peer.seal(plan.read_int(), plan.read_sized(2))
    elif step == _RAW:
        peer.send_raw(plan.read_sized(2))
    elif step == _WAIT:
        peer.now += plan.read_int() * _WAIT_UNIT_S
        for end in (peer.tested, peer.end):
            end.protocol.rekey_if_due(peer.now)
    elif step == _REKEY:
        # Start a rekey with the identity that the plan selects, regardless of which end dialled.
        who = (ALICE, BOB, CAROL)[plan.read_int() % 3]
        peer.seal(FrameKind.REKEY, _build_rekey_message(peer.end.protocol, who, plan.read_sized()))
    elif step == _RESPOND:
        peer.receive()
        peer.send_raw(peer.end.protocol.data_to_send())
    elif step == _FLUSH:
        pump(peer.tested, peer.end, now=peer.now)
    else:
        tested.use_psks(((PSK, OTHER_PSK)[plan.read_int() % 2],))


def _build_rekey_message(protocol: LinkProtocol, who: Identity, payload: bytes) -> bytes:
    """Build the first rekey message addressed to the remote end of ``protocol``'s link."""
    state = noise.HandshakeState.start(
        noise.IK_PSK2,
        noise.Role.INITIATOR,
        prologue=b"meshnet link rekey" + protocol._handshake_hash,
        static=who.static,
        ephemeral_secret=b"\x0e" * 32,
        remote_static=protocol._their_static,
        psk=PSK,
    )
    return state.write_message(payload)


def _record_handshake(*, dialler: bool) -> bytes:
    """Return the bytes that the dialler or listener receives during a valid handshake."""
    one, other = LinkEnd.dialler(link_config(ALICE)), LinkEnd.listener(link_config(BOB))
    received = b""
    while sent := one.protocol.data_to_send():
        received += b"" if dialler else sent
        other.receive(sent)
        back = other.protocol.data_to_send()
        received += back if dialler else b""
        one.receive(back)
    return received


def seeds() -> Iterator[bytes]:
    for role in (_LISTENER, _DIALLER):
        start = bytes((_STREAM | role,))
        received = _record_handshake(dialler=role == _DIALLER)
        yield start + received[:-1]
        yield start + received[:40]
        for text in (b"", b"GET / HTTP/1.1\r\n\r\n", hello(lowest=2, highest=9)):
            yield start + text
        yield start + hello(network=bytes(8))
        for kind in FrameKind:
            yield start + hello() + frame(kind, bytes((kind, 1, 1)))
        yield start + hello() + frame(FrameKind.CLOSE, b"\x01")
        yield start + hello() + frame(FrameKind.CLOSE, b"\xfe")
        yield start + hello() + b"\0\0"
        yield start + hello() + b"\xff\xff\1"
    for who, extra in ((CAROL, b""), (CAROL, b"later"), (ALICE, b"")):
        yield bytes((_PAYLOAD,)) + build_handshake_payload(who.public_key, extra=extra)
    yield bytes((_PAYLOAD,)) + build_handshake_payload(BOB.public_key)
    yield bytes((_PAYLOAD,)) + build_handshake_payload(bytes(32))
    yield bytes((_PAYLOAD,)) + b"short"
    for role in (_LISTENER, _DIALLER):
        start = bytes((_AUTHENTICATED | role,))
        rekey = bytes((_WAIT, 25)) + bytes((_FLUSH,))
        yield start + rekey + rekey
        yield start + bytes((_SEAL, FrameKind.RECORD)) + pack_sized(b"a record", 2) + rekey
        yield start + bytes((_WAIT, 25, _RESPOND, _SEAL, FrameKind.REKEY)) + pack_sized(b"", 2)
        yield start + bytes((_WAIT, 25, _SEAL, FrameKind.REKEY)) + pack_sized(bytes(48), 2)
        yield start + bytes((_WAIT, 255, _RAW)) + pack_sized(b"x", 2)
        for number in range(6):
            yield start + bytes((_SEAL, number)) + pack_sized(b"\x0a", 2)
        yield start + bytes((_SEAL, FrameKind.CLOSE)) + pack_sized(b"two", 2)
        for number in range(3):
            rekey_start = bytes((_REKEY, number)) + pack_sized(b"")
            yield start + rekey_start + bytes((_SEAL, FrameKind.REKEY)) + pack_sized(b"", 2)
            yield start + rekey_start + rekey_start
        yield start + bytes((_PSKS, 1)) + rekey
        yield start + bytes((_RAW,)) + pack_sized(frame(FrameKind.RECORD, bytes(20)), 2)
    yield bytes((_AUTHENTICATED,)) + bytes((_SEAL, FrameKind.REKEY)) + pack_sized(bytes(96), 2)
