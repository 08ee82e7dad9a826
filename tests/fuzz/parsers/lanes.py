"""A peer's lane offers create only a bounded number of lanes, and only with that peer.

The plan lists LANE parts (raw, or with the index of the last local offer) and elapsed time.
"""

from collections.abc import Iterator

from fuzz.plan import Plan, pack_sized
from meshnet.core.counters import Counters
from meshnet.core.datapath.datapath import DataPath
from meshnet.core.switch.switch import Switch
from meshnet.core.workers.lanes import LaneManager
from meshnet.errors import DropReason
from meshnet.wire.ciphers import CipherId
from meshnet.wire.datagram import PartType, parse_parts
from meshnet.wire.key_lifetime import KeyLifetime
from meshnet.wire.lanes import LaneEnd
from support.samples import ALICE, BOB, rng, session_pair

COVERS = ("meshnet.core.workers.lanes:LaneManager.receive", "meshnet.wire.lanes")

_RAW, _REPLY, _WAIT, _UNKNOWN_PEER = range(4)
_PORT = 6784


def check(data: bytes) -> None:
    plan = Plan(data)
    path = DataPath(ALICE.name, Switch(1280), Counters())
    ours, theirs = session_pair()
    ours.expires_at = theirs.expires_at = 1e12
    path.add_session(ours)
    path.use_session(ours)
    lanes = LaneManager(
        ALICE.name, path, (CipherId.CHACHA20_POLY1305,), rng("lanes"), KeyLifetime()
    )
    lanes.worker_up(1, _PORT)
    now, offered, received, keys = 1.0, 0, 0, set[bytes]()
    while not plan.exhausted:
        kind = plan.read_int() % 4
        if kind == _WAIT:
            now += plan.read_int()
            lanes.poll(now)
        else:
            body = plan.read_sized(2)
            if kind == _REPLY:
                body = body[:6] + offered.to_bytes(4, "big") + body[10:]
            peer = ALICE.name if kind == _UNKNOWN_PEER else BOB.name
            drop = lanes.receive(peer, body, now)
            assert drop in (None, DropReason.MALFORMED_PART)
            received += 1
        for datagram, _ in path.datagrams_to_send():
            for part_type, part in parse_parts(theirs.open(datagram)):
                assert part_type == PartType.LANE
                end = LaneEnd.parse(part)
                assert (end.number, end.port) == (1, _PORT)
                assert end.key not in keys
                keys.add(end.key)
                offered = offered if end.in_reply_to else end.index
        for number, agreed in lanes.agreed:
            assert (number, agreed.peer, agreed.remote.host) == (1, BOB.name, ours.remote[0])
        assert len(lanes.agreed) + len(lanes.closed) <= received


def seeds() -> Iterator[bytes]:
    chacha, aegis = CipherId.CHACHA20_POLY1305, CipherId.AEGIS_128L
    ends = [
        LaneEnd(number, cipher, 5, in_reply_to, port, bytes(32)).pack()
        for number, cipher in ((1, chacha), (1, aegis), (2, chacha))
        for in_reply_to, port in ((0, _PORT), (7, _PORT), (0, 0))
    ]
    ends += [bytes(44), bytes(43), b"\1\7" + bytes(42), b"\0\1" + bytes(42)]
    for end in ends:
        yield bytes((_RAW,)) + pack_sized(end, 2)
        yield bytes((_RAW,)) + pack_sized(end, 2) + bytes((_RAW,)) + pack_sized(end, 2)
        yield bytes((_WAIT, 1, _REPLY)) + pack_sized(end, 2)
        yield bytes((_UNKNOWN_PEER,)) + pack_sized(end, 2)
    yield bytes((_WAIT, 1, _WAIT, 200, _WAIT, 200))
