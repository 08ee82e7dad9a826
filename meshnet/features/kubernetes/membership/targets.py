"""Selects the Nodes that a node dials. The mesh's discovery then links it to the other peers.

A node dials its few successors in the order of Node names, so the number of configured links does
not grow with the cluster. Nodes that are down can break that ring. A node therefore also probes
the Nodes whose peer it cannot reach, and dials those that listen, which merges any two groups.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from meshnet.features.kubernetes.api.records import KubernetesNode
from meshnet.features.kubernetes.membership.roster import Member

# The ring survives the loss of any two neighbours.
SUCCESSORS = 3


def map_addresses(own_name: str, nodes: Mapping[str, KubernetesNode]) -> dict[str, str]:
    """Return the address to dial for each other Node by name, in ring order from ``own_name``.

    Of a Node's addresses, the first in a family that our own Node has is preferred.
    """
    own = nodes[own_name].addresses if own_name in nodes else ()
    families = {":" in address for address in own}
    return {
        name: min(nodes[name].addresses, key=lambda address: (":" in address) not in families)
        for name in sorted(nodes, key=lambda name: (name < own_name, name))
        if name != own_name and nodes[name].addresses
    }


def list_missing(addresses: Mapping[str, str], reachable: Iterable[Member]) -> list[str]:
    """Return the addresses of the Nodes that no reachable member backs."""
    backed = {member.node for member in reachable}
    return [address for name, address in addresses.items() if name not in backed]


def select_targets(
    addresses: Mapping[str, str], listening: Collection[str], *, has_discovery: bool
) -> list[str]:
    """Return the addresses to dial: the successors', and those that were found ``listening``.

    Without discovery, no other mechanism creates links, so all Nodes are dialled.
    """
    return [
        address
        for position, address in enumerate(addresses.values())
        if position < SUCCESSORS or address in listening or not has_discovery
    ]
