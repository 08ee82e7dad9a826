"""The names that a local container has from its runtime: those of private networks, and links.

With ``ndots:1``, a client queries ``db.mesh.internal`` before its runtime sees ``db``. The server
answers with the private address, because after NXDOMAIN the next search domain could have a ``db``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any

from meshnet._util.hostnames import Labels, split_labels
from meshnet.features.dns import LocalEndpoint

AddressesByName = Mapping[Labels, list[bytes]]

UNREACHABLE = [bytes([255] * 4)]
"""The answer for a name if, after NXDOMAIN, Docker would find another project's on the mesh.

A connection to the limited broadcast address fails immediately, and no container can acquire it.
"""


class PrivateNames:
    """The DNS server's copy of `LocalContainers`."""

    def __init__(self) -> None:
        self._containers: dict[str, list[LocalEndpoint]] = {}
        self._clients: dict[str, list[LocalEndpoint]] = {}
        """The endpoints of the container that has each address."""

    def __contains__(self, address: bytes) -> bool:
        return address.hex() in self._clients

    def update(self, changed: Mapping[str, Any]) -> None:
        """Replace the endpoints of some containers. A container without any is removed."""
        for id_, endpoints in changed.items():
            self._containers.pop(id_, None)
            if endpoints:
                self._containers[id_] = [LocalEndpoint(*each) for each in endpoints]
        containers = self._containers.values()
        self._clients = {a: own for own in containers for each in own for a in each.addresses}

    def list_networks(self, addresses: Iterable[bytes]) -> list[str]:
        """Return the user-defined networks of the container that has one of ``addresses``."""
        endpoints = (each for address in addresses for each in self._clients.get(address.hex(), ()))
        return [each.network for each in endpoints if each.addresses]

    def collect(self, client: bytes, is_overlay: Callable[[bytes], bool]) -> AddressesByName | None:
        """Return a client's private names, or None while those of a neighbour are unknown."""
        own = {each.network: each for each in self._clients.get(client.hex(), ()) if each.addresses}
        mesh = {name for name, each in own.items() if is_overlay(bytes.fromhex(each.addresses[0]))}
        found: dict[Labels, list[bytes]] = {}
        on_mesh: set[str] = set()
        for endpoints in self._containers.values() if own else ():
            # The mesh resolves the names on its own networks, to the replicas of all hosts.
            taken = {name for each in endpoints if each.network in mesh for name in each.names}
            on_mesh.update(taken if any(each.addresses for each in endpoints) else ())
            for each in (each for each in endpoints if each.network in own):
                if not each.names and each.network not in mesh:
                    return None
                links = (alias for alias, target in own[each.network].links if target in each.names)
                for name in {*each.names, *links} - taken:
                    addresses = found.setdefault(split_labels(name), [])
                    addresses += map(bytes.fromhex, each.addresses)
                taken.update(each.names if each.addresses else ())
        return found | {n: UNREACHABLE for n in map(split_labels, on_mesh) if found.get(n) == []}
