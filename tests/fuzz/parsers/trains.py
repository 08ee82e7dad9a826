"""Whatever trains a peer sends, the kernel gets only offload requests that follow from the frame.

The plan lists one session's trains with arbitrary plaintexts, and a fault of the underlay for each.
"""

from collections.abc import Iterator

from fuzz.plan import Plan, pack_sized
from meshnet.wire.ciphers import CipherId
from meshnet.wire.datagram import PartType, pack_part
from meshnet.wire.offload.bundles import Bundle
from meshnet.wire.offload.runs import MIN_SEGMENT_BYTES
from meshnet.wire.offload.segmentation import TCP, read_layout
from meshnet.wire.offload.train_packets import pack_packets
from meshnet.wire.offload.virtio import NEEDS_CHECKSUM, VIRTIO_HEADER, VIRTIO_HEADER_BYTES
from meshnet.wire.trains import LENGTH_OFFSET, MAX_REASSEMBLY_BYTES, MAX_TRAIN_DATAGRAMS
from support.data_path_pair import create_data_path_pair
from support.inner_frames import FROM
from support.samples import endpoint, flip
from support.trains import build_packet, seal_train

COVERS = (
    "meshnet.core.datapath.rx_trains",
    "meshnet.core.datapath.rx_flows:RxForwardingCache._receive_trains",
    "meshnet.core.datapath.rx:Receiver.receive_train",
    "meshnet.wire.offload.train_packets:read_shape",
    "meshnet.wire.offload.train_packets:parse_packets",
    "meshnet.wire.offload.train_packets:read_segments",
    "meshnet.wire.trains:has_valid_id",
    "meshnet.wire.trains:TrainReassembler",
)
_SLICE_BYTES = 200
_FAULTS = (
    lambda train, _: train,
    lambda train, _: train[::-1],
    lambda train, _: train[1:],
    lambda train, _: train * 2,
    lambda train, _: train[:1] + train,
    lambda train, at: [flip(train[0], at % (8 * len(train[0]))), *train[1:]],
    lambda train, at: [*train[:-1], train[-1][:at]],
    lambda train, at: [train[0][: LENGTH_OFFSET + 1] + bytes((at,)) + train[0][24:], *train],
)


def check(data: bytes) -> None:
    plan, now = Plan(data), 1.0
    alice, bob = create_data_path_pair(CipherId.CHACHA20_POLY1305)
    max_bytes = bob.path.switch.max_frame_bytes
    bob.validate_bundle = lambda bundle: check_bundle(bundle, max_bytes)
    while not plan.exhausted:
        fault, argument, plaintext = plan.read_int(), plan.read_int(), plan.read_sized(2)[:12_000]
        if fault < len(_FAULTS):
            train = seal_train(alice.session, plaintext, _SLICE_BYTES)
            datagrams = _FAULTS[fault](train, argument)
        else:
            alice.session.send_counter += 8 * argument
            datagrams = [alice.session.seal(pack_part(PartType.TRAIN_LIMIT, plaintext))]
            now += argument / 100
        bob.receive_any(datagrams, endpoint(1), now)
        assert 0 <= bob.session.trains.size_bytes <= MAX_REASSEMBLY_BYTES
        assert 0 <= bob.session.train_limit <= MAX_TRAIN_DATAGRAMS
    assert all(len(frame) <= max_bytes for frame in bob.delivered)


def check_bundle(bundle: Bundle, max_bytes: int) -> None:
    for packet in bundle:
        flags, kind, _, segment_bytes, start, offset = VIRTIO_HEADER.unpack_from(packet)
        frame = packet[VIRTIO_HEADER_BYTES:]
        assert (frame[12:14], start) in ((b"\x08\x00", 34), (b"\x86\xdd", 54))
        assert (flags, frame[23 if start == 34 else 20], offset) == (NEEDS_CHECKSUM, TCP, 16)
        assert start + 20 <= len(frame)
        if kind:
            layout = read_layout(frame)
            assert (kind, start) == ((4, 54) if layout.is_ipv6 else (1, 34))
            assert layout.payload_offset < len(frame)
            assert MIN_SEGMENT_BYTES <= segment_bytes <= max_bytes - layout.payload_offset


def build_step(plaintext: bytes, fault: int = 0, argument: int = 0) -> bytes:
    return bytes((fault, argument)) + pack_sized(plaintext, 2)


def seeds() -> Iterator[bytes]:
    small, limit = build_packet(5), len(_FAULTS)
    packets = [build_packet(250, 100), small, build_packet(250, 100, ipv6=True)]
    valid, lone = pack_packets(packets), pack_packets([small])
    start = build_step(lone) * 2
    for fault in range(len(_FAULTS)):
        for argument in (0, 2, 8, 23, 130, 180, 200):
            yield start + build_step(valid, fault, argument) + build_step(lone, fault, argument)
    for packet in packets:
        for at in range(0, 84, 2):
            changed = flip(packet, 8 * at % (8 * len(packet)))
            yield start + build_step(pack_packets([changed])) * 2
        for size in (70, 76, 96):
            yield start + build_step(pack_packets([packet[:size]]))
    for packet in (build_packet(30, 7), build_packet(1400, 1399), build_packet(5, to=FROM)):
        yield start + build_step(pack_packets([packet]))
    yield start + build_step(pack_packets([build_packet(5, to=b"\xff" * 6)]))
    yield start + build_step(valid[:-1]) + build_step(b"") + build_step(b"\xff\xff")
    yield build_step(valid, 2) + build_step(b"", limit) + build_step(b"", limit, 200)
    yield build_step(b"\x09", limit) + build_step(b"\xff\1", limit)
