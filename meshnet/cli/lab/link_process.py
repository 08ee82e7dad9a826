"""A lab's link emulator process: ``python -m meshnet.cli.lab.link_process``.

    host: eth0 (TAP) -- this process -- port1 (TAP, in the hub's bridge)

It creates both TAP devices of each link in the hub's namespace, prints a ready line, and runs until
killed; the lab moves each ``far`` device into its host. The devices have no offloads, so the
emulator sees wire-size packets. It replaces netem, which many small and CI kernels lack, and
forwards at most 0.2 Gb/s.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import select
import struct
import sys
import time
from collections.abc import Sequence
from random import Random

from meshnet.cli.lab.impairments import EmulatedLink, Impairments
from meshnet.cli.lab.partitions import port_name
from meshnet.core.timers import earliest
from meshnet.values import Value

READY = b"ready\n"

_TUN = "/dev/net/tun"
# linux/if_tun.h
_TUNSETIFF = 0x400454CA
_IFF_TAP_NO_PI = 0x0002 | 0x1000
_IFREQ = struct.Struct("16sH22x")
_MAX_FRAME_BYTES = 65536 + 14
# Frames read from one device at a time, so that a busy host cannot starve the others.
_BURST = 32


def far_name(number: int) -> str:
    """Return the temporary name of a link's host-side device, before it becomes eth0."""
    return f"far{number}"


def build_arguments(count: int, impairments: Impairments) -> list[str]:
    """Return the Python arguments that start a link emulator with ``count`` links."""
    numbers = (impairments.delay_s, impairments.jitter_s, impairments.rate_bits_per_s)
    return ["-m", "meshnet.cli.lab.link_process", str(count), *map(str, numbers)]


class _Direction(Value):
    """One direction of a link: a source TAP descriptor, the link model, and a target descriptor."""

    source: int
    link: EmulatedLink
    target: int


def main() -> None:
    """Create the emulated links and forward their frames until killed."""
    count, delay_s, jitter_s, rate = int(sys.argv[1]), *map(float, sys.argv[2:5])
    # Only the direction towards the hub adds delay, so each packet is delayed once.
    to_hub = Impairments(delay_s=delay_s, jitter_s=jitter_s, rate_bits_per_s=rate)
    to_host = Impairments(rate_bits_per_s=rate)
    rng = Random()
    directions: list[_Direction] = []
    for number in range(1, count + 1):
        port, far = _open_tap(port_name(number)), _open_tap(far_name(number))
        directions.append(_Direction(far, EmulatedLink(to_hub, rng), port))
        directions.append(_Direction(port, EmulatedLink(to_host, rng), far))
    os.write(sys.stdout.fileno(), READY)
    _forward(directions)


def _forward(directions: Sequence[_Direction]) -> None:
    by_source = {direction.source: direction for direction in directions}
    while by_source:
        next_arrival = earliest(*(direction.link.next_arrival for direction in directions))
        wait_s = None if next_arrival is None else max(0.0, next_arrival - time.monotonic())
        # Use select, because epoll has only millisecond resolution.
        for source in select.select(list(by_source), (), (), wait_s)[0]:
            try:
                _receive(by_source[source])
            except OSError:
                del by_source[source]  # The device vanished with its namespace.
        now = time.monotonic()
        for direction in directions:
            for frame in direction.link.pop_arrived(now):
                # The device may be down or deleted.
                with contextlib.suppress(OSError):
                    os.write(direction.target, frame)


def _receive(direction: _Direction) -> None:
    """Move frames from a TAP device to the emulated link. Raises OSError if the TAP is deleted."""
    with contextlib.suppress(BlockingIOError):
        for _ in range(_BURST):
            frame = os.read(direction.source, _MAX_FRAME_BYTES)
            direction.link.put(frame, time.monotonic())


def _open_tap(name: str) -> int:
    descriptor = os.open(_TUN, os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
    fcntl.ioctl(descriptor, _TUNSETIFF, _IFREQ.pack(name.encode("ascii"), _IFF_TAP_NO_PI))
    return descriptor


if __name__ == "__main__":
    main()
