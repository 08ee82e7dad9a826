"""Header prediction never changes what a burst means, and covers every range of a super-frame."""

import pytest

from meshnet.wire.datagram import HEADER_BYTES, PartType
from meshnet.wire.offload import run_reader
from meshnet.wire.offload.run_reader import RunReader, SegmentRun
from meshnet.wire.offload.runs import HEADERS_OFFSET, RUN_HEADER
from meshnet.wire.offload.rx_buffer import Burst, RxBuffer
from meshnet.wire.offload.segmentation import TCP, UDP, read_layout, segment_frames
from support.inner_frames import super_frame
from support.samples import endpoint

SEGMENT_BYTES = 96
PAYLOAD = bytes(range(250)) * 2
BUFFER = RxBuffer()


def add_extension_header(headers):
    return headers[:20] + b"\x3c" + headers[21:54] + headers[20:21] + bytes(7) + headers[54:]


HEADERS = {
    "tcp4": super_frame(PAYLOAD, flags=0x99),
    "udp4": super_frame(PAYLOAD, protocol=UDP),
    "tcp6-vlan": super_frame(PAYLOAD, ipv6=True, vlan=True),
    "udp6": super_frame(PAYLOAD, ipv6=True, protocol=UDP),
    "tcp6-options": add_extension_header(super_frame(PAYLOAD + bytes(8), ipv6=True, protocol=TCP)),
}


def build_datagrams(headers):
    pad = -(HEADERS_OFFSET + len(headers)) % 8
    return [
        bytes(HEADER_BYTES)
        + RUN_HEADER.pack(PartType.RUN, pad, SEGMENT_BYTES, number)
        + bytes(pad)
        + headers
        + PAYLOAD[at : at + SEGMENT_BYTES]
        for number, at in enumerate(range(0, len(PAYLOAD), SEGMENT_BYTES))
    ]


def read(reader, datagrams, datagram_bytes):
    data = b"".join(datagrams)
    BUFFER.view[: len(data)] = data
    items = reader.read(Burst(BUFFER, len(data), datagram_bytes, endpoint(1)), 0, len(datagrams))
    return [
        item._replace(payload=b"".join(item.payload)) if isinstance(item, SegmentRun) else item
        for item in items
    ]


@pytest.mark.parametrize("name", HEADERS)
def test_a_changed_header_byte_is_read_as_without_prediction(name):
    datagrams = build_datagrams(HEADERS[name])[:2]
    size = len(datagrams[0])
    for at in range(HEADER_BYTES, size - SEGMENT_BYTES):
        for bit in range(8):
            changed = [d[:at] + bytes((d[at] ^ 1 << bit,)) + d[at + 1 :] for d in datagrams]
            primed = RunReader(0)
            read(primed, datagrams, size)
            assert read(primed, changed, size) == read(RunReader(0), changed, size), (at, bit)


@pytest.mark.parametrize("name", HEADERS)
def test_every_range_of_a_super_frame_is_one_run_without_parsing(name, monkeypatch):
    headers, reader = HEADERS[name], RunReader(0)
    datagrams = build_datagrams(headers)
    frames = list(segment_frames(headers, read_layout(headers), PAYLOAD, SEGMENT_BYTES))
    read(reader, datagrams, len(datagrams[0]))
    monkeypatch.delattr(run_reader, "read_layout")
    for end in range(1, len(datagrams) + 1):
        for first in range(end):
            [run] = read(reader, datagrams[first:end], len(datagrams[0]))
            assert run._replace(payload=[run.payload]).frames() == frames[first:end]


def test_the_end_of_one_super_frame_is_not_joined_to_the_start_of_the_next():
    datagrams = build_datagrams(HEADERS["tcp4"])
    runs = read(RunReader(0), datagrams[2:5] + datagrams[:2], len(datagrams[0]))
    assert [run.payload for run in runs] == [PAYLOAD[192:480], PAYLOAD[:192]]
