"""The frames that the live view samples, and a way to run a socket filter on them."""

import array
import contextlib
import socket
import struct
import sys
from ipaddress import ip_address

import pytest

from meshnet.features.view.packets.filters import ACK, RST, SYN
from support.inner_frames import reference_sum

UNICAST, BROADCAST = b"\2" * 12, b"\xff" * 6 + b"\2" * 6
SO_ATTACH_FILTER = 26


def ip(source, destination, protocol, payload, macs=UNICAST):
    ends = ip_address(source).packed + ip_address(destination).packed
    if len(ends) == 8:
        fields = struct.pack(">BxH5xB", 0x45, 20 + len(payload), protocol)
        header = b"\x08\x00" + fields + (0xFFFF - reference_sum(fields + ends)).to_bytes(2)
    else:
        header = struct.pack(">HB3xHBx", 0x86DD, 0x60, len(payload), protocol)
    return macs + header + ends + payload


def tcp(source, destination, ports, flags, sequence=0, ack=0, data=b""):
    header = struct.pack(">HHIIBB6x", *ports, sequence, ack % 2**32, 5 << 4, flags)
    return ip(source, destination, 6, header + data)


def syn(client, server, isn, port=80, data=b""):
    return tcp(client, server, (40000, port), SYN, isn, data=data)


def accept(client, server, isn, port=80):
    return tcp(server, client, (port, 40000), SYN | ACK, 7, isn + 1)


def refuse(client, server, isn, port=80):
    return tcp(server, client, (port, 40000), RST | ACK, 0, isn + 1)


def udp(client, server, port):
    return ip(client, server, 17, struct.pack(">HH4x", 40000, port) + b"?")


def port_unreachable(client, server, frame):
    protocol, header = (58, b"\1\4") if ":" in client else (1, b"\3\3")
    return ip(server, client, protocol, header + bytes(6) + frame[14:])


def resolve(client, target, macs=BROADCAST, is_reply=False):
    if ":" in client:
        body = bytes([135 + is_reply]) + bytes(7) + ip_address(target).packed
        return ip(*((target, client) if is_reply else (client, "ff02::1:ff00:2")), 58, body, macs)
    ends = (
        ip_address(each).packed for each in ((target, client) if is_reply else (client, target))
    )
    return macs + struct.pack(">H6xH6x4s6x4s", 0x0806, 1 + is_reply, *ends)


def run_filter(program, frames):
    if sys.platform != "linux":
        pytest.skip("not on this machine: needs Linux")
    sender, receiver = socket.socketpair(type=socket.SOCK_DGRAM)
    instructions, samples = array.array("B", program), []
    with sender, receiver:
        fprog = struct.pack("HP", len(program) // 8, instructions.buffer_info()[0])
        receiver.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, fprog)
        for frame in frames:
            sender.send(frame)
            with contextlib.suppress(BlockingIOError):
                samples.append(receiver.recv(256, socket.MSG_DONTWAIT))
    return samples
