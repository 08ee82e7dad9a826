"""Verifies that a TAP device's segmentation offloads work before the node relies on them.

Each offload has been broken in some kernel version or driver that accepted it. The probe sends one
super-frame in each direction between the device and a packet socket, which sees what the host's
stack would. The frames are addressed to no host, so no program receives them.
"""

from __future__ import annotations

import os
import socket
import struct

from meshnet.ports import Offload
from meshnet.wire.offload.segmentation import TCP, build_run_headers, read_layout
from meshnet.wire.offload.virtio import VIRTIO_HEADER, VIRTIO_HEADER_BYTES, build_virtio_header
from meshnet.wire.packets import IPV4_HEADER

# linux/if_packet.h
_SOL_PACKET = 263
_PACKET_VNET_HDR = 15
_ETHERTYPE_IPV4 = 0x0800
# Locally administered MAC addresses, neither of them the device's. RFC 5737 TEST-NET-2.
_ETHERNET = bytes.fromhex("020000000002 020000000001 0800")
_ADDRESSES = bytes((198, 51, 100, 2)), bytes((198, 51, 100, 1))
_DISCARD = 9
"""The discard port (RFC 863), used as both source and destination."""
_SEGMENT_BYTES = 500
_PAYLOAD = bytes(range(250)) * 6
# Maximum number of frames that the host may send itself just after the device comes up.
_MAX_UNRELATED_FRAMES = 16
_TIMEOUT_S = 0.2


def probe_offload(fd: int, device: str, offload: Offload) -> str:
    """Probe TSO or USO on a TAP device; return why it fails, or "" if it works or is untestable."""
    try:
        # With a non-zero protocol, the socket would receive from all devices until bound.
        host = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0)
    except OSError:
        return ""
    with host:
        protocol = socket.IPPROTO_TCP if offload is Offload.TSO else socket.IPPROTO_UDP
        headers = _build_headers(protocol)
        try:
            host.setsockopt(_SOL_PACKET, _PACKET_VNET_HDR, 1)
            host.bind((device, _ETHERTYPE_IPV4))
            host.settimeout(_TIMEOUT_S)
            host.send(headers + _PAYLOAD)
            if not any(_is_intact(_read(fd), headers) for _ in range(_MAX_UNRELATED_FRAMES)):
                return "probe failed: frames from the host arrived altered"
            os.write(fd, headers + _PAYLOAD)
            received = (host.recv(1 << 16) for _ in range(_MAX_UNRELATED_FRAMES))
            if not any(_is_intact(frame, headers) for frame in received):
                return "probe failed: frames to the host arrived altered"
        except OSError as error:
            return f"probe failed: {error.strerror or error}"
    return ""


def _read(fd: int) -> bytes:
    try:
        return os.read(fd, 1 << 16)
    except BlockingIOError:
        return b""


def _is_intact(data: bytes, sent: bytes) -> bool:
    """Return True if the probe frame kept its payload, addresses and segmentation metadata."""
    if len(data) != len(sent) + len(_PAYLOAD) or not data.endswith(_PAYLOAD):
        return False
    _, kind, _, segment_bytes, _, _ = VIRTIO_HEADER.unpack_from(data)
    frame = data[VIRTIO_HEADER_BYTES:]
    is_same = frame.startswith(_ETHERNET) and kind == sent[1]
    return is_same and segment_bytes == _SEGMENT_BYTES


def _build_headers(protocol: int) -> bytes:
    """Build the virtio, Ethernet, IP and transport headers of a probe super-frame."""
    if protocol == TCP:
        transport = struct.pack(">HHIIBBHHH", _DISCARD, _DISCARD, 1, 1, 5 << 4, 0x10, 1, 0, 0)
    else:
        transport = struct.pack(">HHHH", _DISCARD, _DISCARD, 0, 0)
    ip_header = IPV4_HEADER.pack(0x45, 0, 0, 0, 0x4000, 1, protocol, 0, *_ADDRESSES)
    blank = _ETHERNET + ip_header + transport
    layout = read_layout(blank)
    assert layout is not None, "the headers are complete"
    headers = build_run_headers(blank, layout, len(_PAYLOAD), first=0, first_offset=0, is_last=True)
    return build_virtio_header(headers, layout, len(_PAYLOAD), _SEGMENT_BYTES) + bytes(headers)
