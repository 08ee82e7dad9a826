"""Streams the cluster's pods, namespaces, Nodes and NetworkPolicies to the policy service."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import AsyncGenerator, Callable, Iterator, Mapping
from typing import Any

from attrs import Factory, define

from meshnet.aio import clock
from meshnet.containers.interface_key import InterfaceKey
from meshnet.features.cni import DEFAULT_NETWORK
from meshnet.features.ipam import PORT_ID_PREFIX
from meshnet.features.kubernetes.api import messages
from meshnet.features.kubernetes.api.messages import NETWORK_POLICIES, WatchStatus
from meshnet.features.kubernetes.cluster import Cluster
from meshnet.features.kubernetes.policy.backends import fetch_backends
from meshnet.features.policy import (
    NAMESPACE,
    Fact,
    NodeUpdate,
    pack_update,
)

NodeAddresses = Mapping[str, tuple[str, ...]]

# The mapping of peers to Nodes is polled. That takes about a millisecond with 500 Nodes.
NODE_INTERVAL_S = 1.0


@define
class Subscription:
    """The node's end of one subscription to the helper's feed."""

    id: int
    snapshot_barrier: int = 0
    barrier: int = 0
    """The last barrier up to which the service has received all facts."""
    batch: messages.Facts | None = None
    namespaces: set[str] = Factory(set)
    """The namespaces that the service has received."""
    has_ended: bool = False

    @property
    def is_complete(self) -> bool:
        """True if the service has received the snapshot."""
        return self.barrier >= self.snapshot_barrier


class PolicySource:
    """The cluster as a source of the policy service. The node stores none of its pods."""

    pod_prefix = PORT_ID_PREFIX + InterfaceKey("cni", DEFAULT_NETWORK, "", "").network_prefix

    def __init__(
        self,
        cluster: Cluster,
        map_nodes: Callable[[], NodeAddresses],
        notify: Callable[[], None],
        *,
        had_policies: bool | None,
        unguarded_namespaces: tuple[str, ...] = (),
    ) -> None:
        """Create the source. It calls ``notify`` whenever `has_policies` changes.

        ``map_nodes`` returns the addresses of each peer's Node. ``had_policies`` applies until the
        policies have been listed, and is None if this host has never listed them.
        """
        self.known_presence = had_policies
        """Whether the cluster had NetworkPolicies when they were last listed, or None."""
        self.unguarded_namespaces = unguarded_namespaces
        self.subscription: Subscription | None = None
        """The subscription of the open stream, if that has one."""
        self._cluster = cluster
        self._map_nodes = map_nodes
        self._notify = notify
        self._ids = itertools.count(1)
        self._changed = asyncio.Event()
        self.watches_policies = NETWORK_POLICIES in cluster.watches
        if self.watches_policies:
            self._update_has_policies(cluster.watches[NETWORK_POLICIES])

    @property
    def has_policies(self) -> bool:
        return bool(self.known_presence)

    @property
    def is_listed(self) -> bool:
        """True if the running helper has listed all resources."""
        return all(watch.lists for watch in self._cluster.watches.values())

    async def stream(self) -> AsyncGenerator[Fact | None]:
        """Yield all facts, None once they are complete, and then their changes.

        A stream that can no longer be continued stays open until a complete one can replace it, so
        that the service keeps the last known facts during an outage.
        """
        await self.wait_until(lambda: self.is_listed or self._is_dispensable())
        if self.is_listed:
            async with contextlib.aclosing(self._subscribe()) as facts:
                async for fact in facts:
                    yield fact
        else:
            yield None
            await self.wait_until(lambda: self.is_listed)

    async def list_backends(self, service: str, protocol: str, port: int) -> list[tuple[str, int]]:
        """Return the ready backends of a Service; see `fetch_backends`."""
        return await fetch_backends(self._cluster.request, service, protocol, port)

    def send_barrier(self) -> int:
        """Queue a barrier behind all facts that the helper has, and return its id."""
        self._cluster.send(barrier := messages.Barrier(next(self._ids)))
        return barrier.id

    async def wait_until(
        self, condition: Callable[[], object], timeout_s: float | None = None
    ) -> bool:
        """Wait for a condition on the cluster or the subscription. Return False after a timeout."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while not condition():
                    await self._changed.wait()
        return bool(condition())

    def handle_message(self, message: tuple[Any, ...]) -> None:
        """Handle a message of the helper, which the cluster has already applied."""
        subscription = self.subscription
        match message:
            case messages.Started() if subscription is not None:
                # The new helper may answer a pending request, from its still incomplete records.
                subscription.has_ended = True
            case messages.Facts(id_) if subscription is not None and id_ == subscription.id:
                subscription.has_ended |= message.has_overflowed
                subscription.batch = message
            case WatchStatus(messages.NETWORK_POLICIES):
                self._update_has_policies(message)
        self._wake()

    def _update_has_policies(self, watch: WatchStatus) -> None:
        had_policies = self.has_policies
        if watch.objects or watch.lists:
            self.known_presence = watch.objects > 0
        if self.has_policies != had_policies:
            self._notify()

    def _is_dispensable(self) -> bool:
        """Return True if no policy needs the facts, and the API server cannot supply them.

        The port guards and native policies must not wait for the end of an outage.
        """
        watches = self._cluster.watches
        policies = watches.get(NETWORK_POLICIES)
        may_have_policies = policies is not None and (
            self.known_presence is not False or not (policies.lists or policies.error)
        )
        is_failing = any(watch.error and not watch.lists for watch in watches.values())
        return is_failing and not may_have_policies

    async def _subscribe(self) -> AsyncGenerator[Fact | None]:
        subscription = self.subscription = Subscription(next(self._ids))
        self._cluster.send(messages.Pull(subscription.id))
        subscription.snapshot_barrier = self.send_barrier()
        nodes: NodeAddresses = {}
        nodes_due_at = 0.0
        try:
            while not subscription.has_ended:
                if clock.now() >= nodes_due_at:
                    previous, nodes = nodes, self._map_nodes()
                    nodes_due_at = clock.now() + NODE_INTERVAL_S
                    for fact in _compare_nodes(previous, nodes):
                        yield fact
                await self.wait_until(
                    lambda: subscription.batch or subscription.has_ended, nodes_due_at - clock.now()
                )
                batch, subscription.batch = subscription.batch, None
                if batch is None or subscription.has_ended:
                    continue
                self._cluster.send(messages.Pull(subscription.id))
                for fact in map(Fact._make, batch.facts):
                    yield fact
                    if fact.kind == NAMESPACE and fact.value is None:
                        subscription.namespaces.discard(fact.key)
                    elif fact.kind == NAMESPACE:
                        subscription.namespaces.add(fact.key)
                if batch.barrier == subscription.snapshot_barrier:
                    yield None
                subscription.barrier = max(subscription.barrier, batch.barrier)
                self._wake()
            await self.wait_until(lambda: self.is_listed)
        finally:
            subscription.has_ended = True
            if self.subscription is subscription:
                self.subscription = None
                self._cluster.send(messages.Pull(0))
            self._wake()

    def _wake(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()


def _compare_nodes(old: NodeAddresses, new: NodeAddresses) -> Iterator[Fact]:
    for peer in old.keys() | new.keys():
        if old.get(peer) != new.get(peer):
            yield pack_update(NodeUpdate(peer, new.get(peer)))
