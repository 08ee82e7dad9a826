"""Tracks the names that only Docker's embedded resolver knows: those on other networks.

With ``ndots:1``, a client first queries a short name with its search domain, which the mesh's DNS
server rejects. Docker then answers the short name itself, so that server never sees the success.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Mapping
from typing import Any

from meshnet.features.docker.metadata import iter_endpoints

# Docker serves no names on its predefined networks.
_PREDEFINED_NETWORKS = ("bridge", "host", "none")
_MAX_CLIENTS = 4096


class EmbeddedNames:
    """The names of this host's containers on user-defined networks other than the mesh's."""

    def __init__(self, domain: str) -> None:
        self._suffix = f".{domain}"
        self._names: dict[str, set[tuple[str, str]]] = {}
        """The pairs of a network and a name, by container."""
        self._holders: Counter[tuple[str, str]] = Counter()
        self._networks: dict[str, set[str]] = {}
        """By overlay address. A client stays, as it may exit before its look-up is reported."""

    def resolves(self, client: str, name: str) -> bool:
        """Return True if Docker resolves the short form of ``name`` for this overlay address."""
        short = name.removesuffix(self._suffix)
        return any((network, short) in self._holders for network in self._networks.get(client, ()))

    def update(self, inspected: Mapping[str, Any], mesh_ports: Container[str]) -> None:
        """Replace a container's names and networks by those in its inspect document."""
        pairs, served, addresses = set(), set(), []
        for port, network, settings in iter_endpoints(inspected):
            # DNSNames, which includes the host name, exists since Docker 25.
            aliases = settings.get("DNSNames") or settings.get("Aliases") or ()
            names = {each.lower() for each in (inspected["Name"].lstrip("/"), *aliases)}
            if port in mesh_ports:
                served |= names
                if address := settings.get("IPAddress"):
                    addresses.append(address)
            elif settings.get("EndpointID") and network not in _PREDEFINED_NETWORKS:
                pairs |= {(network, name) for name in names}
        for address in addresses:
            self._networks.pop(address, None)
            if pairs:
                self._networks[address] = {network for network, _ in pairs}
        while len(self._networks) > _MAX_CLIENTS:
            del self._networks[next(iter(self._networks))]
        # A client may append the mesh's domain itself to a name that the mesh serves.
        self._replace(inspected["Id"], {each for each in pairs if each[1] not in served})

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


def has_user_network(container: Mapping[str, Any]) -> bool:
    return any(network not in _PREDEFINED_NETWORKS for _, network, _ in iter_endpoints(container))
