"""Chooses which of the host's addresses a container uses as its DNS server."""

from __future__ import annotations

from collections.abc import Sequence

from meshnet.feature import Node
from meshnet.features.attach.ports import Ports
from meshnet.features.dns import LISTEN, NO_DNS, PORT, BindAddress, provide_dns_service
from meshnet.features.ipam import HOST
from meshnet.ids import Address, Interface


async def choose_dns_server(
    addresses: Sequence[Interface], node: Node, ports: Ports, current: Address | None = None
) -> Address | None:
    """Return a DNS server that the container can reach, preferring ``current``; else None."""
    if node.settings[NO_DNS]:
        return None
    names = await node.shared(provide_dns_service).start()
    await names.serve_containers()
    usable = [
        host_address.ip
        for host_address in sorted(ports.service.host.all, key=lambda each: each.version)
        for container_address in addresses
        # An IPv4 subnet reaches the host via its default route. resolv.conf cannot specify a port.
        if container_address.ip in host_address.network
        and (host_address.version == 4 or host_address.ip in container_address.network)
        and names.is_listening(BindAddress(host_address.ip, PORT))
    ]
    return current if current in usable else next(iter(usable), None)


def is_dns_server_gone(server: Address, node: Node, ports: Ports) -> bool:
    """Return True if this node no longer serves DNS on ``server``, port conflicts aside."""
    addresses, host = ports.service.addresses, ports.service.host
    is_ours = addresses.twins.original(server) in addresses.lookup(HOST) or any(
        each.ip == server for each in host.all
    )
    is_served = any(
        port == PORT and (configured is None or configured.is_unspecified or configured == server)
        for configured, port in node.settings[LISTEN] or [(None, PORT)]
    )
    return node.settings[NO_DNS] or not (is_ours and is_served)
