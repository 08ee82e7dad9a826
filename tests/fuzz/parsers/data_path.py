"""Any datagram, and any parts that a peer seals, are handled or counted as drops; none raises.

The plan lists raw datagrams and payloads that one of two peers sends encrypted or unencrypted. One
peer is reached through a relay and the other is in a trusted subnet. One MAC address is known to be
local.
"""

from collections.abc import Iterator

from fuzz.plan import Plan, pack_sized
from meshnet.core.counters import Counters
from meshnet.core.datapath.broadcast import TreeBroadcaster
from meshnet.core.datapath.datapath import DataPath
from meshnet.core.switch.switch import Switch
from meshnet.core.workers.lanes import LaneManager
from meshnet.wire.ciphers import CipherId
from meshnet.wire.datagram import (
    BROADCAST_HEADER,
    HEADER,
    RELAY_HEADER,
    DatagramType,
    PartType,
    pack_part,
)
from meshnet.wire.key_lifetime import KeyLifetime
from meshnet.wire.offload.relayed import HopHeader, seal_relayed
from meshnet.wire.offload.runs import RUN_HEADER
from support.inner_frames import super_frame
from support.samples import (
    ALICE,
    BOB,
    BROADCAST,
    CAROL,
    NETWORK_ID,
    endpoint,
    ethernet,
    mac,
    rng,
    session_pair,
)

COVERS = (
    "meshnet.core.datapath.rx:Receiver.receive_datagrams",
    "meshnet.core.datapath.rx:Receiver.receive_data",
    "meshnet.core.datapath.rx:Receiver._receive_clear",
    "meshnet.core.datapath.rx:Receiver.lookup_session",
    "meshnet.core.datapath.rx:Receiver.receive_clear_parts",
    "meshnet.core.datapath.rx:Receiver.receive_payload",
    "meshnet.core.datapath.rx:Receiver._receive_relayed",
    "meshnet.core.datapath.rx:Receiver._receive_relay_part",
    "meshnet.core.datapath.rx:Receiver.receive_inner",
    "meshnet.core.datapath.forwarding:Forwarder.receive_from_peer",
)

_RAW, _SEAL, _CLEAR, _RELAY, _REPLAY, _WAIT = range(6)
_NEAR, _FAR = 0, 1
_LATER_S = 1000.0
_MTU = 1280
_MAX_BYTES = 9000
_LOCAL_MAC = mac(7)


def check(data: bytes) -> None:
    plan = Plan(data)
    counters = Counters()
    path = DataPath(
        ALICE.name,
        Switch(_MTU),
        counters,
        neighbours=(BOB.name,),
        get_broadcaster=lambda: broadcaster,
    )
    ours, near = session_pair()
    path.add_session(ours)
    path.use_session(ours)
    ours.clear_with = endpoint(2)
    ours_far, far = session_pair(CipherId.AEGIS_128L, first_index=8)
    ours_far.peer, ours_far.remote = CAROL.name, CAROL.name
    ours_far.given_up = True
    path.add_session(ours_far)
    path.use_session(ours_far)
    broadcaster = TreeBroadcaster(
        ALICE,
        NETWORK_ID,
        1,
        CipherId.AEGIS_128L,
        records={},
        sessions=path.sessions,
        transmitter=path.transmitter,
        forwarder=path.forwarder,
        rng=rng("fuzz"),
        key_life=KeyLifetime(),
    )
    path.receiver.lanes = LaneManager(
        ALICE.name, path, tuple(CipherId), rng("lanes"), KeyLifetime()
    )
    path.transmitter.next_hops = {CAROL.name: BOB.name}
    path.receive_frames([ethernet(BROADCAST, _LOCAL_MAC)], 0.0)
    path.datagrams_to_send()
    last, now, received = b"", 0.0, 0
    while not plan.exhausted:
        step = plan.read_int()
        kind, source = step % 6, endpoint(2 + step // 128)
        sender = (near, far)[step // 64 % 2]
        if kind == _WAIT:
            now += _LATER_S
            continue
        body = plan.read_sized(2)[:_MAX_BYTES]
        if kind == _RAW:
            last = body
        elif kind == _SEAL:
            last = sender.seal(body)
        elif kind == _CLEAR:
            last = sender.write_clear(body)
        elif kind == _RELAY and sender is far:
            inner = far.seal(body)
            last = seal_relayed(near, HopHeader(CAROL.name, ALICE.name, 1, len(inner)), inner)
        elif kind == _RELAY:
            # The near peer relays the datagram that the far peer sealed.
            header = RELAY_HEADER.pack(CAROL.name, ALICE.name, 1)
            last = near.seal(pack_part(PartType.RELAY, header + far.seal(body)))
        before, accepted = counters.drops.total(), _count_accepted(path, counters)
        others = path.receive_datagrams([(last, source)], now)
        received += 1
        assert counters.datagrams_received == received
        for datagram, at in others:
            assert (datagram, at) == (last, source)
            assert len(datagram) >= HEADER.size
            assert datagram[0] not in (DatagramType.DATA, DatagramType.CLEAR_DATA)
        if kind == _RAW and not others and last[:1] != bytes((DatagramType.CLEAR_DATA,)):
            assert counters.drops.total() == before + 1
            assert _count_accepted(path, counters) == accepted
        for frame in path.frames_to_deliver():
            assert 14 <= len(frame) <= path.switch.max_frame_bytes
        path.datagrams_to_send()
        path.next_event()


def _count_accepted(path: DataPath, counters: Counters) -> tuple[int, ...]:
    lists = (
        len(path.receiver.confirmed),
        len(path.receiver.probe_acks),
        len(path.receiver.messages),
    )
    return (counters.frames_received, counters.datagrams_relayed, *lists)


def seeds() -> Iterator[bytes]:
    frame = pack_part(PartType.FRAME, ethernet(BROADCAST, mac(1), bytes(46)))
    inner = HEADER.pack(DatagramType.DATA, 0, 0, 8, 9) + bytes(32)
    relay_bodies = [
        RELAY_HEADER.pack(source, to, hops) + payload
        for source, to in ((CAROL.name, ALICE.name), (BOB.name, CAROL.name), (BOB.name, BOB.name))
        for hops in (0, 1)
        for payload in (inner, b"", bytes(20))
    ]
    datagram = HEADER.pack(DatagramType.BROADCAST, 0, 0, 8, 9) + bytes(32)
    broadcast = BROADCAST_HEADER.pack(CAROL.name, 2) + datagram
    bodies = [
        b"",
        frame,
        frame * 3,
        pack_part(PartType.FRAME, b"runt"),
        pack_part(PartType.FRAME, bytes(1500)),
        pack_part(PartType.FRAME, ethernet(mac(2), b"\xff" * 6)),
        *(pack_part(PartType.PROBE, bytes(size)) for size in (7, 8)),
        *(pack_part(PartType.PROBE_ACK, bytes(size)) for size in (8, 9)),
        # Acknowledges a path MTU probe.
        pack_part(PartType.PROBE_ACK, b"\x80" + bytes(5) + b"\5\0"),
        *(pack_part(PartType.ACK_DELAY, bytes(size)) for size in (3, 4)),
        *(pack_part(PartType.SEGMENT, body) for body in (super_frame(b""), bytes(60))),
        pack_part(PartType.PAD, bytes(3)),
        pack_part(PartType.RELAY, b"short"),
        pack_part(PartType.UNLINKED, b""),
        *(pack_part(kind, bytes(30)) for kind in (PartType.KEY, PartType.BROADCAST)),
        pack_part(PartType.BROADCAST, broadcast),
        pack_part(PartType.KEY_WANT, bytes(20)),
        *(pack_part(kind, bytes(30)) for kind in (PartType.MESSAGE, PartType.MESSAGE_ACK)),
        *(pack_part(PartType.RELAY, relay_body) for relay_body in relay_bodies),
        *(pack_part(PartType.LANE, body) for body in (bytes(43), b"\1\1" + bytes(42))),
        b"\x63\0\0" + frame,
        pack_part(PartType.PROBE, bytes(8)) * 2,
        frame[:-1],
        frame + b"\1",
        RUN_HEADER.pack(PartType.RUN, 0, 8, 0) + super_frame(bytes(20)) + bytes(20),
        RUN_HEADER.pack(PartType.RUN, 0, 8, 0),
    ]
    for body in bodies:
        for kind in (_SEAL, _CLEAR, _RELAY):
            yield bytes((kind,)) + pack_sized(body, 2)
        # Steps from 64 select the far peer, and steps from 128 another source address.
        yield bytes((67,)) + pack_sized(body, 2)
    # Step 69 relays with a hop header.
    for replayed_kind in (_SEAL, _CLEAR, 69):
        yield bytes((replayed_kind,)) + pack_sized(frame, 2) + bytes((_REPLAY, 0, 0))
        yield bytes((_WAIT, replayed_kind)) + pack_sized(frame, 2)
    known = pack_part(PartType.FRAME, ethernet(_LOCAL_MAC, mac(1), bytes(46)))
    for kind in (_SEAL, _CLEAR, _RELAY):
        yield (bytes((kind,)) + pack_sized(known, 2)) * 3
    probe = pack_part(PartType.PROBE, bytes(8))
    yield bytes((_SEAL,)) + pack_sized(frame, 2) + bytes((_SEAL,)) + pack_sized(probe, 2)
    yield bytes((134,)) + pack_sized(frame, 2)
    flood = b"".join(bytes((_SEAL,)) + pack_sized(frame * 80, 2) for _ in range(40))
    yield flood
    whole = HEADER.pack(DatagramType.DATA, 0, 0, 1, 0) + bytes(32)
    for raw in (
        b"",
        whole[:15],
        whole[:16],
        whole,
        b"\x01" + whole[1:],
        b"\x05" + whole[1:],
        b"\x07" + whole[1:],
        b"\x07" + whole[1:] + bytes(60),
        inner,
    ):
        yield bytes((_RAW,)) + pack_sized(raw, 2)
    for kind in (DatagramType.DATA, DatagramType.CLEAR_DATA):
        unknown = HEADER.pack(kind, 0, 0, 77, 0) + bytes(32)
        yield bytes((_RAW,)) + pack_sized(unknown, 2)
