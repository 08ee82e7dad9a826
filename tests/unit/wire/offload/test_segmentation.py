"""Super-frame segmentation, checked against an independent implementation of the RFCs."""

import struct

import pytest

from meshnet.wire.offload.segmentation import (
    TCP,
    UDP,
    build_run_headers,
    read_layout,
    segment_frames,
)
from meshnet.wire.packets import internet_checksum
from support.inner_frames import has_valid_checksums, parse_ipv4, super_frame

SEGMENT = 100


@pytest.mark.parametrize("ipv6", [False, True], ids=["v4", "v6"])
@pytest.mark.parametrize("vlan", [False, True], ids=["untagged", "vlan"])
@pytest.mark.parametrize("protocol", [TCP, UDP], ids=["tcp", "udp"])
def test_segments_are_complete_and_in_order(ipv6: bool, vlan: bool, protocol: int) -> None:
    payload = bytes(range(256)) * 2
    headers = super_frame(payload, ipv6=ipv6, vlan=vlan, protocol=protocol)
    layout = read_layout(headers)
    assert layout is not None
    assert layout.payload_offset == len(headers)
    frames = list(segment_frames(headers, layout, payload, SEGMENT))
    assert [len(frame) - len(headers) for frame in frames] == [100] * 5 + [12]
    assert b"".join(frame[len(headers) :] for frame in frames) == payload
    for frame in frames:
        assert read_layout(frame) == layout
        assert has_valid_checksums(frame, layout)


def test_cwr_fin_and_psh_appear_in_only_one_segment() -> None:
    headers = super_frame(bytes(250), protocol=TCP, flags=0x80 | 0x10 | 0x09, sequence=2**32 - 150)
    layout = read_layout(headers)
    assert layout is not None
    frames = list(segment_frames(headers, layout, bytes(250), SEGMENT))
    at = layout.transport_offset
    assert [frame[at + 13] for frame in frames] == [0x90, 0x10, 0x19]
    sequences = [struct.unpack_from(">I", frame, at + 4)[0] for frame in frames]
    assert sequences == [2**32 - 150, 2**32 - 50, 50]
    assert [parse_ipv4(frame, layout).identification for frame in frames] == [7, 8, 9]


def test_run_headers_describe_only_its_segments() -> None:
    headers = super_frame(bytes(1000), protocol=TCP, sequence=5)
    layout = read_layout(headers)
    assert layout is not None
    run = build_run_headers(headers, layout, 300, first=2, first_offset=200, is_last=False)
    assert struct.unpack_from(">I", run, layout.transport_offset + 4) == (205,)
    assert parse_ipv4(bytes(run), layout).total_bytes == len(headers) - layout.ip_offset + 300
    assert internet_checksum(run[layout.ip_offset : layout.transport_offset]) == 0


@pytest.mark.parametrize(
    ("at", "value"),
    [(12, 0x86), (14, 0x55), (14, 0x44), (20, 0x20), (21, 0x01), (23, 1), (46, 0x40)],
    ids=["ethertype", "version", "short IPv4", "more fragments", "offset", "ICMP", "short TCP"],
)
def test_invalid_or_fragmented_packet_has_no_layout(at: int, value: int) -> None:
    headers = bytearray(super_frame(b"", protocol=TCP))
    assert read_layout(bytes(headers)) is not None
    headers[at] = value
    assert read_layout(bytes(headers)) is None


def test_truncated_headers_have_no_layout() -> None:
    for ipv6 in (False, True):
        for protocol in (TCP, UDP):
            headers = super_frame(b"", ipv6=ipv6, vlan=True, protocol=protocol)
            assert all(read_layout(headers[:size]) is None for size in range(len(headers)))


def test_ipv6_options_are_skipped() -> None:
    plain = super_frame(bytes(10), ipv6=True, protocol=UDP)
    options = bytes((UDP, 1)) + bytes(14)
    headers = plain[:20] + b"\x3c" + plain[21:54] + options + plain[54:]
    layout = read_layout(headers)
    assert layout is not None
    assert layout.transport_offset == 54 + 16
    [frame] = segment_frames(headers, layout, bytes(10), SEGMENT)
    assert has_valid_checksums(frame, layout)
    assert struct.unpack_from(">H", frame, 18) == (16 + 8 + 10,)


def test_checksum_pads_odd_length_data_with_zero() -> None:
    assert internet_checksum(b"\x12\x34\x56") == internet_checksum(b"\x12\x34\x56\x00")
