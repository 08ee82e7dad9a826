"""`GatewayMonitor`: the mesh's verdict on each gateway, with one hold time."""

from __future__ import annotations

from collections.abc import Callable

from meshnet.aio import clock
from meshnet.aio.mesh import Mesh
from meshnet.aio.tasks import watch_events
from meshnet.events import MembersChanged, PeerGone, PeerReachable
from meshnet.features.routes.selection import HOLD_S
from meshnet.ids import PeerName


class GatewayMonitor:
    """Tracks which peers are up, and which have been down for less than `HOLD_S`.

    It sends no probes, because a saturated line delays them while it still delivers packets.
    """

    def __init__(self, mesh: Mesh) -> None:
        self._mesh = mesh
        self._reachable = {mesh.name, *mesh.connected_peers()}
        # This node may itself have restarted, so it expects every known peer.
        absent = mesh.nicknames().keys() - self._reachable
        self._held_until = dict.fromkeys(absent, clock.now() + HOLD_S)

    def is_up(self, peer: PeerName) -> bool:
        """Return True if a peer is reachable."""
        return peer in self._reachable

    def is_held(self, peer: PeerName) -> bool:
        """Return True during the hold time of a peer that is not up."""
        return clock.now() < self._held_until.get(peer, 0)

    async def run(self, wake: Callable[[], None]) -> None:
        """Call ``wake`` after each change of a peer's state, until cancelled."""
        async for event in watch_events(self._mesh, PeerReachable, PeerGone, MembersChanged):
            if event is None:
                self._reachable = {self._mesh.name}
            elif isinstance(event, PeerReachable):
                self._reachable.add(event.peer)
            elif isinstance(event, PeerGone):
                self._reachable.discard(event.peer)
                self._hold(event.peer)
            wake()

    def _hold(self, peer: PeerName) -> None:
        now = clock.now()
        self._held_until = {each: at for each, at in self._held_until.items() if now < at}
        self._held_until[peer] = now + HOLD_S
