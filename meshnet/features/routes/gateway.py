"""Determines whether this host can forward to a prefix, and publishes the result as an offer."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Mapping, Sequence
from ipaddress import ip_address
from typing import NamedTuple

from meshnet.aio.mesh import Mesh
from meshnet.features.endpoints import EndpointTable, Entry
from meshnet.features.routes.model import find_overlap
from meshnet.ids import Interface, Network
from meshnet.linux.firewall import conntrack, forwarding, nftables
from meshnet.linux.firewall.interfaces import read_uplinks
from meshnet.linux.firewall.isolation_rules import NAT
from meshnet.linux.firewall.tables import IP_FAMILIES, build_table_id
from meshnet.linux.links import find_link_by_index
from meshnet.linux.routing.routes import (
    Route,
    covers,
)
from meshnet.linux.routing.subnet_table import list_own_routes

OFFERS = "route-gateways"
"""The channel with each gateway's record for each of its routes (wire.md section 6.17)."""


class OwnPath(NamedTuple):
    """A gateway's own path to a prefix, which is usable unless it has an ``error``.

    ``best_length`` is the longest prefix length that the gateway's route has had. A wider route
    does not count, because the kernel falls back to it when the LAN's link fails.
    """

    best_length: int
    error: str = ""
    note: str = ""
    devices: tuple[str, ...] = ()


def read_paths(
    best_lengths: Mapping[Network, int], overlay: Collection[Network]
) -> dict[Network, OwnPath]:
    """Return this host's path to each prefix. Raises OSError."""
    routes = [
        route
        for route in list_own_routes(best_lengths)
        if not any(hop in each for hop, _ in route.list_gateways() for each in overlay)
    ]
    return {p: _judge_path(p, routes, overlay, best) for p, best in best_lengths.items()}


def _leads_to_machines(route: Route) -> bool:
    """Return False for a host route or a route to local containers, which come and go."""
    return route.network.num_addresses > 1 and any(
        link.kind != "bridge" or link.name in read_uplinks().bridges
        for link in filter(None, map(find_link_by_index, route.devices))
    )


def _judge_path(
    prefix: Network, routes: Sequence[Route], overlay: Collection[Network], best_length: int
) -> OwnPath:
    used = [each for each in routes if covers(prefix, each.network) and _leads_to_machines(each)]
    used = used or [each for each in routes if covers(each.network, prefix)][:1]
    lengths = (each.network.prefixlen for each in used if each.devices and not each.is_catch_all)
    if (length := min(prefix.prefixlen, max(lengths, default=0))) < best_length:
        used = []
    links = (find_link_by_index(index) for route in used for index in route.devices)
    devices = tuple(link.name for link in links if link and link.is_running)
    error = note = ""
    if found := find_overlap(prefix, overlay):
        error = f"has the overlay network {found}, which overlaps {prefix}"
    elif not devices:
        error = f"has no route to {prefix}, or the link of that route is down"
    elif all(each.version != prefix.version for each in overlay):
        error = f"has no IPv{prefix.version} overlay address"
    elif prefix.version == 6 and not forwarding.is_ipv6_enabled():
        error = "does not forward IPv6: set its sysctl net.ipv6.conf.all.forwarding=1"
    elif prefix.is_private and used[0].is_catch_all:
        note = f"has only its default route to the private network {prefix}"
    return OwnPath(max(length, best_length), error, note, devices)


def delete_withdrawn_flows(
    interface: str,
    withdrawn: Collection[Network],
    served: Collection[Network],
    overlay: Collection[Network],
) -> None:
    """Delete the clients' source NAT entries, which outlive their rules. Raises OSError."""
    local: set[bytes] = set()  # Egress NAT serves these containers without a subnet route.

    def is_stale(flow: conntrack.Flow) -> bool:
        client, _, server, _ = flow.original
        return (
            client != flow.reply.destination
            and server == flow.reply.source
            and client not in local
            and any(ip_address(client) in each for each in overlay)
            and any(ip_address(server) in each for each in withdrawn)
            and not any(ip_address(server) in each for each in served)
        )

    try:
        for table in (build_table_id(each, NAT, interface) for each in IP_FAMILIES.values()):
            with contextlib.suppress(FileNotFoundError):
                local.update(nftables.read_elements(table, "masqueraded"))
        conntrack.delete_flows(is_stale, [n[0].packed[: n.prefixlen // 8] for n in withdrawn])
    except OSError as error:
        if error.errno not in nftables.NO_SUBSYSTEM:
            raise


async def publish_offers(
    mesh: Mesh, paths: Mapping[Network, OwnPath], addresses: Sequence[Interface]
) -> None:
    """Replace this host's offers, unless they are unchanged. Raises MeshError."""
    channel, offers = mesh.channel(OFFERS, EndpointTable), {}
    for prefix, path in paths.items():
        own = tuple(each.ip for each in addresses if each.version == prefix.version)
        labels = tuple(each for each in (("error", path.error), ("note", path.note)) if each[1])
        offers[str(prefix)] = Entry(str(prefix), addresses=own, labels=labels)
    if offers != (published := {each.id: each for each in channel.value.of(mesh.name)}):
        channel.mark_soft_state()
        await channel.update(EndpointTable.rewrite, published.keys() - offers, offers.values())
