"""IPAM allocation ids and id prefixes that are reserved for the node. They persist on disk."""

from __future__ import annotations

HOST = "host/auto"
"""The id of the address that IPAM allocated to this host."""
STATIC = "host/fixed"
"""The id of the static addresses from ``--address``."""
PORT_ID_PREFIX = "port/"
"""The prefix for ports created by `meshnet attach`."""
DOCKER_PREFIX = PORT_ID_PREFIX + "docker/"
"""The prefix for ports whose addresses Docker releases, regardless of the port's state."""
PLUGIN_PREFIXES = (PORT_ID_PREFIX + "cni/", PORT_ID_PREFIX + "podman/")
"""The prefixes for ports created by the CNI and netavark plugins."""
OBSERVED_PREFIX = "seen/"
"""The prefix, followed by a device name, for static addresses observed behind that device."""
UNDERLAY_PREFIX = "underlay/"
"""The prefix for addresses that a host uses outside the mesh. An operator may release them."""
SERVICE_PREFIX = "meshnet.service/"
"""The prefix for VIPs, followed by ``NETWORK/PROJECT/NAME``. Users may have ids ``service/*``."""


def is_service(id_: str) -> bool:
    """Return True for the id of a VIP."""
    return id_.startswith(SERVICE_PREFIX) and id_.count("/") == 3


def is_reserved(id_: str) -> bool:
    is_port = id_.startswith((PORT_ID_PREFIX, OBSERVED_PREFIX))
    return id_ in (HOST, STATIC) or is_port or is_service(id_)


def describe_holder(id_: str) -> str:
    """Return an allocation's id for a message, or for a VIP, its service's qualified name."""
    if not is_service(id_):
        return id_
    scoped = id_.removeprefix(SERVICE_PREFIX).split("/")
    return f"the service {'.'.join(filter(None, reversed(scoped)))}"
