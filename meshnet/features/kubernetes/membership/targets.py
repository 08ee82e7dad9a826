"""Selects the Nodes that a node dials. The mesh's discovery then links it to the other peers.

A node probes the Nodes whose peer it cannot reach, and dials those that listen, which merges any
two groups. Of the others, it dials only its few successors in the order of Node names, so the
number of configured links does not grow with the cluster.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from meshnet.features.kubernetes.api.records import KubernetesNode
from meshnet.features.kubernetes.membership.tracker import Member

# A node keeps the links to its configured peers, so this ring survives the failure of two Nodes.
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
    addresses: Mapping[str, str], missing: Collection[str], listening: Collection[str]
) -> list[str]:
    """Return the addresses to dial: the successors in the mesh, and ``listening`` missing Nodes."""
    joined = [address for address in addresses.values() if address not in missing]
    return [*joined[:SUCCESSORS], *sorted(address for address in listening if address in missing)]
