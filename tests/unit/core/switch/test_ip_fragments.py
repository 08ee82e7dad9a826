"""IP fragments reassemble into the original packet, using only the rules of RFC 791."""

import struct
from random import Random

import pytest

from meshnet.core.switch.too_big import fragment_ipv4
from meshnet.wire.packets import internet_checksum

# RFC 791 section 3.1, RFC 2113, RFC 1393: one option is copied to every IP fragment, one is not.
ROUTER_ALERT, TRACEROUTE = bytes.fromhex("94040000"), bytes.fromhex("520c") + bytes(10)
NOP, END = b"\x01", b"\x00"


def build_packet(payload: bytes, options: bytes = b"", flags: int = 0, number: int = 7) -> bytes:
    header_bytes = 20 + len(options)
    head = struct.pack(
        ">BBHHHBBH",
        0x40 | header_bytes // 4,
        4,
        header_bytes + len(payload),
        number,
        flags,
        64,
        17,
        0,
    )
    header = head + bytes((10, 0, 0, 1, 10, 0, 0, 2)) + options
    return header[:10] + internet_checksum(header).to_bytes(2, "big") + header[12:] + payload


def reassemble(fragments: list[bytes]) -> tuple[int, bytes, bool]:
    """Reassemble IP fragments into (offset, payload, more-fragments flag)."""
    chunks, more = {}, True
    for fragment in fragments:
        header_bytes = 4 * (fragment[0] & 15)
        size, _, flags = struct.unpack_from(">HHH", fragment, 2)
        assert size == len(fragment)
        assert internet_checksum(fragment[:header_bytes]) == 0
        chunks[8 * (flags & 0x1FFF)] = fragment[header_bytes:]
        more = more and bool(flags & 0x2000)
    begin = end = min(chunks)
    for at in sorted(chunks):
        assert at == end
        end += len(chunks[at])
    return begin, b"".join(chunks[at] for at in sorted(chunks)), more


@pytest.mark.parametrize("seed", range(50))
def test_fragments_reassemble_into_the_original_payload(seed: int) -> None:
    rng = Random(seed)
    payload = rng.randbytes(rng.choice([1373, 1480, 3000, 9000, 63000]))
    options = rng.choice([b"", ROUTER_ALERT, TRACEROUTE + ROUTER_ALERT, NOP * 4])
    offset, more = rng.choice([(0, False), (0, True), (185, False), (185, True)])
    if more:
        payload = payload[: len(payload) // 8 * 8]
    mtu = rng.choice([1280, 1372, 1376])
    packet = build_packet(payload, options, offset | more << 13)
    # An IP fragment may be fragmented again on a link with a smaller MTU.
    fragments = [
        again
        for fragment in fragment_ipv4(packet, mtu, 99)
        for again in fragment_ipv4(fragment, rng.choice([mtu, 600]), 98)
    ]
    assert max(map(len, fragments)) <= mtu
    assert {fragment[4:6] for fragment in fragments} == {b"\x00\x07"}
    rng.shuffle(fragments)
    assert reassemble(fragments) == (8 * offset, payload, more)


def test_later_fragments_keep_only_copied_options() -> None:
    options = TRACEROUTE + ROUTER_ALERT + NOP + END + bytes(2)
    first, second, third = fragment_ipv4(build_packet(bytes(3000), options), 1376, 99)
    assert first[20:40] == options
    assert second[20:40] == third[20:40] == NOP * 12 + ROUTER_ALERT + NOP + END + bytes(2)


@pytest.mark.parametrize("options", [b"\x07\x00\x00\x00", b"\x07\x05\x00\x00", b"\x01\x01\x01\x07"])
def test_malformed_options_are_left_unchanged(options: bytes) -> None:
    for fragment in fragment_ipv4(build_packet(bytes(1400), options), 1376, 99):
        assert fragment[20:24] == options


def test_only_atomic_datagrams_get_a_new_identification() -> None:
    assert {
        each[4:6] for each in fragment_ipv4(build_packet(bytes(1400), flags=0x4000), 1376, 99)
    } == {b"\x00\x63"}
    from_conntrack = fragment_ipv4(build_packet(bytes(1400), flags=0x6000), 1376, 99)
    assert {each[4:6] for each in from_conntrack} == {b"\x00\x07"}
