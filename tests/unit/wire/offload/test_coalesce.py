"""Which frames are coalesced, and that coalescing never alters a frame."""

import pytest

from meshnet.wire.offload.coalesce import group_packets
from meshnet.wire.offload.segmentation import TCP, UDP, read_layout, segment_frames
from meshnet.wire.offload.virtio import complete_packet
from support.inner_frames import (
    GENEVE,
    VXLAN,
    SingleFrame,
    Tunnelled,
    build_tunnelled,
    has_valid_checksums,
    super_frame,
)

ETHERNET_BYTES = 60
"""The minimum size of a frame on the wire. Shorter frames are padded."""


def group_frames(frames):
    by_packet = {frame.as_tap_read(): frame for frame in frames}
    for is_flow, packets in group_packets([frame.as_tap_read() for frame in frames]):
        yield is_flow, [by_packet[packet] for packet in packets]


def datagrams(size_bytes: int, *, ipv6: bool = False, padded: bool = False) -> list[SingleFrame]:
    payload = bytes(range(5 * size_bytes))
    headers = super_frame(payload, ipv6=ipv6, protocol=UDP)
    layout = read_layout(headers)
    assert layout is not None
    frames = segment_frames(headers, layout, payload, size_bytes)
    return [SingleFrame(f.ljust(ETHERNET_BYTES, b"\0") if padded else f, 0, 0) for f in frames]


@pytest.mark.parametrize("ipv6", [False, True], ids=["v4", "v6"])
def test_equally_sized_datagrams_of_a_flow_are_coalesced(ipv6: bool) -> None:
    frames = datagrams(12, ipv6=ipv6)
    assert list(group_frames(frames)) == [(True, frames)]


@pytest.mark.parametrize("ipv6", [False, True], ids=["v4", "v6"])
def test_truncated_frames_are_not_coalesced(ipv6: bool) -> None:
    """A container can send them through a packet socket, and neither veth nor TAP pads them."""
    whole = datagrams(12, ipv6=ipv6)
    for size_bytes in range(len(whole[0].data)):
        short = [SingleFrame(whole[0].data[:size_bytes], 0, 0)] * 3
        assert list(group_frames(short + whole)) == [(False, short), (True, whole)]


def test_padded_frames_are_not_coalesced() -> None:
    frames = datagrams(4, padded=True)
    assert {len(frame.data) for frame in frames} == {ETHERNET_BYTES}
    assert list(group_frames(frames)) == [(False, frames)]


def test_frames_with_udp_options_are_not_coalesced() -> None:
    """RFC 9868: the IP length includes the options, but the UDP length does not."""
    frames = []
    for frame in datagrams(21):
        longer = bytearray(frame.data + b"OPT!")
        longer[16:18] = (len(longer) - 14).to_bytes(2, "big")
        frames.append(SingleFrame(bytes(longer), 0, 0))
    assert list(group_frames(frames)) == [(False, frames)]


def test_grouping_preserves_frame_order() -> None:
    frames = datagrams(4, padded=True) + datagrams(18) + datagrams(4, padded=True)
    groups = list(group_frames(frames))
    assert [frame for _, group in groups for frame in group] == frames
    assert [is_flow for is_flow, _ in groups] == [False, True, False]


def patch_frame(frame: SingleFrame, at: int, new: bytes) -> SingleFrame:
    return frame._replace(data=frame.data[:at] + new + frame.data[at + len(new) :])


@pytest.mark.parametrize("ipv6", [False, True], ids=["v4", "v6"])
def test_datagrams_with_their_own_partial_checksum_are_coalesced(ipv6: bool) -> None:
    start = 54 if ipv6 else 34
    frames = [
        SingleFrame(patch_frame(frame, start + 6, b"\x12\x34").data, start, start + 6)
        for frame in datagrams(12, ipv6=ipv6)
    ]
    assert list(group_frames(frames)) == [(True, frames)]


@pytest.mark.parametrize("ipv6", [False, True], ids=["v4", "v6"])
@pytest.mark.parametrize("checksum", [b"\0\0", b"\x12\x34"], ids=["none", "wrong"])
def test_missing_or_invalid_checksum_prevents_coalescing(ipv6: bool, checksum: bytes) -> None:
    frames = datagrams(12, ipv6=ipv6)
    frames[2] = patch_frame(frames[2], 60 if ipv6 else 40, checksum)
    assert all(not is_flow for is_flow, _ in group_frames(frames))
    assert [frame for _, group in group_frames(frames) for frame in group] == frames


@pytest.mark.parametrize("ipv6", [False, True], ids=["v4", "v6"])
def test_frame_that_differs_in_a_header_field_is_not_coalesced_with_its_flow(ipv6: bool) -> None:
    start = 54 if ipv6 else 34
    frame = SingleFrame(datagrams(12, ipv6=ipv6)[0].data, start, start + 6)
    recomputed = () if ipv6 else (18, 19, 24, 25)
    for at in range(start + 6):
        frames = [frame] * 3 + [patch_frame(frame, at, bytes((frame.data[at] ^ 1,)))]
        expected = (
            [(True, frames)] if at in recomputed else [(True, frames[:3]), (False, frames[3:])]
        )
        assert list(group_frames(frames)) == expected


def read_tunnelled(frame: Tunnelled) -> SingleFrame:
    return SingleFrame(frame.as_tap_read()[10:], frame.checksum_start, frame.checksum_field)


@pytest.mark.parametrize("head", [VXLAN, GENEVE], ids=["vxlan", "geneve"])
@pytest.mark.parametrize("ipv6", [False, True], ids=["v4", "v6"])
@pytest.mark.parametrize("protocol", [TCP, UDP], ids=["tcp", "udp"])
@pytest.mark.parametrize("checksum", [True, False], ids=["checksum", "none"])
def test_tunnelled_partial_checksum_is_completed_without_coalescing(
    head: bytes, ipv6: bool, protocol: int, checksum: bool
) -> None:
    sent = [
        build_tunnelled(
            bytes((number,)) * 99, head, ipv6=ipv6, protocol=protocol, checksum=checksum
        )
        for number in range(5)
    ]
    frames = [read_tunnelled(frame) for frame in sent]
    # Append frames that can be coalesced, so that grouping runs.
    assert list(group_frames(frames + datagrams(12))) == [(False, frames), (True, datagrams(12))]
    for frame, plain in zip(sent, frames, strict=True):
        assert complete_packet(plain.as_tap_read()) == frame.complete
        inner = read_layout(frame.complete[frame.checksum_start - 34 :])
        assert inner is not None
        assert has_valid_checksums(frame.complete[frame.checksum_start - 34 :], inner)


def test_udp_lite_and_tagged_frames_are_not_coalesced() -> None:
    """The UDP-Lite checksum (RFC 3828) is at UDP's offset, but covers less data."""
    lite = [patch_frame(frame, 23, bytes((136,))) for frame in datagrams(12)]
    tagged = [
        SingleFrame(frame.data[:12] + bytes.fromhex("81000005") + frame.data[12:], 38, 44)
        for frame in datagrams(12)
    ]
    for frames in (lite, [SingleFrame(frame.data, 34, 40) for frame in lite], tagged):
        assert list(group_frames(frames)) == [(False, frames)]


def test_a_long_stream_is_coalesced_into_groups_that_every_kernel_accepts() -> None:
    frames = datagrams(12) * 30
    groups = [(is_flow, len(group)) for is_flow, group in group_frames(frames)]
    assert groups == [(True, 64), (True, 64), (True, 22)]
