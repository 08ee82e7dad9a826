"""Super-frames in a mesh, including those for a relayed peer."""

import struct
import tracemalloc
from collections.abc import Callable, Sequence
from functools import partial
from random import Random

import pytest

from meshnet.core.switch.ethernet import DEFAULT_OVERLAY_MTU
from meshnet.testing import Cluster, Host
from meshnet.wire.offload.run_reader import SegmentRun
from meshnet.wire.offload.rx_buffer import Burst, Read, RxBuffer
from meshnet.wire.offload.segmentation import TCP, UDP
from meshnet.wire.offload.tx_buffer import SuperFrame, TxBuffer
from meshnet.wire.packets import internet_checksum
from support.data_path_pair import (
    create_data_path_pair,
    read_super_frame,
    receive_burst,
    send_super_frame,
    split_burst,
)
from support.inner_frames import FROM, TO, super_frame
from support.samples import endpoint, ethernet

SEGMENT_BYTES = 1200
# Allows for list slots but no object: the smallest takes 32 bytes in addition to its slot.
MAX_BYTES_PER_DATAGRAM = 48


def create_relayed_mesh() -> tuple[Host, Host, Host]:
    """Create three hosts, the outer two of which can communicate only through the middle one."""
    cluster = Cluster(seed=5)
    one, middle, other = hosts = cluster.add_many(3)
    for host in hosts[1:]:
        host.connect(one)
    cluster.run_until(cluster.meshed, within_s=20)
    cluster.cut(one, other)
    cluster.run_for(60)
    other.send(ethernet(b"\xff" * 6, TO))
    cluster.run_for(1)
    return one, middle, other


def read_into_new_buffer(headers: bytes, payload: bytes) -> SuperFrame:
    packet = read_super_frame(TxBuffer(DEFAULT_OVERLAY_MTU), headers, payload, SEGMENT_BYTES)
    assert isinstance(packet, SuperFrame)
    return packet


@pytest.mark.parametrize("protocol", [TCP, UDP])
def test_relayed_super_frame_arrives_complete(protocol: int) -> None:
    """This also holds when the relay processes datagrams individually."""
    one, middle, other = create_relayed_mesh()
    cluster = one.cluster
    payload = Random(1).randbytes(30_000)
    headers = super_frame(payload, protocol=protocol, to=TO, source=FROM)
    # The first super-frames trigger path MTU discovery, hop by hop.
    for number in range(3):
        before = middle.engine.counters.datagrams_sent
        burst = send_super_frame(
            one.engine.data_path, read_into_new_buffer(headers, payload), cluster.now
        )
        one.drain()
        for datagram in split_burst(burst) if burst is not None else ():
            cluster.carry_datagram(one, datagram, middle.address)
        cluster.run_for(3)
        received = [frame[len(headers) :] for frame in other.frames if frame.startswith(TO)]
        assert b"".join(received) == payload * (number + 1)
    segments = len(payload) // SEGMENT_BYTES
    assert middle.engine.counters.datagrams_sent - before < segments + 20, "none is fragmented"


def read_burst(datagrams: Sequence[bytes], source: Host) -> Read:
    buffer, data = RxBuffer(), b"".join(datagrams)
    buffer.view[: len(data)] = data
    return buffer, len(data), len(datagrams[0]), source.address


def deliver_burst(
    at: Host, datagrams: Sequence[bytes], source: Host
) -> tuple[list[bytes], list[bytes]]:
    """Deliver datagrams as one GRO burst. Return the batched and the individual output."""
    engine, now, read = at.engine, at.cluster.now, read_burst(datagrams, source)
    assert engine.data_path.rx_flows.receive(read, now) is None, "no frame is for the relay"
    engine.follow_burst(now)
    relayed_datagrams = engine.data_path.batch_relay.pop_relayed()
    batched = split_burst(relayed_datagrams) if relayed_datagrams is not None else []
    return batched, [bytes(datagram) for datagram, _ in engine.datagrams_to_send()]


def warm_up(one: Host, middle: Host, other: Host) -> tuple[bytes, bytes]:
    """Run path MTU discovery with some traffic, and return its headers and payload."""
    payload = Random(1).randbytes(30_000)
    headers = super_frame(payload, protocol=TCP, to=TO, source=FROM)
    for _ in range(3):
        burst = send_super_frame(
            one.engine.data_path, read_into_new_buffer(headers, payload), one.cluster.now
        )
        one.drain()
        for datagram in split_burst(burst) if burst is not None else ():
            one.cluster.carry_datagram(one, datagram, middle.address)
        one.cluster.run_for(3)
    other.frames.clear()
    return headers, payload


@pytest.mark.slow
@pytest.mark.parametrize("lost", [(), (0,), (2,), (3,), (1, 2)])
def test_relay_forwards_a_burst_in_place(lost: tuple[int, ...]) -> None:
    one, middle, other = hosts = create_relayed_mesh()
    headers, payload = warm_up(*hosts)
    burst = send_super_frame(
        one.engine.data_path, read_into_new_buffer(headers, payload), one.cluster.now
    )
    assert burst is not None
    assert burst[2] == middle.address
    datagrams = split_burst(burst)
    assert max(lost, default=0) < len(datagrams)
    sent = [each for number, each in enumerate(datagrams) if number not in lost]
    relayed = middle.engine.counters.datagrams_relayed
    relayed_datagrams, individual = deliver_burst(middle, sent, one)
    assert not individual
    assert [len(each) for each in relayed_datagrams] == [len(each) for each in sent]
    assert middle.engine.counters.datagrams_relayed == relayed + len(sent)
    read = read_burst(relayed_datagrams, middle)
    runs = receive_burst(other.engine.data_path, Burst(*read), one.cluster.now)
    assert other.engine.data_path.batch_relay.pop_relayed() is None
    assert not other.engine.datagrams_to_send()
    assert not middle.engine.counters.drops
    assert all(isinstance(run, SegmentRun) for run in runs)
    assert len(runs) <= 1 + len(lost), "consecutive segments are coalesced"
    received = b"".join(b"".join(run.payload) for run in runs if isinstance(run, SegmentRun))
    assert len(received) == len(payload) or lost
    assert received == payload or lost


def measure_peak[T](action: Callable[[], T]) -> tuple[int, T]:
    """Return the peak allocation of ``action`` in bytes, and its result."""
    tracemalloc.start()
    try:
        result = action()
        return tracemalloc.get_traced_memory()[1], result
    finally:
        tracemalloc.stop()


def measure_allocations(segments: int) -> tuple[int, int]:
    """Return the peak allocations for sending and receiving a super-frame of this many segments."""
    alice, bob = create_data_path_pair()
    payload = bytes(segments * SEGMENT_BYTES)
    headers = super_frame(payload)
    for _ in range(3):  # The first passes create the cached views.
        packet = alice.read(headers, payload, SEGMENT_BYTES)
        assert isinstance(packet, SuperFrame)
        sending, burst = measure_peak(partial(alice.path.tx_flows.send, packet, 1.0))
        assert burst is not None
        received = bob.build_burst(split_burst(burst), endpoint(1))
        assert received.datagram_count == segments
        receiving, runs = measure_peak(partial(receive_burst, bob.path, received, 1.0))
        [frames] = [run.frames() for run in runs if not isinstance(run, bytes)]
        assert b"".join(frame[len(headers) :] for frame in frames) == payload
    return sending, receiving


def test_burst_allocates_no_object_per_datagram() -> None:
    for few, many in zip(measure_allocations(5), measure_allocations(45), strict=True):
        assert (many - few) / 40 < MAX_BYTES_PER_DATAGRAM


@pytest.mark.parametrize("segment_bytes", [1200, 1448])
@pytest.mark.parametrize("protocol", [TCP, UDP])
@pytest.mark.parametrize(
    "before",
    ["88a80005 0800", "88a80005 81000006 0800", "8864 1100 0009 0000 0021"],
    ids=["802.1ad", "two tags", "PPPoE"],
)
def test_super_frames_behind_other_link_headers_are_segmented(
    before: str, protocol: int, segment_bytes: int
) -> None:
    """A RUN part cannot carry these headers, but peers of any version accept the frames."""
    alice, bob = create_data_path_pair()
    payload = Random(1).randbytes(20_000)
    plain = bytearray(super_frame(payload, protocol=protocol))
    plain[20] = 0  # Clear DF.
    plain[24:26] = bytes(2)
    plain[24:26] = internet_checksum(plain[14:34]).to_bytes(2, "big")
    headers = bytes(plain[:12]) + bytes.fromhex(before) + bytes(plain[14:])
    for _ in range(2):
        packet = alice.read(headers, payload, segment_bytes)
        assert isinstance(packet, SuperFrame)
        assert send_super_frame(alice.path, packet, 1.0) is None
    datagrams = alice.path.datagrams_to_send()
    bob.path.receive_datagrams([(data, endpoint(1)) for data, _ in datagrams], 1.0)
    frames = [frame for frame in bob.path.frames_to_deliver() if frame.startswith(TO)]
    ip_at = len(headers) - len(plain) + 14
    received = b""
    for frame in frames:
        size, _, offset = struct.unpack_from(">HHH", frame, ip_at + 2)
        assert size == len(frame) - ip_at
        if before.startswith("8864"):
            assert frame[ip_at - 4 : ip_at - 2] == (size + 2).to_bytes(2, "big")
        received += frame[ip_at + 20 if offset & 0x1FFF else len(headers) :]
    assert received == payload * 2
    assert not alice.path.counters.drops
    assert not bob.path.counters.drops
