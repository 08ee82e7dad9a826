"""One peer's data path: what it sends, delivers and counts."""

from ipaddress import IPv4Address

import pytest

from meshnet.core.counters import Counters
from meshnet.core.datapath.datapath import DataPath
from meshnet.core.datapath.tx import RELAY_BURST_BYTES
from meshnet.core.switch.announce import (
    ANNOUNCE_INTERVAL_S,
    ANNOUNCEMENTS,
    build_gratuitous_arp,
    build_rarp_announcement,
)
from meshnet.core.switch.ethernet import DEFAULT_OVERLAY_MTU
from meshnet.core.switch.storm import FLOOD_BURST_COPIES
from meshnet.core.switch.switch import Switch
from meshnet.errors import DropReason
from meshnet.events import AddressConflict, FloodLimited, LoopSuspected
from meshnet.ids import PeerName, format_mac
from meshnet.wire.ciphers import CIPHERS, CipherId
from meshnet.wire.datagram import (
    HEADER,
    RELAY_HEADER,
    DatagramType,
    PartType,
    pack_part,
    parse_parts,
)
from meshnet.wire.offload.segmentation import UDP
from meshnet.wire.packets import internet_checksum
from meshnet.wire.session import Session
from support.data_path_pair import create_data_path_pair
from support.inner_frames import FROM, TO, super_frame
from support.samples import (
    ALICE,
    BOB,
    BROADCAST,
    CAROL,
    endpoint,
    ethernet,
    flip,
    identity,
    mac,
    session_pair,
)

OURS, THEIRS, UNKNOWN = mac(1), mac(2), mac(3)
PEER_AT = endpoint(2)
NOW = 10.0


def data_path() -> DataPath:
    return DataPath(ALICE.name, Switch(DEFAULT_OVERLAY_MTU), Counters())


def create_connected_path(
    cipher: CipherId = CipherId.CHACHA20_POLY1305,
) -> tuple[DataPath, Session]:
    """Return a data path with one active session, and the remote end of that session."""
    path = data_path()
    ours, theirs = session_pair(cipher)
    path.add_session(ours)
    path.use_session(ours)
    return path, theirs


def sealed(session: Session, *parts: tuple[PartType, bytes]) -> bytes:
    return session.seal(b"".join(pack_part(*part) for part in parts))


def test_partial_mesh_broadcasts_addresses_when_the_first_neighbour_is_up() -> None:
    flooded: list[bytes] = []

    class RecordingBroadcaster:
        def send(self, frames: list[bytes], now: float) -> DropReason | None:
            flooded.extend(frames)
            return None

        def receive(
            self, kind: PartType, body: bytes, previous_hop: PeerName, now: float
        ) -> DropReason | None:
            return None

    path = DataPath(
        ALICE.name,
        Switch(DEFAULT_OVERLAY_MTU),
        Counters(),
        neighbours=(BOB.name, CAROL.name),
        get_broadcaster=RecordingBroadcaster,
    )
    path.sessions.is_partial_mesh = True
    address = IPv4Address("10.1.0.1")
    near, other, unlinked = session_pair()[0], other_session(3), other_session(9)
    other.peer = CAROL.name
    path.use_session(unlinked)
    path.forwarder.set_own_addresses(OURS, [address], router=False, now=NOW)
    path.handle_timer(NOW)
    assert flooded == [build_gratuitous_arp(address, OURS)], "the addresses changed"
    for session in (near, other):
        path.use_session(session)
    for second in range(1, 9):
        path.handle_timer(NOW + second)
    assert flooded == [build_gratuitous_arp(address, OURS)] * 4, (
        "the first neighbour restarts the series"
    )
    assert path.datagrams_to_send() == [], "no peer gets a unicast announcement"
    path.stop_using(near)
    path.stop_using(other)
    path.use_session(near)
    path.handle_timer(NOW + 20.0)
    assert len(flooded) == 5


@pytest.mark.parametrize("cipher", CipherId)
def test_frame_is_encrypted_and_sent_to_the_peers_endpoint(cipher: CipherId) -> None:
    path, theirs = create_connected_path(cipher)
    frame = ethernet(BROADCAST, OURS)
    path.receive_frames([frame], NOW)
    [(datagram, remote)] = path.datagrams_to_send()
    assert remote == PEER_AT
    assert frame not in datagram
    assert parse_parts(theirs.open(datagram)) == [(PartType.FRAME, frame)]
    assert path.datagrams_to_send() == []


def test_frames_of_a_datagram_are_delivered_in_order() -> None:
    path, theirs = create_connected_path()
    frames = [ethernet(OURS, THEIRS, bytes((number,))) for number in range(3)]
    datagram = sealed(theirs, *((PartType.FRAME, frame) for frame in frames))
    assert path.receive_datagrams([(datagram, PEER_AT)], NOW) == []
    assert path.frames_to_deliver() == frames
    assert path.frames_to_deliver() == []


def test_counters_count_frames_bytes_and_datagrams() -> None:
    path, theirs = create_connected_path()
    frame = ethernet(BROADCAST, OURS)
    path.receive_frames([frame, frame], NOW)
    back = ethernet(OURS, THEIRS, b"back")
    path.receive_datagrams([(sealed(theirs, (PartType.FRAME, back)), PEER_AT)], NOW)
    counters = path.counters
    assert (counters.frames_sent, counters.frame_bytes_sent) == (2, 2 * len(frame))
    assert (counters.frames_received, counters.frame_bytes_received) == (1, len(back))
    assert (counters.datagrams_sent, counters.datagrams_received) == (2, 1)
    assert not counters.drops


def test_flooded_frame_is_counted_once_per_peer() -> None:
    path, _ = create_connected_path()
    in_clear = other_session(10)
    in_clear.clear_with = endpoint(10)
    for session in (in_clear, other_session(11)):
        path.use_session(session)
    frame = ethernet(BROADCAST, OURS)
    path.receive_frames([frame], NOW)
    kinds = sorted(datagram[0] for datagram, _ in path.datagrams_to_send())
    assert kinds == sorted([DatagramType.DATA, DatagramType.DATA, DatagramType.CLEAR_DATA])
    counters = path.counters
    assert (counters.frames_sent, counters.frame_bytes_sent) == (3, 3 * len(frame))
    assert counters.datagrams_sent == 3


@pytest.mark.parametrize("is_clear", [False, True], ids=["encrypted", "unencrypted"])
def test_large_frames_trigger_path_mtu_confirmation(is_clear: bool) -> None:
    path = data_path()
    ours, _ = session_pair()
    ours.clear_with = PEER_AT if is_clear else None
    path.use_session(ours)
    assert ours.path_mtu is not None
    ours.path_mtu.on_probe_ack(1472, 0.0)
    path.receive_frames([ethernet(BROADCAST, OURS, bytes(1300))], NOW)
    [(datagram, _)] = path.datagrams_to_send()
    assert (datagram[0] == DatagramType.CLEAR_DATA) == is_clear
    path.handle_timer(NOW)
    assert max(len(datagram) for datagram, _ in path.datagrams_to_send()) >= 1472


def test_learned_destination_is_sent_to_one_peer() -> None:
    path, theirs = create_connected_path()
    other = Session(
        CAROL.name, 9, 9, CIPHERS[CipherId.AEGIS_128L], bytes(16), bytes(16), endpoint(3), 0.0
    )
    path.add_session(other)
    path.use_session(other)
    path.receive_frames([ethernet(THEIRS, OURS)], NOW)
    assert {remote for _, remote in path.datagrams_to_send()} == {PEER_AT, endpoint(3)}
    learned = sealed(theirs, (PartType.FRAME, ethernet(OURS, THEIRS)))
    path.receive_datagrams([(learned, PEER_AT)], NOW)
    path.receive_frames([ethernet(THEIRS, OURS)], NOW)
    assert [remote for _, remote in path.datagrams_to_send()] == [PEER_AT]


def test_local_traffic_is_neither_forwarded_nor_counted_as_dropped() -> None:
    path, _ = create_connected_path()
    path.receive_frames([ethernet(BROADCAST, OURS), ethernet(BROADCAST, UNKNOWN)], NOW)
    path.datagrams_to_send()
    path.receive_frames([ethernet(OURS, UNKNOWN)], NOW)
    long = super_frame(bytes(1400), to=OURS, source=UNKNOWN) + bytes(1400)
    path.receive_frames([long], NOW)
    assert path.frames_to_deliver() == [], "an oversized local frame triggers no ICMP error"
    assert path.datagrams_to_send() == []
    assert not path.counters.drops


def test_ip_fragments_preserve_frame_order() -> None:
    alice, bob = create_data_path_pair()
    headers = bytearray(super_frame(bytes(1400), protocol=UDP))
    headers[20:22], headers[24:26] = bytes(2), bytes(2)  # Clear DF.
    headers[24:26] = internet_checksum(headers[14:34]).to_bytes(2, "big")
    short = ethernet(TO, FROM)
    alice.path.receive_frames([short], NOW)  # A new host triggers one RARP announcement.
    alice.path.datagrams_to_send()
    alice.path.receive_frames([short, bytes(headers) + bytes(1400), short], NOW)
    bob.path.receive_datagrams(alice.path.datagrams_to_send(), NOW)
    first, *fragments, last = bob.path.frames_to_deliver()
    assert first == last == short
    assert [len(frame) for frame in fragments] == [34 + 1352, 34 + 56]
    assert not alice.path.counters.drops


@pytest.mark.parametrize(
    ("frame", "reason"),
    [
        (b"", DropReason.RUNT_FRAME),
        (ethernet(BROADCAST, OURS).ljust(9001), DropReason.OVERSIZED_FRAME),
        (ethernet(BROADCAST, BROADCAST), DropReason.BAD_SOURCE),
    ],
)
def test_invalid_frames_are_dropped_in_both_directions(frame: bytes, reason: DropReason) -> None:
    path, theirs = create_connected_path()
    path.receive_frames([frame], NOW)
    assert path.datagrams_to_send() == []
    assert path.counters.drops == {reason: 1}
    path.receive_datagrams([(sealed(theirs, (PartType.FRAME, frame)), PEER_AT)], NOW)
    assert path.frames_to_deliver() == []
    assert path.counters.drops == {reason: 2}


def test_flood_without_recipients_is_not_a_drop() -> None:
    path = data_path()
    path.receive_frames([ethernet(BROADCAST, OURS)], NOW)
    assert path.counters.drops == {}
    assert path.counters.frames_sent == 0


def test_frame_for_a_removed_session_is_counted_as_dropped() -> None:
    path, theirs = create_connected_path()
    path.receive_datagrams(
        [(sealed(theirs, (PartType.FRAME, ethernet(OURS, THEIRS))), PEER_AT)], NOW
    )
    session, _ = session_pair()
    path.use_session(session)
    path.remove_session(session)
    path.receive_frames([ethernet(THEIRS, OURS)], NOW)
    assert path.counters.drops == {DropReason.NO_SESSION: 1}


def test_a_replayed_datagram_delivers_nothing() -> None:
    path, theirs = create_connected_path()
    datagram = sealed(theirs, (PartType.FRAME, ethernet(OURS, THEIRS)))
    path.receive_datagrams([(datagram, PEER_AT)] * 3, NOW)
    assert len(path.frames_to_deliver()) == 1
    assert path.counters.drops == {DropReason.REPLAYED: 2}


def test_a_forged_counter_does_not_move_the_window() -> None:
    path, theirs = create_connected_path()
    datagram = sealed(theirs, (PartType.FRAME, ethernet(OURS, THEIRS)))
    ahead = flip(datagram, 8 * 8)  # The counter's highest byte.
    path.receive_datagrams([(ahead, PEER_AT), (datagram, PEER_AT)], NOW)
    assert len(path.frames_to_deliver()) == 1
    assert path.counters.drops == {DropReason.BAD_TAG: 1}


def test_only_a_fresh_authentic_datagram_roams_the_session() -> None:
    path, theirs = create_connected_path()
    first = sealed(theirs, (PartType.FRAME, ethernet(OURS, THEIRS)))
    path.receive_datagrams([(first, endpoint(7))], NOW)
    path.receive_datagrams([(first, endpoint(8)), (flip(first, 200), endpoint(9))], NOW)
    path.receive_frames([ethernet(THEIRS, OURS)], NOW)
    assert {remote for _, remote in path.datagrams_to_send()} == {endpoint(7)}


def test_malformed_part_drops_only_its_own_datagram() -> None:
    path, theirs = create_connected_path()
    good = pack_part(PartType.FRAME, ethernet(OURS, THEIRS))
    malformed = theirs.seal(good + b"\x01\xff\xff")
    path.receive_datagrams([(malformed, PEER_AT), (theirs.seal(good), PEER_AT)], NOW)
    assert len(path.frames_to_deliver()) == 1
    assert path.counters.drops == {DropReason.MALFORMED_PART: 1}


def test_parts_of_later_versions_are_skipped() -> None:
    path, theirs = create_connected_path()
    frame = ethernet(OURS, THEIRS)
    datagram = theirs.seal(b"\xc8\x00\x01x" + pack_part(PartType.FRAME, frame))
    path.receive_datagrams([(datagram, PEER_AT)], NOW)
    assert path.frames_to_deliver() == [frame]
    assert not path.counters.drops


def test_probe_is_acknowledged_and_acks_are_queued() -> None:
    path, theirs = create_connected_path()
    path.receive_datagrams([(sealed(theirs, (PartType.PROBE, bytes(8))), PEER_AT)], NOW)
    [(answer, _)] = path.datagrams_to_send()
    assert parse_parts(theirs.open(answer)) == [(PartType.PROBE_ACK, bytes(8))]
    ack = sealed(theirs, (PartType.PROBE_ACK, (7).to_bytes(8, "big")))
    path.receive_datagrams([(ack, PEER_AT)], NOW)
    assert [probe_id for _, probe_id, _ in path.receiver.probe_acks] == [7]


def test_acks_carry_and_sum_the_time_spent_in_receive_queues() -> None:
    path, theirs = create_connected_path()
    path.receiver.get_arrival_time = lambda now: now - 0.25
    path.receive_datagrams([(sealed(theirs, (PartType.PROBE, bytes(8))), PEER_AT)], NOW)
    [(answer, _)] = path.datagrams_to_send()
    parts = [(PartType.ACK_DELAY, (250_000).to_bytes(4, "big")), (PartType.PROBE_ACK, bytes(8))]
    assert parse_parts(theirs.open(answer)) == parts
    path.receive_datagrams([(sealed(theirs, *parts), PEER_AT)], NOW)
    assert [waited_s for *_, waited_s in path.receiver.probe_acks] == [pytest.approx(0.5)]


@pytest.mark.parametrize("kind", [PartType.PROBE, PartType.RELAY, PartType.MESSAGE])
def test_only_one_part_per_datagram_is_answered_or_relayed(kind: PartType) -> None:
    # Otherwise a peer could amplify its traffic tenfold towards a spoofed source address.
    path, theirs = create_connected_path()
    near, _ = session_pair(first_index=10)
    near.peer = CAROL.name
    path.add_session(near)
    path.use_session(near)
    path.transmitter.next_hops[CAROL.name] = CAROL.name
    body = bytes(8)
    if kind is PartType.RELAY:
        body = RELAY_HEADER.pack(BOB.name, CAROL.name, 3) + HEADER.pack(
            DatagramType.DATA, 0, 0, 1, 0
        )
    parts = [(kind, body)] * 100 + [(PartType.FRAME, ethernet(OURS, THEIRS))]
    path.receive_datagrams([(sealed(theirs, *parts), endpoint(66))], NOW)
    assert len(path.datagrams_to_send()) + len(path.receiver.messages) == 1
    assert path.counters.drops == {DropReason.MALFORMED_PART: 99}
    assert len(path.frames_to_deliver()) == 1


def test_source_named_by_a_relay_does_not_roam_the_session() -> None:
    path = data_path()
    far, theirs = session_pair()
    near, relays = session_pair(first_index=10)
    far.remote, near.peer = BOB.name, CAROL.name
    for session in (far, near):
        path.add_session(session)
        path.use_session(session)
    relay_body = RELAY_HEADER.pack(identity(66).name, ALICE.name, 3) + sealed(theirs)
    path.receive_datagrams([(sealed(relays, (PartType.RELAY, relay_body)), PEER_AT)], NOW)
    assert path.receiver.confirmed == [near, far]
    assert far.remote == BOB.name


def test_relay_rate_limit_is_per_neighbour_not_per_claimed_source() -> None:
    path, theirs = create_connected_path()
    near, relays = session_pair(first_index=10)
    near.peer = CAROL.name
    path.add_session(near)
    path.use_session(near)
    path.transmitter.next_hops.update({name: name for name in (BOB.name, CAROL.name)})
    inner = HEADER.pack(DatagramType.DATA, 0, 0, 1, 0) + bytes(60_000)

    def relay(by: Session, dst: PeerName, source: int) -> None:
        relay_body = RELAY_HEADER.pack(identity(source).name, dst, 3) + inner
        path.receive_datagrams([(sealed(by, (PartType.RELAY, relay_body)), PEER_AT)], NOW)

    within = int(RELAY_BURST_BYTES) // len(inner)
    for source in range(within + 5):
        relay(theirs, CAROL.name, 100 + source)
    assert path.counters.drops == {DropReason.RELAY_RATE: 5}
    relay(relays, BOB.name, 100)
    assert path.counters.datagrams_relayed == within + 1, "each neighbour has its own limit"


@pytest.mark.parametrize("kind", [PartType.PROBE, PartType.PROBE_ACK, PartType.ACK_DELAY])
def test_probe_of_the_wrong_size_is_malformed(kind: PartType) -> None:
    path, theirs = create_connected_path()
    path.receive_datagrams([(sealed(theirs, (kind, bytes(7))), PEER_AT)], NOW)
    assert path.counters.drops == {DropReason.MALFORMED_PART: 1}
    assert path.datagrams_to_send() == []
    assert path.receiver.probe_acks == []


def test_the_first_authentic_datagram_confirms_a_session_once() -> None:
    path = data_path()
    ours, theirs = session_pair()
    path.add_session(ours)
    path.receive_datagrams([(flip(theirs.seal(b""), 200), PEER_AT)], NOW)
    assert path.receiver.confirmed == []
    path.receive_datagrams([(theirs.seal(b""), PEER_AT), (theirs.seal(b""), PEER_AT)], NOW)
    assert path.receiver.confirmed == [ours]


def test_session_does_not_send_until_it_is_in_use() -> None:
    path = data_path()
    ours, _ = session_pair()
    path.add_session(ours)
    path.receive_frames([ethernet(BROADCAST, OURS)], NOW)
    assert path.datagrams_to_send() == []


def test_a_removed_session_is_unknown() -> None:
    path, theirs = create_connected_path()
    ours, _ = session_pair()
    assert ours.our_index in path.sessions.by_index
    path.remove_session(ours)
    assert ours.our_index not in path.sessions.by_index
    path.receive_datagrams([(theirs.seal(b""), PEER_AT)], NOW)
    assert path.counters.drops == {DropReason.UNKNOWN_SESSION: 1}


def test_non_data_datagrams_are_returned_to_the_caller() -> None:
    path, _ = create_connected_path()
    handshake = (b"\x01".ljust(16, b"\0"), PEER_AT)
    assert path.receive_datagrams([(b"short", PEER_AT), handshake], NOW) == [handshake]
    assert path.counters.drops == {DropReason.TRUNCATED: 1}


# Flooding and snooping.


def other_session(number: int) -> Session:
    cipher, key = CIPHERS[CipherId.AEGIS_128L], bytes(16)
    return Session(identity(number).name, number, number, cipher, key, key, endpoint(number), NOW)


def exhaust_floods(path: DataPath) -> None:
    path.receive_frames([ethernet(BROADCAST, OURS)] * (int(FLOOD_BURST_COPIES) + 1), NOW)
    assert path.counters.drops[DropReason.STORM] == 1
    path.datagrams_to_send()


def test_storm_control_drops_floods_but_not_known_unicast() -> None:
    path, theirs = create_connected_path()
    path.receive_datagrams([(sealed(theirs, (PartType.FRAME, ethernet(OURS, THEIRS))), PEER_AT)], 1)
    exhaust_floods(path)
    path.receive_frames([ethernet(BROADCAST, OURS), ethernet(UNKNOWN, OURS)], NOW)
    assert path.datagrams_to_send() == []
    sent = path.counters.frames_sent
    path.receive_frames([ethernet(THEIRS, OURS)] * 100, NOW)
    assert path.counters.frames_sent == sent + 100
    assert path.counters.drops == {DropReason.STORM: 3}


def test_local_storm_is_reported_once_and_the_limit_recovers() -> None:
    path, _ = create_connected_path()
    exhaust_floods(path)
    path.receive_frames([ethernet(BROADCAST, OURS)] * 10, NOW)
    assert [path.next_event(), path.next_event()] == [FloodLimited(None), None]
    path.receive_frames([ethernet(BROADCAST, OURS)], NOW + 1.0)
    assert len(path.datagrams_to_send()) == 1


def test_remote_storm_is_limited_while_known_unicast_is_delivered() -> None:
    path, theirs = create_connected_path()
    path.receive_frames([ethernet(BROADCAST, OURS)], NOW)
    flood = [(PartType.FRAME, ethernet(BROADCAST, THEIRS))] * 1000
    for _ in range(2 * int(FLOOD_BURST_COPIES) // 1000):
        path.receive_datagrams([(sealed(theirs, *flood), PEER_AT)], NOW)
    assert len(path.frames_to_deliver()) == FLOOD_BURST_COPIES
    assert path.counters.drops == {DropReason.STORM: FLOOD_BURST_COPIES}
    for_us = ethernet(OURS, THEIRS)
    for_unknown = ethernet(UNKNOWN, THEIRS)
    parts = [(PartType.FRAME, frame) for frame in (for_us, for_unknown, for_us)]
    path.receive_datagrams([(sealed(theirs, *parts), PEER_AT)], NOW)
    assert path.frames_to_deliver() == [for_us, for_us]
    assert path.next_event() == FloodLimited(BOB.name)


def test_flood_is_charged_per_copy() -> None:
    path, _ = create_connected_path()
    for number in range(10, 19):
        path.use_session(other_session(number))
    path.receive_frames([ethernet(BROADCAST, OURS)] * int(FLOOD_BURST_COPIES), NOW)
    assert len(path.datagrams_to_send()) == FLOOD_BURST_COPIES


def test_new_hosts_first_unicast_frame_triggers_a_rarp_broadcast() -> None:
    path, theirs = create_connected_path()
    path.use_session(other_session(9))
    path.receive_datagrams([(sealed(theirs, (PartType.FRAME, ethernet(OURS, THEIRS))), PEER_AT)], 1)
    frame = ethernet(THEIRS, OURS)
    path.receive_frames([frame, frame], NOW)
    sent = path.datagrams_to_send()
    assert sorted(remote for _, remote in sent) == [PEER_AT] * 2 + [endpoint(9)]
    received = [parse_parts(theirs.open(data)) for data, remote in sent if remote == PEER_AT]
    assert received == [
        [(PartType.FRAME, frame), (PartType.FRAME, frame)],
        [(PartType.FRAME, build_rarp_announcement(OURS))],
    ]


def test_proxied_arp_request_is_not_flooded() -> None:
    path, theirs = create_connected_path()
    request = build_gratuitous_arp(IPv4Address("10.32.0.1"), OURS)
    request = request[:-22] + IPv4Address("10.32.0.2").packed + request[-18:]
    path.receive_frames([request], NOW)
    [(datagram, _)] = path.datagrams_to_send()
    assert parse_parts(theirs.open(datagram)) == [(PartType.FRAME, request)]
    path.forwarder.set_neighbours({IPv4Address("10.32.0.2"): THEIRS})
    path.receive_frames([request], NOW)
    assert path.datagrams_to_send() == []
    [reply] = path.frames_to_deliver()
    assert reply[:12] == OURS + THEIRS
    path.forwarder.set_neighbours({})
    path.receive_frames([request], NOW)
    assert len(path.datagrams_to_send()) == 1
    assert path.frames_to_deliver() == []


def test_addresses_are_announced_when_a_session_comes_up() -> None:
    path = data_path()
    path.forwarder.set_own_addresses(OURS, [IPv4Address("10.32.0.1")], router=False, now=NOW)
    ours, theirs = session_pair()
    path.add_session(ours)
    path.use_session(ours)
    deadline = path.next_deadline()
    assert deadline is not None
    assert deadline <= NOW
    path.handle_timer(NOW)
    [(datagram, remote)] = path.datagrams_to_send()
    assert remote == PEER_AT
    announced = build_gratuitous_arp(IPv4Address("10.32.0.1"), OURS)
    assert parse_parts(theirs.open(datagram)) == [(PartType.FRAME, announced)]
    # Rekeying with a connected peer triggers no announcement.
    while (deadline := path.next_deadline()) is not None:
        path.handle_timer(deadline)
    rekeyed, _ = session_pair(first_index=20)
    path.use_session(rekeyed)
    assert path.next_deadline() is None
    path.remove_session(rekeyed)
    path.use_session(rekeyed)
    assert path.next_deadline() is not None
    path.remove_session(rekeyed)
    assert path.next_deadline() is None


def test_remote_claim_to_a_local_address_raises_a_conflict_event() -> None:
    path, theirs = create_connected_path()
    path.forwarder.set_own_addresses(OURS, [IPv4Address("10.32.0.1")], router=False, now=NOW)
    claim = build_gratuitous_arp(IPv4Address("10.32.0.1"), THEIRS)
    for now in (NOW + number * ANNOUNCE_INTERVAL_S for number in range(ANNOUNCEMENTS)):
        path.receive_datagrams([(sealed(theirs, (PartType.FRAME, claim)), PEER_AT)], now)
        path.handle_timer(now + ANNOUNCE_INTERVAL_S / 2)
        assert path.frames_to_deliver() == [claim], "ARP is forwarded unchanged"
    event = path.next_event()
    assert isinstance(event, AddressConflict)
    assert event.address == "10.32.0.1"


@pytest.mark.parametrize("is_kept", [True, False])
def test_a_kept_address_is_announced_again_once_its_challenger_is_silent(is_kept: bool) -> None:
    path, theirs = create_connected_path()
    address = IPv4Address("10.32.0.1")
    path.forwarder.set_own_addresses(OURS, [address], router=False, now=0.0)
    for second in range(ANNOUNCEMENTS):
        path.handle_timer(second)
    claim = build_gratuitous_arp(address, THEIRS)
    path.receive_datagrams([(sealed(theirs, (PartType.FRAME, claim)), PEER_AT)], NOW)
    path.frames_to_deliver()
    path.datagrams_to_send()
    if not is_kept:
        path.forwarder.set_own_addresses(OURS, [], router=False, now=NOW)
    for second in range(10):
        path.handle_timer(NOW + second)
    announcement, count = build_gratuitous_arp(address, OURS), ANNOUNCEMENTS * is_kept
    sent = [part for data, _ in path.datagrams_to_send() for part in parse_parts(theirs.open(data))]
    assert sent.count((PartType.FRAME, announcement)) == count
    local = announcement.replace(OURS, path.forwarder.conflicts.probe_mac, 1)
    assert path.frames_to_deliver() == [local] * count


def test_flapping_mac_raises_a_loop_event() -> None:
    path, theirs = create_connected_path()
    for _ in range(20):
        path.receive_frames([ethernet(BROADCAST, UNKNOWN)], NOW)
        back = sealed(theirs, (PartType.FRAME, ethernet(BROADCAST, UNKNOWN)))
        path.receive_datagrams([(back, PEER_AT)], NOW)
    assert path.switch.moves == 39
    assert [path.next_event(), path.next_event()] == [LoopSuspected(format_mac(UNKNOWN)), None]
