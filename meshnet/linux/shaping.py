"""Limits a device's transmit rate with a token bucket filter (tc-tbf(8))."""

from __future__ import annotations

import struct

from meshnet.linux.links import Link
from meshnet.linux.netlink import TCMSG, Flags, exchange, pack_attr, pack_str, pack_u32

# linux/rtnetlink.h, linux/pkt_sched.h
_RTM_NEWQDISC = 36
_TCA_KIND, _TCA_OPTIONS = 1, 2
_TCA_TBF_PARMS, _TCA_TBF_RATE64, _TCA_TBF_BURST = 1, 4, 6
_ROOT, _HANDLE = 0xFFFFFFFF, 0x10000
_LINKLAYER_ETHERNET = 1
_MAX_U32 = 2**32 - 1
# struct tc_tbf_qopt without a peak rate: link layer, rate, queue limit
_TBF = struct.Struct("=xB6xI12xI8x")
# By default, the bucket holds the tokens of this time, and at least those of one GSO packet.
_BURST_S, _MIN_BURST_BYTES = 0.1, 64 * 1024
# The queue's delay beyond one burst.
_LATENCY_S = 0.025
# An Ethernet header with two VLAN tags. The filter drops a frame that exceeds the burst.
_HEADER_BYTES = 22


def limit_rate(link: Link, rate_bytes_per_s: int, burst_bytes: int = 0) -> None:
    """Replace a device's root qdisc. Raises OSError, with ENOENT if the kernel lacks sch_tbf."""
    burst_bytes = burst_bytes or max(int(rate_bytes_per_s * _BURST_S), _MIN_BURST_BYTES)
    burst_bytes = min(max(burst_bytes, link.mtu + _HEADER_BYTES), _MAX_U32)
    queue_bytes = min(burst_bytes + int(rate_bytes_per_s * _LATENCY_S), _MAX_U32)
    parameters = _TBF.pack(_LINKLAYER_ETHERNET, min(rate_bytes_per_s, _MAX_U32), queue_bytes)
    options = pack_attr(_TCA_TBF_PARMS, parameters)
    options += pack_attr(_TCA_TBF_RATE64, struct.pack("=Q", rate_bytes_per_s))
    options += pack_attr(_TCA_TBF_BURST, pack_u32(burst_bytes))
    header = TCMSG.pack(0, link.index, _HANDLE, _ROOT, 0) + pack_attr(_TCA_KIND, pack_str("tbf"))
    exchange(_RTM_NEWQDISC, Flags.REPLACE, header + pack_attr(_TCA_OPTIONS, options))
