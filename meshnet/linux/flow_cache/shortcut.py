"""The tunnel shortcut: programs that add and remove the VXLAN header of cached flows. Sans-IO.

An entry records the outer header of a tagged packet that has passed between the VXLAN device and an
underlay device as plain VXLAN over IPv4. A packet with ESP never does, so it gets no shortcut.
"""

from __future__ import annotations

import socket

from meshnet.linux.bpf.assembler import R0, R3, STACK, Field, Label, Pointer
from meshnet.linux.flow_cache import layout
from meshnet.linux.flow_cache.layout import FRAME, IP, IPV4, Action, Pending, Slot
from meshnet.linux.flow_cache.programs import (
    ALL_HEADER_BYTES,
    FLAGS,
    HEADER,
    INDEX,
    PENDING,
    SKB,
    SLOT,
    Helper,
    IngressProgram,
    Program,
    Purpose,
    Skb,
)

# The fast path's failure detector relies on the VXLAN device's counters to notice traffic.
_LIFETIME_NS = 10**8
_OUTER_BYTES, _ETHERNET_BYTES = 50, 14
# The outer header has the layout of `Slot.OUTER`, and the inner Ethernet header follows it.
_BUFFER = STACK[Field(-232, 72)]
_OUTER, _FRAMES = _BUFFER[Field(0, Slot.OUTER.size)], _BUFFER[Field(FRAME, 64)]
_INNER_ETHERNET, _INNER_ETHERTYPE = _BUFFER[Field(56, _ETHERNET_BYTES)], _BUFFER[Field(68, 2)]
_TOS, _IP_LENGTH, _IP_CHECKSUM = Field(IP + 1, 1), Field(IP + 2, 2), Field(IP + 10, 2)
_UDP_LENGTH = Field(IP + 24, 2)
_VARYING = _IP_LENGTH, Field(IP + 4, 2), _IP_CHECKSUM, _UDP_LENGTH, Field(IP + 26, 2)
_SIGNATURE = {
    IPV4.protocol: socket.IPPROTO_UDP,
    Field(IP, 1): 0x45,
    Field(IP + 6, 2): socket.htons(0x4000),  # DF
    Field(IP + 28, 4): socket.htonl(0x08000000),  # The VXLAN flags (RFC 7348 section 5)
}
_ECN_MASK = _CONGESTION_EXPERIENCED = 3
_XFRM_STATE = STACK[Field(-264, 28)]

# The mode and the flags of bpf_skb_adjust_room (linux/bpf.h)
_AFTER_MAC_HEADER = 1
_FIXED_GSO, _INNER_IPV6 = 1 << 0, 1 << 8
_ETHERNET_IN_UDP_IN_IPV4 = 1 << 1 | 1 << 4 | 1 << 6 | _ETHERNET_BYTES << 56


class Encapsulator(IngressProgram):
    """The ingress program of a cache with the shortcut."""

    def transmit(self) -> None:
        stale, through_port = Label(), Label()
        self.jump_if(SLOT[Slot.ACTION], "!=", Action.ENCAPSULATE, through_port)
        # The VXLAN device reports oversized segments to their sender.
        self.move(R0, Skb.GSO_SIZE)
        self.compute(R0, "+=", ALL_HEADER_BYTES)
        self.jump_if(R0, ">", SLOT[Slot.MAX_FRAME_BYTES], through_port)
        self.move(R0, Skb.LEN)
        self.jump_if(R0, ">", 0xFFFF - _OUTER_BYTES, through_port)
        self.check_validity(Slot.OUTER_EXPIRY, Slot.OUTER_EPOCH, stale)
        self.move(_OUTER, SLOT[Slot.OUTER])
        self.move(_BUFFER[Field(_OUTER.size, 16)], 0)
        self.call(Helper.SKB_LOAD_BYTES, SKB, 0, Pointer(_INNER_ETHERNET), _ETHERNET_BYTES)
        flags = _FIXED_GSO | _ETHERNET_IN_UDP_IN_IPV4
        self.call(Helper.SKB_ADJUST_ROOM, SKB, _OUTER_BYTES, _AFTER_MAC_HEADER, flags)
        self.jump_if(R0, "!=", 0, through_port)
        self._complete_outer_header()
        self.store_bytes(0, _FRAMES)
        self.add_atomically(SLOT[Slot.SHORTCUT_PACKETS], 1)
        self.exit(self.call(Helper.REDIRECT, _OUTER[layout.PORT], 0))
        self.place(stale)
        self.tag(Purpose.ENCAPSULATION, through_port)
        self.move(PENDING[Pending.SLOT], INDEX)
        self.place(through_port)
        super().transmit()

    def _complete_outer_header(self) -> None:
        """Fill in the lengths and the IP checksum. The UDP checksum stays 0 (RFC 7348)."""
        for field, start in ((_IP_LENGTH, IP), (_UDP_LENGTH, IPV4.ports.offset)):
            self.move(R0, Skb.LEN)
            self.compute(R0, "-=", start - FRAME)
            self.convert_to_big_endian(R0)
            self.move(_OUTER[field], R0)
        self.move(R0, 0)
        for offset in range(IP, IPV4.ports.offset, 2):
            self.compute(R0, "+=", _OUTER[Field(offset, 2)])
        for _ in range(2):
            self.move(R3, R0)
            self.compute(R3, ">>=", 16)
            self.compute(R0, "&=", 0xFFFF)
            self.compute(R0, "+=", R3)
        self.compute(R0, "^=", 0xFFFF)
        self.move(_OUTER[_IP_CHECKSUM], R0)


class EncapsulationLearner(Program):
    """The program on an underlay device's egress."""

    def emit_body(self) -> None:
        self.match_tag(Purpose.ENCAPSULATION, _OUTER_BYTES)
        _parse_outer_header(self)
        self.look_up(SLOT, self.maps.slots, PENDING[Pending.SLOT], self.done)
        self.move(SLOT[Slot.OUTER], _OUTER)
        self.renew(Slot.OUTER_EXPIRY, Slot.OUTER_EPOCH, _LIFETIME_NS)


class Decapsulator(IngressProgram):
    """The program on an underlay device's ingress."""

    def emit_body(self) -> None:
        self.move(Skb.TC_INDEX, 0)
        _parse_outer_header(self)
        for family in self.iter_families(_INNER_ETHERTYPE):
            stale = Label()
            self.parse(family, _OUTER_BYTES)
            self.jump_if(FLAGS, "!=", 0, self.done)
            self.find_slot(family, HEADER, self.done)
            # The packet keeps its tunnel's GSO type, so no device may have to segment it.
            self.jump_if(SLOT[Slot.ACTION], "!=", Action.TO_PEER, self.done)
            self.move(HEADER[layout.PORT], SLOT[Slot.INGRESS][layout.PORT])
            self.check_entry(self.done, self.done, _OUTER_BYTES)
            self.check_validity(Slot.OUTER_EXPIRY, Slot.OUTER_EPOCH, stale)
            self.jump_if(SLOT[Slot.OUTER], "!=", _OUTER, stale)
            flags = _FIXED_GSO if family is IPV4 else _FIXED_GSO | _INNER_IPV6
            self.call(Helper.SKB_ADJUST_ROOM, SKB, -_OUTER_BYTES, _AFTER_MAC_HEADER, flags)
            self.jump_if(R0, "!=", 0, self.done)
            self.store_bytes(0, _INNER_ETHERNET)
            self.add_atomically(SLOT[Slot.SHORTCUT_PACKETS], 1)
            self.deliver(family)
            self.place(stale)
            # With ESP offload, GRO has decrypted the packet, which would vouch for a plaintext one.
            self.move(_XFRM_STATE, 0)
            self.call(Helper.SKB_GET_XFRM_STATE, SKB, 0, Pointer(_XFRM_STATE), _XFRM_STATE.size, 0)
            self.jump_if(R0, "==", 0, self.done)
            self.tag(Purpose.DECAPSULATION, self.done)
            self.move(PENDING[Pending.SLOT], INDEX)
            self.move(PENDING[Pending.INGRESS][Field(0, _OUTER.size)], _OUTER)
            self.jump(self.done)


class DecapsulationLearner(Program):
    """The program that precedes the ingress program on the VXLAN device's ingress."""

    def emit_body(self) -> None:
        self.match_tag(Purpose.DECAPSULATION, -_OUTER_BYTES)
        self.look_up(SLOT, self.maps.slots, PENDING[Pending.SLOT], self.done)
        self.jump_if(SLOT[Slot.INGRESS][layout.PORT], "!=", Skb.IFINDEX, self.done)
        self.move(SLOT[Slot.OUTER], PENDING[Pending.INGRESS][Field(0, _OUTER.size)])
        self.renew(Slot.OUTER_EXPIRY, Slot.OUTER_EPOCH, _LIFETIME_NS)


def _parse_outer_header(program: Program) -> None:
    """Fill `_BUFFER`, and continue only with VXLAN over IPv4 that has no congestion mark."""
    program.jump_if(Skb.PROTOCOL, "!=", IPV4.ethertype, program.done)
    program.jump_if(Skb.VLAN_PRESENT, "!=", 0, program.done)
    program.move(_BUFFER, 0)
    program.call(Helper.SKB_LOAD_BYTES, SKB, 0, Pointer(_FRAMES), _FRAMES.size)
    program.jump_if(R0, "!=", 0, program.done)
    for field, value in _SIGNATURE.items():
        program.jump_if(_OUTER[field], "!=", value, program.done)
    program.move(R0, _OUTER[_TOS])
    program.compute(R0, "&=", _ECN_MASK)
    program.jump_if(R0, "==", _CONGESTION_EXPERIENCED, program.done)
    # The outer header is never ECN-capable, as in the compatibility mode of RFC 6040.
    program.compute(R0, "^=", _OUTER[_TOS])
    program.move(_OUTER[_TOS], R0)
    for field in _VARYING:
        program.move(_OUTER[field], 0)
    program.move(_OUTER[layout.PORT], Skb.IFINDEX)
