"""Measures the path to a peer on demand, as the periodic probes take minutes to reveal loss."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import dropwhile
from statistics import median

from meshnet.aio import clock
from meshnet.aio.mesh import Mesh
from meshnet.feature import Node
from meshnet.features.diagnose.rpc import PathState
from meshnet.ids import PeerName

# This many probes miss a loss of 10 % in 3 % of all runs, and fit in the prober's table.
_PROBES = 50
_PROBE_INTERVAL_S = 0.01
_PROBE_TIMEOUT_S = 1.0
_HANDSHAKE_TIMEOUT_S = 0.5


class PathMeter:
    """Runs one measurement per peer at a time, which concurrent requests share.

    Overlapping measurements would evict each other's probes from the prober's table, and report
    them as lost.
    """

    def __init__(self, mesh: Mesh) -> None:
        self._mesh = mesh
        self._locks: defaultdict[PeerName, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._latest: dict[PeerName, tuple[float, PathState]] = {}

    async def measure(self, peer: PeerName) -> PathState:
        """Return the result of a measurement that ends after this call begins."""
        requested_at = clock.now()
        async with self._locks[peer]:
            if peer not in self._latest or self._latest[peer][0] <= requested_at:
                state = await self._probe(peer)
                self._latest[peer] = clock.now(), state
            return self._latest[peer][1]

    async def _probe(self, peer: PeerName) -> PathState:
        mesh, probes = self._mesh, []
        had_session = await mesh.ping(peer, timeout_s=_HANDSHAKE_TIMEOUT_S) is not None
        async with asyncio.TaskGroup() as tasks:
            for _ in range(_PROBES):
                probes.append(tasks.create_task(mesh.ping(peer, timeout_s=_PROBE_TIMEOUT_S)))
                await asyncio.sleep(_PROBE_INTERVAL_S)
        results = [each.result() for each in probes]
        rtts_s = [each for each in results if each is not None]
        if rtts_s and not had_session:  # The probes that preceded the session were never sent.
            results = list(dropwhile(lambda each: each is None, results))
        explanation = mesh.explain(peer)
        causes = {str(each["cause"]): each["text"] for each in explanation["causes"]}
        has_route, rtt_ms = explanation["route"] is not None, median(rtts_s or [0.0]) * 1e3
        return PathState(len(results), len(results) - len(rtts_s), causes, has_route, rtt_ms)


@asynccontextmanager
async def provide_path_meter(node: Node) -> AsyncIterator[PathMeter]:
    """Provide the node's `PathMeter` as a shared resource."""
    yield PathMeter(node.mesh)
