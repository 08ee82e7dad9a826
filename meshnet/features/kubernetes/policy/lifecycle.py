"""Connects the source and the admission hook to the rest of the node."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from functools import partial
from http import HTTPStatus
from pathlib import Path

from meshnet.aio import clock
from meshnet.aio.tasks import Tasks
from meshnet.containers.labels import POD_UID
from meshnet.crdt.lww import LwwMap
from meshnet.feature import Node
from meshnet.features.attach import provide_attach_hooks
from meshnet.features.kubernetes import NO_NETWORK_POLICY, UNGUARDED_NAMESPACES, provide_cluster
from meshnet.features.kubernetes.api import messages
from meshnet.features.kubernetes.api.errors import KubernetesError
from meshnet.features.kubernetes.api.messages import NETWORK_POLICIES, PODS, WatchStatus
from meshnet.features.kubernetes.cluster import Cluster
from meshnet.features.kubernetes.membership.service import CHANNEL
from meshnet.features.kubernetes.membership.tracker import map_node_addresses, parse_members
from meshnet.features.kubernetes.policy.marker import read_marker, write_marker
from meshnet.features.kubernetes.policy.source import NodeAddresses, PolicySource
from meshnet.features.policy import provide_sources
from meshnet.settings.core import STATE_DIR
lazy from meshnet.features.attach import PortReader

# Longer than the helper takes to give up on a connection.
WATCH_TIMEOUT_S = 5.0
# The enforcer starts and receives a large cluster within this time. The kubelet retries after it.
HANDOVER_TIMEOUT_S = 20.0
# The kubelet learns of a pod from the same API, so the helper rarely lags by more than a moment.
POD_TIMEOUT_S = 2.0
_RETRY_INTERVAL_S = 1.0


@contextlib.asynccontextmanager
async def provide_source(node: Node) -> AsyncIterator[PolicySource]:
    """Register the source and the hook, which stay in force while the feature restarts.

    This must not wait for I/O, or the feature ``policy`` could start without the source, and remove
    an earlier run's rules.
    """
    cluster = await node.shared(provide_cluster).start()
    sources = await node.shared(provide_sources).start()
    admission = await node.shared(provide_attach_hooks).start()
    is_enabled, state_dir = not node.settings[NO_NETWORK_POLICY], node.settings[STATE_DIR]
    members = node.mesh.channel(CHANNEL, LwwMap)

    def map_nodes() -> NodeAddresses:
        records, known = parse_members(members.value.items()), node.mesh.nicknames()
        # The record of a peer that an operator has removed stays for as long as its Node exists.
        records = {peer: member for peer, member in records.items() if peer in known}
        return map_node_addresses(records, node.mesh.name, cluster.node_name, cluster.nodes)

    source = PolicySource(
        cluster,
        map_nodes,
        sources.notify,
        had_policies=read_marker(state_dir) if is_enabled else None,
        unguarded_namespaces=node.settings[UNGUARDED_NAMESPACES],
    )
    sources.add(source)
    if is_enabled:  # The policy's own hook then puts the facts in force.
        admission.add_hook(partial(_admit_port, PodAdmission(cluster, source)), is_first=True)
    tasks = Tasks("kubernetes")
    tasks.spawn(_maintain_marker(source, state_dir))
    try:
        with cluster.on_message.subscribe(source.handle_message):
            yield source
    finally:
        await tasks.cancel_all()


async def _admit_port(admission: PodAdmission, ports: PortReader, name: str) -> None:
    if (port := ports.find_port(name)) is None:
        return
    entry = ports.get_entry(port.attachment.id)
    if entry is not None and entry.id.startswith(PolicySource.pod_prefix):
        await admission.admit(dict(entry.labels).get(POD_UID, ""))


async def _maintain_marker(source: PolicySource, state_dir: Path) -> None:
    while True:
        stored = source.known_presence
        await asyncio.to_thread(write_marker, state_dir, has_policies=stored)
        await source.wait_until(partial(lambda old: source.known_presence != old, stored))


class PodAdmission:
    """Decides when a new pod may get its interface."""

    def __init__(self, cluster: Cluster, source: PolicySource) -> None:
        self._cluster = cluster
        self._source = source

    async def admit(self, uid: str) -> None:
        """Wait until the service has the current policies, the pod ``uid`` and its namespace.

        A pod that the API does not show is admitted, as the engine isolates it until it does.
        Raises KubernetesError if the cluster may have policies that the service lacks.
        """
        source, deadline = self._source, clock.now() + HANDOVER_TIMEOUT_S
        is_outage = self._predates_outage(uid) or await self._resume_watches()
        if source.known_presence is False:
            return
        if is_outage and source.subscription is not None and source.subscription.is_complete:
            return  # The last known policies hold, for the pods that were known with them.
        if not self._cluster.is_watching(NETWORK_POLICIES):
            raise self._build_error()
        while source.has_policies and not await self._hand_over(uid, deadline):
            if clock.now() >= deadline:
                raise self._build_error()

    def _predates_outage(self, uid: str) -> bool:
        """Return True in an outage that began after the helper had received the pod ``uid``.

        The policies that the helper has missed are newer than that pod, so it need not wait.
        """
        cluster = self._cluster
        watches = cluster.watches[NETWORK_POLICIES], cluster.watches[PODS]
        is_outage = all(watch.lists and watch.error for watch in watches)
        return is_outage and any(pod.uid == uid for pod in cluster.pods.values())

    async def _resume_watches(self) -> bool:
        """End the watches' backoff, and wait for that of the policies. Return True in an outage.

        The kubelet may reconnect, and start a pod under a new policy, before the backoff expires.
        """
        cluster, deadline = self._cluster, clock.now() + WATCH_TIMEOUT_S
        before = dict(cluster.watches)

        def is_outage() -> bool:
            resources = (NETWORK_POLICIES, PODS)
            return all(_has_failed_since(before[r], cluster.watches[r]) for r in resources)

        def is_decided() -> bool:
            watch = cluster.watches[NETWORK_POLICIES]
            # A missing permission does not return within the timeout.
            is_denied = watch.status == HTTPStatus.FORBIDDEN and not self._source.has_policies
            return (
                cluster.is_watching(NETWORK_POLICIES)
                or is_outage()
                or (is_denied and _has_failed_since(before[NETWORK_POLICIES], watch))
            )

        while True:
            if any(watch.error for watch in cluster.watches.values()):
                cluster.send(messages.Retry())
            if is_decided() or await self._source.wait_until(is_decided, _RETRY_INTERVAL_S):
                return is_outage()
            if clock.now() >= deadline:
                return False

    async def _hand_over(self, uid: str, deadline: float) -> bool:
        """Wait until one stream has passed on a pod's facts. Return False if none has."""
        source = self._source

        def is_streaming() -> bool:
            found = source.subscription
            return found is not None and found.is_complete and not found.has_ended

        await source.wait_until(
            lambda: is_streaming() or not source.has_policies, deadline - clock.now()
        )
        if (subscription := source.subscription) is None or not is_streaming():
            return False

        def is_known() -> bool:
            pods = self._cluster.pods.values()
            return any(pod.uid == uid and pod.namespace in subscription.namespaces for pod in pods)

        await source.wait_until(lambda: is_known() or subscription.has_ended, POD_TIMEOUT_S)
        barrier = source.send_barrier()
        await source.wait_until(
            lambda: subscription.barrier >= barrier or subscription.has_ended,
            deadline - clock.now(),
        )
        return subscription.barrier >= barrier

    def _build_error(self) -> KubernetesError:
        watches = self._cluster.watches
        errors = (watch.error for watch in (watches[NETWORK_POLICIES], *watches.values()))
        reason = next(filter(None, errors), "they are still being loaded")
        return KubernetesError(
            f"cannot apply the cluster's NetworkPolicies to the pod: {reason}; the kubelet "
            "retries, and `kubectl describe node` shows this node's troubles"
        )


def _has_failed_since(before: WatchStatus, now: WatchStatus) -> bool:
    return bool(now.error) and now.failures != before.failures
