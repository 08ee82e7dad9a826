"""The flow cache's two tc programs, which run on each port of the bridge. Sans-IO.

The *ingress program* redirects the packets that have a valid entry. The *learner* runs on
egress, and renews or requests entries. docs/internals/flow-cache.md describes the life of an entry.
"""

from __future__ import annotations

import enum
import socket
from collections.abc import Iterator

from meshnet.linux.bpf.assembler import (
    R0,
    R1,
    R3,
    R6,
    R7,
    R8,
    R9,
    STACK,
    Assembler,
    Field,
    Label,
    MapReference,
    Memory,
    Operand,
    Pointer,
    Register,
)
from meshnet.linux.flow_cache import layout
from meshnet.linux.flow_cache.layout import (
    ACK,
    FIN,
    FRAME,
    IPV4,
    RST,
    SYN,
    Action,
    Candidate,
    Family,
    Maps,
    Pending,
    Slot,
    State,
)

LIFETIME_NS = 10**9
"""Conntrack, the FDB and all rules see a packet of each cached flow at least this often."""


class Helper(enum.IntEnum):
    """The kernel's helper functions (bpf-helpers(7))."""

    MAP_LOOKUP_ELEM = 1
    SKB_STORE_BYTES = 9
    L3_CSUM_REPLACE = 10
    L4_CSUM_REPLACE = 11
    REDIRECT = 23
    SKB_LOAD_BYTES = 26
    SKB_CHANGE_TYPE = 32
    SKB_ADJUST_ROOM = 50
    SKB_GET_XFRM_STATE = 66
    RINGBUF_OUTPUT = 130
    REDIRECT_PEER = 155
    KTIME_GET_COARSE_NS = 160


class Purpose(enum.IntEnum):
    """The decision that a tagged packet is to reveal."""

    NONE, BRIDGING, ENCAPSULATION, DECAPSULATION = range(4)


class Skb:
    """The fields of struct __sk_buff (linux/bpf.h)."""

    LEN, MARK, PROTOCOL = R6[Field(0, 4)], R6[Field(8, 4)], R6[Field(16, 4)]
    VLAN_PRESENT, PRIORITY, INGRESS_IFINDEX = R6[Field(20, 4)], R6[Field(32, 4)], R6[Field(36, 4)]
    IFINDEX, TC_INDEX, GSO_SIZE = R6[Field(40, 4)], R6[Field(44, 4)], R6[Field(176, 4)]


SKB, SLOT, PENDING = R6, R7, R8
FLAGS = R9
"""0 for UDP and for a TCP segment with ACK, but without SYN, FIN and RST."""
HEADER = STACK[Field(-80, 80)]
"""The packet's header, followed by the rest of the first 16 bytes of TCP or UDP."""
INDEX, ALL_HEADER_BYTES = STACK[Field(-84, 4)], STACK[Field(-88, 4)]
_REVERSED = STACK[Field(-152, layout.HEADER_BYTES)]

_TCP_SEQUENCE_MSB, _TCP_ACK_MSB = Field(4, 1), Field(8, 1)
_TCP_DATA_OFFSET, _TCP_FLAGS, _TCP_WINDOW = Field(12, 1), Field(13, 1), Field(14, 2)
_TCX_NEXT = -1
_RECOMPUTE_CSUM, _PSEUDO_HEADER, _MARK_MANGLED_0 = 0x01, 0x10, 0x20
_HASH_MULTIPLIER = 0x61C88647


class Program(Assembler):
    """A tc program of the cache. A jump to ``done`` lets the packet continue unchanged."""

    def __init__(self, maps: Maps) -> None:
        super().__init__()
        self.maps = maps
        self.done = Label()

    def build(self) -> bytes:
        """Return the program's machine code."""
        self.move(SKB, R1)
        self.emit_body()
        self.place(self.done)
        self.exit(_TCX_NEXT)
        return self.assemble()

    def emit_body(self) -> None:
        raise NotImplementedError

    def iter_families(self, ethertype: Memory = Skb.PROTOCOL) -> Iterator[Family]:
        """Emit the loop's body for each IP version. The body must end with a jump or an exit."""
        self.jump_if(Skb.VLAN_PRESENT, "!=", 0, self.done)
        for family in layout.FAMILIES:
            with self.unless(ethertype, "!=", family.ethertype):
                yield family

    def parse(self, family: Family, offset: int = 0) -> None:
        """Set `HEADER` and `FLAGS` for TCP or UDP without IP options and fragmentation."""
        frame = HEADER[Field(FRAME, family.locate_transport(0, 16).end - FRAME)]
        # Without CAP_PERFMON, the verifier requires an initialised buffer.
        self.move(HEADER[Field(0, family.locate_transport(0, 16).end + 7 & ~7)], 0)
        self.call(Helper.SKB_LOAD_BYTES, SKB, offset, Pointer(frame), frame.size)
        self.jump_if(R0, "!=", 0, self.done)
        if family is IPV4:
            self.jump_if(HEADER[Field(layout.IP, 1)], "!=", 0x45, self.done)
            self.jump_if(HEADER[Field(layout.IP + 6, 2)], "&", socket.htons(0x3FFF), self.done)
        self.move(HEADER[layout.PORT], Skb.IFINDEX)
        self.move(HEADER[layout.HOP_LIMIT], HEADER[family.hop_limit])
        for field in (family.hop_limit, *family.varying):
            self.move(HEADER[field], 0)
        self.move(R0, HEADER[layout.TRAFFIC_CLASS])
        self.compute(R0, "&=", family.class_mask)
        self.move(HEADER[layout.TRAFFIC_CLASS], R0)
        self.move(FLAGS, 0)
        with self.unless(HEADER[family.protocol], "==", socket.IPPROTO_UDP):
            self.jump_if(HEADER[family.protocol], "!=", socket.IPPROTO_TCP, self.done)
            self.move(FLAGS, HEADER[family.locate_transport(*_TCP_FLAGS)])
            self.compute(FLAGS, "^=", ACK)
            self.compute(FLAGS, "&=", ACK | SYN | FIN | RST)
            self.move(R0, HEADER[family.locate_transport(*_TCP_SEQUENCE_MSB)])
            self.compute(R0, "&=", 0xC0)
            self.move(R3, HEADER[family.locate_transport(*_TCP_ACK_MSB)])
            self.compute(R3, ">>=", 6)
            self.compute(R0, "|=", R3)
            self.move(HEADER[layout.QUADRANTS], R0)

    def look_up(self, target: Register, table: MapReference, key: Memory, absent: Label) -> None:
        self.jump_if(self.call(Helper.MAP_LOOKUP_ELEM, table, Pointer(key)), "==", 0, absent)
        self.move(target, R0)

    def find_slot(self, family: Family, header: Memory, absent: Label) -> None:
        """Set `SLOT` and `INDEX` to the entry for a header's key."""
        self.look_up(R0, self.maps.indexes[family], header[family.key], absent)
        self.move(INDEX, R0[Field(0, 4)])
        self.look_up(SLOT, self.maps.slots, INDEX, absent)

    def check_validity(self, expiry: Field, epoch: Field, stale: Label) -> None:
        self.jump_if(self.call(Helper.KTIME_GET_COARSE_NS), ">", SLOT[expiry], stale)
        self.move(R0, self.maps.state)
        self.jump_if(R0[State.EPOCH], "!=", SLOT[epoch], stale)

    def renew(self, expiry: Field, epoch: Field, lifetime_ns: int) -> None:
        self.move(SLOT[epoch], PENDING[Pending.EPOCH])
        self.compute(self.call(Helper.KTIME_GET_COARSE_NS), "+=", lifetime_ns)
        self.move(SLOT[expiry], R0)

    def tag(self, purpose: Purpose, failed: Label) -> None:
        """Make this the CPU's `PENDING` packet, and record the epoch before any rule judges it."""
        self._find_pending(failed)
        self.move(PENDING[Pending.PURPOSE], Purpose.NONE)
        self.move(R0, self.maps.state)
        self.move(PENDING[Pending.EPOCH], R0[State.EPOCH])
        self.jump_if(R0[State.TC_CHANGES], "!=", R0[State.TC_CHANGES_EXAMINED], failed)
        self.move(R0, PENDING[Pending.SERIAL])
        self.compute(R0, "&=", 0x7FFF)
        self.compute(R0, "+=", 1)
        self.move(PENDING[Pending.SERIAL], R0)
        self.move(Skb.TC_INDEX, R0)
        self.move(PENDING[Pending.PURPOSE], purpose)
        self.move(PENDING[Pending.LENGTH], Skb.LEN)

    def match_tag(self, purpose: Purpose, growth_bytes: int = 0) -> None:
        """Continue only with the `PENDING` packet, and only once."""
        self.jump_if(Skb.TC_INDEX, "==", 0, self.done)
        self._find_pending(self.done)
        self.jump_if(PENDING[Pending.SERIAL], "!=", Skb.TC_INDEX, self.done)
        self.jump_if(PENDING[Pending.PURPOSE], "!=", purpose, self.done)
        self.move(R0, PENDING[Pending.LENGTH])
        self.compute(R0, "+=", growth_bytes)
        self.jump_if(R0, "!=", Skb.LEN, self.done)
        self.move(PENDING[Pending.PURPOSE], Purpose.NONE)

    def _find_pending(self, absent: Label) -> None:
        self.move(first := STACK[Field(-156, 4)], 0)
        self.look_up(PENDING, self.maps.pending, first, absent)

    def store_bytes(self, offset: int, source: Memory, flags: int = 0) -> None:
        self.call(Helper.SKB_STORE_BYTES, SKB, offset, Pointer(source), source.size, flags)


class IngressProgram(Program):
    """The program on each port's ingress."""

    def emit_body(self) -> None:
        self.move(Skb.TC_INDEX, 0)  # A container can set this field.
        for family in self.iter_families():
            unknown, stale, missed = Label(), Label(), Label()
            self.parse(family)
            self.find_slot(family, HEADER, unknown)
            # Conntrack must see these segments, and may replace its entry.
            with self.unless(FLAGS, "==", 0):
                self.move(SLOT[Slot.CLOSED_BY], FLAGS)
            self.check_entry(unknown, stale)
            self.deliver(family)
            self.place(stale)
            self.move(is_known := R8, 1)
            self.jump(missed)
            self.place(unknown)
            self.move(is_known, 0)
            self.place(missed)
            self._handle_miss(family, is_known)

    def check_entry(self, unknown: Label, stale: Label, outer_bytes: int = 0) -> None:
        """Continue only if `SLOT` is valid for this packet."""
        self.jump_if(SLOT[Slot.CLOSED_BY], "!=", 0, unknown)
        self.jump_if(SLOT[Slot.INGRESS], "!=", HEADER[layout.CONTEXT], unknown)
        self.check_validity(Slot.EXPIRY, Slot.EPOCH, stale)
        with self.unless(Skb.GSO_SIZE, "!=", 0):
            self.move(R0, SLOT[Slot.MAX_FRAME_BYTES])
            self.compute(R0, "+=", outer_bytes)
            self.jump_if(Skb.LEN, ">", R0, self.done)

    def deliver(self, family: Family) -> None:
        """Count, translate and redirect the packet."""
        self.move(R3, 8)
        with self.unless(HEADER[family.protocol], "==", socket.IPPROTO_UDP):
            self.move(R3, HEADER[family.locate_transport(*_TCP_DATA_OFFSET)])
            self.compute(R3, ">>=", 4)
            self.compute(R3, "<<=", 2)
        self.compute(R3, "+=", family.ports.offset - FRAME)
        self.move(ALL_HEADER_BYTES, R3)
        self.add_atomically(SLOT[Slot.PACKETS], 1)
        self.move(R0, Skb.LEN)
        with self.unless(R3, ">", R0):
            self.compute(R0, "-=", R3)
            self.add_atomically(SLOT[Slot.PAYLOAD_BYTES], R0)
        with self.unless(SLOT[Slot.IS_TRANSLATED], "==", 0):
            self._translate(family)
        with self.unless(SLOT[Slot.ACTION], "!=", Action.TO_PEER):
            self.move(Skb.MARK, 0)  # A veth clears the mark between namespaces.
            self.call(Helper.SKB_CHANGE_TYPE, SKB, socket.PACKET_HOST)
            self.exit(self.call(Helper.REDIRECT_PEER, SLOT[Slot.EGRESS][layout.PORT], 0))
        self.move(Skb.MARK, SLOT[Slot.MARK])
        self.transmit()

    def transmit(self) -> None:
        self.exit(self.call(Helper.REDIRECT, SLOT[Slot.EGRESS][layout.PORT], 0))

    def _translate(self, family: Family) -> None:
        """Write the entry's MAC addresses, IP addresses and ports, and update the checksums."""
        egress, delta = SLOT[Slot.EGRESS], SLOT[Slot.CHECKSUM_DELTA]
        self.store_bytes(0, egress[layout.MACS])
        # In IPv4, the header checksum offsets the addresses in a CHECKSUM_COMPLETE packet's sum.
        flags = 0 if family is IPV4 else _RECOMPUTE_CSUM
        self.store_bytes(family.addresses.offset - FRAME, egress[family.addresses], flags)
        self.store_bytes(family.ports.offset - FRAME, egress[family.ports])
        if family is IPV4:
            self.call(Helper.L3_CSUM_REPLACE, SKB, layout.IP + 10 - FRAME, 0, delta, 0)
        ports: tuple[Operand, ...] = HEADER[family.ports], egress[family.ports]
        checksums = (socket.IPPROTO_TCP, 16, 0), (socket.IPPROTO_UDP, 6, _MARK_MANGLED_0)
        for protocol, offset, flags in checksums:
            with self.unless(HEADER[family.protocol], "!=", protocol):
                at = family.ports.offset + offset - FRAME
                self.call(Helper.L4_CSUM_REPLACE, SKB, at, 0, delta, flags | _PSEUDO_HEADER)
                self.call(Helper.L4_CSUM_REPLACE, SKB, at, *ports, flags | family.ports.size)

    def _handle_miss(self, family: Family, is_known: Register) -> None:
        """Count the packet, and tag it if the learner needs to see it."""
        tagged, candidate, digest = Label(), R0, R7
        # The hash includes the current second, so each second starts the counts afresh.
        self.move(digest, self.call(Helper.KTIME_GET_COARSE_NS))
        self.compute(digest, ">>=", 30)
        for field in (family.source, family.destination, family.ports):
            self.compute(digest, "^=", HEADER[Field(field.end - 4, 4)])
            self.compute(digest, "*=", _HASH_MULTIPLIER)
        self.move(R0, digest)
        self.compute(R0, ">>=", 32)
        self.compute(R0, "&=", layout.CANDIDATES - 1)
        self.move(INDEX, R0)
        self.look_up(candidate, self.maps.candidates, INDEX, self.done)
        self.add_atomically(candidate[Candidate.MISSES], 1)
        self.jump_if(FLAGS, "&", FIN | RST, tagged)
        self.jump_if(FLAGS, "!=", 0, self.done)
        # Conntrack shortens its timeout after a zero window, so it must also see the next segment.
        with self.unless(HEADER[family.protocol], "==", socket.IPPROTO_UDP):
            self.jump_if(HEADER[family.locate_transport(*_TCP_WINDOW)], "==", 0, self.done)
        self.jump_if(is_known, "!=", 0, tagged)
        self.compute(digest, "&=", 2**31 - 1)
        with self.unless(candidate[Candidate.TAG], "==", digest):
            self.move(candidate[Candidate.TAG], digest)
            self.move(candidate[Candidate.PACKETS], 0)
        # Only a power of two makes a request, which is a backoff for flows that the node rejects.
        self.move(R3, candidate[Candidate.PACKETS])
        self.move(digest, R3)
        self.compute(R3, "+=", 1)
        self.move(candidate[Candidate.PACKETS], R3)
        self.jump_if(R3, "&", digest, self.done)
        self.move(R0, self.maps.state)
        self.jump_if(R3, "<", R0[State.MIN_PACKETS], self.done)
        self.place(tagged)
        self.tag(Purpose.BRIDGING, self.done)
        self.move(PENDING[Pending.INGRESS][family.header], HEADER[family.header])
        self.jump(self.done)


class Learner(Program):
    """The program on each port's egress."""

    def emit_body(self) -> None:
        self.match_tag(Purpose.BRIDGING)
        ingress = PENDING[Pending.INGRESS]
        self.jump_if(Skb.INGRESS_IFINDEX, "!=", ingress[layout.PORT], self.done)
        for family in self.iter_families():
            request = Label()
            self.parse(family)
            with self.unless(FLAGS, "==", 0):
                self._close_reverse_entry(family)
            # The ingress program repeats bridging and NAT, but neither routing nor mangling. A
            # copy that a rule mirrors (TEE) has the tag too, but the bridge's source MAC address.
            for field in layout.HOP_LIMIT, layout.TRAFFIC_CLASS, layout.SOURCE_MAC, family.protocol:
                self.jump_if(HEADER[field], "!=", ingress[field], self.done)
            self.jump_if(Skb.PRIORITY, "!=", 0, self.done)  # A rule has selected a qdisc's class.
            self.jump_if(HEADER[Field(FRAME, 1)], "&", 1, self.done)  # It is multicast.
            self.find_slot(family, ingress, request)
            self.jump_if(SLOT[Slot.CLOSED_BY], "!=", 0, request)
            self.jump_if(SLOT[Slot.INGRESS], "!=", ingress[layout.CONTEXT], request)
            self.jump_if(SLOT[Slot.EGRESS][family.header], "!=", HEADER[family.header], request)
            self.jump_if(SLOT[Slot.MARK], "!=", Skb.MARK, request)
            self.jump_if(SLOT[Slot.IS_APPROVED], "==", 0, self.done)
            self.renew(Slot.EXPIRY, Slot.EPOCH, LIFETIME_NS)
            self.jump(self.done)
            self.place(request)
            self.move(PENDING[Pending.EGRESS][family.header], HEADER[family.header])
            self.move(PENDING[Pending.MARK], Skb.MARK)
            self.call(Helper.RINGBUF_OUTPUT, self.maps.requests, PENDING, Pending.MARK.end, 0)
            self.jump(self.done)

    def _close_reverse_entry(self, family: Family) -> None:
        """Let conntrack see the response to a FIN or an RST, which determines its timeout."""
        self.move(_REVERSED[family.key], HEADER[family.key])
        ports = family.locate_transport(0, 2), family.locate_transport(2, 2)
        for one, other in ((family.source, family.destination), ports):
            self.move(_REVERSED[one], HEADER[other])
            self.move(_REVERSED[other], HEADER[one])
        self.find_slot(family, _REVERSED, self.done)
        self.move(SLOT[Slot.CLOSED_BY], FLAGS)
        self.jump(self.done)
