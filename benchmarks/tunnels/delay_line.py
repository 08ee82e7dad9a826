"""A link with a delay, a rate limit and reordering, between two TAP devices that it creates.

    python delay_line.py DEVICE DEVICE DELAY_S RATE_BITS_PER_S QUEUE_S REORDERED_FRACTION

It replaces netem, which many kernels lack. Unlike the lab's emulator, it keeps GSO batches whole,
and so forwards many Gb/s. It imports only the standard library, for a fast startup.
"""

import contextlib
import fcntl
import os
import select
import struct
import sys
import time
from collections import deque
from itertools import repeat
from math import inf
from random import Random

READY = b"ready\n"
REORDERING_S = 0.001
"""The additional delay of a reordered packet."""

# linux/if_tun.h
_TUNSETIFF, _TUNSETOFFLOAD = 0x400454CA, 0x400454D0
_IFF_TAP_NO_PI_VNET_HDR = 0x0002 | 0x1000 | 0x4000
_CHECKSUM_AND_TSO, _USO = 0x07, 0x60
_VIRTIO_HEADER_BYTES = 10
_MAX_PACKET_BYTES = 1 << 17
_MAX_READS = 64


class Link:
    """One direction: a tail-drop queue, a rate limit (none if 0), and a propagation delay."""

    def __init__(self, delay_s: float, rate: float, queue_s: float, reordered: float) -> None:
        self._delay_s, self._queue_s, self._reordered = delay_s, queue_s, reordered
        self._byte_s = 8 / rate if rate else 0.0
        self._sent_at = 0.0
        self._random = Random().random
        self._lanes = deque[tuple[float, bytes]](), deque[tuple[float, bytes]]()
        """The packets in flight with their arrival times: the punctual ones, and the late ones."""

    @property
    def next_arrival(self) -> float:
        punctual, late = self._lanes
        return min(punctual[0][0] if punctual else inf, late[0][0] if late else inf)

    def put(self, packets: list[bytes], now: float) -> None:
        if not (self._byte_s or self._reordered):
            self._lanes[0].extend(zip(repeat(now + self._delay_s), packets, strict=False))
            return
        for packet in packets:
            if self._sent_at - now <= self._queue_s:
                duration_s = (len(packet) - _VIRTIO_HEADER_BYTES) * self._byte_s
                self._sent_at = max(now, self._sent_at) + duration_s
                is_late = self._random() < self._reordered
                arrival = self._sent_at + self._delay_s + is_late * REORDERING_S
                self._lanes[is_late].append((arrival, packet))

    def pop_arrived(self, now: float) -> list[bytes]:
        packets = []
        for lane in self._lanes:
            while lane and lane[0][0] <= now:
                packets.append(lane.popleft()[1])
        return packets


def _open_tap(name: str) -> int:
    fd = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(fd, _TUNSETIFF, struct.pack("16sH22x", name.encode(), _IFF_TAP_NO_PI_VNET_HDR))
    try:
        fcntl.ioctl(fd, _TUNSETOFFLOAD, _CHECKSUM_AND_TSO | _USO)
    except OSError:  # Before Linux 6.2, the kernel segments UDP batches for a TAP device.
        fcntl.ioctl(fd, _TUNSETOFFLOAD, _CHECKSUM_AND_TSO)
    return fd


def _read_packets(fd: int) -> list[bytes]:
    packets: list[bytes] = []
    try:  # noqa: SIM105 -- `suppress` would cost as much as a read
        packets += map(os.read, repeat(fd, _MAX_READS), repeat(_MAX_PACKET_BYTES))
    except BlockingIOError:
        pass
    return packets


def main() -> None:
    """Forward packets in both directions until killed."""
    near, far = map(_open_tap, sys.argv[1:3])
    links = {fd: Link(*map(float, sys.argv[3:])) for fd in (near, far)}
    outbound, inbound = links.values()
    os.write(sys.stdout.fileno(), READY)
    while True:
        wait_s = min(outbound.next_arrival, inbound.next_arrival) - time.monotonic()
        # epoll has only millisecond resolution.
        for fd in select.select(links, (), (), None if wait_s == inf else max(0.0, wait_s))[0]:
            links[fd].put(_read_packets(fd), time.monotonic())
        now = time.monotonic()
        for link, target in (outbound, far), (inbound, near):
            if packets := link.pop_arrived(now):
                with contextlib.suppress(OSError):  # The device is not up yet.
                    sum(map(os.write, repeat(target), packets))


if __name__ == "__main__":
    main()
