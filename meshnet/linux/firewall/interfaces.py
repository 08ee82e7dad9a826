"""Reads the facts about the host's interfaces on which its firewall rules depend."""

from __future__ import annotations

from collections.abc import Collection

from meshnet.ids import Interface, Network
from meshnet.linux.addresses import host_addresses
from meshnet.linux.bridge import is_node_device
from meshnet.linux.device_stack import DeviceStack
from meshnet.linux.links import Link, find_link, list_links
from meshnet.linux.netlink import parse_u32
from meshnet.linux.routing.routes import lookup_route
from meshnet.values import Value

# Global addresses for which a host is unlikely to have a specific route (RFC 5737, RFC 3849). They
# are only looked up in the routing tables.
_DEFAULT_ROUTE_PROBES = ("203.0.113.255", "2001:db8:ffff::ffff")


class Uplinks(Value):
    """The interfaces that lead to other machines.

    ``default`` are those with a default route. ``bridges`` are the bridges among them and those
    with a NIC; every other bridge is taken to hold containers or virtual machines.
    """

    default: tuple[str, ...] = ()
    bridges: tuple[str, ...] = ()


class Interfaces(Value):
    """The node's ``overlay`` interface (a bridge or its ``tap``), and the host's other interfaces.

    ``addresses`` are the host's overlay addresses. ``local`` holds all its addresses, packed, and
    ``local_networks`` their networks.
    ``egress`` names the interfaces on which the replies to egress traffic arrive.
    """

    overlay: Link
    tap: str
    addresses: tuple[Interface, ...]
    local: frozenset[bytes]
    local_networks: frozenset[Network]
    uplinks: Uplinks
    egress: tuple[str, ...]
    has_ipv6: bool

    def list_networks(self, version: int) -> list[Network]:
        """Return the overlay networks of one IP version in which the host has an address."""
        return list(dict.fromkeys(a.network for a in self.addresses if a.version == version))


def read_uplinks() -> Uplinks:
    """Find the host's uplinks; this is slow with many containers. Raises OSError."""
    links = list_links()
    routes = filter(None, (lookup_route(address, 0) for address in _DEFAULT_ROUTE_PROBES))
    indexes = {parse_u32(route[0] or b"") for route in routes}
    default = tuple(link.name for link in links if link.index in indexes and not link.is_loopback)
    stack = DeviceStack(links, ())
    bridges = (link.name for link in links if link.kind == "bridge")
    return Uplinks(default, tuple(n for n in bridges if n in default or not stack.is_inner(n)))


def read_interfaces(
    name: str, tap: str, uplinks: Uplinks, configured: Collection[object]
) -> Interfaces | None:
    """Read the addresses of the overlay interface ``name``; None if it is gone. Raises OSError.

    An external bridge may also carry other networks, so only the addresses that a node has added
    and the ``configured`` ones count there.
    """
    link = find_link(name)
    if link is None:
        return None
    entries = host_addresses()
    usable = [entry for entry in entries if entry.is_usable]
    is_dedicated = link.kind != "bridge" or is_node_device(link)
    own = {e.cidr: e.ours for e in usable if e.interface == name}
    addresses = tuple(
        a for a, is_added in own.items() if is_dedicated or is_added or a in configured
    )
    addressed = dict.fromkeys(entry.interface for entry in usable if entry.address.version == 4)
    egress = tuple(each for each in addressed if each in uplinks.default) or tuple(addressed)
    local = frozenset(entry.address.packed for entry in entries)
    networks = frozenset(entry.network for entry in usable)
    has_ipv6 = any(entry.interface == name and entry.address.version == 6 for entry in entries)
    return Interfaces(link, tap, addresses, local, networks, uplinks, egress, has_ipv6)
