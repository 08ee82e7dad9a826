"""Handles packets that exceed the overlay MTU as a router would.

IPv4 packets are split into IP fragments where that is allowed. For all others, the sender gets an
ICMP error with the MTU (RFC 1191, RFC 8201). Otherwise large packets would be black-holed and their
connections would hang. As with Linux tunnels, the error uses the packet's destination as its source
address, because a switch has no address of its own.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from meshnet.core.switch.announce import ICMPV6_HEADER, NEXT_HEADER_ICMPV6
from meshnet.core.switch.ethernet import MAC_BYTES
from meshnet.errors import DropReason
from meshnet.wire.packets import (
    IPV4_HEADER,
    IPV6_HEADER,
    MIN_IPV6_MTU,
    PacketLocation,
    build_ip_packet,
    build_pseudo_header,
    compute_max_packet_bytes,
    find_packet,
    insert_checksum,
    internet_checksum,
    set_packet_bytes,
)

# RFC 791 section 3.1: total length, identification, flags and fragment offset; header checksum.
_LENGTHS = struct.Struct(">HHH")
_LENGTHS_OFFSET = 2
_CHECKSUM = struct.Struct(">H")
_CHECKSUM_OFFSET = 10
_HEADER_BYTES = 20
_DONT_FRAGMENT = 0x4000
_MORE_FRAGMENTS = 0x2000
_FRAGMENT_OFFSET_MASK = 0x1FFF
_OFFSET_UNIT_BYTES = 8
_OPTION_IS_COPIED = 0x80
_END_OF_OPTIONS, _NO_OPERATION = 0, 1
# RFC 792, RFC 1191 section 4; RFC 4443 sections 2.4 and 3.2.
_ICMP_UNREACHABLE, _FRAGMENTATION_NEEDED = 3, 4
_PACKET_TOO_BIG = 2
_ICMP_HEADER = struct.Struct(">BBHHH")
_MAX_ICMP_ERROR_BYTES = 576
"""RFC 1812 section 4.3.2.3: the maximum size of an ICMP error, including the quoted packet."""
_ICMP = 1
_ICMP_QUERIES = (0, 8)
_IPV4_MULTICAST_START = 224
"""The lowest first byte of multicast addresses. Only reserved and broadcast addresses follow."""
_IPV6_MULTICAST = 0xFF
_ADDRESSES = {False: slice(12, 20), True: slice(8, 40)}
"""The source and destination addresses within a packet, keyed by whether it is IPv6."""
_TTL = 64
_FIRST_ICMPV6_QUERY = 128
# RFC 4291 appendix A
_LINK_LOCAL = bytes.fromhex("fe80000000000000")
_LOCAL_BIT = 0x02
# The first ICMP error for a host pair is immediate. It repeats at this interval, as it may be lost.
ICMP_INTERVAL_S = 0.1
# Global rate limit for ICMP errors, because a host can invent any number of flows.
MAX_ICMP_PER_S = 200
MAX_BURST = 20
# Number of address pairs whose last ICMP error is remembered.
MAX_TRACKED_PAIRS = 256


def fragment_ipv4(packet: bytes, mtu: int, atomic_identification: int) -> Iterator[bytes]:
    """Split a valid IPv4 packet into IP fragments of at most ``mtu`` bytes.

    An atomic datagram gets ``atomic_identification``, because its sender need not have chosen a
    unique ID (RFC 6864 section 4.1).
    """
    header_bytes = 4 * (packet[0] & 0x0F)
    _, identification, flags = _LENGTHS.unpack_from(packet, _LENGTHS_OFFSET)
    if flags & (_DONT_FRAGMENT | _MORE_FRAGMENTS | _FRAGMENT_OFFSET_MASK) == _DONT_FRAGMENT:
        identification = atomic_identification
    flags &= ~_DONT_FRAGMENT
    header, payload = bytearray(packet[:header_bytes]), packet[header_bytes:]
    step = (mtu - header_bytes) // _OFFSET_UNIT_BYTES * _OFFSET_UNIT_BYTES
    for offset in range(0, len(payload), step):
        chunk = payload[offset : offset + step]
        is_last = offset + step >= len(payload)
        _LENGTHS.pack_into(
            header,
            _LENGTHS_OFFSET,
            header_bytes + len(chunk),
            identification,
            flags + offset // _OFFSET_UNIT_BYTES | (0 if is_last else _MORE_FRAGMENTS),
        )
        _CHECKSUM.pack_into(header, _CHECKSUM_OFFSET, 0)
        _CHECKSUM.pack_into(header, _CHECKSUM_OFFSET, internet_checksum(header))
        yield bytes(header) + chunk
        if offset == 0:
            _clear_uncopied_options(header)


def _clear_uncopied_options(header: bytearray) -> None:
    """Replace the IPv4 options that are not copied into later fragments with NOPs."""
    offset = _HEADER_BYTES
    while offset < len(header) and header[offset] != _END_OF_OPTIONS:
        if header[offset] == _NO_OPERATION:
            offset += 1
            continue
        size = header[offset + 1] if offset + 1 < len(header) else 0
        if size < 2 or offset + size > len(header):
            return  # Receivers also stop parsing at a malformed option.
        if not header[offset] & _OPTION_IS_COPIED:
            header[offset : offset + size] = bytes((_NO_OPERATION,)) * size
        offset += size


class MtuOutcome(NamedTuple):
    """The outcome for an Ethernet frame that exceeds the overlay MTU.

    ``frames`` are forwarded in its place. Otherwise ``drop`` is counted, and ``reply`` is the ICMP
    error for the sender unless it was rate-limited.
    """

    frames: Sequence[bytes] = ()
    reply: bytes | None = None
    drop: DropReason | None = None


_DROPPED = MtuOutcome(drop=DropReason.OVERSIZED_FRAME)


class MtuEnforcer:
    """Fragments oversized packets or returns ICMP errors, rate-limited per pair and in total."""

    def __init__(self, overlay_mtu: int) -> None:
        self._overlay_mtu = overlay_mtu
        self._replied_at: dict[bytes, float] = {}
        # The time up to which the rate budget is spent, at most one burst in the future.
        self._budget_spent_until = -math.inf
        self._identification = 0

    def enforce(self, frame: bytes, now: float) -> MtuOutcome:
        """Fragment, reject or drop a frame that exceeds the overlay MTU."""
        location = find_packet(frame)
        packet = _extract_packet(frame, location) if location is not None else None
        if location is None or packet is None:
            return _DROPPED
        mtu = compute_max_packet_bytes(self._overlay_mtu, location.offset)
        if location.is_ipv6:
            mtu = max(mtu, MIN_IPV6_MTU)
        if len(packet) <= mtu:
            # Only the padding was oversized, and rebuilding the frame strips it.
            return MtuOutcome([_build_frame(frame[: location.offset], location, packet)])
        # Multicast packets must not trigger ICMP errors (RFC 1122 section 3.2.2), so they are
        # fragmented even with DF set. Linux sets DF on most multicast packets.
        if not location.is_ipv6 and (frame[0] & 1 or not _read_flags(packet) & _DONT_FRAGMENT):
            self._identification = (self._identification + 1) & 0xFFFF
            fragments = fragment_ipv4(packet, mtu, self._identification)
            return MtuOutcome(
                [_build_frame(frame[: location.offset], location, each) for each in fragments]
            )
        if not (_allows_icmpv6_error if location.is_ipv6 else _allows_icmp_error)(packet):
            return _DROPPED
        reply = None
        if self._may_reply(packet[_ADDRESSES[location.is_ipv6]], now):
            reply = _build_reply(frame, location, packet, mtu)
        return MtuOutcome(reply=reply, drop=DropReason.SENDER_TOLD)

    def _may_reply(self, hosts: bytes, now: float) -> bool:
        if (
            self._budget_spent_until > now + MAX_BURST / MAX_ICMP_PER_S
            or now < self._replied_at.get(hosts, -math.inf) + ICMP_INTERVAL_S
        ):
            return False
        self._budget_spent_until = max(self._budget_spent_until, now) + 1 / MAX_ICMP_PER_S
        self._replied_at.pop(hosts, None)
        self._replied_at[hosts] = now
        if len(self._replied_at) > MAX_TRACKED_PAIRS:
            del self._replied_at[next(iter(self._replied_at))]
        return True


def _extract_packet(frame: bytes, location: PacketLocation) -> bytes | None:
    """Return the frame's IP packet trimmed to its stated length, or None if it is malformed."""
    packet = frame[location.offset :]
    if location.is_ipv6:
        if len(packet) < IPV6_HEADER.size or packet[0] >> 4 != 6:
            return None
        size = IPV6_HEADER.size + int.from_bytes(packet[4:6], "big")
        return packet[:size] if size <= len(packet) else None
    if len(packet) < IPV4_HEADER.size or packet[0] >> 4 != 4:
        return None
    header_bytes, size = 4 * (packet[0] & 0x0F), int.from_bytes(packet[2:4], "big")
    if not IPV4_HEADER.size <= header_bytes <= size <= len(packet):
        return None
    # Fragmentation recomputes the checksum, which would hide a corrupt header.
    return packet[:size] if internet_checksum(packet[:header_bytes]) == 0 else None


def _build_frame(headers: bytes, location: PacketLocation, packet: bytes) -> bytes:
    """Prepend link-layer headers to ``packet``, updating any length field in them."""
    changed = bytearray(headers)
    set_packet_bytes(changed, location, len(packet))
    return bytes(changed) + packet


def _build_reply(frame: bytes, location: PacketLocation, packet: bytes, mtu: int) -> bytes:
    sender, receiver = frame[MAC_BYTES : 2 * MAC_BYTES], frame[:MAC_BYTES]
    if frame[0] & 1:
        # A group address is not a valid source, so derive an unused unicast address from it.
        receiver = bytes((frame[0] & 0xFE | _LOCAL_BIT,)) + frame[1:MAC_BYTES]
    error = (_build_packet_too_big if location.is_ipv6 else _build_fragmentation_needed)(
        packet, mtu, receiver
    )
    return _build_frame(sender + receiver + frame[2 * MAC_BYTES : location.offset], location, error)


def _read_flags(packet: bytes) -> int:
    return int.from_bytes(packet[6:8], "big")


def _allows_icmp_error(packet: bytes) -> bool:
    """Return True if RFC 1122 section 3.2.2 allows an ICMP error for this IPv4 packet.

    It excludes ICMP errors, non-initial IP fragments and non-unicast addresses.
    """
    is_error = packet[9] == _ICMP and packet[4 * (packet[0] & 15)] not in _ICMP_QUERIES
    is_host = all(0 < packet[offset] < _IPV4_MULTICAST_START for offset in (12, 16))
    return is_host and not is_error and not _read_flags(packet) & _FRAGMENT_OFFSET_MASK


def _allows_icmpv6_error(packet: bytes) -> bool:
    """Return True if RFC 4443 section 2.4 (e) allows an ICMPv6 error for this packet.

    It excludes ICMPv6 errors and non-unicast sources, but not multicast destinations (e.3).
    """
    source = packet[8:24]
    is_error = packet[6] == NEXT_HEADER_ICMPV6 and packet[IPV6_HEADER.size] < _FIRST_ICMPV6_QUERY
    return not is_error and source[0] != _IPV6_MULTICAST and any(source)


def _build_fragmentation_needed(packet: bytes, mtu: int, _mac: bytes) -> bytes:
    quoted = packet[: _MAX_ICMP_ERROR_BYTES - IPV4_HEADER.size - _ICMP_HEADER.size]
    icmp = _ICMP_HEADER.pack(_ICMP_UNREACHABLE, _FRAGMENTATION_NEEDED, 0, 0, mtu) + quoted
    source, destination = packet[12:16], packet[16:20]
    return build_ip_packet(destination, source, _ICMP, insert_checksum(icmp, 2), ttl=_TTL)


def _build_packet_too_big(packet: bytes, mtu: int, mac: bytes) -> bytes:
    source, destination = packet[8:24], packet[24:40]
    if destination[0] == _IPV6_MULTICAST:
        destination = _compute_link_local(mac)
    quoted = packet[: MIN_IPV6_MTU - IPV6_HEADER.size - ICMPV6_HEADER.size]
    icmp = ICMPV6_HEADER.pack(_PACKET_TOO_BIG, 0, 0, mtu) + quoted
    pseudo_header = build_pseudo_header(destination + source, NEXT_HEADER_ICMPV6, icmp)
    icmp = insert_checksum(icmp, 2, pseudo_header)
    return build_ip_packet(destination, source, NEXT_HEADER_ICMPV6, icmp, ttl=_TTL)


def _compute_link_local(mac: bytes) -> bytes:
    return _LINK_LOCAL + bytes((mac[0] ^ _LOCAL_BIT,)) + mac[1:3] + b"\xff\xfe" + mac[3:]
