"""The TAP device on its own: this program emulates a host that replies to `ping`. Needs root."""

import os
import select
import subprocess
import sys
import time
from ipaddress import IPv4Interface

from meshnet import PeerName
from meshnet.errors import TapError
from meshnet.tap import Tap, add_address

KERNEL_ADDRESS = IPv4Interface("198.18.0.1/30")  # from the RFC 2544 test range
HOST_IP = b"\xc6\x12\x00\x02"  # 198.18.0.2: the emulated host
HOST_MAC = b"\x02\x00\x00\x00\x00\x02"
ARP = b"\x08\x06"
IPV4 = b"\x08\x00"
TIMEOUT_S = 5.0


def build_reply(frame: bytes) -> bytes | None:
    """Build the reply to an ARP request or ICMP echo request; return None for other frames."""
    sender = frame[6:12]
    kind = frame[12:14]
    packet = frame[14:]
    if kind == ARP and packet[6:8] == b"\0\1" and packet[24:28] == HOST_IP:
        reply = packet[:6] + b"\0\2" + HOST_MAC + HOST_IP + packet[8:18]
        return sender + HOST_MAC + ARP + reply
    if kind == IPV4 and packet[9] == 1 and packet[16:20] == HOST_IP and packet[20] == 8:
        source = packet[12:16]
        icmp = packet[20:]
        # Update the checksum incrementally for the change of type from 8 to 0 (RFC 1624).
        checksum = int.from_bytes(icmp[2:4], "big") + 0x0800
        checksum = (checksum & 0xFFFF) + (checksum >> 16)
        echo = b"\0" + icmp[1:2] + checksum.to_bytes(2, "big") + icmp[4:]
        return sender + HOST_MAC + IPV4 + packet[:12] + HOST_IP + source + echo
    return None


def main() -> None:
    try:
        tap = Tap("example0", PeerName(os.urandom(16)), 1376)
    except TapError as error:  # usually a lack of privileges
        sys.exit(str(error))
    try:
        add_address(tap.name, KERNEL_ADDRESS)
        ping = subprocess.Popen(["ping", "-c", "3", "-i", "0.2", "-w", "4", "198.18.0.2"])
        deadline = time.monotonic() + TIMEOUT_S
        answered = 0
        while ping.poll() is None and time.monotonic() < deadline:
            select.select([tap], [], [], 0.1)
            for frame in tap.read_frames(64):
                reply = build_reply(frame)
                if reply is not None:
                    answered += 1
                    tap.write_frames([reply])
        ping.kill()
        print(f"answered {answered} frames on {tap.name}")
        if ping.wait() != 0:
            sys.exit("ping got no answer")
    finally:
        tap.close()  # this deletes the device


main()
