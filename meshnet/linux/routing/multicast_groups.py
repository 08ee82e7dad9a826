"""Reads the host's own multicast memberships from the kernel.

A host firewall such as ufw drops IGMP queries, so these memberships would otherwise expire.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator
from ipaddress import IPv4Address, IPv4Network, IPv6Address
from pathlib import Path

from meshnet.ids import Address
from meshnet.linux.links import find_link_by_index

_LOCAL_NETWORK_CONTROL_BLOCK = IPv4Network("224.0.0.0/24")
_LINK_LOCAL_SCOPE = 2
# Linux joins the first on every interface that forwards IPv6, and SSDP daemons the others on all.
_AUTOMATIC_GROUPS = IPv6Address("ff05::2"), IPv6Address("ff05::c"), IPv4Address("239.255.255.250")


def read_host_groups(index: int) -> dict[bytes, list[Address]]:
    """Return the groups of the interface with this index, under its MAC address."""
    with contextlib.suppress(OSError):  # The next query retries.
        if (link := find_link_by_index(index)) is not None:
            return {link.mac: list(_read_groups(str(index)))}
    return {}


def list_application_groups(index: int) -> list[Address]:
    """Return the groups of wider than link-local scope that programs joined on an interface.

    The kernel and daemons such as Avahi join link-local groups on every interface, and again on
    each new one. Raises OSError.
    """
    return list(filter(_is_application_group, _read_groups(str(index))))


def _is_application_group(group: Address) -> bool:
    if group in _AUTOMATIC_GROUPS:
        return False
    if group.version == 4:
        return group not in _LOCAL_NETWORK_CONTROL_BLOCK
    return group.packed[1] & 0x0F > _LINK_LOCAL_SCOPE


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
