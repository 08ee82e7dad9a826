"""The RELAYED datagram: an authenticated hop header before another peer's datagram (wire.md 5.6).

A relay decrypts, rewrites and encrypts only the hop header, in place. The inner datagram has its
own end-to-end tag. ``length`` is authenticated so that nobody can append data for a relay to send.
"""

from __future__ import annotations

import functools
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
_LENGTH_BYTES = 2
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


def compute_relayed_room(session: Session, hop: Session) -> int:
    """Return the largest plaintext of ``session`` that fits in one datagram to the next hop."""
    assert hop.path_mtu is not None, "a next hop is reached directly"
    inner_bytes = hop.path_mtu.size_bytes - compute_prefix_bytes(hop)
    return inner_bytes - HEADER_BYTES - session.cipher.tag_bytes


@functools.lru_cache(256)
def parse_hop_header(data: bytes) -> HopHeader:
    """Parse `HOP_HEADER_BYTES` decrypted bytes."""
    source, destination, hops_left, inner_bytes = HOP_HEADER.unpack(data)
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
    prefix = header + HOP_HEADER.pack(*route)
    for view in (prefixes := buffer.get_fields(stride, 0, len(prefix))[:count]):
        view[:] = prefix
    last_bytes = route.inner_bytes - -size_bytes % stride
    prefixes[-1][-_LENGTH_BYTES:] = last_bytes.to_bytes(_LENGTH_BYTES)
    buffer.words[1 : count * step : step] = memoryview(pack_sequence(counter, count)).cast("Q")
    buffer.slots(stride).seal(hop.cipher, hop.send_key, HOP_HEADER_BYTES, count, HOP_HEADER_BYTES)


def open_hop_headers(burst: Burst, hop: Session) -> Sequence[int]:
    """Decrypt a burst's hop headers in place; return the indexes that failed authentication."""
    slots, size = burst.buffer.slots(burst.datagram_bytes), HOP_HEADER_BYTES
    return slots.open(hop.cipher, hop.receive_key, size, burst.datagram_count, size)


def parse_relayed_batch(burst: Burst, prefix_bytes: int) -> HopHeader | None:
    """Return the route if all decrypted hop headers of a burst share it and are valid."""
    buffer, step, count = burst.buffer, burst.datagram_bytes, burst.datagram_count
    headers = b"".join(buffer.get_fields(step, HEADER_BYTES, HOP_HEADER_BYTES)[:count])
    route = parse_hop_header(first := headers[:HOP_HEADER_BYTES])
    last_length = (burst.last_bytes - prefix_bytes).to_bytes(_LENGTH_BYTES)
    if (
        route.inner_bytes != step - prefix_bytes
        or headers != (first * count)[:-_LENGTH_BYTES] + last_length
        or buffer.read_column(prefix_bytes, burst.size_bytes, step) != _DATA * count
    ):
        return None
    return route
