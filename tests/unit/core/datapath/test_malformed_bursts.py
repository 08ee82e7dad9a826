"""Malformed or stale bursts: each datagram is handled as it would be alone, and nothing raises."""

from collections.abc import Callable

import pytest

from meshnet.errors import DropReason
from meshnet.wire.datagram import HEADER, DatagramType, PartType, pack_part
from meshnet.wire.offload.run_reader import SegmentRun
from meshnet.wire.offload.runs import MIN_SEGMENT_BYTES, RUN_HEADER
from meshnet.wire.offload.rx_buffer import MAX_READ_BYTES, Burst
from meshnet.wire.offload.segmentation import TCP, UDP
from meshnet.wire.offload.tx_buffer import SuperFrame
from support.data_path_pair import DataPathEnd, create_data_path_pair, receive_burst, split_burst
from support.data_path_pair import send_super_frame as send_on_path
from support.inner_frames import super_frame
from support.samples import endpoint

PAYLOAD = bytes(range(250)) * 48
SEGMENT_BYTES = 1200
LAST_COUNTER = 2**64 - 1


def send_super_frame(
    end: DataPathEnd, *, protocol: int = TCP, segment_bytes: int = SEGMENT_BYTES
) -> list[bytes]:
    packet = end.read(super_frame(PAYLOAD, protocol=protocol), PAYLOAD, segment_bytes)
    assert isinstance(packet, SuperFrame)
    burst = send_on_path(end.path, packet, 1.0)
    return split_burst(burst) if burst is not None else []


def get_received_payload(end: DataPathEnd) -> bytes:
    return b"".join(frame[-SEGMENT_BYTES:] for frame in end.delivered)


def revoke_trust(bob: DataPathEnd) -> None:
    bob.session.clear_with = None


def change_trusted_address(bob: DataPathEnd) -> None:
    bob.session.clear_with = endpoint(7)


def remove_session(bob: DataPathEnd) -> None:
    bob.path.remove_session(bob.session)


def expire_keys(bob: DataPathEnd) -> None:
    bob.session.expires_at = 0.5


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (revoke_trust, DropReason.UNTRUSTED),
        (change_trusted_address, DropReason.UNTRUSTED),
        (remove_session, DropReason.UNKNOWN_SESSION),
        (expire_keys, DropReason.EXPIRED_KEY),
    ],
)
def test_unencrypted_burst_requires_a_valid_agreement(
    change: Callable[[DataPathEnd], None], reason: DropReason
) -> None:
    alice, bob = create_data_path_pair(clear=True)
    datagrams = send_super_frame(alice)
    change(bob)
    bob.receive(datagrams, endpoint(1))
    assert bob.delivered == []
    assert bob.path.counters.drops == {reason: len(datagrams)}


def test_replayed_unencrypted_burst_is_dropped_and_proves_no_liveness() -> None:
    alice, bob = create_data_path_pair(clear=True)
    datagrams = send_super_frame(alice)
    for _ in range(2):
        bob.receive(datagrams, endpoint(1))
    assert get_received_payload(bob) == PAYLOAD
    assert bob.path.counters.drops == {DropReason.REPLAYED: len(datagrams)}
    assert not bob.path.receiver.confirmed
    assert not bob.session.frame_came


def test_burst_without_frames_does_not_count_as_frame_traffic() -> None:
    """Otherwise a relay would be probed back by every peer that probes it."""
    alice, bob = create_data_path_pair()
    bob.session.frame_came = False
    padding = pack_part(PartType.PAD, bytes(21))
    bob.receive([alice.session.seal(padding) for _ in range(3)], endpoint(1))
    assert not bob.path.counters.drops
    assert not bob.session.frame_came


def test_only_frames_are_accepted_unencrypted() -> None:
    alice, bob = create_data_path_pair(clear=True)
    probe = pack_part(PartType.PROBE, bytes(8)) + pack_part(PartType.MESSAGE, bytes(2))
    bob.receive([alice.session.write_clear(probe) for _ in range(3)], endpoint(1))
    assert bob.path.counters.drops == {DropReason.UNTRUSTED: 6}


@pytest.mark.parametrize("clear", [False, True], ids=["encrypted", "unencrypted"])
def test_maximum_counter_within_a_burst_does_not_overflow(clear: bool) -> None:
    alice, bob = create_data_path_pair(clear=clear)
    alice.session.send_counter = alice.session.clear_counter = LAST_COUNTER
    write = alice.session.write_clear if clear else alice.session.seal
    datagrams = [write(bytes(16))]
    alice.session.send_counter = alice.session.clear_counter = 7
    datagrams.append(write(bytes(16)))
    bob.receive(datagrams, endpoint(1))
    assert bob.path.counters.drops.total() == 2, "neither datagram is valid"


def test_coalesced_runs_never_exceed_the_ip_length_limit() -> None:
    alice, bob = create_data_path_pair()
    headers, segment_bytes = super_frame(bytes(60000)), 1024
    pad = (
        -(16 + RUN_HEADER.size + len(headers) + segment_bytes + alice.session.cipher.tag_bytes) % 8
    )
    plaintexts = [
        RUN_HEADER.pack(PartType.RUN, pad, segment_bytes, number)
        + bytes(pad)
        + headers
        + bytes(1024)
        for number in range(85)
    ]
    datagrams = [alice.session.seal(plaintext) for plaintext in plaintexts]
    data = b"".join(datagrams)
    assert len(data) > MAX_READ_BYTES, "two reads can return this much"
    bob.rx_buffer.view[: len(data)] = data
    burst = Burst(bob.rx_buffer, len(data), len(datagrams[0]), endpoint(1))
    runs = receive_burst(bob.path, burst, 1.0)
    assert all(isinstance(run, SegmentRun) for run in runs)
    sizes = [sum(map(len, run.iovecs())) for run in runs if isinstance(run, SegmentRun)]
    assert len(sizes) == 2
    assert max(sizes) <= MAX_READ_BYTES


def test_burst_of_a_cached_flow_may_contain_two_super_frames() -> None:
    alice, bob = create_data_path_pair()
    payload = bytes(40 * SEGMENT_BYTES)
    headers = super_frame(payload)

    def sent() -> list[bytes]:
        packet = alice.read(headers, payload, SEGMENT_BYTES)
        assert isinstance(packet, SuperFrame)
        burst = send_on_path(alice.path, packet, 1.0)
        assert burst is not None
        return split_burst(burst)

    for _ in range(2):
        bob.receive(sent(), endpoint(1))
    datagrams = [*sent(), *sent()]
    data = b"".join(datagrams)
    assert len(data) > MAX_READ_BYTES
    bob.rx_buffer.view[: len(data)] = data
    burst = Burst(bob.rx_buffer, len(data), len(datagrams[0]), endpoint(1))
    runs = receive_burst(bob.path, burst, 1.0)
    frames = [frame for run in runs if not isinstance(run, bytes) for frame in run.frames()]
    assert [len(frame) for frame in frames] == [len(headers) + SEGMENT_BYTES] * 80


@pytest.mark.parametrize("clear", [False, True], ids=["encrypted", "unencrypted"])
@pytest.mark.parametrize("count", [1, 2, 4])
def test_run_without_a_payload_is_malformed(count: int, clear: bool) -> None:
    alice, bob = create_data_path_pair(clear=clear)
    write = alice.session.write_clear if clear else alice.session.seal
    tag_bytes = 0 if clear else alice.session.cipher.tag_bytes
    headers = super_frame(bytes(100))
    pad = -(16 + RUN_HEADER.size + len(headers) + tag_bytes) % 8
    plaintext = RUN_HEADER.pack(PartType.RUN, pad, 100, 0) + bytes(pad) + headers
    bob.receive([write(plaintext) for _ in range(count)], endpoint(1))
    assert bob.delivered == []
    assert bob.path.counters.drops == {DropReason.MALFORMED_PART: count}


def test_tiny_segments_are_sent_individually_and_rejected_in_runs() -> None:
    alice, bob = create_data_path_pair()
    assert send_super_frame(alice, protocol=UDP, segment_bytes=MIN_SEGMENT_BYTES - 1) == []
    assert alice.path.counters.frames_sent >= len(PAYLOAD) // (MIN_SEGMENT_BYTES - 1)
    plaintext = RUN_HEADER.pack(PartType.RUN, 0, 1, 0) + super_frame(bytes(1300)) + bytes(1300)
    bob.receive([alice.session.seal(plaintext)], endpoint(1))
    assert bob.delivered == []
    assert bob.path.counters.drops == {DropReason.MALFORMED_PART: 1}


def test_oversized_headers_are_rejected() -> None:
    """A container can send arbitrary IPv6 options."""
    alice, _ = create_data_path_pair()
    headers = super_frame(bytes(4000), ipv6=True, protocol=UDP)
    option_words = 160  # In units of 8 bytes.
    options = bytes((UDP, option_words - 1)) + bytes(8 * option_words - 2)
    length = int.from_bytes(headers[18:20], "big") + len(options)
    long = headers[:18] + length.to_bytes(2, "big") + b"\x3c" + headers[21:54] + options
    assert alice.read(long + headers[54:], bytes(4000), 1000) is None


def test_coalescing_unencrypted_frames_does_not_corrupt_the_next_read() -> None:
    alice, bob = create_data_path_pair()
    bob.session.clear_with, agreed_with = endpoint(1), alice.session.remote
    assert not isinstance(agreed_with, bytes)
    for _ in range(2):  # The first super-frame sets the buffer's predicted layout.
        bob.receive(send_super_frame(alice), endpoint(1))
    alice.session.clear_with = agreed_with
    datagram = super_frame(bytes(500), protocol=UDP) + bytes(500)
    coalesced = alice.tx_buffer.coalesce([bytes(10) + datagram] * 5)
    assert coalesced is not None
    assert alice.path.tx_flows.send(coalesced, 1.0) is not None
    bob.delivered.clear()
    bob.receive(send_super_frame(alice), endpoint(1))
    assert get_received_payload(bob) == PAYLOAD


def test_one_buffer_alternates_between_encrypted_and_unencrypted_flows() -> None:
    alice, bob = create_data_path_pair()
    agreed_with = alice.session.remote
    assert not isinstance(agreed_with, bytes)
    bob.session.clear_with = endpoint(1)
    for clear in (False, True, True, False, False, True):
        alice.session.clear_with = agreed_with if clear else None
        alice.path.sessions.epoch.advance()
        datagrams = send_super_frame(alice)
        kinds = {HEADER.unpack_from(datagram)[0] for datagram in datagrams}
        assert kinds == {DatagramType.CLEAR_DATA if clear else DatagramType.DATA}
        bob.delivered.clear()
        bob.receive(datagrams, endpoint(1))
        assert get_received_payload(bob) == PAYLOAD
