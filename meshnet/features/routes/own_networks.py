"""The networks that a host reaches without the mesh, which its subnet routes must spare."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from ipaddress import ip_network
from typing import NamedTuple

from meshnet.features.routes.model import find_overlap
from meshnet.ids import Network
from meshnet.linux.addresses import host_addresses
from meshnet.linux.firewall.interfaces import read_uplinks
from meshnet.linux.links import Link, find_link
from meshnet.linux.routing.routes import MAIN, covers
from meshnet.linux.routing.subnet_table import list_own_routes


class OwnNetworks(NamedTuple):
    """A host's present networks. ``bridges`` names the container bridge of some ``on_link``."""

    on_link: Collection[Network] = ()
    routed: Collection[Network] = ()
    bridges: Mapping[Network, str] = frozendict()

    def find_exclusions(self, prefix: Network) -> set[Network]:
        """Return the parts of ``prefix`` that the host keeps reaching without the mesh.

        These are its on-link networks, and the routed ones that are no wider than ``prefix``.
        """
        if prefix in self.routed or any(covers(each, prefix) for each in self.on_link):
            return {prefix}
        return {each for each in (*self.on_link, *self.routed) if covers(prefix, each)}

    def find_lan_within(self, prefix: Network) -> Network | None:
        """Return the widest of the host's links to other machines within ``prefix``, or None."""
        lans = (each for each in self.on_link if covers(prefix, each) and each not in self.bridges)
        return min(lans, key=lambda each: (each.prefixlen, int(each[0])), default=None)


def read_own_networks(prefixes: Sequence[Network], peer_hosts: Collection[str]) -> OwnNetworks:
    """Return the host's networks, as far as they concern ``prefixes``. Raises OSError."""
    interfaces = {each.network: each.interface for each in host_addresses()}
    bridges = {
        network: name
        for network, name in interfaces.items()
        if find_overlap(network, prefixes) and is_container_bridge(find_link(name))
    }
    on_link = set(interfaces)
    # Before Linux 5.16, the kernel's tunnels to the peers lack the node's fwmark.
    routed = {ip_network(each.partition("%")[0]) for each in peer_hosts}
    for route in list_own_routes(prefixes):
        routed.add(route.network)
        routed.update(ip_network(address) for address, _ in route.list_gateways())
        # DHCPv6 assigns a /128, so only a route shows the LAN.
        if route.table == MAIN and route.devices and not (route.has_gateway or route.is_catch_all):
            on_link.add(route.network)
    return OwnNetworks(on_link, routed, bridges)


def is_container_bridge(link: Link | None) -> bool:
    """Return True for a bridge that leads to no other machine. Raises OSError."""
    return link is not None and link.kind == "bridge" and link.name not in read_uplinks().bridges
