"""Tracks the names that only Docker's embedded resolver knows: other networks' and links'.

With ``ndots:1``, a client first queries a short name with its search domain, which the mesh's DNS
server rejects. Docker then answers the short name itself, so that server never sees the success.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable
from typing import NamedTuple

from meshnet.containers.docker_client import Container, NetworkEndpoint
from meshnet.features.docker.network_driver import get_port_name

# Docker serves no names on its predefined networks.
_PREDEFINED_NETWORKS = ("bridge", "host", "none")
_MAX_CLIENTS = 4096


class _Client(NamedTuple):
    networks: set[str]
    links: set[tuple[str, str, str]]
    """The alias, the network and the target's name of each ``--link``."""


class EmbeddedNames:
    """The names of this host's containers on user-defined networks other than the mesh's."""

    def __init__(self, domain: str) -> None:
        self._suffix = f".{domain}"
        self._names: dict[str, set[tuple[str, str]]] = {}
        """The pairs of a network and a name, by container. Links refer to them as ``/NAME``."""
        self._holders: Counter[tuple[str, str]] = Counter()
        self._clients: dict[str, _Client] = {}
        """By overlay address. A client stays, as it may exit before its look-up is reported."""

    def resolves(self, client: str, name: str) -> bool:
        """Return True if Docker resolves the short form of ``name`` for this overlay address."""
        if (known := self._clients.get(client)) is None:
            return False
        short = name.removesuffix(self._suffix)
        pairs = [(network, short) for network in known.networks]
        pairs += [
            (network, f"/{target}") for alias, network, target in known.links if alias == short
        ]
        return any(pair in self._holders for pair in pairs)

    def update(self, container: Container, mesh_ports: Collection[str]) -> None:
        """Replace a container's names and networks by those in its description."""
        pairs, served, addresses, client = set(), set(), [], _Client(set(), set())
        for endpoint in container.endpoints:
            if not endpoint.id or (network := endpoint.network) in _PREDEFINED_NETWORKS:
                continue
            aliases = endpoint.dns_names or endpoint.aliases
            names = {each.lower() for each in (container.name, *aliases)}
            pairs |= {(network, f"/{name}") for name in names}
            for link in endpoint.links:
                target, _, alias = link.lower().partition(":")
                client.links.add((alias or target, network, target))
            if get_port_name(endpoint.id) in mesh_ports:
                served |= names
                addresses += [str(each) for each in endpoint.addresses if each.version == 4]
            else:
                client.networks.add(network)
                pairs |= {(network, name) for name in names}
        for address in addresses:
            self._clients.pop(address, None)
            if any(client):
                self._clients[address] = client
        while len(self._clients) > _MAX_CLIENTS:
            del self._clients[next(iter(self._clients))]
        # A client may append the mesh's domain itself to a name that the mesh serves.
        self._replace(container.id, {each for each in pairs if each[1] not in served})

    def disconnect(self, container: str, network: str) -> None:
        """Remove a container's names on a network. A container that stops leaves all networks."""
        self._replace(container, {p for p in self._names.get(container, ()) if p[0] != network})

    def clear(self) -> None:
        self._names.clear()
        self._holders.clear()

    def _replace(self, container: str, pairs: set[tuple[str, str]]) -> None:
        for each in self._names.pop(container, ()):
            self._holders[each] -= 1
            if not self._holders[each]:
                del self._holders[each]
        if pairs:
            self._names[container] = pairs
            self._holders.update(pairs)


def has_user_network(endpoints: Iterable[NetworkEndpoint]) -> bool:
    return any(each.network not in _PREDEFINED_NETWORKS for each in endpoints)
