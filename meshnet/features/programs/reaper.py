"""Removes transient peers, with their addresses and records, soon after they have departed."""

from __future__ import annotations

import asyncio

from meshnet.aio.mesh import Mesh
from meshnet.aio.tasks import Tasks, watch_events
from meshnet.events import PeerReachable
from meshnet.ids import ENFORCES_POLICY, TRANSIENT, PeerName

# Outlasts the restart of a program's only neighbour. A removed program that returns rejoins.
LEASE_S = 30.0
# After a program has left, the successor of its address range needs a moment to reclaim the range.
_GRACE_S = 3.0
_POLL_INTERVAL_S = 1.0


async def remove_departed_programs(mesh: Mesh) -> None:
    """Remove each transient peer that has left or whose lease has expired, until the mesh stops."""
    watched: set[PeerName] = set()
    tasks = Tasks("programs")

    async def expire(peer: PeerName) -> None:
        absent_s = 0.0
        while absent_s < _GRACE_S or (absent_s < LEASE_S and peer in mesh.nicknames()):
            await asyncio.sleep(_POLL_INTERVAL_S)
            has_left = peer not in mesh.nicknames()
            is_absent = not mesh.is_alive(peer) and (has_left or _has_quorum(mesh))
            absent_s = absent_s + _POLL_INTERVAL_S if is_absent else 0.0
        watched.remove(peer)
        mesh.remove_peer(peer, data=True)

    try:
        async for _ in watch_events(mesh, PeerReachable):
            programs = {peer for peer, bits in mesh.get_capabilities().items() if bits & TRANSIENT}
            for peer in programs - watched - {mesh.name}:
                watched.add(peer)
                tasks.spawn(expire(peer))
    finally:
        await tasks.cancel_all()


def _has_quorum(mesh: Mesh) -> bool:
    """Return True if half of the nodes are alive. An isolated peer must not remove all programs."""
    capabilities = mesh.get_capabilities().items()
    nodes = [p for p, bits in capabilities if bits & ENFORCES_POLICY and not bits & TRANSIENT]
    return 2 * sum(peer == mesh.name or mesh.is_alive(peer) for peer in nodes) >= len(nodes)
