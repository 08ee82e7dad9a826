"""Publishes this peer's membership of the cluster, and runs the drivers that depend on it."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
from collections.abc import Iterator
from typing import NoReturn

from meshnet.aio import clock
from meshnet.aio.channel import Channel
from meshnet.aio.mesh import Mesh
from meshnet.crdt.base import CounterExhausted
from meshnet.crdt.lww import LwwMap
from meshnet.errors import DeliveryError, MeshError, StateError
from meshnet.feature import Node
from meshnet.features.kubernetes import CREDENTIALS
from meshnet.features.kubernetes.api.errors import ApiStatusError, ApiUnreachableError
from meshnet.features.kubernetes.cluster import Cluster
from meshnet.features.kubernetes.membership.dialler import Dialler
from meshnet.features.kubernetes.membership.rotation import TROUBLE_DELAY_S, KeyRotator
from meshnet.features.kubernetes.membership.snapshot import SnapshotStore
from meshnet.features.kubernetes.membership.tracker import (
    Member,
    MemberTracker,
    pack_member,
    parse_member,
    parse_members,
)
from meshnet.features.kubernetes.objects import fetch_cluster_uid, fetch_node
from meshnet.ids import KUBERNETES_MEMBERS, PeerName
from meshnet.settings.core import NETWORK, STATE_DIR
from meshnet.settings.pod import POD_DIR
from meshnet.troubles import Trouble

CHANNEL = KUBERNETES_MEMBERS.name
"""The `LwwMap` channel with each peer's `Member` record, under the peer's name."""
# An update takes about a millisecond with 500 Nodes.
UPDATE_INTERVAL_S = 1.0
_RETRY_DELAY_S = 3.0
_TROUBLE_SOURCE = "kubernetes.membership"
TOPIC = "meshnet.kubernetes"
"""The RPC topic on which every peer that runs the add-on responds."""
MIN_INTERVAL_S = 2.0
# Concurrent removals are harmless but redundant, so a large cluster checks at this total rate.
_CLUSTER_CHECKS_PER_S = 10.0
_RPC_TIMEOUT_S = 2.0
# A node that is starting or stopping is briefly reachable without the add-on.
STANDALONE_AFTER_S = 30.0
_log = logging.getLogger("meshnet")


async def run_membership(node: Node, cluster: Cluster) -> None:
    """Derive the mesh's peers and key from the cluster, until cancelled.

    The key follows the Secret only in a pod, whose directory `bootstrap` has prepared.
    """
    settings, store = node.settings, None
    if (pod_dir := settings[POD_DIR]) is not None:
        store = SnapshotStore(
            pod_dir, settings[STATE_DIR], settings[NETWORK], settings[CREDENTIALS]
        )
    service = MembershipService(node, cluster, store)
    node.mesh.troubles.follow(_TROUBLE_SOURCE, service.find_troubles)
    try:
        with cluster.reporters.subscribe(service.report):
            await service.run()
    finally:
        node.mesh.troubles.leave(_TROUBLE_SOURCE)


class MembershipService:
    """Feeds the tracker from the mesh and the cluster, for the dialler, reclaimer and rotator."""

    def __init__(self, node: Node, cluster: Cluster, store: SnapshotStore | None) -> None:
        self._mesh = mesh = node.mesh
        self._cluster = cluster
        self._store = store
        self._channel = mesh.channel(CHANNEL, LwwMap)
        self._tracker = MemberTracker(mesh.name)
        self._dialler = Dialler(node, cluster, self._tracker)
        self._reclaimer = Reclaimer(mesh, cluster, self._channel, self._tracker)
        self._rotator = KeyRotator(mesh, cluster, self._tracker, store) if store else None
        self._cluster_uid = ""
        self._request_error = self._publish_error = ""

    async def run(self) -> None:
        """Run all tasks of the membership, until cancelled."""
        addresses = self._store.snapshot.addresses if self._store is not None else ()
        # This comes first, before the node would advertise all addresses of the host.
        await self._dialler.reconcile(addresses)
        if self._store is not None:
            await self._store.update()
        if self._rotator is not None:
            await self._rotator.apply_keys()
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._update_continuously(addresses))
            tasks.create_task(self._dialler.run())
            tasks.create_task(self._reclaimer.run())
            self._cluster_uid = await self._identify_cluster()
            if self._rotator is not None:
                await self._rotator.run(self._cluster_uid)

    def report(self) -> dict[str, object]:
        """Return the membership's keys of the feature's report section."""
        return {"key_change": self._rotator.report()} if self._rotator is not None else {}

    async def _identify_cluster(self) -> str:
        while True:
            try:
                uid = await fetch_cluster_uid(self._cluster.request)
            except ApiUnreachableError:  # The watches report an outage.
                await asyncio.sleep(_RETRY_DELAY_S)
            except ApiStatusError as error:
                self._request_error = str(error)
                await asyncio.sleep(max(_RETRY_DELAY_S, error.retry_after_s))
            else:
                self._request_error = ""
                return uid

    async def _update_continuously(self, addresses: tuple[str, ...]) -> None:
        cluster, store = self._cluster, self._store
        async for _ in cluster.changes(interval_s=UPDATE_INTERVAL_S):
            if cluster.own_node is not None and cluster.own_node.addresses:
                addresses = cluster.own_node.addresses
            await self._dialler.reconcile(addresses)
            if store is not None:
                await store.update(addresses=addresses)
            try:
                await self._publish()
                self._publish_error = ""
            except StateError:
                pass  # The mesh reports it; the next round retries.
            except CounterExhausted as error:
                self._publish_error = str(error)
            # Until the UID is confirmed, our record may still name a former cluster.
            is_current = cluster.is_synced and self._cluster_uid
            nodes = cluster.nodes if is_current else None
            reachable = set(self._mesh.connected_peers())
            records = parse_members(self._channel.value.items())
            self._tracker.update(records, reachable, nodes, clock.now())

    async def _publish(self) -> None:
        """Write our record if it has changed. Without a Node, the last known one stays in it."""
        revision = self._rotator.find_applied_revision() if self._rotator is not None else ""
        key, own = str(self._mesh.name), self._cluster.own_node
        published = self._channel.value.get(key) or b""
        if revision is None:
            return
        dissents = self._store is not None and self._store.snapshot.dissents
        if own is not None and self._cluster_uid:
            member = Member(self._cluster_uid, own.name, own.uid, revision, dissents)
        elif (previous := parse_member(key, published)) is not None:
            member = previous[1]._replace(revision=revision, dissents=dissents)
        else:
            return
        if pack_member(member) != published:
            await self._channel.update(LwwMap.put, key, pack_member(member))

    def find_troubles(self) -> Iterator[Trouble]:
        """Yield the health warnings about the API, missing Nodes, the key and the snapshot."""
        if self._request_error:
            text = f"cannot identify the cluster, so no peer is removed: {self._request_error}"
            advice = "Apply the manifest again, to restore the add-on's permissions."
            yield Trouble("kubernetes-request-failed", text, advice=advice, lasts_s=TROUBLE_DELAY_S)
        if self._publish_error:
            text = f"this Node's membership record is outdated: {self._publish_error}"
            yield Trouble("forged-version", text)
        yield from self._dialler.find_troubles()
        if self._rotator is not None:
            yield from self._rotator.find_troubles()
        if self._store is not None and self._store.error:
            advice = "Free space on the disk of --state-dir, or replace it."
            yield Trouble("disk", self._store.error, advice=advice)


class Reclaimer:
    """Removes orphaned members that are unreachable, and the records of former members."""

    def __init__(
        self, mesh: Mesh, cluster: Cluster, channel: Channel[LwwMap], tracker: MemberTracker
    ) -> None:
        self._mesh = mesh
        self._cluster = cluster
        self._channel = channel
        self._tracker = tracker
        self._standalone_since: dict[PeerName, float] = {}

    async def run(self) -> NoReturn:
        """Check the orphans periodically. A failed step is retried at the next check."""
        async with self._mesh.answer(TOPIC, lambda _request: b""):
            while True:
                interval_s = max(MIN_INTERVAL_S, len(self._tracker.members) / _CLUSTER_CHECKS_PER_S)
                await asyncio.sleep(interval_s * random.uniform(0.5, 1.0))
                orphans = self._tracker.list_orphans(clock.now())
                for peer in self._standalone_since.keys() - orphans:
                    del self._standalone_since[peer]
                for peer in orphans:
                    with contextlib.suppress(MeshError):
                        await self._check(peer)

    async def _check(self, peer: PeerName) -> None:
        standalone_since = self._standalone_since.pop(peer, clock.now())
        if peer in self._tracker.list_reachable():
            await self._withdraw_if_standalone(peer, standalone_since)
        elif peer in self._tracker.list_removable(clock.now()):
            name = self._tracker.members[peer].node
            node = await fetch_node(self._cluster.request, name)
            if self._tracker.confirm_removal(peer, node, clock.now()):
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
