"""The transmit buffer segments a GSO packet only as its virtio header specifies."""

import pytest

from meshnet.core.switch.ethernet import DEFAULT_OVERLAY_MTU
from meshnet.wire.offload.segmentation import TCP, UDP, read_layout
from meshnet.wire.offload.tx_buffer import SuperFrame, TxBuffer
from meshnet.wire.offload.virtio import NEEDS_CHECKSUM, VIRTIO_HEADER
from support.data_path_pair import read_raw, read_super_frame
from support.inner_frames import VXLAN, SingleFrame, super_frame

SEGMENT_BYTES = 1000
PAYLOAD = bytes(range(250)) * 40


@pytest.mark.parametrize("guessed", [False, True], ids=["unpredicted", "predicted"])
@pytest.mark.parametrize("ipv6", [False, True], ids=["v4", "v6"])
@pytest.mark.parametrize(
    ("kind", "protocol"),
    [(1, TCP), (5, UDP), (0x21, TCP), (0x45, UDP)],
    ids=["tcp", "udp", "tcp in v4", "udp in v6"],
)
def test_tunnel_gso_packet_is_not_segmented_at_the_outer_layer(
    guessed: bool, ipv6: bool, kind: int, protocol: int
) -> None:
    buffer = TxBuffer(DEFAULT_OVERLAY_MTU)
    inner = super_frame(PAYLOAD, protocol=protocol)
    payload = VXLAN + inner + PAYLOAD
    headers = super_frame(payload, ipv6=ipv6, protocol=UDP)
    if guessed:
        assert isinstance(read_super_frame(buffer, headers, payload, SEGMENT_BYTES), SuperFrame)
    layout = read_layout(inner)
    assert layout is not None
    inner_at = len(headers) + len(VXLAN)
    header = VIRTIO_HEADER.pack(
        NEEDS_CHECKSUM,
        kind,
        inner_at + len(inner),
        SEGMENT_BYTES,
        inner_at + layout.transport_offset,
        layout.checksum_offset - layout.transport_offset,
    )
    assert read_raw(buffer, header + headers + payload) is None


def test_gso_packet_without_a_partial_checksum_is_segmented() -> None:
    """Hardware may have coalesced the packet, in which case no checksum is partial."""
    buffer, headers = TxBuffer(DEFAULT_OVERLAY_MTU), super_frame(PAYLOAD, protocol=UDP)
    header = VIRTIO_HEADER.pack(0, 5, len(headers), SEGMENT_BYTES, 0, 0)
    for _ in range(3):
        packet = read_raw(buffer, header + headers + PAYLOAD)
        assert isinstance(packet, SuperFrame)
        assert packet.payload == PAYLOAD


def test_single_frame_reports_its_partial_checksum() -> None:
    buffer, headers = TxBuffer(DEFAULT_OVERLAY_MTU), super_frame(b"", protocol=UDP)
    header = VIRTIO_HEADER.pack(NEEDS_CHECKSUM, 0, 0, 0, 84, 16)
    assert read_raw(buffer, header + headers) == header + headers


def read_segment(buffer, payload, **options):
    """Read one segment as the kernel passes it with checksum offload."""
    frame = super_frame(payload, **options) + payload
    layout = read_layout(frame)
    packet = SingleFrame(frame, layout.transport_offset, layout.checksum_offset)
    return packet, read_raw(buffer, packet.as_tap_read())


def create_predicting_buffer(**options):
    buffer = TxBuffer(DEFAULT_OVERLAY_MTU)
    for _ in range(2):
        read_super_frame(buffer, super_frame(PAYLOAD, **options), PAYLOAD, SEGMENT_BYTES)
    return buffer


@pytest.mark.parametrize("ipv6", [False, True], ids=["v4", "v6"])
def test_only_a_full_tcp_segment_of_the_stream_travels_like_a_super_frame(ipv6):
    buffer = create_predicting_buffer(ipv6=ipv6)
    packet, parsed = read_segment(buffer, PAYLOAD[:SEGMENT_BYTES], ipv6=ipv6)
    assert parsed.frames() == [packet.with_checksum()]
    for size_bytes, options in (
        (SEGMENT_BYTES - 1, {}),
        (SEGMENT_BYTES + 1, {}),
        (SEGMENT_BYTES, {"to": bytes(6)}),
        (SEGMENT_BYTES + 24, {"protocol": UDP}),
    ):
        packet, parsed = read_segment(buffer, PAYLOAD[:size_bytes], ipv6=ipv6, **options)
        assert parsed == packet.as_tap_read()


def test_the_prediction_ends_if_only_single_segments_follow():
    buffer = create_predicting_buffer()
    for _ in range(len(PAYLOAD) // SEGMENT_BYTES + 1):
        packet, parsed = read_segment(buffer, PAYLOAD[:SEGMENT_BYTES])
    assert parsed == packet.as_tap_read()
    assert not buffer.is_predicting
