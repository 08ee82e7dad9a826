"""Decides whose names are served: those of reachable hosts, and briefly those of restarting ones.

A graceful shutdown is indistinguishable from the first half of a restart, during which containers
keep running. NXDOMAIN is final and gets cached, so the names outlast a shutdown by a grace period.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable

from meshnet.aio import clock
from meshnet.aio.mesh import Mesh
from meshnet.aio.tasks import watch_events
from meshnet.events import (
    ChannelChanged,
    MembersChanged,
    MeshEvent,
    PeerGone,
    PeerReachable,
    PeerRemoved,
)
from meshnet.ids import PeerName

# A node restarts and reconnects in 2 to 4 s on an idle host.
RESTART_GRACE_S = 15.0
# A peer without endpoints is usually a program whose services end with it.
PROGRAM_GRACE_S = 5.0
# The announcement of a shutdown may arrive after the peer's links have closed.
_FAILURE_GRACE_S = 1.0
# A peer that fails this close to another's shutdown was probably reachable only through that one.
_COINCIDENCE_S = 2.0
# Bounds the wait for a first peer after this node's start, as all peers may be down.
_RECONNECT_TIMEOUT_S = 2.5
# The time that anti-entropy with the first peer takes.
_SYNC_S = 0.5


class Reachability:
    """The reachability of all peers, with the grace period of each that has just disappeared."""

    def __init__(self, mesh: Mesh, has_endpoints: Callable[[PeerName], bool]) -> None:
        self.reachable = {mesh.name}
        self._mesh = mesh
        self._has_endpoints = has_endpoints
        self._gone_at: dict[PeerName, float] = {}
        self._expected: set[PeerName] = set()
        """The peers among ``_gone_at`` that are expected to return."""
        self._synced_at = 0.0

    async def watch(self) -> AsyncIterator[MeshEvent | None]:
        """Track the peers' events, and yield them with those of the channels and the roster."""
        kinds = ChannelChanged, MembersChanged, PeerReachable, PeerGone, PeerRemoved
        async for event in watch_events(self._mesh, *kinds):
            match event:
                case None:
                    self._reset(clock.now())
                case PeerReachable(peer):
                    self._forget_absence(peer)
                    self.reachable.add(peer)
                    self._synced_at = min(self._synced_at, clock.now() + _SYNC_S)
                case PeerGone(peer):
                    self.reachable.discard(peer)
                    self._gone_at[peer] = clock.now()
                case PeerRemoved(peer):
                    self._forget_absence(peer)
                    self.reachable.discard(peer)
            yield event

    def _reset(self, now: float) -> None:
        """Forget which peers are reachable, before the mesh replays their status."""
        mesh = self._mesh
        has_restarted = mesh.state is not None and mesh.state.generation > 1
        connected = set(mesh.connected_peers())
        self.reachable = {mesh.name}
        # A peer with a route is about to be reported as reachable.
        self._gone_at = dict.fromkeys(connected, now)
        self._expected = set(connected)
        if len(mesh.nicknames()) == len(connected) + 1:
            return
        stored_s = mesh.state.absent_s if mesh.state is not None else {}
        for row in mesh.report()["peers"]:
            peer, gone = PeerName.parse(row["name"]), row["gone"]
            if peer in connected or peer == mesh.name:
                continue
            if has_restarted or self._has_endpoints(peer):
                # The report has no duration until the first route computation has finished.
                absent_s = gone["for_s"] if gone else stored_s.get(row["name"], 0.0)
                self._gone_at[peer] = now - absent_s
                if gone is None or gone["reason"] != "lost":
                    self._expected.add(peer)
                    if not connected:
                        synced_at = now + _RECONNECT_TIMEOUT_S - absent_s
                        self._synced_at = max(self._synced_at, synced_at)

    def is_syncing(self, now: float) -> bool:
        """Return True while this node, just started, awaits the changes that it has missed."""
        return now < self._synced_at

    def list_restarting(self, now: float) -> list[PeerName]:
        """Return the unreachable peers whose grace period has not ended."""
        shutdowns = [at for peer, at in self._gone_at.items() if self._mesh.has_said_goodbye(peer)]
        for peer, gone_at in list(self._gone_at.items()):
            if peer not in self._expected and any(
                abs(gone_at - at) <= _COINCIDENCE_S for at in shutdowns
            ):
                self._expected.add(peer)
            if now >= gone_at + self._get_grace_s(peer):
                self._forget_absence(peer)
        return list(self._gone_at)

    def _get_grace_s(self, peer: PeerName) -> float:
        if peer not in self._expected:
            return _FAILURE_GRACE_S
        return RESTART_GRACE_S if self._has_endpoints(peer) else PROGRAM_GRACE_S

    def _forget_absence(self, peer: PeerName) -> None:
        self._gone_at.pop(peer, None)
        self._expected.discard(peer)
