"""The state of a local container that its record does not replicate."""

from __future__ import annotations

from typing import NamedTuple

from meshnet.ids import Address, Interface

SHORT_ID_CHARACTERS = 12


class ContainerStatus(NamedTuple):
    """What the bridge port and the runtime report about a container."""

    interfaces: tuple[Interface, ...] = ()
    """The container's overlay addresses, with their prefix lengths."""
    host_addresses: tuple[Address, ...] = ()
    """The host's own overlay addresses."""
    has_gateway: bool = False
    """True if the container's default route leads to this host over the overlay."""
    is_up: bool = True
    is_described: bool = True
    """False while the runtime has yet to supply the container's names, labels and health."""
    container: str = ""
    """The runtime's short id of the container, if it is known."""
    started_at: float = 0.0
    """The Unix time at which the runtime last started the container, if it is known."""
    stopping: str | None = ""
    """Why the container is not serving, or ""; None until the runtime has been queried."""
