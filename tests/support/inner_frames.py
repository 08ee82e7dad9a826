"""Straightforward reference code that builds and verifies IP, TCP and UDP frames."""

import struct
from typing import NamedTuple

from meshnet.wire.offload.segmentation import TCP, UDP, Layout, read_layout, segment_frames

TO, FROM = bytes.fromhex("020000000001"), bytes.fromhex("020000000002")


class Ipv4(NamedTuple):
    total_bytes: int
    identification: int


def reference_sum(data: bytes) -> int:
    """Compute the ones' complement sum word by word, as in RFC 1071."""
    total = 0
    for (word,) in struct.iter_unpack(">H", data + bytes(len(data) % 2)):
        total += word
        total = (total & 0xFFFF) + (total >> 16)
    return total


def super_frame(
    payload: bytes,
    *,
    ipv6: bool = False,
    vlan: bool = False,
    protocol: int = TCP,
    flags: int = 0x10,
    sequence: int = 1000,
    to: bytes = TO,
    source: bytes = FROM,
) -> bytes:
    """Build the headers that the kernel writes before ``payload`` with checksum offload."""
    if protocol == TCP:
        # Nearly all real segments carry a timestamp option.
        options = bytes.fromhex("0101080a0000000100000002")
        transport = struct.pack(">HHIIBBHHH", 1, 2, sequence, 9, 8 << 4, flags, 500, 0, 0) + options
        checksum_at = 16
    else:
        transport = struct.pack(">HHHH", 1, 2, 8 + len(payload), 0)
        checksum_at = 6
    size = len(transport) + len(payload)
    if ipv6:
        addresses = bytes(15) + b"\1" + bytes(15) + b"\2"
        ip = struct.pack(">IHBB", 6 << 28, size & 0xFFFF, protocol, 64) + addresses
    else:
        addresses = bytes((10, 0, 0, 1, 10, 0, 0, 2))
        head = struct.pack(">BBHHHBBH", 0x45, 0, 20 + size, 7, 0x4000, 64, protocol, 0)
        checksum = ~reference_sum(head + addresses) & 0xFFFF
        ip = head[:10] + checksum.to_bytes(2, "big") + addresses
    pseudo = reference_sum(addresses + struct.pack(">II", size, protocol))
    transport = transport[:checksum_at] + pseudo.to_bytes(2, "big") + transport[checksum_at + 2 :]
    tag = b"\x81\x00\x00\x05" if vlan else b""
    return to + source + tag + (b"\x86\xdd" if ipv6 else b"\x08\x00") + ip + transport


def parse_ipv4(frame: bytes, layout: Layout) -> Ipv4:
    return Ipv4(*struct.unpack_from(">HH", frame, layout.ip_offset + 2))


def has_valid_checksums(frame: bytes, layout: Layout) -> bool:
    """Return True if the IPv4 header checksum, UDP length and transport checksum are valid."""
    transport = frame[layout.transport_offset :]
    if layout.is_ipv6:
        addresses = frame[layout.ip_offset + 8 : layout.ip_offset + 40]
    else:
        addresses = frame[layout.ip_offset + 12 : layout.ip_offset + 20]
        if reference_sum(frame[layout.ip_offset : layout.transport_offset]) != 0xFFFF:
            return False
    if layout.protocol == UDP and struct.unpack_from(">H", transport, 4) != (len(transport),):
        return False
    pseudo = addresses + struct.pack(">II", len(transport), layout.protocol)
    return reference_sum(pseudo + transport) == 0xFFFF


class SingleFrame(NamedTuple):
    """A frame with a partial checksum over the data from ``start``, unless the offset is 0."""

    data: bytes
    start: int
    checksum_offset: int

    def as_tap_read(self) -> bytes:
        if not self.checksum_offset:
            return bytes(10) + self.data
        offset = self.checksum_offset - self.start
        return struct.pack("=BBHHHH", 1, 0, 0, 0, self.start, offset) + self.data

    def with_checksum(self) -> bytes:
        if not (at := self.checksum_offset):
            return self.data
        checksum = 0xFFFF - reference_sum(self.data[self.start :]) or 0xFFFF
        return self.data[:at] + checksum.to_bytes(2) + self.data[at + 2 :]


class Tunnelled(NamedTuple):
    """A frame that contains a tunnelled packet.

    The inner checksum covers the bytes from ``checksum_start`` and is stored at ``checksum_field``.
    ``pseudo`` is the pseudo-header sum that the kernel stores there with checksum offload.
    """

    complete: bytes
    checksum_start: int
    checksum_field: int
    pseudo: bytes

    def as_tap_read(self) -> bytes:
        """Return the frame as read from a TAP device: virtio header, partial inner checksum."""
        frame = (
            self.complete[: self.checksum_field]
            + self.pseudo
            + self.complete[self.checksum_field + 2 :]
        )
        return (
            struct.pack(
                "=BBHHHH",
                1,
                0,
                0,
                0,
                self.checksum_start,
                self.checksum_field - self.checksum_start,
            )
            + frame
        )


VXLAN = bytes.fromhex("0800000000000500")
GENEVE = bytes.fromhex("0240655800000500 0101800100000001 0101800200000002")
"""A Geneve header with two options."""


def build_tunnelled(
    payload: bytes,
    head: bytes = VXLAN,
    *,
    ipv6: bool = False,
    protocol: int = UDP,
    checksum: bool = True,
    to: bytes = TO,
    source: bytes = FROM,
) -> Tunnelled:
    """Build a frame with ``payload`` in IPv4, tunnelled over IPv4 or IPv6.

    If ``checksum`` is False, the outer UDP checksum is zero.
    """
    inner = super_frame(payload, protocol=protocol)
    inner_layout = read_layout(inner)
    assert inner_layout is not None
    (whole,) = segment_frames(inner, inner_layout, payload, len(payload))
    outer = super_frame(head + whole, ipv6=ipv6, protocol=UDP, to=to, source=source)
    layout = read_layout(outer)
    assert layout is not None
    (frame,) = segment_frames(outer, layout, head + whole, len(head + whole))
    if not checksum:
        frame = frame[: layout.checksum_offset] + bytes(2) + frame[layout.checksum_offset + 2 :]
    inner_at, at = len(outer) + len(head), inner_layout.checksum_offset
    return Tunnelled(
        frame, inner_at + inner_layout.transport_offset, inner_at + at, inner[at : at + 2]
    )


def partial_frame(payload, **options):
    """Build a frame as the kernel passes it with checksum offload."""
    data = super_frame(payload, **options) + payload
    layout = read_layout(data)
    return SingleFrame(data, layout.transport_offset, layout.checksum_offset)
