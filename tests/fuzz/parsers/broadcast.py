"""Broadcast parts are handled or dropped; only frames sealed by their source are delivered.

The plan lists parts from two neighbours. Each is raw input, or contains data that a third peer has
validly sealed or signed.
"""

import functools
from collections.abc import Iterator

from fuzz.plan import Plan, pack_sized
from meshnet.core.datapath.broadcast import TreeBroadcaster
from meshnet.core.datapath.sender_keys import MAX_QUEUED_BYTES
from meshnet.core.topology.records import Description, PeerRecord
from meshnet.errors import DropReason
from meshnet.wire.ciphers import CipherId
from meshnet.wire.datagram import BROADCAST_HEADER, HEADER, DatagramType, PartType, pack_part
from meshnet.wire.key_lifetime import KeyLifetime
from meshnet.wire.sender_key import (
    SenderKey,
    SignedKey,
    pack_key_request,
    pack_sender_key,
    parse_sender_key,
    sign_key,
)
from support.fake_data_path import FakeDataPath
from support.samples import ALICE, BOB, BROADCAST, CAROL, NETWORK_ID, ethernet, identity, mac, rng

COVERS = (
    "meshnet.core.datapath.broadcast:TreeBroadcaster.receive",
    "meshnet.core.datapath.broadcast:TreeBroadcaster._receive_broadcast",
    "meshnet.core.datapath.broadcast:TreeBroadcaster._open",
    "meshnet.core.datapath.broadcast:TreeBroadcaster._deliver",
    "meshnet.core.datapath.broadcast:TreeBroadcaster._relay_unverified",
    "meshnet.core.datapath.broadcast:TreeBroadcaster._relay",
    "meshnet.core.datapath.broadcast:TreeBroadcaster._queue_for_key",
    "meshnet.core.datapath.broadcast:TreeBroadcaster._add_provider",
    "meshnet.core.datapath.broadcast:TreeBroadcaster._receive_key_request",
    "meshnet.core.datapath.broadcast:TreeBroadcaster._receive_key",
    "meshnet.wire.sender_key:parse_sender_key",
    "meshnet.wire.sender_key:parse_key_request",
)

_RAW, _SEALED, _KEY, _KEY_REQUEST, _UNKNOWN, _RATE_LIMITED, _WAIT, _REPLAY = range(8)
_DAVE = identity(4)
_INCARNATION, _KEY_ID = 7, 5


@functools.cache
def _signed(
    incarnation: int = _INCARNATION, cipher: CipherId = CipherId.CHACHA20_POLY1305
) -> SignedKey:
    return sign_key(
        _DAVE, NETWORK_ID, life=incarnation, key_id=_KEY_ID, cipher=cipher, key=b"\x05" * 32
    )


def check(data: bytes) -> None:
    plan = Plan(data)
    data_path = FakeDataPath(BOB.name, CAROL.name)
    description = Description("", 1376, 0, _INCARNATION, ())
    records = {_DAVE.name: PeerRecord(_DAVE.name, _DAVE.public_key, description, {})}
    broadcaster = TreeBroadcaster(
        ALICE,
        NETWORK_ID,
        1,
        CipherId.AEGIS_128L,
        records=records,
        sessions=data_path,
        transmitter=data_path,
        forwarder=data_path,
        rng=rng("fuzz"),
        key_life=KeyLifetime(),
    )
    sender_key = SenderKey(_signed(), 0.0, 1e9)
    sealed: set[bytes] = set()
    now, kind, body = 0.0, PartType.BROADCAST, b""
    while not plan.exhausted:
        step = plan.read_int()
        previous_hop = BOB.name if step & 0x40 else CAROL.name
        action, operand = step % 8, step >> 3 & 7
        if action == _WAIT:
            now += 10.0 * (operand + 1)
            broadcaster.handle_timer(now)
            assert len(data_path.sent) <= len(list(broadcaster.keys.iter_pending_names()))
            data_path.sent.clear()
            continue
        data_path.within_rate_limit = action != _RATE_LIMITED
        if action == _RAW:
            kind = (PartType.BROADCAST, PartType.KEY_WANT, PartType.KEY)[operand % 3]
            body = plan.read_sized(2)
        elif action in (_SEALED, _RATE_LIMITED):
            payload = plan.read_sized(2)
            sealed.add(payload)
            header = BROADCAST_HEADER.pack(_DAVE.name, operand)
            kind, body = PartType.BROADCAST, header + sender_key.seal(payload)
        elif action == _KEY:
            signed = (_signed(), _signed(6), _signed(), _signed().replaced(id=operand))[operand % 4]
            kind, body = PartType.KEY, pack_sender_key(signed, 60.0 * operand)
        elif action == _KEY_REQUEST:
            kind, body = PartType.KEY_WANT, pack_key_request(_DAVE.name, _KEY_ID + operand // 4)
        elif action == _UNKNOWN:
            number = plan.read_int()
            other = identity(100 + number) if number else BOB
            source = (_DAVE, ALICE, other)[operand % 3].name
            counter = plan.read_int(8)
            datagram = HEADER.pack(DatagramType.BROADCAST, 0, 0, operand // 3, counter) + bytes(32)
            kind, body = PartType.BROADCAST, BROADCAST_HEADER.pack(source, operand) + datagram
        before = len(data_path.delivered)
        drop = broadcaster.receive(kind, body, previous_hop, now)
        assert drop is None or isinstance(drop, DropReason)
        assert len(data_path.sent) <= 3, (
            "a part may cause at most one send per neighbour and one key request"
        )
        for peer, sent, sent_body in data_path.sent:
            assert peer in (BOB.name, CAROL.name)
            if sent is PartType.KEY:
                parse_sender_key(sent_body)
        data_path.sent.clear()
        for source, frame in data_path.delivered[before:]:
            assert source == _DAVE.name
            assert any(frame in payload for payload in sealed)
        assert broadcaster.keys.queued_bytes <= MAX_QUEUED_BYTES


def _step(action: int, *, operand: int = 3, from_bob: bool = True) -> bytes:
    return bytes((action | operand << 3 | from_bob << 6,))


def seeds() -> Iterator[bytes]:
    frame = pack_part(PartType.FRAME, ethernet(BROADCAST, mac(1), bytes(46)))
    sealed, key = _step(_SEALED) + pack_sized(frame, 2), _step(_KEY, operand=0)
    request, replay = _step(_KEY_REQUEST, operand=0, from_bob=False), _step(_REPLAY)
    yield sealed + key + sealed
    yield sealed + replay + request + request + key + sealed + replay + request
    yield sealed + _step(_REPLAY, from_bob=False) + _step(_WAIT, operand=0) + key
    yield sealed * 70 + key
    yield sealed + _step(_KEY, operand=1) + _step(_KEY, operand=3) + key
    yield sealed + _step(_KEY, operand=4) + key
    yield sealed + key + _step(_WAIT, operand=7) * 3 + sealed
    yield sealed + _step(_WAIT) * 12 + key
    yield key + sealed + key
    for operand in (0, 1):
        yield _step(_SEALED, operand=operand) + pack_sized(frame, 2) + key
        yield sealed + key + _step(_SEALED, operand=operand) + pack_sized(frame, 2)
    for payload in (b"", frame[:-1], frame * 2, pack_part(PartType.PROBE, bytes(8)) + frame):
        yield sealed + key + _step(_SEALED) + pack_sized(payload, 2)
        yield _step(_SEALED) + pack_sized(payload, 2) + key
    yield sealed + key + _step(_RATE_LIMITED) + pack_sized(frame, 2) + sealed
    yield _step(_RATE_LIMITED) + pack_sized(frame, 2) + key
    for operand in range(8):
        yield (_step(_UNKNOWN, operand=operand) + bytes(9)) * 2
        yield _step(_UNKNOWN, operand=operand, from_bob=False) + bytes(9)
    yield b"".join(_step(_UNKNOWN, operand=2) + bytes((n,)) + bytes(8) for n in range(60))
    yield b"".join(_step(_UNKNOWN, operand=3 * n) + bytes(9) for n in range(2)) * 4
    key_body = pack_sender_key(_signed(), 1.0)
    datagram = SenderKey(_signed(), 0.0, 1e9).seal(frame)
    header = BROADCAST_HEADER.pack(_DAVE.name, 2)
    flipped = datagram[:-1] + bytes((datagram[-1] ^ 1,))
    exhausted = HEADER.pack(DatagramType.BROADCAST, 0, 0, _KEY_ID, 2**64 - 1) + datagram[16:]
    for body in (b"", header, header + datagram[:15], header + datagram[:20], header + flipped):
        yield sealed + key + _step(_RAW, operand=0) + pack_sized(body, 2)
    yield sealed + key + _step(_RAW, operand=0) + pack_sized(header + exhausted, 2)
    yield _step(_RAW, operand=0) + pack_sized(header + b"\4" + datagram[1:], 2)
    forged = key_body[:-5] + bytes((key_body[-5] ^ 1,)) + key_body[-4:]
    for body in (key_body, key_body[:-1], key_body + b"\0", forged, b""):
        yield sealed + _step(_RAW, operand=2) + pack_sized(body, 2) + key
    yield _step(_UNKNOWN, operand=2) + bytes(9) + _step(_RAW, operand=2) + pack_sized(key_body, 2)
    for body in (pack_key_request(_DAVE.name, _KEY_ID), b"", bytes(21)):
        yield sealed + _step(_RAW, operand=1, from_bob=False) + pack_sized(body, 2) + key
