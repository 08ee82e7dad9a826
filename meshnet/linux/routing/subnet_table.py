"""The routing table of subnet routes, which precedes the main table and outlives the node.

Each prefix has an unreachable route, so that its packets never follow the default route, even once
the kernel has deleted the gateway's route with its device. A throw route leaves a network to the
host's other tables. The nodes of a host share the table, and tell their routes apart by the metric.
"""

from __future__ import annotations

import socket
import zlib
from collections.abc import Collection, Mapping

from meshnet.ids import Address, Network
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
    list_rules,
    place_rule,
)

MAX_HOST_ROUTES = 32768
"""The limit of a dump's relevant routes, which take a second to parse."""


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
    interface: str, next_hops: Mapping[Network, Address | None], excluded: Collection[Network]
) -> list[Network]:
    """Replace an interface's routes; return the prefixes that the kernel rejects. Raises OSError.

    A prefix without a next hop is unreachable. The ``excluded`` networks get throw routes.
    """
    device = RTA_OIF, pack_u32(socket.if_nametoindex(interface))
    preferred = [Route(each, RTN_THROW) for each in excluded]
    preferred += [
        Route(prefix, next_hop=(device, (RTA_GATEWAY, address.packed)))
        for prefix, address in next_hops.items()
        if address is not None
    ]
    fallbacks = [Route(each, RTN_UNREACHABLE) for each in next_hops]
    table, metrics = _read_table(), _compute_metrics(interface)
    rejected: list[Route] = []
    for metric, routes in zip(metrics, (preferred, fallbacks), strict=True):
        fields = {"table": SUBNET_TABLE, "priority": metric, "protocol": PROTO_MESHNET}
        installed = (each for each in table if each.priority == metric)
        rejected += sync_routes([each.replaced(**fields) for each in routes], installed)
    _place_rules([*preferred, *fallbacks, *(r for r in table if r.priority not in metrics)])
    return [each.network for each in rejected]


def remove_subnet_routes(interfaces: Collection[str]) -> None:
    """Remove the routes for these interfaces, and for missing ones. Raises OSError."""
    if table := _read_table():
        others = (name for _, name in socket.if_nameindex() if name not in interfaces)
        kept = {metric for name in others for metric in _compute_metrics(name)}
        send_batch([build_delete_request(each) for each in table if each.priority not in kept])
        _place_rules([each for each in table if each.priority in kept])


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


def _place_rules(table: Collection[Route]) -> None:
    """Put the table ahead of the main table, and of a VPN's table with a default route."""
    for version, family in FAMILIES.items():
        rules = list_rules(family)
        vpns = (
            r for r in rules if r.is_foreign and r.table and not (r.destination or r.skips_host)
        )
        priority = max(1, min((each.priority for each in vpns), default=MAIN_PRIORITY) - 1)
        is_needed = any(each.network.version == version for each in table)
        place_rule(family, SUBNET_TABLE, priority if is_needed else None, rules)
