"""Reads the host's own multicast memberships from the kernel.

A host firewall such as ufw drops IGMP queries, so these memberships would otherwise expire.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator
from ipaddress import IPv4Address, IPv6Address
from pathlib import Path

from meshnet.ids import Address
from meshnet.linux.links import find_link_by_index


def read_host_groups(index: int) -> dict[bytes, list[Address]]:
    """Return the groups of the interface with this index, under its MAC address."""
    with contextlib.suppress(OSError):  # The next query retries.
        if (link := find_link_by_index(index)) is not None:
            return {link.mac: list(_read_groups(str(index)))}
    return {}


def _read_groups(index: str) -> Iterator[Address]:
    device = ""
    for line in _read_lines("/proc/net/igmp"):
        if not line.startswith("\t"):
            device = line.split()[0]
        elif device == index:
            yield IPv4Address(int(line.split()[0], 16).to_bytes(4, sys.byteorder))
    for device, _name, group, *_ in map(str.split, _read_lines("/proc/net/igmp6")):
        if device == index:
            yield IPv6Address(bytes.fromhex(group))


def _read_lines(path: str) -> list[str]:
    try:
        return Path(path).read_text(encoding="ascii", errors="replace").splitlines()
    except FileNotFoundError:
        return []  # The kernel lacks this protocol.
