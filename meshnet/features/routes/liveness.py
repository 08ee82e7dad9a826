"""`GatewayMonitor`: failure detection for gateways, with a grace period for restarts."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping

from meshnet.aio import clock
from meshnet.aio.mesh import Mesh
from meshnet.aio.tasks import wait_first, watch_events
from meshnet.events import MembersChanged, PeerGone, PeerReachable
from meshnet.ids import PeerName

# A graceful shutdown looks like the first half of a restart, which takes 2 to 4 s on an idle host.
RESTART_GRACE_S = 15.0
# The announcement of a shutdown may arrive after the gateway's session has ended.
_GOODBYE_DELAY_S = 0.1
# `PeerGone` takes over 2 s while an idle neighbour still has a link to a dead gateway. The probes
# take 1.3 to 1.7 s, which tolerates heavy loss, and outlasts the mesh's switch to a relay.
_PROBE_INTERVAL_S = 0.4
_RETRY_INTERVAL_S, _MAX_PROBES = 0.13, 10


class GatewayMonitor:
    """Tracks which peers are up, and probes the gateways that have a standby."""

    def __init__(self, mesh: Mesh) -> None:
        self._watched: Mapping[PeerName, bool] = {}
        self._mesh = mesh
        self._reachable = {mesh.name, *mesh.connected_peers()}
        self._silent: set[PeerName] = set()
        self._needs_probes = asyncio.Event()
        # This node may itself have restarted, so it expects every known peer.
        absent = mesh.nicknames().keys() - self._reachable
        self._expected_until = dict.fromkeys(absent, clock.now() + RESTART_GRACE_S)

    def is_up(self, peer: PeerName) -> bool:
        """Return True if a peer is reachable, and has not failed its latest probes."""
        return peer in self._reachable and peer not in self._silent

    def may_be_restarting(self, peer: PeerName) -> bool:
        """Return True during the grace period of a peer that is not up."""
        return clock.now() < self._expected_until.get(peer, 0)

    def watch(self, has_standby: Mapping[PeerName, bool]) -> None:
        """Replace the gateways in use, of which those with a standby are probed continuously."""
        self._watched = has_standby
        self._needs_probes.set()

    async def probe(self, peer: PeerName) -> None:
        """Ping a peer until it replies, or else record that it is not up."""
        replied = asyncio.get_running_loop().create_future()
        tasks: list[asyncio.Task[None]] = []

        async def ping() -> None:
            if await self._mesh.ping(peer) is not None and not replied.done():
                replied.set_result(None)

        async with asyncio.TaskGroup() as group:
            while len(tasks) < _MAX_PROBES and not replied.done():
                tasks.append(group.create_task(ping()))
                await asyncio.wait([replied], timeout=_RETRY_INTERVAL_S)
            for task in tasks:
                task.cancel()
        if replied.done():
            self._silent.discard(peer)
        elif self.is_up(peer):
            self._silent.add(peer)
            self._expect_if_stopped(peer)

    async def run(self, wake: Callable[[], None]) -> None:
        """Call ``wake`` after each change of a peer's state, until cancelled."""
        await wait_first(self._follow_events(wake), self._probe_continuously(wake))

    async def _probe_continuously(self, wake: Callable[[], None]) -> None:
        while True:
            await self._needs_probes.wait()
            self._needs_probes.clear()
            while (
                peers := self._silent.union(filter(self._watched.get, self._watched))
                & self._reachable
            ):
                before = set(self._silent)
                await asyncio.gather(*map(self.probe, peers))
                if before != self._silent:
                    wake()
                await asyncio.sleep(_PROBE_INTERVAL_S)

    async def _follow_events(self, wake: Callable[[], None]) -> None:
        async for event in watch_events(self._mesh, PeerReachable, PeerGone, MembersChanged):
            if event is None:
                self._reachable = {self._mesh.name}
            elif isinstance(event, PeerReachable):
                self._reachable.add(event.peer)
                self._silent.discard(event.peer)
                self._expected_until.pop(event.peer, None)
            elif isinstance(event, PeerGone):
                if event.peer in self._watched:
                    await asyncio.sleep(_GOODBYE_DELAY_S)
                    self._expect_if_stopped(event.peer)
                self._reachable.discard(event.peer)
            wake()

    def _expect_if_stopped(self, peer: PeerName) -> None:
        # A restarted peer withdraws its goodbye before its session is established.
        if self._mesh.has_said_goodbye(peer):
            self._expected_until[peer] = clock.now() + RESTART_GRACE_S
