"""`ExpiryGuard`: tells the planner whether, and in which order, hosts may expire a service."""

from __future__ import annotations

import math

from meshnet.aio import clock
from meshnet.aio.mesh import Mesh
from meshnet.aio.tasks import watch_events
from meshnet.events import PeerGone, PeerRemoved
from meshnet.features.services.model import ServiceId
from meshnet.ids import SUPPORTS_SERVICES, PeerName


class ExpiryGuard:
    """Tracks which unreachable hosts may know a service, and so may have started a replica of it.

    A host that was unreachable before a service was created does not count, so a dead host retains
    only the services of its time. If both events precede this node's start, their order is unknown,
    and the host counts.
    """

    def __init__(self, mesh: Mesh) -> None:
        self._mesh = mesh
        self._created_at: dict[ServiceId, float] = {}
        self._gone_at: dict[PeerName, float] = {}

    def update(self, id_: ServiceId, *, exists: bool, is_initial: bool) -> None:
        """Note whether a service exists. ``is_initial`` marks those that the node starts with."""
        if exists:
            self._created_at.setdefault(id_, -math.inf if is_initial else clock.now())
        else:
            self._created_at.pop(id_, None)

    async def watch_peers(self) -> None:
        """Note when each host becomes unreachable, until the mesh stops."""
        events = watch_events(self._mesh, PeerGone, PeerRemoved)
        await anext(events)  # The first item marks the start, not a gap.
        async for event in events:
            match event:
                case PeerGone(peer) if (
                    self._mesh.get_capabilities().get(peer, 0) & SUPPORTS_SERVICES
                ):
                    self._gone_at[peer] = clock.now()
                case PeerRemoved(peer):
                    self._gone_at.pop(peer, None)
                case None:  # Events were dropped.
                    self._gone_at = dict.fromkeys(self._list_hosts(), clock.now())

    def may_run_elsewhere(self, id_: ServiceId) -> bool:
        """Return True if an unreachable host may have a container that declares the service."""
        unreachable = self._list_hosts().difference(self._mesh.connected_peers())
        created_at = self._created_at.get(id_, -math.inf)
        return any(self._gone_at.get(each, -math.inf) >= created_at for each in unreachable)

    def count_preceding(self) -> int:
        """Return the number of reachable hosts that sort before this one."""
        reachable = self._list_hosts().intersection(self._mesh.connected_peers())
        return sum(each < self._mesh.name for each in reachable)

    def _list_hosts(self) -> set[PeerName]:
        """Return the other peers that support services, and have not been removed."""
        capabilities = self._mesh.get_capabilities()
        known = self._mesh.nicknames().keys() - {self._mesh.name}
        return {each for each in known if capabilities.get(each, 0) & SUPPORTS_SERVICES}
