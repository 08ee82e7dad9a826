"""Parses and rewrites TCP/UDP frame headers for segmentation and coalescing.

A super-frame is a GSO packet: one set of headers and up to 64 KiB of payload that the kernel passes
in place of many frames of a flow (virtio 1.2 section 5.1.6). Its frames differ only in lengths, the
IPv4 identification and checksum, the TCP sequence number and flags, and the transport checksum.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import NamedTuple

from meshnet.wire.packets import PacketLocation, find_packet, set_packet_bytes, sum_words

# IEEE 802.3, 802.1Q
_ETHERTYPE_OFFSET = 12
_ETHERTYPE_IPV4 = b"\x08\x00"
_ETHERTYPE_IPV6 = b"\x86\xdd"
_ETHERTYPE_VLAN = b"\x81\x00"
_VLAN_TAG_BYTES = 4
# RFC 791, RFC 8200
_IPV4_HEADER_BYTES = 20
_IPV6_HEADER_BYTES = 40
_IPV4_IS_FRAGMENT = 0x3FFF
"""The more-fragments flag and the fragment offset. Only the don't-fragment flag may be set."""
_SKIPPED_EXTENSIONS = (0, 60)
"""Hop-by-hop and destination options. A routing header would change the pseudo-header."""
_MAX_EXTENSIONS = 8
TCP = 6
UDP = 17
# RFC 9293, RFC 768: header offsets, and the flags that belong to only one segment.
TCP_CHECKSUM_OFFSET = 16
UDP_CHECKSUM_OFFSET = 6
_CHECKSUM_OFFSET = {TCP: TCP_CHECKSUM_OFFSET, UDP: UDP_CHECKSUM_OFFSET}
_TCP_HEADER_BYTES = 20
_UDP_HEADER_BYTES = 8
_TCP_SEQUENCE_OFFSET = 4
TCP_LENGTH_OFFSET = 12
TCP_FLAGS_OFFSET = 13
_TCP_LAST_SEGMENT_FLAGS = 0x09
"""FIN and PSH, which only the last segment carries."""
CWR = 0x80
"""CWR (RFC 3168), which only the first segment carries."""
MAX_HEADERS_BYTES = 256
"""Ethernet, a VLAN tag and maximal IPv4 and TCP headers take 138 bytes."""

_U16 = struct.Struct(">H")
# Total length, identification, the next four bytes, checksum, and both addresses.
_IPV4_FIELDS = struct.Struct(">HHIH8s")
# Sequence number, the next five bytes, flags, window and checksum.
_TCP_FIELDS = struct.Struct(">I5sBHH")
# Length and checksum.
_UDP_FIELDS = struct.Struct(">HH")


class Layout(NamedTuple):
    """The offsets of the headers in a TCP or UDP frame."""

    ip_offset: int
    transport_offset: int
    payload_offset: int
    is_ipv6: bool
    protocol: int
    """`TCP` or `UDP`."""
    nested_in: PacketLocation | None = None
    """Set if the link headers are ones that a RUN part cannot carry (wire.md section 5.10)."""

    @property
    def checksum_offset(self) -> int:
        return self.transport_offset + _CHECKSUM_OFFSET[self.protocol]


def read_layout(frame: bytes | memoryview) -> Layout | None:
    """Parse the header offsets of a TCP or UDP frame, given at least its headers.

    Return None for other protocols, IP fragments, several VLAN tags or truncated headers.
    """
    ip_offset = _ETHERTYPE_OFFSET + 2
    ethertype = bytes(frame[_ETHERTYPE_OFFSET:ip_offset])
    if ethertype == _ETHERTYPE_VLAN:
        ip_offset += _VLAN_TAG_BYTES
        ethertype = bytes(frame[ip_offset - 2 : ip_offset])
    if ethertype not in (_ETHERTYPE_IPV4, _ETHERTYPE_IPV6):
        return None
    return _read_packet(frame, ip_offset, is_ipv6=ethertype == _ETHERTYPE_IPV6)


def read_nested_layout(frame: bytes | memoryview) -> Layout | None:
    """Parse the header offsets of a TCP or UDP frame behind stacked VLAN tags or PPPoE."""
    location = find_packet(frame)
    layout = (
        _read_packet(frame, location.offset, is_ipv6=location.is_ipv6)
        if location is not None
        else None
    )
    return layout._replace(nested_in=location) if layout is not None else None


def _read_packet(frame: bytes | memoryview, ip_offset: int, *, is_ipv6: bool) -> Layout | None:
    size = len(frame)
    if not is_ipv6 and size >= ip_offset + _IPV4_HEADER_BYTES:
        if (
            frame[ip_offset] >> 4 != 4
            or _U16.unpack_from(frame, ip_offset + 6)[0] & _IPV4_IS_FRAGMENT
        ):
            return None
        protocol = frame[ip_offset + 9]
        ip_bytes = 4 * (frame[ip_offset] & 0x0F)
        if ip_bytes < _IPV4_HEADER_BYTES:
            return None
        transport_offset = ip_offset + ip_bytes
    elif is_ipv6 and size >= ip_offset + _IPV6_HEADER_BYTES:
        if frame[ip_offset] >> 4 != 6:
            return None
        protocol, transport_offset = frame[ip_offset + 6], ip_offset + _IPV6_HEADER_BYTES
        for _ in range(_MAX_EXTENSIONS):
            if protocol not in _SKIPPED_EXTENSIONS or transport_offset + 8 > size:
                break
            protocol, transport_offset = (
                frame[transport_offset],
                transport_offset + 8 * (1 + frame[transport_offset + 1]),
            )
    else:
        return None
    if protocol == TCP and size >= transport_offset + _TCP_HEADER_BYTES:
        header_bytes = frame[transport_offset + TCP_LENGTH_OFFSET] >> 4 << 2
        if header_bytes < _TCP_HEADER_BYTES:
            return None
    elif protocol == UDP and size >= transport_offset + _UDP_HEADER_BYTES:
        header_bytes = _UDP_HEADER_BYTES
    else:
        return None
    payload_offset = transport_offset + header_bytes
    return (
        Layout(ip_offset, transport_offset, payload_offset, is_ipv6, protocol)
        if payload_offset <= size
        else None
    )


def read_payload_length(headers: bytes | memoryview, layout: Layout) -> int:
    """Return the transport payload length according to the IP header."""
    offset = layout.ip_offset
    if layout.is_ipv6:
        end: int = offset + _IPV6_HEADER_BYTES + _U16.unpack_from(headers, offset + 4)[0]
    else:
        end = offset + _U16.unpack_from(headers, offset + 2)[0]
    return end - layout.payload_offset


def build_run_headers(
    headers: bytes | memoryview,
    layout: Layout,
    payload_bytes: int,
    *,
    first: int,
    first_offset: int,
    is_last: bool,
) -> bytearray:
    """Rewrite a GSO super-frame's headers to describe a consecutive run of its segments.

    The run starts at segment ``first`` (from 0), ``first_offset`` bytes into the payload, and has
    ``payload_bytes``. The transport checksum is left partial, as the kernel expects: it holds the
    uninverted sum of the pseudo-header. `_sum` explains the arithmetic.
    """
    run = bytearray(headers)
    ip_offset, transport_offset, payload_offset, is_ipv6, protocol, nested_in = layout
    transport_bytes = payload_offset - transport_offset + payload_bytes
    packet_bytes = payload_offset - ip_offset + payload_bytes
    if nested_in is not None:
        set_packet_bytes(run, nested_in, packet_bytes)
    if is_ipv6:
        _U16.pack_into(run, ip_offset + 4, packet_bytes - _IPV6_HEADER_BYTES)
        addresses = run[ip_offset + 8 : ip_offset + 40]
    else:
        _, identification, flags, _, addresses = _IPV4_FIELDS.unpack_from(run, ip_offset + 2)
        identification = identification + first & 0xFFFF
        _IPV4_FIELDS.pack_into(
            run, ip_offset + 2, packet_bytes, identification, flags, 0, addresses
        )
        _U16.pack_into(
            run, ip_offset + 10, -int.from_bytes(run[ip_offset:transport_offset]) % 0xFFFF
        )
    pseudo_sum = (int.from_bytes(addresses) + protocol + transport_bytes - 1) % 0xFFFF + 1
    if protocol == UDP:
        _UDP_FIELDS.pack_into(run, transport_offset + 4, transport_bytes, pseudo_sum)
        return run
    offset = transport_offset + _TCP_SEQUENCE_OFFSET
    sequence, ack, flags, window, _ = _TCP_FIELDS.unpack_from(run, offset)
    flags &= ~((0 if is_last else _TCP_LAST_SEGMENT_FLAGS) | (CWR if first else 0))
    sequence = sequence + first_offset & 0xFFFFFFFF
    _TCP_FIELDS.pack_into(run, offset, sequence, ack, flags, window, pseudo_sum)
    return run


def segment_frames(
    headers: bytes | memoryview, layout: Layout, payload: bytes | memoryview, segment_bytes: int
) -> Iterator[bytes]:
    """Segment a GSO super-frame into complete Ethernet frames with valid checksums."""
    for frame, segment in segment_partial_frames(headers, layout, payload, segment_bytes):
        frame += segment
        complete_checksum(frame, layout.transport_offset, layout.checksum_offset)
        yield bytes(frame)


def segment_partial_frames(
    headers: bytes | memoryview, layout: Layout, payload: bytes | memoryview, segment_bytes: int
) -> Iterator[tuple[bytearray, bytes | memoryview]]:
    """Yield each segment's headers and payload from a GSO super-frame, with partial checksums."""
    size = len(payload)
    for number, offset in enumerate(range(0, size, segment_bytes)):
        segment = payload[offset : offset + segment_bytes]
        is_last = offset + segment_bytes >= size
        run = build_run_headers(
            headers, layout, len(segment), first=number, first_offset=offset, is_last=is_last
        )
        yield run, segment


def complete_checksum(frame: bytearray, start: int, checksum_offset: int) -> None:
    """Complete a partial checksum in place, summing the frame from ``start`` to its end."""
    # RFC 768: zero means that there is no checksum. For TCP, 0 and 0xffff are equivalent.
    _U16.pack_into(frame, checksum_offset, 0xFFFF - sum_words(frame[start:]) or 0xFFFF)


def verify_transport_checksum(
    frame: bytes, transport_offset: int, addresses_bytes: int, protocol: int
) -> bool:
    """Return True if the TCP or UDP checksum is valid.

    The segment must end the frame, and the IP addresses must directly precede it (no IP options).
    """
    total = sum_words(frame[transport_offset - addresses_bytes :])
    total += protocol + len(frame) - transport_offset
    return total % 0xFFFF == 0
