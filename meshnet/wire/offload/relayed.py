"""The RELAYED datagram: an authenticated hop header before another peer's datagram (wire.md 5.6).

    0              16        32            48     49        54       56
    +--------------+---------+-------------+------+---------+--------+-----+----------------------+
    | outer header | source  | destination | hops | zeros   | length | tag | DATA datagram for    |
    |              |         |             | left |         |        |     | the destination      |
    +--------------+---------+-------------+------+---------+--------+-----+----------------------+
                   |<------- encrypted for the next hop ------------>|

A relay decrypts, rewrites and encrypts only the hop header, in place. The inner datagram has its
own end-to-end tag. ``length`` is authenticated so that nobody can append data for a relay to send.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import NamedTuple

from meshnet.ids import PeerName
from meshnet.wire.datagram import HEADER_BYTES, DatagramType
from meshnet.wire.inplace_aead import SlotBuffer, seal_one
from meshnet.wire.offload.runs import WORD_BYTES, pack_sequence
from meshnet.wire.offload.rx_buffer import Burst
from meshnet.wire.session import Session

HOP_HEADER = struct.Struct(">16s16sB5xH")
HOP_HEADER_BYTES = HOP_HEADER.size
_HOP_WORDS = range(HEADER_BYTES // WORD_BYTES, (HEADER_BYTES + HOP_HEADER_BYTES) // WORD_BYTES)
_DATA = bytes((DatagramType.DATA,))


class HopHeader(NamedTuple):
    """The route of a relayed datagram, and the size of the inner datagram."""

    source: PeerName
    destination: PeerName
    hops_left: int
    inner_bytes: int


def compute_prefix_bytes(hop: Session) -> int:
    """Return the number of bytes that precede the inner datagram on the session ``hop``."""
    return HEADER_BYTES + HOP_HEADER_BYTES + hop.cipher.tag_bytes


def parse_hop_header(data: bytes | memoryview, offset: int = 0) -> HopHeader:
    """Parse the `HOP_HEADER_BYTES` decrypted bytes at ``offset``."""
    source, destination, hops_left, inner_bytes = HOP_HEADER.unpack_from(data, offset)
    return HopHeader(PeerName(source), PeerName(destination), hops_left, inner_bytes)


def seal_relayed(hop: Session, route: HopHeader, inner: bytes) -> bytes:
    """Build one RELAYED datagram for the next hop."""
    header, _ = hop.take_counters(1, relayed=True)
    return seal_one(hop.cipher, hop.send_key, header, HOP_HEADER.pack(*route)) + inner


def seal_hop_headers(
    buffer: SlotBuffer, size_bytes: int, stride: int, hop: Session, route: HopHeader
) -> None:
    """Write and encrypt the prefix of each datagram in a burst, leaving inner datagrams intact."""
    count, step = -(-size_bytes // stride), stride // WORD_BYTES
    header, counter = hop.take_counters(count, relayed=True)
    prefix, view = header + HOP_HEADER.pack(*route), buffer.view
    size = len(prefix)
    for start in range(0, size_bytes, stride):
        view[start : start + size] = prefix
    last_bytes = route.inner_bytes - -size_bytes % stride
    HOP_HEADER.pack_into(view, (count - 1) * stride + HEADER_BYTES, *route[:3], last_bytes)
    buffer.words[1 : count * step : step] = memoryview(pack_sequence(counter, count)).cast("Q")
    buffer.slots(stride).seal(hop.cipher, hop.send_key, HOP_HEADER_BYTES, count, HOP_HEADER_BYTES)


def open_hop_headers(burst: Burst, hop: Session) -> Sequence[int]:
    """Decrypt a burst's hop headers in place; return the indexes that failed authentication."""
    slots, size = burst.buffer.slots(burst.datagram_bytes), HOP_HEADER_BYTES
    return slots.open(hop.cipher, hop.receive_key, size, burst.datagram_count, size)


def parse_relayed_batch(burst: Burst, prefix_bytes: int) -> HopHeader | None:
    """Return the route if all decrypted hop headers of a burst share it and are valid."""
    view, step, count = burst.buffer.view, burst.datagram_bytes, burst.datagram_count
    route = parse_hop_header(view, HEADER_BYTES)
    last = parse_hop_header(view, (count - 1) * step + HEADER_BYTES)
    if (
        route.inner_bytes != step - prefix_bytes
        or last != (*route[:3], burst.last_bytes - prefix_bytes)
        or burst.buffer.read_column(prefix_bytes, burst.size_bytes, step) != _DATA * count
    ):
        return None
    for word in _HOP_WORDS if count > 1 else ():
        column = burst.get_word_column(word, 0, count - 1).tobytes()
        if column != column[:WORD_BYTES] * (count - 1):
            return None
    return route
