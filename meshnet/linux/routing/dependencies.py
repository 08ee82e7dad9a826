"""Lists the addresses that the host depends on: DNS servers, gateways and connected hosts.

No route need name them, so an overlay network can shadow them without overlapping a local network.
"""

from __future__ import annotations

import contextlib
import enum
import errno
import functools
import socket
import struct
from collections.abc import Iterable, Iterator
from ipaddress import IPv6Address, ip_address
from pathlib import Path

from meshnet.errors import MeshError
from meshnet.ids import Address
from meshnet.linux import sock_diag
from meshnet.linux.addresses import host_addresses
from meshnet.linux.commands import run_program
from meshnet.linux.resolv_conf import RESOLVED_UPSTREAM_CONF, read_resolver, read_system_servers
from meshnet.linux.resolved import get_resolved_incarnation, is_resolved_in_netns
from meshnet.linux.routing.routes import list_host_routes
from meshnet.linux.routing.rules import SUBNET_TABLE
from meshnet.values import Value

# linux/inet_diag.h
_RESPONSE = struct.Struct("=8x16s16s")
"""The fields of struct inet_diag_msg that are used: the local and the remote address."""

# The upstream servers of a local dnsmasq, as NetworkManager and Debian's resolvconf list them.
_FORWARDER_CONFS = (
    Path("/run/NetworkManager/no-stub-resolv.conf"),
    Path("/run/dnsmasq/resolv.conf"),
)
# One of these changes whenever the servers of systemd-resolved do.
_RESOLVED_STATE = (
    RESOLVED_UPSTREAM_CONF,
    Path("/run/systemd/resolve/netif"),
    Path("/run/systemd/netif/links"),
)


class Role(enum.StrEnum):
    """The reason why the host depends on an address. The values are stored on disk."""

    RESOLVER = "resolver"
    GATEWAY = "gateway"
    CONNECTION = "connection"


_DESCRIPTIONS = {
    Role.RESOLVER: "DNS server",
    Role.GATEWAY: "gateway",
    Role.CONNECTION: "connection peer",
}


class Dependency(Value):
    """An address that the host uses outside the mesh."""

    address: Address
    role: Role

    def __str__(self) -> str:
        return f"{self.address} is a {_DESCRIPTIONS[self.role]} of this host"


def list_dependencies(max_routes: int) -> list[Dependency]:
    """Return the host's dependencies, the most important first. May block; raises OSError.

    Gateways are ignored if the host has more than ``max_routes`` routes.
    """
    found = [Dependency(address, Role.RESOLVER) for address in list_resolvers()]
    try:
        found += [
            Dependency(gateway, Role.GATEWAY)
            for route in list_host_routes(max_routes)
            if route.table != SUBNET_TABLE
            for gateway, _ in route.list_gateways()
        ]
    except OSError as error:
        if error.errno != errno.E2BIG:
            raise
    found += [Dependency(address, Role.CONNECTION) for address in list_connection_peers()]
    local = {entry.address for entry in host_addresses()}
    return [each for each in dict.fromkeys(found) if each.address not in local]


def list_configured_resolvers() -> list[Address]:
    """Return the DNS servers in resolv.conf, and those that files list behind a local stub."""
    servers = _parse_servers(read_system_servers())
    if any(server.is_loopback for server in servers):
        for path in _FORWARDER_CONFS:
            servers += _parse_servers(read_resolver(path).servers)
    return servers


def list_resolvers() -> list[Address]:
    """Return all DNS servers of the host. May block, as it may run resolvectl(1).

    systemd-resolved omits from its resolv.conf the servers for single domains, such as a VPN's.
    """
    servers = list_configured_resolvers()
    if (incarnation := get_resolved_incarnation()) is not None:
        servers += _query_resolved((incarnation, *map(_read_mtime_ns, _RESOLVED_STATE)))
    return list(dict.fromkeys(servers))


@functools.lru_cache(maxsize=1)
def _query_resolved(_cache_key: object) -> list[Address]:
    """Return the global and per-link servers of this network namespace's systemd-resolved."""
    if not is_resolved_in_netns():
        return []
    words = list(read_resolver(RESOLVED_UPSTREAM_CONF).servers)
    with contextlib.suppress(MeshError, OSError):  # resolvectl needs D-Bus.
        words += run_program("resolvectl", "dns").split()
    return _parse_servers(words)


def _read_mtime_ns(path: Path) -> int:
    with contextlib.suppress(OSError):
        return path.stat().st_mtime_ns
    return 0


def _parse_servers(words: Iterable[str]) -> list[Address]:
    """Parse the words of the form ``ADDRESS[:PORT][%INTERFACE][#NAME]``, and skip all others."""
    found = []
    for word in words:
        host = word.partition("#")[0].partition("%")[0]
        if host.startswith("["):
            host = host[1:].partition("]")[0]
        elif host.count(":") == 1:
            host = host.partition(":")[0]
        with contextlib.suppress(ValueError):
            found.append(_unmap(ip_address(host)))
    return found


def list_connection_peers() -> list[Address]:
    """Return the remote addresses of the connected TCP and UDP sockets on underlay addresses.

    Raises OSError.
    """
    underlay = {entry.address for entry in host_addresses() if entry.is_usable and not entry.ours}
    return list(dict.fromkeys(remote for local, remote in _dump_sockets() if local in underlay))


def _dump_sockets() -> Iterator[tuple[Address, Address]]:
    """Yield the local and the remote address of connected sockets, using sock_diag(7)."""
    for protocol in ("tcp", "udp"):
        for family, size in ((socket.AF_INET, 4), (socket.AF_INET6, 16)):
            responses = []
            with contextlib.suppress(OSError):  # The kernel may lack the diag module.
                responses = sock_diag.dump(family, protocol, is_connected=True)
            for local, remote in dict.fromkeys(map(_RESPONSE.unpack_from, responses)):
                yield _unmap(ip_address(local[:size])), _unmap(ip_address(remote[:size]))


def _unmap(address: Address) -> Address:
    """Return the IPv4 address in an IPv4-mapped IPv6 address, and any other address unchanged."""
    return (address.ipv4_mapped or address) if isinstance(address, IPv6Address) else address
