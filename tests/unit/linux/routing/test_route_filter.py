"""Tests that the route dump filter keeps every chunk that may affect the overlay."""

import ipaddress
import socket
import struct

import pytest

from meshnet.linux.netlink import pack_attr, pack_u32
from meshnet.linux.routing.route_filter import RouteFilter
from meshnet.linux.routing.routes import MAIN
from meshnet.linux.routing.rules import TABLE

DESTINATION, DEVICE, GATEWAY, MULTIPATH, IN_TABLE = 1, 4, 5, 9, 15
ETH0, MESH0 = 2, 7
OVERLAY = [ipaddress.ip_network(text) for text in ("10.32.0.0/12", "fd32::/15", "198.51.100.0/24")]


def pack_route(to: str, device: int = ETH0, table: int = MAIN, *, hops: bytes = b"") -> bytes:
    """Encode a route as it appears in a kernel dump."""
    network = ipaddress.ip_network(to)
    family = socket.AF_INET if network.version == 4 else socket.AF_INET6
    packed = network.network_address.packed
    body = struct.pack(
        "=BBBBBBBBI", family, network.prefixlen, 0, 0, table if table < 256 else 252, 186, 0, 1, 0
    )
    body += pack_attr(IN_TABLE, pack_u32(table))
    body += pack_attr(DESTINATION, packed) if network.prefixlen else b""
    next_hop = pack_attr(GATEWAY, packed) + pack_attr(DEVICE, pack_u32(device))
    body += pack_attr(MULTIPATH, hops) if hops else next_hop
    # The netlink port id is usually the PID, so it can equal an interface index.
    return struct.pack("=IHHII", 16 + len(body), 24, 2, 1, MESH0) + body


def create_filter() -> RouteFilter:
    """Create a filter that is already past its initial unfiltered chunks."""
    route_filter = RouteFilter(OVERLAY, [MESH0], [TABLE])
    while route_filter(pack_route("192.0.2.0/24")):
        assert not route_filter.has_skipped
    return route_filter


OTHERS = b"".join(map(pack_route, ("192.0.2.0/24", "2001:db8::/32", "10.48.0.0/16", "11.0.0.0/8")))


@pytest.mark.parametrize(
    "route",
    [
        *(pack_route("0.0.0.0/0"), pack_route("::/0")),
        *(pack_route("10.0.0.0/8"), pack_route("10.32.0.0/12"), pack_route("10.47.255.0/24")),
        *(pack_route("fd33::/64"), pack_route("fc00::/7"), pack_route("198.51.100.10/32")),
        *(pack_route("192.0.2.0/24", MESH0), pack_route("192.0.2.0/24", MESH0, 100)),
        pack_route("192.0.2.0/24", table=TABLE),
        pack_route("192.0.2.0/24", hops=struct.pack("=HBBi", 8, 0, 3, MESH0)),
    ],
)
def test_relevant_route_is_accepted_anywhere_in_a_chunk(route: bytes) -> None:
    route_filter = create_filter()
    assert route_filter(OTHERS + route)
    assert route_filter(route + OTHERS)


def test_irrelevant_chunk_is_skipped() -> None:
    assert not create_filter()(OTHERS)
    assert create_filter().has_skipped


@pytest.mark.parametrize("table", [52, 51820])
def test_default_route_of_a_policy_table_is_accepted(table: int) -> None:
    route_filter = RouteFilter(OVERLAY, [MESH0], [TABLE], [table])
    while route_filter(OTHERS):
        pass
    assert route_filter(OTHERS + pack_route("0.0.0.0/0", table=table))
    assert not route_filter(OTHERS + pack_route("192.0.2.0/24", table=table))
