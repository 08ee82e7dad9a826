"""Determines whether this host can forward to a prefix, and publishes the result as an offer."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from meshnet.aio.mesh import Mesh
from meshnet.features.endpoints import EndpointTable, Entry
from meshnet.features.routes.model import find_overlap
from meshnet.features.routes.own_networks import is_container_bridge
from meshnet.ids import Interface, Network
from meshnet.linux.firewall import forwarding
from meshnet.linux.links import find_link_by_index
from meshnet.linux.routing.routes import Route, covers
from meshnet.linux.routing.subnet_table import list_own_routes

OFFERS = "route-gateways"
"""The channel with each gateway's record for each of its routes (wire.md section 6.17)."""


class OwnPath(NamedTuple):
    """A gateway's own path to a prefix, which is usable unless it has an ``error``.

    ``note`` is a reason to doubt that it leads to the network's machines.
    """

    error: str = ""
    note: str = ""
    devices: tuple[str, ...] = ()


def read_paths(
    prefixes: Collection[Network], overlay: Collection[Network]
) -> dict[Network, OwnPath]:
    """Return this host's path to each prefix. Raises OSError."""
    routes = [
        route
        for route in list_own_routes(prefixes)
        if not any(hop in each for hop, _ in route.list_gateways() for each in overlay)
    ]
    return {prefix: _judge_path(prefix, routes, overlay) for prefix in prefixes}


def _leads_to_machines(route: Route) -> bool:
    """Return False for a host route or a route to local containers, which come and go."""
    links = filter(None, map(find_link_by_index, route.devices))
    return route.network.num_addresses > 1 and not all(map(is_container_bridge, links))


def _judge_path(prefix: Network, routes: Sequence[Route], overlay: Collection[Network]) -> OwnPath:
    used = [each for each in routes if covers(prefix, each.network) and _leads_to_machines(each)]
    used = used or [each for each in routes if covers(each.network, prefix)][:1]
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
        note = f"has only its default route to the private network {prefix}, and no explicit one"
    return OwnPath(error, note, devices)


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
