"""Whatever super-frames a peer sends, the host gets only complete frames within the MTU.

The plan lists one session's datagrams with arbitrary plaintexts, encrypted or not. Some are
coalesced as by GRO, with missing or duplicate counters. Another peer announces one MAC address.
"""

from collections.abc import Iterator
from functools import partial

from fuzz.plan import Plan, pack_sized
from meshnet.errors import DropReason
from meshnet.wire.ciphers import CipherId
from meshnet.wire.datagram import (
    HEADER,
    HEADER_BYTES,
    RELAY_HEADER,
    DatagramType,
    PartType,
    pack_part,
)
from meshnet.wire.offload.bundles import Bundle
from meshnet.wire.offload.relayed import HopHeader, seal_relayed
from meshnet.wire.offload.run_reader import SegmentRun
from meshnet.wire.offload.runs import HEADERS_OFFSET, RUN_HEADER
from meshnet.wire.offload.segmentation import TCP, UDP, read_layout, read_payload_length
from meshnet.wire.offload.virtio import NEEDS_CHECKSUM, VIRTIO_HEADER, VIRTIO_HEADER_BYTES
from meshnet.wire.session import Session
from support.data_path_pair import create_data_path_pair
from support.inner_frames import FROM, TO, has_valid_checksums, super_frame
from support.samples import BOB, CAROL, endpoint, ethernet, mac

COVERS = (
    "meshnet.wire.offload.segmentation:read_layout",
    "meshnet.wire.offload.segmentation:_read_packet",
    "meshnet.wire.offload.segmentation:read_payload_length",
    "meshnet.wire.offload.segmentation:build_run_headers",
    "meshnet.wire.offload.segmentation:segment_frames",
    "meshnet.wire.offload.segmentation:complete_checksum",
    "meshnet.wire.packets:sum_words",
    "meshnet.wire.offload.rx_buffer:Burst",
    "meshnet.wire.offload.run_reader",
    "meshnet.wire.offload.relayed:parse_hop_header",
    "meshnet.wire.offload.relayed:parse_relayed_batch",
    "meshnet.wire.offload.bundles:complete_segment",
    "meshnet.core.datapath.rx_flows:RxForwardingCache.receive",
    "meshnet.core.datapath.rx_flows:RxForwardingCache._receive_batch",
    "meshnet.core.datapath.rx_flow:RxFlow.extract",
    "meshnet.core.datapath.forwarding:Forwarder.is_known_local",
    "meshnet.core.datapath.rx_flow:RxFlow.receive",
    "meshnet.core.datapath.rx:Receiver.find_established",
    "meshnet.core.datapath.rx_flows:RxForwardingCache._deliver_plaintext",
    "meshnet.core.datapath.rx_flows:RxForwardingCache._select_valid",
    "meshnet.core.datapath.rx_flows:RxForwardingCache._dispatch",
    "meshnet.core.datapath.forwarding:Forwarder.receive_run",
)
_COALESCED, _SKIP, _DUPLICATE, _DAMAGED, _UNKNOWN_SESSION, _CLEAR, _SHORT = 1, 2, 4, 8, 16, 32, 64
_RELAYED = 128
_REMOTE_MAC = mac(77)
_SEGMENT = 64


def check(data: bytes) -> None:
    plan = Plan(data)
    alice, bob = create_data_path_pair(CipherId.CHACHA20_POLY1305, clear=True)
    max_bytes = bob.path.switch.max_frame_bytes
    bob.validate_run = lambda run: check_run(run, max_bytes)  # type: ignore[method-assign]
    bob.validate_bundle = lambda bundle: check_bundle(bundle, max_bytes)
    bob.path.switch.owners.reachable = (CAROL.name,)
    bob.path.switch.owners.announce(_REMOTE_MAC, CAROL.name, 1)
    datagrams: list[bytes] = []
    while not plan.exhausted:
        mode, plaintext = plan.read_int(), plan.read_sized(2)
        write = alice.session.write_clear if mode & _CLEAR else alice.session.seal
        if mode & _RELAYED:
            write = partial(seal_with_hop_header, alice.session)
        if mode & _SKIP:
            write(b"")
        datagrams.append(write(plaintext))
        if mode & _DAMAGED:
            datagrams[-1] = datagrams[-1][:-1] + bytes((datagrams[-1][-1] ^ 1,))
        if mode & _UNKNOWN_SESSION:
            # Address an unknown session, such as one that has just closed.
            datagrams[-1] = datagrams[-1][:4] + b"\xff" + datagrams[-1][5:]
        if mode & _SHORT:
            datagrams[-1] = datagrams[-1][: HEADER_BYTES + 1]  # Shorter than a tag.
        if mode & _DUPLICATE:
            datagrams.append(datagrams[0])
        if not mode & _COALESCED:
            bob.receive(datagrams, endpoint(1))
            datagrams = []
    if datagrams:
        bob.receive(datagrams, endpoint(1))
    known = set(DropReason)
    assert bob.path.counters.drops.keys() <= known


def seal_with_hop_header(session: Session, data: bytes) -> bytes:
    """Three bytes choose the destination, the hops left and an error in the length."""
    (is_for_bob, hops_left, excess), inner = data[:3].ljust(3, b"\0"), data[3:60000]
    destination = (BOB if is_for_bob else CAROL).name
    return seal_relayed(
        session, HopHeader(CAROL.name, destination, hops_left, len(inner) + excess), inner
    )


def check_run(run: SegmentRun, max_bytes: int) -> None:
    """Assert the properties of a run that the kernel relies on but does not always verify."""
    first, *others = run.iovecs()
    whole = b"".join((first[VIRTIO_HEADER_BYTES:], *others))
    flags, kind, headers_bytes, segment_bytes, start, offset = VIRTIO_HEADER.unpack_from(first)
    assert flags == NEEDS_CHECKSUM
    assert len(whole) <= 65535 + 14 + 4
    assert start + offset + 2 <= headers_bytes < len(whole)
    assert bool(kind) == bool(segment_bytes)
    layout = read_layout(whole)
    assert layout == run.layout
    assert len(whole) == layout.payload_offset + run.payload_bytes
    assert read_payload_length(whole, layout) == run.payload_bytes
    assert len(list(run.iovecs_per_frame())) == run.frame_count
    for frame in run.frames():
        assert len(frame) <= max_bytes
        assert has_valid_checksums(frame, run.layout)


def check_bundle(bundle: Bundle, max_bytes: int) -> None:
    """Assert that the kernel is told to complete no checksum other than a TCP segment's."""
    for packet in bundle:
        flags, kind, _, _, start, offset = VIRTIO_HEADER.unpack_from(packet)
        frame = packet[VIRTIO_HEADER_BYTES:]
        assert not kind
        assert 14 <= len(frame) <= max_bytes
        if flags:
            assert (frame[12:14], start) in ((b"\x08\x00", 34), (b"\x86\xdd", 54))
            assert (frame[23 if start == 34 else 20], offset) == (TCP, 16)
            assert start + 20 <= len(frame)


def build_plan(*plaintexts: bytes, mode: int = _COALESCED) -> bytes:
    return b"".join(bytes((mode,)) + pack_sized(plaintext, 2) for plaintext in plaintexts)


def build_runs(headers: bytes, payload_bytes: int = 300) -> list[bytes]:
    """Return the plaintexts of a super-frame's datagrams."""
    pad = -(HEADERS_OFFSET + len(headers) + _SEGMENT + 16) % 8
    sizes = [min(_SEGMENT, payload_bytes - at) for at in range(0, payload_bytes, _SEGMENT)]
    return [
        RUN_HEADER.pack(PartType.RUN, pad, _SEGMENT, number) + bytes(pad) + headers + bytes(size)
        for number, size in enumerate(sizes)
    ]


def build_burst(headers: bytes, payload_bytes: int = 300) -> bytes:
    """Return a plan that delivers one complete super-frame as a separate burst."""
    *others, last = build_runs(headers, payload_bytes)
    return build_plan(*others) + build_plan(last, mode=0)


def seeds() -> Iterator[bytes]:
    for ipv6, protocol in ((False, TCP), (True, TCP), (False, UDP), (True, UDP)):
        headers = super_frame(bytes(300), ipv6=ipv6, vlan=ipv6, protocol=protocol, flags=0x99)
        runs = build_runs(headers)
        yield build_plan(*runs)
        yield (
            build_plan(runs[0])
            + build_plan(runs[1], mode=_COALESCED | _SKIP)
            + build_plan(*runs[2:])
        )
        yield build_plan(*runs[:2]) + build_plan(*runs[:3])
        yield build_plan(*runs[:2], mode=_COALESCED | _CLEAR) + build_plan(
            *runs[2:], mode=_COALESCED | _CLEAR | _SKIP
        )
        yield build_plan(*runs[:2], runs[2][: RUN_HEADER.size + 2])
        yield build_plan(runs[0], bytes(len(runs[0])), runs[1])
        # Consecutive complete super-frames, some matching the predicted headers and some not.
        whole, longer = build_burst(headers), super_frame(bytes(200), ipv6=ipv6, vlan=ipv6)
        yield whole * 2 + build_burst(longer, 200) + build_burst(headers, 100) + whole
        for at in range(len(headers)):
            changed = headers[:at] + bytes((headers[at] ^ 0x80,)) + headers[at + 1 :]
            yield whole + build_burst(changed) if at % 5 == 0 else whole
    for mode in (
        0,
        _DUPLICATE,
        _DAMAGED,
        _UNKNOWN_SESSION,
        _CLEAR,
        _CLEAR | _DUPLICATE,
        _CLEAR | _UNKNOWN_SESSION,
    ):
        yield build_plan(*runs, mode=_COALESCED | mode) + build_plan(b"", mode=mode)
    yield build_plan(runs[0][:2] + bytes(2) + runs[0][4:]) + build_plan(runs[0][:3], mode=0)
    yield build_plan(RUN_HEADER.pack(PartType.RUN, 1, 7, 0) + b"\0" + headers + bytes(50))
    tcp = super_frame(bytes(300), protocol=TCP)
    for at, value in ((14, 0x65), (14, 0x41), (12, 7), (46, 0x40), (46, 0xF0), (6, 1), (0, 1)):
        changed = bytearray(tcp)
        changed[at] = value
        yield build_plan(*build_runs(bytes(changed)))
    small = pack_part(PartType.FRAME, ethernet(TO, FROM))
    for mode in (0, _CLEAR):
        for plaintext in (small * 3, small + small[:-5], small + small[:9], small + b"\5\0\0"):
            yield build_plan(small, plaintext, mode=mode)
    yield build_plan(pack_part(PartType.FRAME, ethernet(FROM, TO)), mode=0)
    for ipv6, protocol in ((False, TCP), (True, TCP), (False, UDP), (True, UDP)):
        frame = super_frame(bytes(27), ipv6=ipv6, protocol=protocol) + bytes(27)
        for body in (frame, frame[:60], frame[:20], frame[:12] + b"\x88\xb5" + frame[14:]):
            padded = pack_part(PartType.SEGMENT, body) + pack_part(
                PartType.PAD, bytes(-(len(body) + 6) % 8)
            )
            for mode in (0, _CLEAR):
                yield build_plan(small, mode=0) + build_plan(*[padded] * 3, mode=_COALESCED | mode)
    udp6 = super_frame(bytes(20), ipv6=True, protocol=UDP)
    yield build_plan(*build_runs(udp6[:14] + b"\x40" + udp6[15:]))
    options = udp6[:20] + b"\x3c" + udp6[21:54] + bytes((UDP, 0)) + bytes(6) + udp6[54:]
    yield build_plan(*build_runs(options, 20))
    # Truncated within the IP header.
    yield build_plan(RUN_HEADER.pack(PartType.RUN, 0, _SEGMENT, 0) + udp6[:40])
    yield build_plan(*build_runs(udp6[:20] + bytes(1) + udp6[21:54] + bytes(160), 20))
    yield build_plan(RUN_HEADER.pack(PartType.RUN, 0, 1500, 0) + tcp + bytes(1500), mode=0)
    yield build_plan(*build_runs(b"\2\0\0\0\0\x77" + tcp[6:]) * 3)
    yield build_plan(*build_runs(tcp[:6] + _REMOTE_MAC + tcp[12:]))
    # Coalesced datagrams that must still be processed individually.
    yield build_plan(small + b"\5\0\0", small + b"\5\0\0")
    yield build_plan(*runs[:3]) + build_plan(b"", mode=_SHORT)
    # Datagrams with relay encapsulation.
    for to in (BOB, CAROL):
        inner = RELAY_HEADER.pack(CAROL.name, to.name, 1) + HEADER.pack(
            DatagramType.DATA, 0, 0, 9, 0
        )
        yield build_plan(*[pack_part(PartType.RELAY, inner + bytes(48))] * 3)
        inner = HEADER.pack(DatagramType.DATA, 0, 0, 9, 0) + bytes(48)
        route = bytes((to is BOB, 1, 0))
        for mode in (0, _COALESCED, _COALESCED | _DAMAGED, _COALESCED | _DUPLICATE, _SHORT):
            yield build_plan(*[route + inner] * 3, mode=mode | _RELAYED)
        for other in (
            route + inner[:9],
            route + inner[:24],
            route[:2] + b"\1" + inner,
            route + b"\5" + inner[1:],
            route[:1] + bytes(2) + inner,
        ):
            yield build_plan(route + inner, other, route + inner, mode=_COALESCED | _RELAYED)
            yield build_plan(route + inner, other, mode=_COALESCED | _RELAYED)
