"""Cleans up bridges that stopped nodes left behind, but keeps those still in use."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

from meshnet.ids import Interface, PeerName
from meshnet.linux.addresses import HostAddress, host_addresses, remove_our_addresses
from meshnet.linux.bridge import (
    build_alias,
    find_node_tap,
    find_owner,
    is_node_device,
    list_foreign_ports,
)
from meshnet.linux.links import Link, delete_link, list_links, set_link
from meshnet.values import Value


class StartingNode(Value):
    """The bridge, if any, and the addresses of the node that is starting."""

    bridge: str | None
    addresses: tuple[Interface, ...]


class OrphanBridge(Value):
    """A bridge without a running node, and the cleanup planned for it.

    ``stale_addresses`` are removed from it; ``users`` are the ports for which it is kept.
    """

    bridge: Link
    should_delete: bool
    stale_addresses: frozenset[Interface]
    users: tuple[str, ...]


def plan_cleanup(
    links: Sequence[Link],
    addresses: Iterable[HostAddress],
    peers: Collection[PeerName],
    start: StartingNode | None,
) -> list[OrphanBridge]:
    """Decide how to clean up each bridge on which a stopped node left state.

    Without ``start``, everything that nodes of ``peers`` left is removed. With ``start``, the
    starting node's bridge is untouched. A bridge still in use is kept, but loses its addresses in
    the node's own subnets, or the host would route to peers through it. Such addresses belong to
    this node, from before it lost its state.
    """
    assigned: dict[str, set[Interface]] = {}
    for entry in addresses:
        if entry.ours:
            address = entry.cidr
            assigned.setdefault(entry.interface, set()).add(address)
    found = []
    for bridge in links:
        if bridge.kind != "bridge" or find_node_tap(bridge, links):
            continue
        if start is not None and bridge.name == start.bridge:
            continue
        bridge_addresses = assigned.get(bridge.name, set())
        conflicting = {
            a for a in bridge_addresses if start is not None and _overlaps(a, start.addresses)
        }
        users = tuple(list_foreign_ports(bridge, links)) if start is not None else ()
        is_managed = is_node_device(bridge)
        # On a bridge that no node created, only the addresses matter.
        is_orphan = (
            find_owner(bridge) in peers or conflicting or users if is_managed else bridge_addresses
        )
        if not is_orphan:
            continue
        stale_addresses = frozenset(conflicting if users else bridge_addresses)
        found.append(OrphanBridge(bridge, is_managed and not users, stale_addresses, users))
    return found


def _overlaps(address: Interface, others: Iterable[Interface]) -> bool:
    return any(
        address.version == other.version and address.network.overlaps(other.network)
        for other in others
    )


def find_unused_bridges(links: Sequence[Link]) -> list[str]:
    """Return the names of bridges that a node created but that no running node uses."""
    bridges = (link for link in links if link.kind == "bridge" and is_node_device(link))
    return [bridge.name for bridge in bridges if not find_node_tap(bridge, links)]


def find_device_owners(
    links: Iterable[Link], names: Collection[str], bridge: str | None
) -> set[PeerName]:
    """Return the peers whose nodes created the devices in ``names`` or ports of ``bridge``."""
    links = list(links)
    index = next((link.index for link in links if link.name == bridge), -1)
    found = {find_owner(link) for link in links if link.name in names or link.master == index}
    return {peer for peer in found if peer is not None}


def clean_up_bridges(
    peer: PeerName, owners: Collection[PeerName], start: StartingNode | None
) -> list[OrphanBridge]:
    """Clean up the bridges left by nodes of ``owners``, and assign those kept to ``peer``.

    None of those nodes may be running. Raises OSError.
    """
    found = plan_cleanup(list_links(), host_addresses(), owners, start)
    for orphan in found:
        if orphan.should_delete:
            delete_link(orphan.bridge.index)
            continue
        remove_our_addresses(orphan.bridge.name, only=orphan.stale_addresses)
        is_adopted = find_owner(orphan.bridge) in owners or orphan.stale_addresses
        if is_node_device(orphan.bridge) and is_adopted:
            set_link(orphan.bridge.index, alias=build_alias(peer))
    return found
