"""Trains deliver TCP packets whole and once, and nothing unauthenticated affects them."""

import copy
import struct
from random import Random

import pytest

from meshnet.core.datapath.tx_trains import RENEWAL_S
from meshnet.errors import DropReason
from meshnet.wire import inplace_aead
from meshnet.wire.ciphers import CipherId
from meshnet.wire.datagram import HEADER
from meshnet.wire.offload.segmentation import UDP
from meshnet.wire.offload.train_packets import pack_packets
from meshnet.wire.trains import (
    LENGTH_OFFSET,
    MAX_REASSEMBLY_BYTES,
    MAX_TRAIN_DATAGRAMS,
    REASSEMBLY_TIMEOUT_S,
    TRAIN_HEADER_BYTES,
    compute_train_limit,
)
from support.cached_flows import add_peer_session, send_from_peer
from support.data_path_pair import as_read, create_data_path_pair, split_burst
from support.inner_frames import FROM, TO
from support.samples import BOB, CAROL, endpoint, ethernet, flip, mac
from support.trains import (
    build_packet,
    create_train_pair,
    is_train,
    permit_trains,
    seal_train,
    segment_packets,
    send_trains,
)

ALICES = endpoint(1)
PACKETS = [build_packet(2400), build_packet(0), build_packet(3000, ipv6=True), build_packet(700)]
FRAMES = segment_packets(PACKETS)


@pytest.fixture
def pair():
    return create_train_pair()


def send_one(alice, packets=PACKETS, now=1.0):
    [train] = send_trains(alice.path, packets, now)
    assert is_train(train)
    return train


def get_state(session):
    window = session.window
    return session.remote, session.last_received_at, window.next_counter, session.trains.size_bytes


@pytest.mark.parametrize("cipher", CipherId)
@pytest.mark.parametrize("path_bytes", [548, 1300, 1472, 8972])
def test_packets_of_a_read_share_datagrams_and_are_counted_as_frames(cipher, path_bytes):
    alice, bob = create_train_pair(cipher, path_bytes=path_bytes)
    sent, received = copy.copy(alice.path.counters), copy.copy(bob.path.counters)
    train = send_one(alice)
    bob.receive(train, ALICES)
    assert bob.delivered == FRAMES
    assert max(map(len, train)) <= path_bytes
    assert len(train) <= sum(map(len, PACKETS)) // (path_bytes - 32) + 2
    expected = {"frames": len(FRAMES), "frame_bytes": sum(map(len, FRAMES))}
    for name, count in (expected | {"datagrams": len(train)}).items():
        for end, before, key in (alice, sent, f"{name}_sent"), (bob, received, f"{name}_received"):
            assert getattr(end.path.counters, key) - getattr(before, key) == count, key


def test_every_size_around_a_datagram_boundary_is_delivered(pair):
    alice, bob = pair
    packets = [build_packet(size) for size in (*range(1320, 1350), *range(2770, 2800))]
    for packet in packets:
        bob.receive(send_one(alice, [packet]), ALICES)
    assert bob.delivered == segment_packets(packets)


def test_trains_work_with_only_the_public_api_of_pynacl(monkeypatch):
    monkeypatch.setattr(inplace_aead, "_load_bindings", lambda: None)
    alice, bob = create_train_pair()
    bob.receive(send_one(alice), ALICES)
    assert bob.delivered == FRAMES


@pytest.mark.parametrize("limit", [4, 9, MAX_TRAIN_DATAGRAMS])
def test_no_train_exceeds_the_limit_and_order_is_kept(pair, limit):
    alice, bob = pair
    permit_trains(alice.session, limit)
    packets = [build_packet(size) for size in (*[2400] * 30, 64_000, 100, 5400, 5800, 0)]
    sent = send_trains(alice.path, packets)
    assert max(len(each) for each in sent if is_train(each)) <= limit
    assert all(map(is_train, sent)) == (limit == MAX_TRAIN_DATAGRAMS)
    for datagrams in sent:
        bob.receive(datagrams, ALICES)
    assert bob.delivered == segment_packets(packets)


@pytest.mark.parametrize(
    "other",
    [
        bytes(10) + ethernet(TO, FROM, bytes(84)),
        build_packet(100, protocol=UDP),
        build_packet(3000, protocol=UDP),
        build_packet(3000, vlan=True),
        build_packet(3000, 1400),
        build_packet(3000, to=b"\xff" * 6),
    ],
    ids=["plain", "udp", "uso", "vlan", "oversized-segments", "broadcast"],
)
def test_only_unicast_tcp_shares_the_fate_of_a_train(pair, other):
    alice, bob = pair
    packets = [*PACKETS, other, *PACKETS]
    sent = send_trains(alice.path, packets)
    assert list(map(is_train, sent)) == [True, False, True]
    for datagrams in sent:
        bob.receive(datagrams, ALICES)
    assert bob.delivered == segment_packets(packets)


def test_a_super_frame_with_other_tcp_options_is_counted_exactly(pair):
    alice, bob = pair
    packets = [PACKETS[0], change(PACKETS[0], 56, b"\x50")]
    for datagrams in send_trains(alice.path, packets):
        bob.receive(datagrams, ALICES)
    assert bob.delivered == segment_packets(packets)
    assert alice.path.counters.frame_bytes_sent == bob.path.counters.frame_bytes_received


def test_each_peer_gets_its_own_train(pair):
    alice, bob = pair
    carols = add_peer_session(alice.path, CAROL, endpoint(3), 21)
    send_from_peer(alice.path, carols, ethernet(FROM, mac(9)), endpoint(3))
    alice.path.sessions.by_peer[CAROL.name].accepts_trains = True
    permit_trains(alice.path.sessions.by_peer[CAROL.name])
    for_bob, for_carol = send_trains(alice.path, [PACKETS[0], build_packet(9, to=mac(9))] * 3)
    bob.receive(for_bob, ALICES)
    assert bob.delivered == segment_packets([PACKETS[0]] * 3)
    assert HEADER.unpack_from(for_carol[0])[3] == carols.our_index


@pytest.mark.parametrize("reason", ["old-peer", "unencrypted", "no-limit", "expired", "half-spent"])
def test_no_train_is_sent_unless_the_session_allows_it(reason):
    alice, _ = create_data_path_pair(clear=reason == "unencrypted")
    session, now = alice.session, alice.session.expires_at - RENEWAL_S / 2
    session.accepts_trains = reason != "old-peer"
    permit_trains(session, 0 if reason == "no-limit" else MAX_TRAIN_DATAGRAMS)
    if reason in ("expired", "half-spent"):
        send_one(alice, now=now)
    if reason == "expired":
        now = session.expires_at
    if reason == "half-spent":
        session.send_counter = session.cipher.max_datagrams // 2
    assert not any(map(is_train, send_trains(alice.path, PACKETS, now)))


def test_a_train_beyond_the_key_limit_is_dropped(pair):
    alice, bob = pair
    last = alice.session.cipher.max_datagrams - 2
    alice.session.send_counter = bob.session.window.next_counter = last
    bob.receive(seal_train(alice.session, pack_packets(PACKETS), 1448), ALICES)
    assert not bob.delivered


def test_a_rekey_keeps_the_limit_but_another_path_starts_afresh(pair):
    alice, _ = pair
    for remote, limit in (endpoint(2), MAX_TRAIN_DATAGRAMS), (endpoint(9), 0):
        add_peer_session(alice.path, BOB, remote, index := 30 + limit, use=False)
        session = alice.path.sessions.by_index[index]
        session.accepts_trains = True
        alice.path.use_session(session)
        assert session.train_limit == limit


@pytest.mark.parametrize("seed", range(5))
def test_reordered_and_duplicated_datagrams_deliver_each_train_once(pair, seed):
    alice, bob = pair
    datagrams = [each for _ in range(20) for each in send_one(alice)]
    Random(seed).shuffle(arrivals := datagrams * 2)
    bob.receive(arrivals, ALICES)
    assert bob.delivered == FRAMES * 20
    assert bob.path.counters.drops == {DropReason.REPLAYED: len(datagrams)}
    assert bob.session.trains.size_bytes == 0


def test_a_train_roams_the_session_only_when_it_is_authenticated(pair):
    alice, bob = pair
    *others, last = send_one(alice)
    bob.receive(others, endpoint(9), 1.1)
    assert (bob.session.remote, bob.session.last_received_at) == (ALICES, 0.5)
    assert not bob.delivered
    permit_trains(bob.session)
    bob.receive([last], endpoint(9), 1.1)
    assert (bob.session.remote, bob.delivered) == (endpoint(9), FRAMES)
    assert bob.session.train_limit == 0


def test_a_late_train_does_not_restore_the_former_address(pair):
    alice, bob = pair
    older, newer = send_one(alice), send_one(alice)
    bob.receive(newer, endpoint(9))
    bob.receive(older, ALICES)
    assert (bob.session.remote, bob.delivered) == (endpoint(9), FRAMES * 2)


@pytest.mark.parametrize("is_whole", [True, False], ids=["one-burst", "singly"])
def test_a_changed_bit_delivers_nothing_and_changes_no_state(pair, is_whole):
    alice, bob = pair
    train, before = send_one(alice), get_state(bob.session)
    for number, byte in [(0, 12), (0, 17), (0, TRAIN_HEADER_BYTES), (2, 100), (-1, -1)]:
        damaged = list(train)
        damaged[number] = flip(train[number], 8 * (byte % len(train[number])))
        for burst in [damaged] if is_whole else [[each] for each in damaged]:
            bob.receive(burst, ALICES)
        bob.session.trains.evict(9.0)
    assert not bob.delivered
    assert get_state(bob.session) == before
    bob.receive(train, ALICES)
    assert bob.delivered == FRAMES


def test_an_off_path_sender_neither_spoils_a_train_nor_lowers_the_limit(pair):
    """It knows the address, the index and the counters, and has recorded earlier trains."""
    alice, bob = pair
    rng, recorded = Random(1), []
    for _ in range(300):
        first, *rest = train = send_one(alice)
        bob.receive([first], ALICES)
        before = get_state(bob.session)
        forged = [rng.choice(recorded)] if recorded else []
        for datagram in rest:
            token = rng.choice([bytes(6), rng.randbytes(6), *(each[16:22] for each in forged[:1])])
            length = rng.choice([1, 2, len(train), 255])
            header = datagram[:16] + token + bytes((length, datagram[LENGTH_OFFSET + 1]))
            forged.append(header + rng.randbytes(len(datagram) - TRAIN_HEADER_BYTES))
        bob.receive(forged, ALICES)
        assert get_state(bob.session) == before
        bob.receive(rest, ALICES)
        recorded += train
    assert bob.delivered == FRAMES * 300
    assert compute_train_limit(bob.session.window, bob.session.trains) == MAX_TRAIN_DATAGRAMS


def test_a_forgery_in_the_same_read_does_not_spoil_a_train_of_one_datagram(pair):
    alice, bob = pair
    packets = [build_packet(0)]  # An aligned size lets the two datagrams form a batch.
    while len(datagram := send_one(alice, packets)[0]) % 8:
        packets = [build_packet(len(packets[0]) - 75)]
    bob.receive([flip(datagram, 8 * 40), datagram], ALICES)
    assert bob.delivered == segment_packets(packets)


@pytest.mark.parametrize("size", [0, 8, 16, TRAIN_HEADER_BYTES - 1])
def test_a_truncated_datagram_is_dropped(pair, size):
    alice, bob = pair
    for start in (b"", send_one(alice)[0]):
        data = start + (start or send_one(alice)[0])[:size]
        bob.rx_buffer.view[: len(data)] = data
        bob.path.rx_flows.receive((bob.rx_buffer, len(data), len(start) or size or 1, ALICES), 1.0)
    assert bob.path.counters.drops.total() == 1 + bool(size)


def test_the_driver_learns_whether_trains_authenticate(pair):
    """It budgets the CPU time of forgeries, and watches for a GRO that corrupts datagrams."""
    alice, bob = pair
    flows, (first, *rest) = bob.path.rx_flows, send_one(alice)
    assert flows.receive(as_read(bob.build_burst([flip(first, 8 * 17)], ALICES)), 1.0) is None
    assert flows.verified is False
    for burst in [first], rest:
        bob.receive(burst, ALICES)
    assert flows.verified


def test_a_new_source_address_makes_the_driver_flush_its_announcement(pair):
    alice, _ = pair
    send_one(alice)
    alice.path.tx_flows.deadlines_changed = False
    send_one(alice, [build_packet(0, source=mac(20))])
    assert alice.path.datagrams_to_send()
    assert alice.path.tx_flows.deadlines_changed


@pytest.mark.parametrize(
    ("fault", "limit"),
    [
        (lambda train: [], MAX_TRAIN_DATAGRAMS),
        (lambda train: train[:1], 0),
        (lambda train: [flip(train[0], 800), *train[1:]], 0),
    ],
    ids=["whole", "part", "damaged"],
)
def test_only_a_train_that_is_lost_in_part_lowers_the_limit(pair, fault, limit):
    """An overflowing socket drops whole trains, and shorter ones would cost more CPU time."""
    alice, bob = pair
    for number in range(60):
        train = send_one(alice, [build_packet(50_000)])
        bob.receive(fault(train) if number % 6 else train, ALICES)
    assert compute_train_limit(bob.session.window, bob.session.trains) == limit


def test_duplicates_do_not_evict_their_train(pair):
    alice, bob = pair
    first, *rest = send_one(alice)
    bob.receive([first] * 800 + rest, ALICES)
    assert bob.delivered == FRAMES


@pytest.mark.parametrize("slice_bytes", [8, 1448])
def test_reassembly_is_bounded_in_memory(pair, slice_bytes):
    alice, bob = pair
    for _ in range(120):
        bob.receive(seal_train(alice.session, bytes(40 * slice_bytes), slice_bytes)[1:], ALICES)
        assert bob.session.trains.size_bytes <= MAX_REASSEMBLY_BYTES
    assert bob.path.counters.drops[DropReason.INCOMPLETE] > 50
    for datagram in send_one(alice):
        bob.receive([datagram], ALICES)
    assert bob.delivered == FRAMES


def test_an_incomplete_train_expires_and_is_not_delivered_later(pair):
    alice, bob = pair
    first, *rest = send_one(alice)
    bob.receive([first], ALICES, 1.0)
    bob.receive(rest, ALICES, 1.0 + REASSEMBLY_TIMEOUT_S)
    assert not bob.delivered
    assert bob.path.counters.drops == {DropReason.INCOMPLETE: 1}


def change(packet, at, data):
    return packet[:at] + data + packet[at + len(data) :]


@pytest.mark.parametrize(
    ("packet", "reason"),
    [
        (change(PACKETS[1], 6, struct.pack("<HH", 14, 12)), DropReason.MALFORMED_PART),
        (change(PACKETS[0], 1, b"\5"), DropReason.MALFORMED_PART),
        (change(PACKETS[0], 4, struct.pack("<H", 7)), DropReason.MALFORMED_PART),
        (change(PACKETS[0], 56, b"\x40"), DropReason.MALFORMED_PART),
        (change(PACKETS[1], 26, b"\0\x27"), DropReason.MALFORMED_PART),
        (PACKETS[0][:76], DropReason.MALFORMED_PART),
        (build_packet(2 * 1329, 1329), DropReason.OVERSIZED_FRAME),
        (build_packet(1329, 1400), DropReason.OVERSIZED_FRAME),
        (build_packet(2400, source=b"\xff" * 6), DropReason.BAD_SOURCE),
    ],
    ids=str.split("checksum udp tiny data-offset ip-length empty segments frame source"),
)
def test_an_invalid_packet_is_dropped_alone(pair, packet, reason):
    alice, bob = pair
    for _ in range(2):  # The second train finds the flows cached.
        plaintext = pack_packets([PACKETS[0], packet, PACKETS[1]])
        bob.receive(seal_train(alice.session, plaintext, 1448), ALICES)
    assert bob.delivered == segment_packets(PACKETS[:2]) * 2
    assert bob.path.counters.drops.keys() == {reason}


class Stream:
    """A bulk transfer whose sender follows the receiver's limit."""

    _PACKETS = (build_packet(2400),) * 50
    _SEGMENTS = (build_packet(1200),) * 100

    def __init__(self, seed):
        self.alice, self.bob = create_data_path_pair()
        self.random, self.now = Random(seed), 1.0
        self._late = []

    def run(self, rounds, *, loss=0.0, reordered=0.0, reads=5):
        """Send ``reads`` times 100 frames per renewal; return the fraction that arrived."""
        alice, bob, packets = self.alice, self.bob, self._PACKETS
        before = bob.path.counters.frames_received
        for _ in range(rounds):
            self.now += RENEWAL_S
            for _ in range(reads):
                sent = [each for burst in self._send(packets) for each in burst]
                sent += [datagram for datagram, _ in alice.path.datagrams_to_send()]
                arrivals, self._late = self._late, []
                for each in sent:
                    if self.random.random() >= loss:
                        (self._late if self.random.random() < reordered else arrivals).append(each)
                for each in arrivals:
                    bob.rx_buffer.view[: len(each)] = each
                    bob.path.rx_flows.receive(
                        (bob.rx_buffer, len(each), len(each), ALICES), self.now
                    )
                bob.path.runs_to_deliver()
                responses = [(each, endpoint(2)) for each, _ in bob.path.datagrams_to_send()]
                alice.path.receive_datagrams(responses, self.now)
        return (bob.path.counters.frames_received - before) / (rounds * reads * 100)

    def _send(self, packets):
        path = self.alice.path
        if path.tx_trains.accepts(packets[0], len(packets[0]), self.now):
            return send_trains(path, packets, self.now)
        return map(split_burst, path.tx_flows.send_packets(self._SEGMENTS, self.now))


def test_a_path_that_only_reorders_gets_the_longest_trains():
    stream = Stream(1)
    stream.run(8, reordered=0.05)
    assert stream.alice.session.train_limit == MAX_TRAIN_DATAGRAMS
    stream.run(1)
    sent, received = stream.alice.path.counters, stream.bob.path.counters
    assert sent.trains_sent
    assert received.frames_received == sent.frames_sent


@pytest.mark.parametrize("loss", [0.01, 0.03])
def test_a_lossy_path_never_starts_trains(loss):
    stream = Stream(2)
    assert stream.run(12, loss=loss) > 1 - 1.5 * loss
    assert not stream.alice.path.counters.trains_sent
    assert stream.alice.session.refuses_trains


@pytest.mark.slow
@pytest.mark.parametrize("loss", [0.01, 0.03, 0.2])
def test_trains_stop_at_the_onset_of_loss_and_return_after_it(loss):
    stream = Stream(3)
    stream.run(40)
    stream.run(12, loss=loss)
    assert stream.run(20, loss=loss) > 1 - 1.5 * loss
    stream.run(34)
    assert not stream.alice.session.refuses_trains
    assert stream.alice.session.train_limit == MAX_TRAIN_DATAGRAMS


@pytest.mark.slow
def test_little_loss_shortens_the_trains():
    stream = Stream(4)
    assert stream.run(10, loss=0.001, reads=32) > 0.97
    assert 4 <= stream.alice.session.train_limit <= 32


@pytest.mark.slow
def test_a_slow_path_with_little_loss_has_no_trains():
    stream = Stream(4)
    stream.run(20, loss=0.002)
    assert stream.run(20, loss=0.002) > 0.997
    assert stream.alice.session.train_limit == 0
