"""The routing table of subnet routes, which precedes the main table and outlives the node.

Each prefix has an unreachable route, so that its packets never follow the default route, even once
the kernel has deleted the gateway's route with its device. A throw route leaves a network to the
host's other tables. The nodes of a host share the table, and tell their routes apart by the metric.

A packet from one of the host's underlay addresses skips the table: it answers a connection that has
arrived outside the mesh, or belongs to one that is older than the route.
"""

from __future__ import annotations

import socket
import zlib
from collections import Counter
from collections.abc import Collection, Mapping
from ipaddress import ip_address

from meshnet.ids import Address, Network
from meshnet.linux.addresses import host_addresses, most_useful
from meshnet.linux.netlink import pack_u32
from meshnet.linux.routing.route_filter import list_relevant_routes
from meshnet.linux.routing.route_sync import send_batch, sync_routes
from meshnet.linux.routing.routes import (
    MAIN,
    PROTO_MESHNET,
    RTA_GATEWAY,
    RTA_OIF,
    RTN_THROW,
    RTN_UNREACHABLE,
    Route,
    build_delete_request,
    sort_by_preference,
)
from meshnet.linux.routing.rules import (
    FAMILIES,
    MAIN_PRIORITY,
    SUBNET_TABLE,
    Rule,
    Skip,
    add_skip,
    delete_skip,
    list_rules,
    place_rule,
)

MAX_HOST_ROUTES = 32768
"""The limit of a dump's relevant routes, which take a second to parse."""
MAX_SKIPPED_ADDRESSES = 64
"""Each route lookup visits a rule for each of them, and IPVS gives a host thousands."""


def list_subnet_routes(interface: str) -> list[Route]:
    """Return the table's routes for an overlay interface. Raises OSError."""
    metrics = _compute_metrics(interface)
    return [each for each in _read_table() if each.priority in metrics]


def list_own_routes(prefixes: Collection[Network]) -> list[Route]:
    """Return the routes that the host's packets could take without the mesh. Raises OSError."""
    rules = (rule for family in FAMILIES.values() for rule in list_rules(family))
    tables = {MAIN, *(each.table for each in rules if each.is_foreign and not each.skips_host)}
    return sort_by_preference(
        each
        for each in list_relevant_routes(prefixes, (), (), MAX_HOST_ROUTES, tables)
        if each.table in tables and each.protocol != PROTO_MESHNET and each.kind != RTN_THROW
    )


def write_subnet_routes(
    interface: str,
    next_hops: Mapping[Network, Address | None],
    excluded: Collection[Network],
    own_sites: Collection[Network],
    overlay: Collection[Network],
) -> list[Network]:
    """Replace an interface's routes; return the prefixes that the kernel rejects. Raises OSError.

    A prefix without a next hop is unreachable, unless it is among ``own_sites``. The ``excluded``
    networks get throw routes. ``overlay`` has the networks of the interface's overlay addresses.
    """
    device = RTA_OIF, pack_u32(socket.if_nametoindex(interface))
    preferred = [Route(each, RTN_THROW) for each in excluded]
    preferred += [
        Route(prefix, next_hop=(device, (RTA_GATEWAY, address.packed)))
        for prefix, address in next_hops.items()
        if address is not None
    ]
    fallbacks = [Route(each, RTN_UNREACHABLE) for each in next_hops if each not in own_sites]
    table, metrics = _read_table(), _compute_metrics(interface)
    rejected: list[Route] = []
    for metric, routes in zip(metrics, (preferred, fallbacks), strict=True):
        fields = {"table": SUBNET_TABLE, "priority": metric, "protocol": PROTO_MESHNET}
        installed = (each for each in table if each.priority == metric)
        rejected += sync_routes([each.replaced(**fields) for each in routes], installed)
    others = [each for each in table if each.priority not in metrics]
    versions = {each.network.version for each in (*preferred, *fallbacks, *others)}
    _place_rules(versions, _list_underlay_addresses(others, overlay) if versions else ())
    return [each.network for each in rejected]


def remove_subnet_routes(interfaces: Collection[str]) -> None:
    """Remove the routes for these interfaces, and for missing ones. Raises OSError."""
    if table := _read_table():
        others = (name for _, name in socket.if_nameindex() if name not in interfaces)
        kept = {metric for name in others for metric in _compute_metrics(name)}
        send_batch([build_delete_request(each) for each in table if each.priority not in kept])
        rest = [each for each in table if each.priority in kept]
        _place_rules({each.network.version for each in rest}, _list_underlay_addresses(rest, ()))


def _compute_metrics(interface: str) -> tuple[int, int]:
    """Return the metrics of an interface's preferred routes and of its unreachable routes."""
    metric = 2 + 2 * (zlib.crc32(interface.encode()) & 0xFFFF)
    return metric, metric + 1


def _read_table() -> list[Route]:
    # Most hosts have no subnet routes, and the rules are much cheaper to dump.
    if all(rule.table != SUBNET_TABLE for each in FAMILIES.values() for rule in list_rules(each)):
        return []
    routes = list_relevant_routes((), (), (SUBNET_TABLE,), MAX_HOST_ROUTES)
    return [each for each in routes if each.table == SUBNET_TABLE]


def _list_underlay_addresses(
    others: Collection[Route], overlay: Collection[Network]
) -> list[Address]:
    """Return the addresses outside ``overlay`` and off the interfaces of the routes ``others``."""
    metrics = {each.priority for each in others}
    entries = [
        each
        for each in host_addresses()
        if each.is_usable and not each.ours and each.network not in overlay
        if metrics.isdisjoint(_compute_metrics(each.interface))
    ]
    return list(map(ip_address, most_useful(entries, MAX_SKIPPED_ADDRESSES)))


def _place_rules(versions: Collection[int], underlay: Collection[Address]) -> None:
    """Keep the table's rule for these IP versions, behind a skip for each underlay address."""
    for version, family in FAMILIES.items():
        rules = list_rules(family)
        others = [r for r in rules if not (r.is_ours or r.skip or r.table == SUBNET_TABLE)]
        priority = _choose_priority(others)
        target = min((r.priority for r in others if r.priority > priority), default=MAIN_PRIORITY)
        sources = (each for each in underlay if each.version == version and version in versions)
        wanted = Counter(Skip(priority - 1, each, target) for each in sources)
        installed = Counter(each.skip for each in rules if each.skip)
        for skip in wanted - installed:
            add_skip(skip)
        place_rule(family, SUBNET_TABLE, priority if version in versions else None, rules)
        for skip in (installed - wanted).elements():
            delete_skip(skip)


def _choose_priority(others: Collection[Rule]) -> int:
    """Return a priority ahead of the main table, and of a VPN's table with a default route.

    That priority and the one before it are free, so that a skip passes no other rule.
    """
    vpns = (r for r in others if r.is_foreign and r.table and not (r.destination or r.skips_host))
    limit = min((each.priority for each in vpns), default=MAIN_PRIORITY)
    taken = {each.priority for each in others}
    return next((p for p in range(limit - 1, 1, -1) if taken.isdisjoint((p - 1, p))), 1)
