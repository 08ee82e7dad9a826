"""Looks up addresses in a container's routing table, through /proc/PID/net (proc_pid_net(5)).

rtnetlink has no route query for another namespace, and entering it would need CAP_SYS_ADMIN.
"""

from __future__ import annotations

import errno
import sys
from collections.abc import Sequence
from contextlib import suppress
from ipaddress import IPv4Network, IPv6Network
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from meshnet.features.diagnose.rpc import ContainerRoutes
from meshnet.ids import Address, Network
from meshnet.linux.containers.processes import ProcessTable
from meshnet.linux.links import find_link_by_index

# Limits the work that a container can cause by adding routes.
MAX_ROUTES = 1024
# linux/route.h
_RTF_REJECT = 0x200
_BLACKHOLE_DEVICE = b"*"


class _Route(NamedTuple):
    """A route. ``device`` is empty if the route discards packets."""

    network: Network
    metric: int
    device: bytes


def inspect_container_routes(
    table: ProcessTable, port: int, own: Sequence[Address], remotes: Sequence[Address]
) -> ContainerRoutes | None:
    """Return how the container on the bridge port with the index ``port`` routes ``remotes``.

    Returns None if its routes cannot be read, for example because it has no process.
    """
    with suppress(OSError):
        link = find_link_by_index(port)
        for process in table.find(link.peer_netns_id if link else None):
            with suppress(FileNotFoundError, ProcessLookupError):  # The process has exited.
                routes = classify_remotes(Path(table.root, process.pid, "net"), own, remotes)
                if table.is_in_netns(process):
                    return routes
    return None


def classify_remotes(
    net_dir: Path, own: Sequence[Address], remotes: Sequence[Address]
) -> ContainerRoutes:
    """Look up ``remotes`` for a namespace with the overlay addresses ``own``. Raises OSError."""
    routes = list(map(_parse_ipv4_route, _read_rows(net_dir / "route")[1:]))
    if any(each.version == 6 for each in own):
        routes += map(_parse_ipv6_route, _read_rows(net_dir / "ipv6_route"))
    routes.sort(key=lambda each: (-each.network.prefixlen, each.metric))

    # A default route matches the own addresses too, whichever interface has them.
    specific = [each for each in routes if each.network.prefixlen]
    mesh_devices = {_find_device(specific, each) for each in own}
    unrouted, diverted = [], []
    for address in (each for each in remotes if each not in own):
        if not (device := _find_device(routes, address)):
            unrouted.append(str(address))
        elif device not in mesh_devices:
            diverted.append(str(address))
    return ContainerRoutes(tuple(unrouted), tuple(diverted))


def _find_device(routes: Sequence[_Route], address: Address) -> bytes:
    return next((each.device for each in routes if address in each.network), b"")


def _read_rows(path: Path) -> list[list[bytes]]:
    with path.open("rb") as file:
        rows = [line.split() for line in islice(file, MAX_ROUTES + 1)]
    if len(rows) > MAX_ROUTES:
        raise OSError(errno.E2BIG, "the container has too many routes")
    return rows


def _parse_ipv4_route(row: list[bytes]) -> _Route:
    device, destination, _gateway, flags, _references, _uses, metric, mask, *_ = row
    packed = int(destination, 16).to_bytes(4, sys.byteorder)
    network = IPv4Network((packed, int(mask, 16).bit_count()), strict=False)
    is_discarding = int(flags, 16) & _RTF_REJECT or device == _BLACKHOLE_DEVICE
    return _Route(network, int(metric), b"" if is_discarding else device)


def _parse_ipv6_route(row: list[bytes]) -> _Route:
    destination, prefix, _source, _source_prefix, _gateway, metric, _, _, flags, *device = row
    network = IPv6Network((int(destination, 16), int(prefix, 16)), strict=False)
    is_discarding = int(flags, 16) & _RTF_REJECT
    return _Route(network, int(metric, 16), b"" if is_discarding else b"".join(device))
