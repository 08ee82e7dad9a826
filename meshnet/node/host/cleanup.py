"""Removes the devices and rules that nodes left on the host, in use or after being killed."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Sequence

from meshnet.errors import MeshError
from meshnet.ids import PeerName
from meshnet.linux.bridge import find_node_tap, is_node_device
from meshnet.linux.links import Link, delete_link, is_aux_name, list_links
from meshnet.linux.orphan_bridges import StartingNode, clean_up_bridges, find_device_owners
from meshnet.node.host.bridge_name import select_bridge
from meshnet.node.host.network_state import HostNetwork
from meshnet.ovs.stale_tunnels import remove_tunnels
from meshnet.settings.options import NodeConfig
from meshnet.troubles import join_names
lazy from meshnet.linux.attachments import find_attachments
lazy from meshnet.linux.firewall.host_firewall import list_own_kinds, remove_rules
lazy from meshnet.linux.firewall.tables import INCREMENTAL_KINDS
lazy from meshnet.linux.plaintext_guard import remove_plaintext_rules

# Keeps log lines readable.
_MAX_NAMES = 8

_log = logging.getLogger("meshnet")


def clean_up_at_start(peer: PeerName, tap: str | None, config: NodeConfig) -> None:
    """Remove stale host devices once ``peer``'s node has opened its own. Raises OSError.

    The caller holds the TAP name, so it owns the devices derived from that name. This includes
    tunnels left under another peer name, from before the node lost its state.
    """
    links = list_links()
    aux_names = [link.name for link in links if tap and is_aux_name(link.name, tap)]
    bridge_name = select_bridge(config)
    others = find_device_owners(links, aux_names, bridge_name) - {peer}
    for other in others:
        _remove_data_path(other)
    start = StartingNode(bridge_name, tuple(config.addresses))
    for orphan in clean_up_bridges(peer, {peer, *others}, start):
        if orphan.stale_addresses:  # Its rules would drop these addresses' traffic on our device.
            with contextlib.suppress(MeshError):  # The firewall feature reports the cause.
                remove_rules([orphan.bridge.name])
        if orphan.users:
            _log.warning(
                "another bridge stays without the mesh, as others are attached to it",
                extra={"device": orphan.bridge.name, "text": abbreviate_names(orphan.users)},
            )


def _remove_data_path(peer: PeerName) -> list[str]:
    """Remove a stopped peer's tunnels, and then their guard; return the device names."""
    removed = remove_tunnels(peer)
    remove_plaintext_rules(peer)
    return removed


def abbreviate_names(names: Sequence[str]) -> str:
    """Join the first few device names for a log line, and count the rest."""
    return join_names(names, _MAX_NAMES)


def remove_host_state(peer: PeerName) -> list[str]:
    """Remove a stopped node's devices, rules and routes, even if in use; return the device names.

    No node of ``peer`` may be running. Raises OSError, or MeshError if firewall rules remain.
    """
    removed, links = _remove_data_path(peer), list_links()
    ports = find_attachments(links)
    bridges = {each.bridge.index: each.bridge.name for each in clean_up_bridges(peer, {peer}, None)}
    bridges |= {bridge.index: bridge.name for bridge in _find_bridges_with_rules(links)}
    for port in ports:
        if port.master in bridges:
            delete_link(port.index)
    HostNetwork().close()  # Removes the underlay bypass routes.
    remove_rules([*removed, *bridges.values()])
    # An external bridge loses only the node's addresses and rules.
    remaining = {link.index for link in list_links()}
    return removed + [name for index, name in bridges.items() if index not in remaining]


def _find_bridges_with_rules(links: Sequence[Link]) -> list[Link]:
    """Return the external bridges with a stopped node's policy or services, even unaddressed."""
    external = (link for link in links if link.kind == "bridge" and not is_node_device(link))
    with contextlib.suppress(OSError):  # The kernel has no nftables.
        unserved = (bridge for bridge in external if not find_node_tap(bridge, links))
        return [bridge for bridge in unserved if list_own_kinds(bridge.name) & {*INCREMENTAL_KINDS}]
    return []
