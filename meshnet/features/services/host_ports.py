"""Refuses to publish a port that the nodes use. Each host's balancer spares other processes."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from ipaddress import IPv4Address
from itertools import product

from meshnet.feature import Node
from meshnet.features import dns
from meshnet.features.fastpath import FASTPATH_PORT
from meshnet.features.ipam import service_of
from meshnet.features.services import syntax
from meshnet.features.services.model import PublishedPort
from meshnet.features.workers import WORKERS
from meshnet.linux import sock_diag

_PROTOCOLS = ("tcp", "udp")


def check_node_ports(node: Node, published: Sequence[PublishedPort]) -> None:
    """Raise ValueError for a port that the node uses, or will use once it has containers."""
    for port in published:
        for protocol, numbers, purpose in _iter_node_ports(node, port.address):
            if port.protocol == protocol and port.host_port in numbers:
                raise _build_refusal(port, f"nodes use that port for {purpose}")


def _iter_node_ports(
    node: Node, address: IPv4Address | None
) -> Iterator[tuple[str, Sequence[int], str]]:
    own, settings = int(node.mesh.address.rpartition(":")[2]), node.settings
    yield "tcp", [own], "their links"
    yield "udp", range(own, own + settings[WORKERS]), "their sessions"
    yield "udp", [settings[FASTPATH_PORT] or own + settings[WORKERS]], "the fast path"
    ipam = node.shared(service_of).running
    ranges = ipam.addresses.ranges if ipam is not None else ()
    is_overlay = address == dns.WELL_KNOWN_ADDRESS or any(address and address in r for r in ranges)
    if address is None or is_overlay:
        for protocol in _PROTOCOLS:
            yield protocol, [dns.PORT], "DNS on their overlay addresses"


def check_listeners(published: Sequence[PublishedPort]) -> None:
    """Raise ValueError for a port on which this process listens, as for metrics. This blocks."""
    own = set(sock_diag.list_socket_inodes(os.getpid()))
    for protocol in _PROTOCOLS:
        listeners = [each for each in sock_diag.list_listeners(protocol) if each.inode in own]
        for port, listener in product(published, listeners):
            is_same = (port.protocol, port.host_port) == (protocol, listener.port)
            if is_same and listener.overlaps(port.address or IPv4Address(0)):
                raise _build_refusal(port, "this node listens on that port")


def _build_refusal(port: PublishedPort, cause: str) -> ValueError:
    remedy = "use another host port or host address"
    return ValueError(f"cannot publish {syntax.format_published([port])}: {cause}; {remedy}")
