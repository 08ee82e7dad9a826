"""Passes the host's own multicast memberships from the kernel to the mesh.

A host firewall such as ufw drops IGMP queries, so these memberships would otherwise expire.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import Iterator
from ipaddress import IPv4Address, IPv6Address
from pathlib import Path
from typing import NoReturn

from meshnet.aio.mesh import Mesh
from meshnet.core.multicast.snooper import QUERY_INTERVAL_S
from meshnet.ids import Address
from meshnet.linux.links import find_link_by_index


async def refresh_host_groups(mesh: Mesh, index: int) -> NoReturn:
    """Periodically refresh the memberships of the interface with this index."""
    while True:
        with contextlib.suppress(OSError):  # The next round retries.
            if (link := find_link_by_index(index)) is not None:
                mesh.refresh_multicast_groups(link.mac, _read_groups(str(index)))
        await asyncio.sleep(QUERY_INTERVAL_S)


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
