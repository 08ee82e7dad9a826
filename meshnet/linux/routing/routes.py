"""Reads the host's routes, and builds requests to change them, through rtnetlink."""

from __future__ import annotations

import errno
import ipaddress
import socket
import struct
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import lru_cache

from meshnet.ids import Address, Network
from meshnet.linux.netlink import (
    Flags,
    RequestMessage,
    exchange,
    pack_attr,
    pack_u32,
    parse_attrs,
    parse_u32,
)
from meshnet.values import Value

# linux/rtnetlink.h
_RTM_NEWROUTE = 24
_RTM_DELROUTE = 25
_RTM_GETROUTE = 26
RTA_DST = 1
_RTA_SRC = 2
RTA_OIF = 4
RTA_GATEWAY = 5
RTA_PRIORITY = 6
_RTA_PREFSRC = 7
_RTA_METRICS = 8
_RTA_MULTIPATH = 9
RTA_TABLE = 15
_RTA_MARK = 16
_RTA_VIA = 18
_RTA_ENCAP_TYPE = 21
_RTA_ENCAP = 22
_RTA_NH_ID = 30
_RTM_F_CLONED = 0x200
_RTM_F_FIB_MATCH = 0x2000
_RTNH_F_DEAD = 0x1
_RTNH_F_ONLINK = 0x4
RTN_UNICAST = 1
RTN_BLACKHOLE = 6
RTN_UNREACHABLE = 7
RTN_PROHIBIT = 8
RTN_THROW = 9
_KINDS = (RTN_UNICAST, RTN_BLACKHOLE, RTN_UNREACHABLE, RTN_PROHIBIT, RTN_THROW)
MAIN = 254
LOCAL = 255
# Route protocol number from the user range. `ip route` shows it as `proto 109`.
PROTO_MESHNET = 0x6D
METRIC = 6783
"""The metric of pinned routes and of the overlay table, so that they replace no other route."""
RT_SCOPE_LINK = 253
# VPNs install their default route in parts: OpenVPN as two /1 routes (`redirect-gateway def1`), and
# others as everything except a few networks. No real IPv4 network is wider than a /8.
MIN_NETWORK_PREFIX = 8

# Attributes that describe a route's next hop; the kernel accepts them back verbatim.
_NEXT_HOP_ATTRS = (
    *(RTA_OIF, RTA_GATEWAY, _RTA_PREFSRC, _RTA_METRICS, _RTA_MULTIPATH, _RTA_VIA),
    *(_RTA_ENCAP_TYPE, _RTA_ENCAP),
)

# family, destination prefix length, source prefix length, TOS, table, protocol, scope, type, flags
_ROUTE = struct.Struct("=BBBBBBBBI")
# size, flags, weight, device
_NEXT_HOP = struct.Struct("=HBBi")


class Route(Value):
    """A kernel route. ``kind`` is its RTN_* type, such as unicast or unreachable.

    ``next_hop`` holds the raw next-hop attributes, and ``devices`` the output interface indexes.
    """

    network: Network
    kind: int = RTN_UNICAST
    table: int = MAIN
    devices: tuple[int, ...] = ()
    priority: int = 0
    next_hop: tuple[tuple[int, bytes], ...] = ()
    scope: int = 0
    protocol: int = 0

    @property
    def has_gateway(self) -> bool:
        return any(kind in (RTA_GATEWAY, _RTA_VIA, _RTA_MULTIPATH) for kind, _ in self.next_hop)

    @property
    def is_catch_all(self) -> bool:
        """True for a default route, or for a part of one that a VPN has split."""
        return self.network.prefixlen < MIN_NETWORK_PREFIX

    def list_gateways(self) -> list[tuple[Address, int]]:
        """Return the gateway and the output interface index of each next hop that has a gateway."""
        values = dict(self.next_hop)
        hops = [(values, parse_u32(values.get(RTA_OIF, b"")))]
        multipath = values.get(_RTA_MULTIPATH, b"")
        for offset, size, _, device in _parse_hops(multipath):
            attrs = multipath[offset + _NEXT_HOP.size : offset + size]
            hops.append((dict(parse_attrs(attrs)), device))
        return [
            (ipaddress.ip_address(packed), device)
            for hop, device in hops
            # RTA_VIA starts with a 16-bit address family.
            if (packed := hop.get(RTA_GATEWAY) or hop.get(_RTA_VIA, b"")[2:])
        ]


def list_host_routes(
    limit: int, chunk_filter: Callable[[bytes], bool] | None = None
) -> list[Route]:
    """Return the host's IPv4 and IPv6 routes from all routing tables except the local table.

    ``chunk_filter`` selects dump chunks. Raises OSError, E2BIG if a family exceeds ``limit``.
    """
    found: list[Route] = []
    for family in (socket.AF_INET, socket.AF_INET6):
        request = _ROUTE.pack(family, *[0] * 8)
        try:
            bodies = exchange(
                *(_RTM_GETROUTE, Flags.DUMP, request), limit=limit, chunk_filter=chunk_filter
            )
        except OSError as error:
            if error.errno not in (errno.EAFNOSUPPORT, errno.EOPNOTSUPP):
                raise
        else:
            found += filter(None, map(parse_route, bodies))
    return found


def lookup_route(host: str, mark: int) -> tuple[bytes | None, ...]:
    """Return the kernel route's device, gateway and source for ``host`` and a fwmark, or ()."""
    try:
        values = _query_route(ipaddress.ip_address(host), mark)
    except OSError:
        return ()
    return tuple(map(values.get, (RTA_OIF, RTA_GATEWAY, _RTA_VIA, _RTA_PREFSRC)))


def lookup_devices(address: Address, source: Address | None, mark: int) -> set[int]:
    """Return the output interface indexes of all next hops to ``address``. Raises OSError.

    Like the node's socket, this uses ``source`` only if it has a route, and if the kernel would
    choose another address.
    """
    if source is not None and lookup_route(str(address), mark)[-1:] == (source.packed,):
        source = None
    try:
        values = _query_route(address, mark, source)
    except OSError:
        source = None
        values = _query_route(address, mark)
    # A plain lookup returns one next hop of an ECMP route, which other ports would not take.
    entry = _query_route(address, mark, source, _RTM_F_FIB_MATCH)
    return {*parse_route_devices(values), *parse_route_devices(entry)}


def _query_route(
    address: Address, mark: int, source: Address | None = None, flags: int = 0
) -> dict[int, bytes]:
    """Return the attributes of the route that a packet would take. Raises OSError."""
    family = socket.AF_INET if address.version == 4 else socket.AF_INET6
    source_bits = source.max_prefixlen if source else 0
    request = _ROUTE.pack(family, address.max_prefixlen, source_bits, *[0] * 5, flags)
    request += pack_attr(RTA_DST, address.packed) + pack_attr(_RTA_MARK, pack_u32(mark))
    if source:
        request += pack_attr(_RTA_SRC, source.packed)
    [body] = exchange(_RTM_GETROUTE, Flags.ACK, request)
    return dict(parse_attrs(body[_ROUTE.size :]))


@lru_cache(maxsize=128)  # Each poll dumps the same routes.
def parse_route(body: bytes) -> Route | None:
    """Return the route in an rtnetlink message body, or None if its kind is ignored."""
    if len(body) < _ROUTE.size:
        return None
    family, prefix, source, tos, table, protocol, scope, kind, flags = _ROUTE.unpack_from(body)
    if source or tos or kind not in _KINDS or flags & (_RTM_F_CLONED | _RTNH_F_DEAD):
        return None
    values = dict(parse_attrs(body[_ROUTE.size :]))
    packed = values.get(RTA_DST, bytes(4 if family == socket.AF_INET else 16))
    network = ipaddress.ip_network((packed, prefix), strict=False)
    table = parse_u32(values.get(RTA_TABLE, b"")) or table
    if table == LOCAL or network.is_link_local or network.is_multicast:
        return None
    next_hop = []
    if kind == RTN_UNICAST:
        hops = values.get(_RTA_MULTIPATH, b"")
        next_hop = [(each, values[each]) for each in _NEXT_HOP_ATTRS if each in values]
        if not next_hop and _RTA_NH_ID in values:
            # For a nexthop object (ip-nexthop(8)), the kernel may report only its id.
            next_hop = [(_RTA_NH_ID, values[_RTA_NH_ID])]
        if hops:
            next_hop = [(each, value) for each, value in next_hop if each != _RTA_MULTIPATH]
            next_hop.append((_RTA_MULTIPATH, _set_hop_flags(hops, 0)))
    return Route(
        network,
        kind,
        table,
        parse_route_devices(values) if next_hop else (),
        parse_u32(values.get(RTA_PRIORITY, b"")),
        tuple(next_hop),
        scope,
        protocol,
    )


def parse_route_devices(values: Mapping[int, bytes]) -> tuple[int, ...]:
    """Return the output interface indexes in a route's attributes."""
    hops = _parse_hops(values.get(_RTA_MULTIPATH, b""))
    found = (parse_u32(values.get(RTA_OIF, b"")), *(device for _, _, _, device in hops))
    return tuple(device for device in found if device)


def build_default_route(gateway: Address, source: Address | None, device: int) -> Route:
    """Build a default route via ``gateway``, which yields to one added without a metric."""
    next_hop = (
        (RTA_OIF, pack_u32(device)),
        (RTA_GATEWAY, gateway.packed),
        *([(_RTA_PREFSRC, source.packed)] if source else []),
    )
    everything = ipaddress.ip_network((gateway, 0), strict=False)
    return Route(
        everything, devices=(device,), priority=2048, next_hop=next_hop, protocol=PROTO_MESHNET
    )


def build_replace_request(route: Route) -> RequestMessage:
    """Build a netlink request that adds ``route`` to its table, replacing any to that network."""
    flags, next_hop = 0, route.next_hop
    if route.network.version == 4 and route.has_gateway:
        # Mark the gateway on-link, as in the original table. Otherwise the kernel would resolve it
        # through routes that now lead elsewhere.
        flags = _RTNH_F_ONLINK
        next_hop = tuple(
            (kind, _set_hop_flags(value, flags) if kind == _RTA_MULTIPATH else value)
            for kind, value in next_hop
        )
    attrs = b"".join(pack_attr(kind, value) for kind, value in next_hop)
    return _RTM_NEWROUTE, Flags.REPLACE, _pack_route_key(route, flags) + attrs


def build_delete_request(route: Route) -> RequestMessage:
    """Build an rtnetlink request that deletes ``route`` from its routing table."""
    return _RTM_DELROUTE, Flags.ACK, _pack_route_key(route, 0)


def _pack_route_key(route: Route, flags: int) -> bytes:
    network = route.network
    family = socket.AF_INET if network.version == 4 else socket.AF_INET6
    head = _ROUTE.pack(
        *(family, network.prefixlen, 0, 0, 0, route.protocol, route.scope, route.kind, flags)
    )
    return (
        head
        + pack_attr(RTA_TABLE, pack_u32(route.table))
        + (pack_attr(RTA_DST, network.network_address.packed) if network.prefixlen else b"")
        + (pack_attr(RTA_PRIORITY, pack_u32(route.priority)) if route.priority else b"")
    )


def _parse_hops(value: bytes) -> Iterator[tuple[int, int, int, int]]:
    """Yield (offset, size, weight, device) for each next hop of a multipath route."""
    offset = 0
    while offset + _NEXT_HOP.size <= len(value):
        size, _, weight, device = _NEXT_HOP.unpack_from(value, offset)
        if size < _NEXT_HOP.size:
            return
        yield offset, size, weight, device
        offset += (size + 3) & ~3


def _set_hop_flags(hops: bytes, flags: int) -> bytes:
    changed = bytearray(hops)
    for offset, size, weight, device in _parse_hops(hops):
        _NEXT_HOP.pack_into(changed, offset, size, flags, weight, device)
    return bytes(changed)


def covers(outer: Network, inner: Network) -> bool:
    """Return True if ``inner`` is a subnet of ``outer``; False if their families differ."""
    return (
        outer.version == inner.version
        and outer.prefixlen <= inner.prefixlen
        and inner.network_address in outer
    )


def sort_by_preference(routes: Iterable[Route]) -> list[Route]:
    """Sort routes in the kernel's order of preference: longest prefix, then lowest metric."""
    return sorted(routes, key=lambda route: (-route.network.prefixlen, route.priority))
