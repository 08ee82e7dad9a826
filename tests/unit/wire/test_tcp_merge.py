"""Merged super-frames equal the one that the kernel would have built, and nothing else merges."""

import copy
import struct
from random import Random

import pytest

from meshnet.wire.offload.tcp_merge import group_by_connection, merge_super_frames
from support.inner_frames import partial_frame
from support.samples import endpoint, flip
from support.trains import build_packet, create_train_pair, segment_packets, send_trains

DATA = Random(1).randbytes(60_000)
TIMESTAMPS_BYTES = 8
both_versions = pytest.mark.parametrize("ipv6", [False, True])


def build_part(start, end, *, ipv6=False, flags=0x18, base=0):
    frame = partial_frame(DATA[start:end], ipv6=ipv6, flags=flags, sequence=base + start)
    return struct.pack("=BBHHHH", 1, 4 if ipv6 else 1, 0, 1000, frame.start, 16) + frame.data


@both_versions
@pytest.mark.parametrize("seed", range(10))
def test_the_parts_of_a_super_frame_merge_into_it(ipv6, seed):
    rng = Random(seed)
    ends = [*sorted(rng.sample(range(2000, 58_000, 2000), 5)), rng.randrange(58_001, 60_000)]
    parts = [build_part(*each, ipv6=ipv6) for each in zip([0, *ends], ends, strict=False)]
    assert merge_super_frames(parts) == [build_part(0, ends[-1], ipv6=ipv6)]


def test_other_packets_keep_their_order_around_a_merge():
    others = [build_packet(0), build_part(0, 2000, base=50_000)]
    merged = merge_super_frames([build_part(0, 2000), *others, build_part(2000, 4000)])
    assert merged == [build_part(0, 4000), *others]


@both_versions
def test_any_other_difference_in_the_headers_prevents_a_merge(ipv6):
    first, second = build_part(0, 2000, ipv6=ipv6), build_part(2000, 4000, ipv6=ipv6)
    ids_and_checksums = {80, 81} if ipv6 else {28, 29, 34, 35, 60, 61}
    for at in {4, *range(10, len(second) - 2000 - TIMESTAMPS_BYTES)} - ids_and_checksums:
        packets = [first, flip(second, 8 * at)]
        assert merge_super_frames(packets) == packets, at


def replace_bytes(packet, at, new):
    return packet[:at] + new + packet[at + len(new) :]


@both_versions
def test_merged_super_frame_keeps_the_earliest_timestamps(ipv6):
    later = replace_bytes(
        build_part(2000, 4000, ipv6=ipv6), -2008, bytes.fromhex("0000000500000007")
    )
    merged = merge_super_frames([build_part(0, 2000, ipv6=ipv6), later])
    assert merged == [build_part(0, 4000, ipv6=ipv6)]


def test_another_option_in_the_place_of_the_timestamps_must_be_equal():
    packets = [
        replace_bytes(build_part(at, at + 2000), -2010, b"\x05\x0a" + at.to_bytes(8))
        for at in (0, 2000)
    ]
    assert merge_super_frames(packets) == packets


@both_versions
@pytest.mark.parametrize("seed", range(5))
def test_grouping_keeps_each_connection_and_all_other_packets_in_order(ipv6, seed):
    ports_at = 64 if ipv6 else 44
    # The connections differ in the source address, or in one of the ports.
    offsets = ports_at - (17 if ipv6 else 5), ports_at + 1, ports_at + 3
    parts = [build_part(at, at + 2000, ipv6=ipv6) for at in range(0, 20_000, 2000)]
    queues = [parts, *([flip(each, 8 * at) for each in parts] for at in offsets)]
    datagrams = [
        flip(build_packet(10, protocol=17, ipv6=ipv6), 8 * ports_at + n % 2) for n in range(9)
    ]
    queues.append([*datagrams, flip(build_packet(10), 8 * 30 + 5), bytes(24)])
    turns = Random(seed).sample([n for n, queue in enumerate(queues) for _ in queue], 51)
    iterators = list(map(iter, queues))
    backlog = [next(iterators[number]) for number in turns]
    expected = [packet for number in dict.fromkeys(turns) for packet in queues[number]]
    assert group_by_connection(backlog) == expected


@pytest.mark.parametrize("flag", [0x01, 0x02, 0x04, 0x20, 0x40, 0x80])
def test_control_flags_prevent_a_merge(flag):
    packets = [build_part(at, at + 2000, flags=0x10 | flag) for at in (0, 2000)]
    assert merge_super_frames(packets) == packets


def test_a_short_segment_ends_a_merge():
    packets = [build_part(0, 2500), build_part(2500, 4500)]
    assert merge_super_frames(packets) == packets


def test_both_ends_count_the_frames_of_a_merged_train():
    alice, bob = create_train_pair()
    before = copy.copy(alice.path.counters)
    [train] = send_trains(alice.path, [build_part(0, 2000), build_part(2000, 4500)])
    bob.receive(train, endpoint(1))
    assert bob.delivered == segment_packets([build_part(0, 4500)])
    sent, received = alice.path.counters, bob.path.counters
    assert sent.frames_sent == received.frames_received == before.frames_sent + 5
    assert sent.frame_bytes_sent == received.frame_bytes_received
