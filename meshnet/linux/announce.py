"""Announces a device's addresses by gratuitous ARP and unsolicited neighbour advertisement."""

from __future__ import annotations

import socket
import time
from collections.abc import Sequence

from meshnet.core.switch.announce import build_announcement
from meshnet.ids import Address
from meshnet.linux.links import Link

# Announcements are repeated because they may be lost.
_ROUNDS = 3


def announce(device: Link, addresses: Sequence[Address], interval_s: float) -> None:
    """Send gratuitous ARP or NA, as neighbour caches otherwise lag about 30 s. Raises OSError."""
    # All rounds share one socket, because closing a packet socket waits for an RCU grace period.
    with socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_CLOEXEC, 0) as raw:
        raw.bind((device.name, 0))
        for number in range(_ROUNDS):
            time.sleep(interval_s if number else 0.0)
            for address in addresses:
                raw.send(build_announcement(address, device.mac, router=False))
