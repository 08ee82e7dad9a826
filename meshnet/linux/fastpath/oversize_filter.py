"""Redirects oversized packets to the TAP device, where the node fragments or rejects them.

Tunnels set DF on outer packets, because their heartbeats probe the path MTU. An IPv4 packet without
DF that exceeds the overlay MTU would therefore be lost. For all other oversized packets, a kernel
tunnel sends the ICMP error itself (Linux 5.9).

The redirect is a tc egress filter (tc-bpf(8), tc-mirred(8)) in classic BPF, which needs only
CAP_NET_ADMIN; eBPF needs CAP_BPF. nftables can do this only from Linux 5.16, and Open vSwitch flows
cannot match on length. The kernel could fragment the outer packets instead (`df inherit`), but
networks drop IP fragments, and heartbeats would not detect that.
"""

from __future__ import annotations

import socket
import struct
from typing import NamedTuple

from meshnet.core.switch.ethernet import HEADER_BYTES, VLAN_TAG_BYTES
from meshnet.linux.netlink import TCMSG, Flags, exchange, pack_attr, pack_str

# linux/rtnetlink.h, linux/pkt_sched.h, linux/pkt_cls.h, linux/tc_act/tc_mirred.h
_RTM_NEWQDISC = 36
_RTM_DELQDISC = 37
_RTM_NEWTFILTER = 44
_TCA_KIND = 1
_TCA_OPTIONS = 2
_CLSACT = 0xFFFFFFF1
_CLSACT_HANDLE = 0xFFFF0000
_EGRESS = 0xFFFFFFF3
_TCA_BPF_ACT = 1
_TCA_BPF_OPS_LEN = 4
_TCA_BPF_OPS = 5
_TCA_ACT_KIND = 1
_TCA_ACT_OPTIONS = 2
_TCA_MIRRED_PARMS = 2
_EGRESS_REDIRECT = 1
_ACT_STOLEN = 4
_ETH_P_ALL = 3
OVERSIZE_PRIORITY = 1

# index, capabilities, verdict, reference count, bind count, mirred action, interface index
_MIRRED = struct.Struct("=IIiiiiI")
# linux/filter.h: code, jump if true, jump if false, operand
_INSTRUCTION = struct.Struct("=HBBI")

# linux/bpf_common.h
_LOAD_LENGTH = 0x80
_LOAD_HALF = 0x28
_LOAD_HALF_INDEXED = 0x48
_SET_X = 0x01
_IF_GREATER = 0x25
_IF_EQUAL = 0x15
_IF_ANY_BIT = 0x45
_RETURN = 0x06

_TYPE_OFFSET = 12
_FLAGS_OFFSET = HEADER_BYTES + 6
_IPV4, _IPV6 = 0x0800, 0x86DD
_TAG, _SERVICE_TAG = 0x8100, 0x88A8
_DONT_FRAGMENT = 0x4000
_MATCH, _NO_MATCH = 0xFFFFFFFF, 0


class _Insn(NamedTuple):
    """A classic BPF instruction, with the relative jump offsets of a conditional."""

    code: int
    operand: int
    if_true: int = 0
    if_false: int = 0


def add_oversize_filter(device: int, tap: int, overlay_mtu: int, *, ignore_df: bool) -> None:
    """Redirect oversized IPv4 packets without DF from interface ``device`` to ``tap``.

    With ``ignore_df``, redirect all oversized IP packets, including GSO super-frames. Raises
    OSError, with ENOENT if the kernel lacks the tc modules.
    """
    qdisc = TCMSG.pack(0, device, _CLSACT_HANDLE, _CLSACT, 0)
    exchange(_RTM_NEWQDISC, Flags.REPLACE, qdisc + pack_attr(_TCA_KIND, pack_str("clsact")))
    program = build_program(overlay_mtu, ignore_df=ignore_df)
    redirect = _MIRRED.pack(0, 0, _ACT_STOLEN, 0, 0, _EGRESS_REDIRECT, tap)
    action = pack_attr(_TCA_ACT_KIND, pack_str("mirred"))
    action += pack_attr(_TCA_ACT_OPTIONS, pack_attr(_TCA_MIRRED_PARMS, redirect))
    options = pack_attr(_TCA_BPF_OPS_LEN, struct.pack("=H", len(program) // _INSTRUCTION.size))
    options += pack_attr(_TCA_BPF_OPS, program)
    options += pack_attr(_TCA_BPF_ACT, pack_attr(1, action))
    info = OVERSIZE_PRIORITY << 16 | socket.htons(_ETH_P_ALL)
    exchange(
        _RTM_NEWTFILTER,
        Flags.REPLACE,
        TCMSG.pack(0, device, 1, _EGRESS, info)
        + pack_attr(_TCA_KIND, pack_str("bpf"))
        + pack_attr(_TCA_OPTIONS, options),
    )


def remove_oversize_filter(device: int) -> None:
    """Remove the tc filter that redirects a device's oversized packets. Raises OSError."""
    qdisc = TCMSG.pack(0, device, _CLSACT_HANDLE, _CLSACT, 0)
    exchange(_RTM_DELQDISC, Flags.ACK, qdisc + pack_attr(_TCA_KIND, pack_str("clsact")))


def build_program(overlay_mtu: int, *, ignore_df: bool) -> bytes:
    """Build the classic BPF filter that matches oversized packets and returns 0 for others.

    The kernel moves the outer VLAN tag into metadata, so a tag in the frame is the second one.
    """
    conditions = (
        [_Insn(_IF_EQUAL, _IPV4, 1), _Insn(_IF_EQUAL, _IPV6, 0, 1)]
        if ignore_df
        else [
            _Insn(_IF_EQUAL, _IPV4, 0, 3),
            _Insn(_LOAD_HALF_INDEXED, _FLAGS_OFFSET),
            _Insn(_IF_ANY_BIT, _DONT_FRAGMENT, 1),
        ]
    )
    steps = [
        _Insn(_LOAD_LENGTH, 0),
        _Insn(_IF_GREATER, HEADER_BYTES + overlay_mtu, 1),
        _Insn(_RETURN, _NO_MATCH),
        _Insn(_SET_X, 0),
        _Insn(_LOAD_HALF, _TYPE_OFFSET),
        _Insn(_IF_EQUAL, _TAG, 1),
        _Insn(_IF_EQUAL, _SERVICE_TAG, 0, 2),
        _Insn(_SET_X, VLAN_TAG_BYTES),
        _Insn(_LOAD_HALF_INDEXED, _TYPE_OFFSET),
        *conditions,
        _Insn(_RETURN, _MATCH),
        _Insn(_RETURN, _NO_MATCH),
    ]
    return b"".join(
        _INSTRUCTION.pack(step.code, step.if_true, step.if_false, step.operand) for step in steps
    )
