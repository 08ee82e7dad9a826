"""The socket filters for data packets and for control packets, and their keys in Python.

Each filter has several classes of packets, and each class has its own `Budget` and `Plan`.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence

from meshnet.features.view.packets import bpf
from meshnet.features.view.packets.bpf import DRAW, KEY, Insn, Step
from meshnet.features.view.packets.rates import Budget, Plan

SNAP_BYTES = 112
"""Enough for an ICMPv6 error up to the sequence number of the TCP header that it quotes."""

# A few long (coalesced) frames among many short ones would add high variance to a flow's estimate.
SHORT, LONG = range(2)
MIN_LONG_FRAME_BYTES = 4096
# The long frames of a bulk stream give a standard deviation of 3 % over 10 s, even while unwatched.
DATA_BUDGETS = Budget(80, 1, 128), Budget(120, 1, 32)

# A refusal has a class of its own, so that a client's successful connections do not hide it.
HANDSHAKE, REFUSAL, ICMP_ERROR, RESOLUTION = range(4)
CONTROL_BUDGETS = Budget(30, 2, 96), Budget(15, 1, 16), Budget(15, 1, 16), Budget(30, 2, 16)

ICMP, TCP, UDP, ICMPV6 = 1, 6, 17, 58
SYN, RST, ACK = 0x02, 0x04, 0x10
UNREACHABLE, UNREACHABLE_V6, SOLICITATION, ADVERTISEMENT = 3, 1, 135, 136
ARP_REQUEST = 1
# Linux's default ip_local_port_range (Documentation/networking/ip-sysctl.rst).
EPHEMERAL_PORTS = range(32768, 61000)

ISN_SHIFT = 8
"""An ISN's draw omits the low bits, so that its acknowledgement number has the same draw."""

_MULTIPLIER = 0x9E3779B1  # Fibonacci hashing spreads consecutive values evenly.
_SOURCE, _DESTINATION, _PORT = 2, 3, 4  # Scratch memory cells.
_IP = 14
_IPV4 = struct.Struct(">14xB5xHxB2x8s")
_IPV6 = struct.Struct(">20xBx32s")
_PORTS = struct.Struct(">HH")
_KEY_PORT = struct.Struct(">H2x")


def _parse_ip(ipv4: str, fragment: str, ipv6: str, otherwise: str) -> tuple[Step, ...]:
    """Store the addresses' last words, and load the header's length to X and the protocol to A."""
    return (
        Insn(bpf.HALF, 12),
        # The kernel's check for unset cells assumes that a return falls through.
        Insn(bpf.STORE, KEY),
        Insn(bpf.STORE, DRAW),
        Insn(bpf.IF_EQUAL, 0x0800, then="parse ipv4"),
        Insn(bpf.IF_EQUAL, 0x86DD, otherwise=otherwise),
        *_copy(_IP + 20, _SOURCE),
        *_copy(_IP + 36, _DESTINATION),
        Insn(bpf.SET_X, 40),
        Insn(bpf.BYTE, _IP + 6),
        Insn(bpf.JUMP, then=ipv6),
        "parse ipv4",
        *_copy(_IP + 12, _SOURCE),
        *_copy(_IP + 16, _DESTINATION),
        Insn(bpf.HALF, _IP + 6),
        Insn(bpf.IF_ANY_BIT, 0x1FFF, then=fragment),  # Only the first has a transport header.
        Insn(bpf.IPV4_HEADER_TO_X, _IP),
        Insn(bpf.BYTE, _IP + 9),
        Insn(bpf.JUMP, then=ipv4),
    )


def _copy(offset: int, cell: int) -> tuple[Step, ...]:
    return Insn(bpf.WORD, offset), Insn(bpf.STORE, cell)


def _select(key: Insn, table: str) -> tuple[Step, ...]:
    """Draw by A, load the ``key``, and jump to a class's table."""
    return Insn(bpf.STORE, DRAW), key, Insn(bpf.STORE, KEY), Insn(bpf.JUMP, then=table)


_DROP = Insn(bpf.RETURN, 0)
_BY_SOURCE, _BY_DESTINATION = Insn(bpf.LOAD, _SOURCE), Insn(bpf.LOAD, _DESTINATION)

_CLASSIFY_DATA = (
    *_parse_ip("transport", "no port", "transport", "drop"),
    "transport",
    Insn(bpf.IF_EQUAL, UDP, then="ports"),
    Insn(bpf.IF_EQUAL, TCP, otherwise="no port"),
    # Skip the segments without payload, which would be half of all samples.
    Insn(bpf.BYTE_AFTER_X, _IP + 12),
    Insn(bpf.AND, 0xF0),
    Insn(bpf.SHIFT_RIGHT, 2),
    Insn(bpf.ADD_X),
    Insn(bpf.ADD, _IP),
    Insn(bpf.STORE, _PORT),
    Insn(bpf.WORD_AFTER_X, _IP),
    Insn(bpf.STORE, KEY),
    Insn(bpf.LOAD_X, _PORT),
    Insn(bpf.FRAME_LENGTH),
    Insn(bpf.IF_GREATER_THAN_X, then="lower port", otherwise="drop"),
    "ports",
    Insn(bpf.WORD_AFTER_X, _IP),
    Insn(bpf.STORE, KEY),
    "lower port",
    Insn(bpf.LOAD, KEY),
    Insn(bpf.SHIFT_RIGHT, 16),
    Insn(bpf.A_TO_X),
    Insn(bpf.LOAD, KEY),
    Insn(bpf.AND, 0xFFFF),
    Insn(bpf.IF_GREATER_THAN_X, otherwise="port"),
    Insn(bpf.X_TO_A),
    "port",
    Insn(bpf.IF_GREATER, EPHEMERAL_PORTS.start - 1, otherwise="key"),
    "no port",
    Insn(bpf.CONSTANT, 0),
    "key",
    Insn(bpf.A_TO_X),
    *(
        step
        for address in (_BY_SOURCE, _BY_DESTINATION)
        for step in (address, Insn(bpf.MULTIPLY, _MULTIPLIER), Insn(bpf.XOR_X), Insn(bpf.A_TO_X))
    ),
    Insn(bpf.STORE, KEY),
    *_copy(bpf.RANDOM, DRAW),
    Insn(bpf.FRAME_LENGTH),
    Insn(bpf.IF_GREATER, MIN_LONG_FRAME_BYTES - 1, otherwise="short"),
    Insn(bpf.JUMP, then="long"),
    "drop",
    _DROP,
)

# A request and its response have the same key, the client's address, and the same draw, so the
# filter samples both or neither. For TCP, the draw derives from the client's initial sequence
# number (ISN), which NAT preserves. For ARP and ND, it derives from the target address.
_CLASSIFY_CONTROL = (
    *_parse_ip("ipv4", "drop", "ipv6", "not ip"),
    "not ip",
    Insn(bpf.IF_EQUAL, 0x0806, otherwise="drop"),
    Insn(bpf.HALF, _IP + 6),
    Insn(bpf.IF_EQUAL, ARP_REQUEST, then="arp request"),
    Insn(bpf.WORD, _IP + 14),
    *_select(Insn(bpf.WORD, _IP + 24), "resolution"),
    "arp request",
    Insn(bpf.BYTE, 0),
    Insn(bpf.IF_ANY_BIT, 1, otherwise="drop"),  # A unicast request only refreshes an entry.
    Insn(bpf.WORD, _IP + 24),
    *_select(Insn(bpf.WORD, _IP + 14), "resolution"),
    "ipv4",
    Insn(bpf.IF_EQUAL, TCP, then="tcp"),
    Insn(bpf.IF_EQUAL, ICMP, otherwise="drop"),
    Insn(bpf.BYTE_AFTER_X, _IP),
    Insn(bpf.IF_EQUAL, UNREACHABLE, then="unreachable", otherwise="drop"),
    "ipv6",
    Insn(bpf.IF_EQUAL, TCP, then="tcp"),
    Insn(bpf.IF_EQUAL, ICMPV6, otherwise="drop"),
    Insn(bpf.BYTE_AFTER_X, _IP),
    Insn(bpf.IF_EQUAL, UNREACHABLE_V6, then="unreachable"),
    Insn(bpf.IF_EQUAL, ADVERTISEMENT, then="advertisement"),
    Insn(bpf.IF_EQUAL, SOLICITATION, otherwise="drop"),
    Insn(bpf.BYTE, 0),
    Insn(bpf.IF_ANY_BIT, 1, otherwise="drop"),
    Insn(bpf.WORD_AFTER_X, _IP + 20),
    *_select(_BY_SOURCE, "resolution"),
    "advertisement",
    Insn(bpf.WORD_AFTER_X, _IP + 20),
    *_select(_BY_DESTINATION, "resolution"),
    "unreachable",
    Insn(bpf.WORD, bpf.RANDOM),
    *_select(_BY_DESTINATION, "icmp error"),
    "tcp",
    Insn(bpf.BYTE_AFTER_X, _IP + 13),
    Insn(bpf.AND, SYN | RST | ACK),
    Insn(bpf.IF_EQUAL, ACK, then="drop"),
    Insn(bpf.IF_EQUAL, SYN, then="syn"),
    Insn(bpf.IF_EQUAL, SYN | ACK, then="syn-ack"),
    Insn(bpf.IF_EQUAL, RST | ACK, otherwise="drop"),
    # Only the RST that answers a SYN has sequence number 0 (RFC 9293 section 3.10.7.1).
    Insn(bpf.WORD_AFTER_X, _IP + 4),
    Insn(bpf.IF_EQUAL, 0, otherwise="drop"),
    Insn(bpf.WORD_AFTER_X, _IP + 8),
    Insn(bpf.SHIFT_RIGHT, ISN_SHIFT),
    *_select(_BY_DESTINATION, "refusal"),
    "syn-ack",
    Insn(bpf.WORD_AFTER_X, _IP + 8),
    Insn(bpf.SHIFT_RIGHT, ISN_SHIFT),
    *_select(_BY_DESTINATION, "handshake"),
    "syn",
    Insn(bpf.WORD_AFTER_X, _IP + 4),
    Insn(bpf.SHIFT_RIGHT, ISN_SHIFT),
    *_select(_BY_SOURCE, "handshake"),
    "drop",
    _DROP,
)


def build_data_filter(plans: Sequence[Plan]) -> bytes:
    """Build the program that samples IP packets with payload at random."""
    short, long = (bpf.build_sampling(plan, _hash_flow_key, SNAP_BYTES) for plan in plans)
    return bpf.assemble((*_CLASSIFY_DATA, "short", short, _DROP, "long", long, _DROP))


def build_control_filter(plans: Sequence[Plan]) -> bytes:
    """Build the program that samples TCP handshakes, refusals, ICMP errors, ARP and ND."""
    handshake, refusal, icmp, resolution = (
        bpf.build_sampling(plan, _get_last_word, SNAP_BYTES) for plan in plans
    )
    # A refusal falls through to the handshakes, as it must be sampled whenever its SYN is.
    tcp = "refusal", refusal, "handshake", handshake, _DROP
    others = "icmp error", icmp, _DROP, "resolution", resolution, _DROP
    return bpf.assemble((*_CLASSIFY_CONTROL, *tcp, *others))


def compute_flow_key(header: bytes) -> bytes:
    """Return a data sample's key: both addresses, and the lower port unless it is ephemeral.

    The key has the format of an nftables element. The key of a control packet is its client.
    """
    if header[12] == 0x08:
        first, fragment, protocol, addresses = _IPV4.unpack_from(header)
        offset = 0 if fragment & 0x1FFF else _IP + 4 * (first & 15)
    else:
        (protocol, addresses), offset = _IPV6.unpack_from(header), _IP + 40
    if not offset or protocol not in (TCP, UDP):
        return bytes(addresses)
    port = min(_PORTS.unpack_from(header, offset))
    return bytes(addresses) + (_KEY_PORT.pack(port) if port < EPHEMERAL_PORTS.start else b"")


def _hash_flow_key(key: bytes) -> int:
    size = 4 if len(key) < 32 else 16
    source, destination = _get_last_word(key[:size]), _get_last_word(key[size : 2 * size])
    return source * _MULTIPLIER ^ destination * _MULTIPLIER ^ int.from_bytes(key[2 * size :][:2])


def _get_last_word(address: bytes) -> int:
    return int.from_bytes(address[-4:])


def is_handshake_sampled(isn: int, one_in: int) -> bool:
    """Return True if the kernel samples both the SYN with this ISN and its response."""
    return not (isn | isn + 1) >> ISN_SHIFT & one_in - 1


def is_resolution_sampled(target: bytes, one_in: int) -> bool:
    """Return True if the kernel samples the ARP or ND messages about an address."""
    return not _get_last_word(target) & one_in - 1
