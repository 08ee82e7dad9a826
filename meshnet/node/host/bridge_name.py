"""Selects the bridge to which the node's TAP device is attached."""

from __future__ import annotations

from meshnet.features.fastpath import needs_bridge
from meshnet.linux.bridge import is_node_device
from meshnet.linux.links import find_link
from meshnet.settings.core import DEFAULT_BRIDGE
from meshnet.settings.options import NodeConfig


def select_bridge(config: NodeConfig) -> str | None:
    """Return the configured bridge, `DEFAULT_BRIDGE` if a feature needs one, or else None."""
    needs_one = config.has_address_of_mesh or needs_bridge(config.settings)
    return config.bridge or (DEFAULT_BRIDGE if needs_one else None)


def find_managed_bridge(config: NodeConfig) -> str | None:
    """Return the name of the node's bridge, or None if it has none or did not create it."""
    name = select_bridge(config)
    found = find_link(name) if name is not None else None
    return name if found is None or is_node_device(found) else None
