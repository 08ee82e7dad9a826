"""The state of a local container that its record does not replicate."""

from __future__ import annotations

from typing import NamedTuple

from meshnet.ids import Interface

# The values of `ContainerStatus.stopping`. They are published as a backend's reason.
PAUSED = "the container is paused"
SIGNALLED = "the container has received its stop signal"
EXITED = "the container has exited"


class ContainerStatus(NamedTuple):
    """What the bridge port and the runtime report about a container."""

    interfaces: tuple[Interface, ...] = ()
    """The container's overlay addresses, with their prefix lengths."""
    has_gateway: bool = False
    """True if the container's default route leads to this host over the overlay."""
    is_up: bool = True
    is_described: bool = True
    """False while the runtime has yet to supply the container's names, labels and health."""
    container: str = ""
    """The runtime's short id of the container, if it is known."""
    stopping: str | None = ""
    """Why the container is not serving, or ""; None until the runtime has been queried."""
