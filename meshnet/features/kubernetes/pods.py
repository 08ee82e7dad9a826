"""Copies the labels, image and workload of this Node's pods into their endpoint records.

CNI passes only a pod's name, namespace and UID. The records are replicated, so every host of the
mesh can describe the pods, also one without access to the API server.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterable

from meshnet.aio.mesh import Mesh
from meshnet.aio.tasks import iter_cooperatively, watch_events
from meshnet.errors import StateError
from meshnet.events import ChannelChanged
from meshnet.feature import Node
from meshnet.features.attach.labels import (
    POD_NAME,
    POD_NAMESPACE,
    POD_UID,
    POD_WORKLOAD,
    PROJECT_LABELS,
    is_publishable,
    select_labels,
)
from meshnet.features.endpoints import endpoints_of
from meshnet.features.endpoints.endpoints import CHANNEL, Endpoints
from meshnet.features.endpoints.entry import Entry
from meshnet.features.kubernetes.api.messages import PODS
from meshnet.features.kubernetes.api.records import KubernetesPod
from meshnet.features.kubernetes.cluster import Cluster

# A pass decodes all local records, so a burst of changes is debounced into one.
_DEBOUNCE_S = 0.2
_RETRY_DELAY_S = 5.0


class PodIndex:
    """Finds the pod that an endpoint record belongs to."""

    def __init__(self, pods: Iterable[KubernetesPod]) -> None:
        self._by_uid = {pod.uid: pod for pod in pods}
        self._by_name = {(pod.namespace, pod.name): pod for pod in self._by_uid.values()}

    def find(self, entry: Entry) -> KubernetesPod | None:
        """Return the pod of a record, or None.

        The name does not suffice, as the sandbox of a force-deleted pod can outlive the creation of
        its successor. If the runtime passed no UID, the address tells the two apart.
        """
        labels = dict(entry.labels)
        if POD_UID in labels:
            return self._by_uid.get(labels[POD_UID])
        pod = self._by_name.get((labels.get(POD_NAMESPACE, ""), labels.get(POD_NAME, "")))
        return pod if pod and any(str(each) in pod.addresses for each in entry.addresses) else None


def describe_pod(entry: Entry, pod: KubernetesPod) -> Entry:
    """Return an endpoint record with the metadata of its pod."""
    # These keys override the pod's own labels, so that no pod can pose as another, or enter the DNS
    # scope of a Compose project.
    reserved = dict.fromkeys(PROJECT_LABELS, "") | {
        POD_NAME: pod.name,
        POD_NAMESPACE: pod.namespace,
        POD_UID: pod.uid,
        POD_WORKLOAD: pod.workload,
    }
    labels = {key: value for key, value in pod.labels if key not in reserved}
    labels |= {key: value for key, value in reserved.items() if value}
    # A long registry path and a digest together can exceed the size of a record's field.
    images = (pod.image, pod.image.partition("@")[0], "")
    return entry.replaced(labels=select_labels(labels), image=next(filter(is_publishable, images)))


async def run_pod_metadata(node: Node, cluster: Cluster) -> None:
    """Update the local endpoint records whenever they or the pods change."""
    endpoints, is_stale = await node.shared(endpoints_of).started(), asyncio.Event()
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(_watch_pods(cluster, is_stale))
        tasks.create_task(_watch_endpoints(node.mesh, is_stale))
        while True:
            await is_stale.wait()
            await asyncio.sleep(_DEBOUNCE_S)
            is_stale.clear()
            try:
                await _update_endpoints(endpoints, PodIndex(cluster.pods.values()))
            except StateError:  # Already reported as a trouble.
                await asyncio.sleep(_RETRY_DELAY_S)
                is_stale.set()


async def _update_endpoints(endpoints: Endpoints, pods: PodIndex) -> None:
    async for id_ in iter_cooperatively(endpoints.ids()):
        entry = endpoints.get(id_)
        if entry and (pod := pods.find(entry)) and (described := describe_pod(entry, pod)) != entry:
            with contextlib.suppress(ValueError):  # The record's names leave no room for labels.
                await endpoints.put(described)


async def _watch_pods(cluster: Cluster, is_stale: asyncio.Event) -> None:
    async for _ in cluster.changes(PODS):
        is_stale.set()


async def _watch_endpoints(mesh: Mesh, is_stale: asyncio.Event) -> None:
    async for event in watch_events(mesh, ChannelChanged):
        if not isinstance(event, ChannelChanged) or (
            event.channel == CHANNEL and any(change.host == mesh.name for change in event.changes)
        ):
            is_stale.set()
