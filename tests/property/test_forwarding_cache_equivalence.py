"""The forwarding caches and the per-frame path turn traffic into the same frames and counters."""

from random import Random

import attrs
from hypothesis import given
from hypothesis import strategies as st

from meshnet.ids import Endpoint
from meshnet.wire.ciphers import CipherId
from meshnet.wire.datagram import PART_HEADER, DatagramType, PartType, pack_part
from meshnet.wire.offload.bundles import compute_bundle_capacity, fill_datagrams, pad_to_bursts
from meshnet.wire.offload.segmentation import TCP, UDP
from meshnet.wire.offload.train_packets import pack_packets
from meshnet.wire.trains import TRAIN_HEADER_BYTES
from support.data_path_pair import create_data_path_pair, split_burst
from support.inner_frames import FROM, TO, SingleFrame, partial_frame, super_frame
from support.samples import CAROL, endpoint, ethernet, flip, mac
from support.trains import build_packet, permit_trains, seal_train, segment_packets, send_trains

CAROLS_MAC, BROADCAST = mac(77), b"\xff" * 6
RARP = b"\x80\x35"
SESSIONS = st.tuples(st.sampled_from(CipherId), st.booleans())
SEEDS = st.integers(0, 2**32)
FAULT_RATES = st.sampled_from([0.0, 0.02, 0.3])


def create_pair(cipher, is_clear):
    alice, bob = create_data_path_pair(cipher, clear=is_clear)
    bob.path.switch.owners.reachable = (CAROL.name,)
    bob.path.switch.owners.announce(CAROLS_MAC, CAROL.name, 1)
    return alice, bob


def draw_macs(rng, fault_rate):
    """The faults are floods, new, spoofed and invalid sources, and an address that moves."""
    if rng.random() >= fault_rate:
        return {"to": TO, "source": FROM}
    return {
        "to": rng.choice([TO, TO, BROADCAST, mac(9), FROM]),
        "source": rng.choice([FROM, mac(rng.randrange(20, 23)), CAROLS_MAC, BROADCAST, TO]),
    }


def draw_frame(rng, fault_rate):
    macs = draw_macs(rng, fault_rate)
    payload = rng.randbytes(rng.choice([0, 100, 1250, rng.randrange(1280)]))
    if rng.random() < fault_rate:
        frame = ethernet(*macs.values(), bytes(1500))
        return SingleFrame(frame[: rng.choice([5, 13, 14, 1394, 1395, 1500])], 0, 0)
    protocol = rng.choice([TCP, TCP, UDP])
    return partial_frame(payload, ipv6=rng.random() < 0.3, protocol=protocol, **macs)


def draw_part(rng, fault_rate):
    frame = draw_frame(rng, fault_rate)
    is_segment = frame.checksum_offset - frame.start == 16
    part = pack_part(PartType.SEGMENT if is_segment else PartType.FRAME, frame.data)
    if rng.random() >= fault_rate:
        return part
    return rng.choice(
        [
            part[: rng.randrange(1, len(part))],
            flip(part, rng.randrange(8 * min(len(part), 60))),
            pack_part(PartType.SEGMENT, frame.data[: rng.randrange(80)]),
            pack_part(PartType.FRAME, frame.data[:13]),
            pack_part(PartType.PROBE, bytes(8)),
            pack_part(PartType.PAD, bytes(rng.randrange(20))),
            PART_HEADER.pack(99, 0),
        ]
    )


def draw_packet(rng, fault_rate):
    size, segment_bytes = rng.choice([0, 1200, rng.randrange(5000)]), rng.choice([500, 1200])
    return build_packet(size, segment_bytes, ipv6=rng.random() < 0.3, **draw_macs(rng, fault_rate))


def draw_train(rng, alice, fault_rate):
    packets = [draw_packet(rng, fault_rate) for _ in range(rng.choice([1, 2, 8]))]
    if rng.random() < fault_rate:
        last = packets.pop()
        packets.append(rng.choice([flip(last, rng.randrange(8 * 76)), last[: rng.randrange(90)]]))
    plaintext = pack_packets(packets)
    if rng.random() < fault_rate / 3:
        plaintext = plaintext[: rng.randrange(len(plaintext))]
    return seal_train(alice.session, plaintext, 1448)


def damage_train(rng, datagrams, earlier, fault_rate):
    """Apply one kind of fault. In one burst, the cache ignores the headers that a train repeats."""
    if rng.random() >= fault_rate:
        return datagrams
    before, (chosen, *after) = datagrams[: (at := rng.randrange(len(datagrams)))], datagrams[at:]
    bit = rng.randrange(8 * TRAIN_HEADER_BYTES if at else 0, 8 * len(chosen))
    replacements = (
        [],
        [chosen, chosen],
        [flip(chosen, bit)],
        [chosen[: rng.randrange(1, len(chosen))]],
    )
    faults = [[*before, *each, *after] for each in replacements]
    return rng.choice([*faults, rng.sample(datagrams, len(datagrams)), [*earlier[-3:], *datagrams]])


def draw_datagrams(rng, alice, fault_rate):
    """Return a bundle's or a super-frame's datagrams."""
    if rng.random() < 0.25:
        payload = rng.randbytes(rng.randrange(1201, 9000))
        headers = super_frame(payload, ipv6=rng.random() < 0.3, protocol=rng.choice([TCP, UDP]))
        burst = alice.path.tx_flows.send(alice.read(headers, payload, 1200), 1.0)
        return split_burst(burst)
    parts = [draw_part(rng, fault_rate) for _ in range(rng.choice([1, 2, 12]))]
    capacity_bytes = compute_bundle_capacity(1600)
    bursts = pad_to_bursts(fill_datagrams(parts, capacity_bytes), capacity_bytes)
    write = alice.session.write_clear if alice.session.is_clear else alice.session.seal
    return [write(plaintext) for burst in bursts for plaintext in burst]


def damage(rng, datagrams, earlier, fault_rate):
    """Lose, reorder, replay, corrupt and truncate datagrams, as an underlay or an attacker does."""
    result = []
    for datagram in datagrams:
        # A receiver may ignore the frame headers that consecutive RUN parts repeat.
        is_clear_run = (datagram[0], datagram[16]) == (DatagramType.CLEAR_DATA, PartType.RUN)
        faults = [
            [],
            [rng.choice(earlier), datagram],
            [datagram, datagram],
            [flip(datagram, rng.randrange(8 * (17 if is_clear_run else len(datagram))))],
            [flip(datagram, rng.randrange(8 * 16))],
            [datagram[: rng.randrange(1, len(datagram))]],
        ]
        result += rng.choice(faults) if rng.random() < fault_rate else [datagram]
    return rng.sample(result, len(result)) if rng.random() < fault_rate else result


def observe(end):
    session = end.session
    return (
        attrs.asdict(end.path.counters),
        (id(session.remote), session.last_received_at, session.was_used, session.frame_came),
        [window.count_gaps() for window in (session.window, session.clear_window)],
        end.path.switch.locations(1.0),
        end.path.datagrams_to_send(),
    )


@given(SESSIONS, SEEDS)
def test_both_receive_paths_agree(session, seed):
    rng, now, earlier, trains = Random(seed), 1.0, [], []
    (alice, cached), (_, general) = create_pair(*session), create_pair(*session)
    general.path.receiver.deliver_cached = lambda *_: False
    cached.session.confirmed = general.session.confirmed = rng.random() < 0.5
    for number in range(16):
        # A burst with one kind of fault gets further into the cache than one with many.
        sender_rate, underlay_rate = rng.choice([(0, 0.4), (0.1, 0), (0.4, 0), (0.2, 0.2)])
        if number < 2:
            sender_rate = underlay_rate = 0
        if rng.random() < 0.4:
            trains.append(draw_train(rng, alice, sender_rate))
            datagrams = damage_train(rng, trains[-1], rng.choice([earlier, *trains]), underlay_rate)
        else:
            earlier += (datagrams := draw_datagrams(rng, alice, sender_rate))
            datagrams = damage(rng, datagrams, earlier, underlay_rate)
        # The socket has another object for the same peer if that dials another local address.
        others = [endpoint(3), Endpoint(*endpoint(1))]
        source = rng.choice(others) if rng.random() < underlay_rate / 3 else endpoint(1)
        now += rng.choice([0.001, 0.001, 0.6])
        control = cached.receive_any(datagrams, source, now)
        assert control == general.path.receive_datagrams([(d, source) for d in datagrams], now)
        general.delivered += general.path.frames_to_deliver()
        assert cached.delivered == general.delivered
        assert observe(cached) == observe(general)
        assert cached.delivered


@given(SESSIONS, SEEDS, FAULT_RATES)
def test_both_transmit_paths_agree(session, seed, fault_rate):
    rng, now = Random(seed), 1.0
    pairs = (cached, _), (general, _) = create_pair(*session), create_pair(*session)
    for alice, _ in pairs:
        alice.path.receive_frames([ethernet(TO, FROM)], now)
        alice.path.datagrams_to_send()
    for _ in range(8):
        frames = [draw_frame(rng, fault_rate) for _ in range(rng.choice([1, 2, 20]))]
        # The cache learns a batch's addresses before it declines frames, so a move comes alone.
        frames = [each for each in frames if each.data[6:12] == TO][:1] or frames
        now += rng.choice([0.001, 0.001, 0.6])
        general.path.receive_frames([each.with_checksum() for each in frames], now)
        sent = [], [datagram for datagram, _ in general.path.datagrams_to_send()]
        for item in cached.path.tx_flows.send_packets([f.as_tap_read() for f in frames], now):
            if isinstance(item, list):
                cached.path.receive_frames(item, now)
            sent[0].extend(datagram for datagram, _ in cached.path.datagrams_to_send())
            sent[0].extend(() if isinstance(item, list) else split_burst(item))
        results = []
        for (alice, bob), datagrams in zip(pairs, sent, strict=True):
            bob.path.receive_datagrams([(each, endpoint(1)) for each in datagrams], now)
            # The paths announce a new address at different points, and fill datagrams differently.
            delivered = sorted(bob.path.frames_to_deliver(), key=lambda each: each[12:14] == RARP)
            counters = attrs.asdict(attrs.evolve(alice.path.counters, datagrams_sent=0))
            results.append((delivered, counters, alice.path.frames_to_deliver()))
        assert results[0] == results[1]
        assert fault_rate or len(results[0][0]) >= len(frames)


@given(st.sampled_from(CipherId), SEEDS, FAULT_RATES, st.sampled_from([4, 9, 64]))
def test_trains_and_the_per_frame_path_send_the_same_frames(cipher, seed, fault_rate, limit):
    rng, now = Random(seed), 1.0
    pairs = (cached, _), (general, _) = create_pair(cipher, False), create_pair(cipher, False)
    permit_trains(cached.session, limit)
    for alice, _ in pairs:
        alice.path.receive_frames([ethernet(TO, FROM)], now)
        alice.path.datagrams_to_send()
    for _ in range(4):
        packets = [draw_packet(rng, fault_rate) for _ in range(rng.choice([1, 2, 20]))]
        # The cache learns a batch's addresses before it declines packets, so a move comes alone.
        packets = [each for each in packets if each[16:22] == TO][:1] or packets
        now += rng.choice([0.001, 0.6])
        general.path.receive_frames(segment_packets(packets), now)
        sent = [each for datagrams in send_trains(cached.path, packets, now) for each in datagrams]
        results = []
        for (alice, bob), datagrams in zip(pairs, (sent, []), strict=True):
            bob.receive_any(datagrams, endpoint(1), now)
            bob.receive_any([each for each, _ in alice.path.datagrams_to_send()], endpoint(1), now)
            counters = attrs.evolve(alice.path.counters, datagrams_sent=0, trains_sent=0)
            frames = sorted(bob.delivered, key=lambda each: (each[12:14] == RARP and each) or b"")
            results.append((frames, attrs.asdict(counters), bob.path.counters.frame_bytes_received))
        assert results[0] == results[1]
    assert fault_rate or limit < 64 or cached.path.counters.trains_sent >= 4
