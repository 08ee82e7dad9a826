"""No fast-path offer makes the kernel send to another address or skip required encryption.

The plan lists the peer's offers (raw, or echoing the local cookie), heartbeats, rekeys and elapsed
time.
"""

from collections.abc import Iterator

from fuzz.plan import Plan, pack_sized
from meshnet.core.counters import Counters
from meshnet.core.datapath.datapath import DataPath
from meshnet.core.fastpath.manager import FastPaths
from meshnet.core.switch.mac_owners import MacOwners
from meshnet.core.switch.switch import Switch
from meshnet.errors import DropReason
from meshnet.ports import EspKey
from meshnet.wire.datagram import PartType, parse_parts
from meshnet.wire.fast_path import ETHERTYPE, FastPathEnd, Heartbeat, HeartbeatType
from support.samples import ALICE, BOB, mac, rng, session_pair

COVERS = (
    "meshnet.wire.fast_path:FastPathEnd.parse",
    "meshnet.wire.fast_path:Heartbeat.parse",
    "meshnet.core.fastpath.manager:FastPaths.receive",
    "meshnet.core.fastpath.manager:FastPaths._receive_offer",
    "meshnet.core.fastpath.manager:FastPaths.receive_frames",
)

_OFFER, _OFFER_WITH_COOKIE, _HEARTBEAT, _WAIT, _UNKNOWN_PEER, _REKEY = range(6)


def check(data: bytes) -> None:
    plan = Plan(data)
    clear = bool(plan.read_int() & 1)
    owners = MacOwners(ALICE.name)
    owners.reachable = {ALICE.name, BOB.name}
    owners.announce(mac(7), BOB.name, 0)
    path = DataPath(ALICE.name, Switch(1376, owners), Counters())
    ours, theirs = session_pair()
    ours.expires_at = theirs.expires_at = 1e12
    ours.clear_with = theirs.clear_with = ours.remote if clear else None  # type: ignore[assignment]
    path.add_session(ours)
    path.use_session(ours)
    paths = FastPaths(
        ALICE.name,
        path,
        vni=5,
        port=6784,
        can_seal=True,
        any_port=True,
        rng=rng("fast path"),
        now=0.0,
    )
    now, cookie, cookie_echoed = 1.0, bytes(8), False
    while not plan.exhausted:
        kind = plan.read_int() % 6
        if kind == _WAIT:
            now += plan.read_int() / 16
            paths.handle_timer(now)
        elif kind == _HEARTBEAT:
            paths.receive_frames(
                [bytes(12) + ETHERTYPE + cookie + plan.read_sized(2), plan.read_sized(2)]
            )
        elif kind == _REKEY:
            ours.created_at += 1.0
        else:
            body = plan.read_sized(2)
            if kind == _OFFER_WITH_COOKIE:
                body, cookie_echoed = body[:15] + cookie + body[23:], True
            peer = ALICE.name if kind == _UNKNOWN_PEER else BOB.name
            assert paths.receive(peer, body, now) in (None, DropReason.MALFORMED_PART)
        for datagram, _ in path.datagrams_to_send():
            for part_type, part in parse_parts(theirs.open(datagram)):
                if part_type == PartType.FAST_PATH:
                    end = FastPathEnd.parse(part)
                    assert end.port == 0 or (end.esp is None) == clear
                    cookie = cookie if end.is_hold_ack else end.cookie
        diff = paths.flows.take_diff()
        if diff is not None:
            assert set(diff.opened) <= ({ours.remote[0]} if cookie_echoed else set())
            assert clear or not diff.opened or ours.remote[0] in paths.flows._seals
        for frame in paths.frames_to_inject():
            assert Heartbeat.parse(frame) is not None


def seeds() -> Iterator[bytes]:
    key = EspKey(0x1234, bytes(36))
    ends = [
        FastPathEnd(vni, port, bytes(8), bytes(8), esp).pack()
        for vni, port, esp in ((5, 6784, None), (6, 6784, None), (5, 0, None), (5, 6784, key))
    ]
    ends += [
        b"short",
        FastPathEnd(5, 53, bytes(8), bytes(8)).pack(),
        ends[3][:-1],
        b"\1" + bytes(30),
        ends[3][:23] + bytes(40),
        b"\7" + ends[0][1:],
    ]
    restarted = FastPathEnd(5, 6784, b"new end!", bytes(8), key, wants_reply=True).pack()
    hold = FastPathEnd(5, 0, bytes(8), bytes(8), is_hold=True).pack()
    hold_ack = FastPathEnd(5, 0, bytes(8), bytes(8), is_hold_ack=True).pack()
    request, reply = (
        bytes((kind,)) + (1).to_bytes(4, "big")
        for kind in (HeartbeatType.REQUEST, HeartbeatType.REPLY)
    )
    whole = Heartbeat(bytes(8), HeartbeatType.REQUEST, 1).build_frame(BOB.name, ALICE.name, 60)
    for clear in (b"\0", b"\1"):
        for end in ends:
            yield clear + bytes((_OFFER,)) + pack_sized(end, 2) + bytes((_WAIT, 20, _WAIT, 20))
            yield (
                clear
                + bytes((_WAIT, 1, _OFFER_WITH_COOKIE))
                + pack_sized(end, 2)
                + bytes((_WAIT, 200))
            )
            offers = clear + bytes((_OFFER,)) + pack_sized(end, 2) + bytes((_WAIT, 20))
            offers += bytes((_OFFER_WITH_COOKIE,)) + pack_sized(end, 2) + bytes((_WAIT, 20))
            yield offers + bytes((_REKEY, _WAIT, 20, _OFFER_WITH_COOKIE)) + pack_sized(ends[3], 2)
            yield offers + bytes((_OFFER,)) + pack_sized(restarted, 2) + bytes((_WAIT, 20))
            for part in (hold, hold_ack):
                yield offers + bytes((_OFFER,)) + pack_sized(part, 2) + bytes((_WAIT, 255) * 2)
            for heartbeat in (request, reply, b"\x02" + bytes(4), b"\x07" + bytes(4)):
                yield (
                    offers + bytes((_HEARTBEAT,)) + pack_sized(heartbeat, 2) + pack_sized(whole, 2)
                )
            yield offers + bytes((_HEARTBEAT,)) + pack_sized(b"", 2) + pack_sized(b"", 2)
        yield clear + bytes((_UNKNOWN_PEER,)) + pack_sized(ends[0], 2)
