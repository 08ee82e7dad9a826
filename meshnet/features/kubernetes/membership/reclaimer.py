"""Removes the peers of deleted Nodes from the mesh, which releases their addresses."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
from typing import NoReturn

from meshnet.aio import clock
from meshnet.aio.channel import Channel
from meshnet.aio.mesh import Mesh
from meshnet.crdt.lww import LwwMap
from meshnet.errors import DeliveryError, MeshError
from meshnet.features.kubernetes.cluster import Cluster
from meshnet.features.kubernetes.membership.roster import Roster
from meshnet.features.kubernetes.objects import fetch_node
from meshnet.ids import PeerName

TOPIC = "meshnet.kubernetes"
"""The RPC topic on which every peer that runs the add-on responds."""
MIN_INTERVAL_S = 2.0
# Concurrent removals are harmless but redundant, so a large cluster checks at this total rate.
_CLUSTER_CHECKS_PER_S = 10.0
_RPC_TIMEOUT_S = 2.0
# A node that is starting or stopping is briefly reachable without the add-on.
STANDALONE_AFTER_S = 30.0

_log = logging.getLogger("meshnet")


class Reclaimer:
    """Removes orphaned members that are unreachable, and the records of former members."""

    def __init__(
        self, mesh: Mesh, cluster: Cluster, channel: Channel[LwwMap], roster: Roster
    ) -> None:
        self._mesh = mesh
        self._cluster = cluster
        self._channel = channel
        self._roster = roster
        self._standalone_since: dict[PeerName, float] = {}

    async def run(self) -> NoReturn:
        """Check the orphans periodically. A failed step is retried at the next check."""
        async with self._mesh.answer(TOPIC, lambda _request: b""):
            while True:
                interval_s = max(MIN_INTERVAL_S, len(self._roster.members) / _CLUSTER_CHECKS_PER_S)
                await asyncio.sleep(interval_s * random.uniform(0.5, 1.0))
                orphans = self._roster.list_orphans(clock.now())
                for peer in self._standalone_since.keys() - orphans:
                    del self._standalone_since[peer]
                for peer in orphans:
                    with contextlib.suppress(MeshError):
                        await self._check(peer)

    async def _check(self, peer: PeerName) -> None:
        standalone_since = self._standalone_since.pop(peer, clock.now())
        if peer in self._roster.list_reachable():
            await self._withdraw_if_standalone(peer, standalone_since)
        elif peer in self._roster.list_removable(clock.now()):
            name = self._roster.members[peer].node
            node = await fetch_node(self._cluster.request, name)
            if self._roster.confirm_removal(peer, node, clock.now()):
                await self._remove(peer, name)

    async def _remove(self, peer: PeerName, node_name: str) -> None:
        if peer in self._mesh.connected_peers():
            return
        self._mesh.remove_peer(peer)
        await self._mesh.steps_done()
        await self._channel.let_go(peer)
        reason = f"it is unreachable, and no longer runs on a Node named {node_name}"
        _log.info("peer of a Node removed", extra={"peer": peer.short, "reason": reason})

    async def _withdraw_if_standalone(self, peer: PeerName, since: float) -> None:
        """Delete the record of a host that has left the cluster but stays in the mesh.

        The host would otherwise be removed whenever it is unreachable.
        """
        try:
            await self._mesh.ask(peer, TOPIC, timeout_s=_RPC_TIMEOUT_S)
        except DeliveryError as error:
            if error.code == DeliveryError.NO_HANDLER:
                self._standalone_since[peer] = since
                if clock.now() - since >= STANDALONE_AFTER_S:
                    await self._channel.update(LwwMap.remove, str(peer))
