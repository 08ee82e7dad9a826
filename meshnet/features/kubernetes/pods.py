"""Copies the labels, image, workload and health of this Node's pods into their endpoint records.

CNI passes only a pod's name, namespace and UID. The records are replicated, so every host of the
mesh can describe the pods, also one without access to the API server. A running pod that has no
record is a trouble.
"""

from __future__ import annotations

import asyncio
import contextlib
import shlex
import time
from collections.abc import Iterable, Iterator
from itertools import groupby

from meshnet.aio import clock
from meshnet.aio.mesh import Mesh
from meshnet.aio.tasks import iter_cooperatively, watch_events
from meshnet.containers.labels import (
    POD_NAME,
    POD_NAMESPACE,
    POD_UID,
    POD_WORKLOAD,
    PROJECT_LABELS,
    is_publishable,
    select_labels,
)
from meshnet.events import ChannelChanged
from meshnet.feature import Node
from meshnet.features.endpoints import CHANNEL, Endpoints, Entry, endpoints_of
from meshnet.features.kubernetes.api.messages import PODS
from meshnet.features.kubernetes.api.records import KubernetesPod
from meshnet.features.kubernetes.cluster import Cluster
from meshnet.troubles import Trouble

# A pass decodes all local records, so a burst of changes is debounced into one.
_DEBOUNCE_S = 0.2
# Longer than the kubelet takes to report a pod's exit, or to recreate the sandboxes after a reboot.
UNATTACHED_DELAY_S = 90.0
_MAX_NAMED = 8
_TROUBLE_SOURCE = "kubernetes.pods"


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


class UnattachedPods:
    """Tracks the running pods without a mesh interface, such as those that predate the add-on."""

    def __init__(self) -> None:
        self._since: dict[tuple[str, str, str], float] = {}

    def update(self, unattached: Iterable[KubernetesPod], now: float) -> None:
        """Replace the set of pods that have no endpoint record."""
        keys = ((pod.namespace, pod.name, pod.uid) for pod in unattached if pod.is_running)
        self._since = {key: self._since.get(key, now) for key in keys}

    def find_troubles(self, now: float) -> Iterator[Trouble]:
        """Yield one trouble for the pods that have been unattached for `UNATTACHED_DELAY_S`."""
        due = sorted(key for key, since in self._since.items() if now - since >= UNATTACHED_DELAY_S)
        if not (named := due[:_MAX_NAMED]):
            return
        text = "these running pods have no meshnet interface: "
        text += ", ".join(f"{namespace}/{name}" for namespace, name, _ in named)
        if len(due) > len(named):
            text += f" and {len(due) - len(named)} more"
        advice = "Remove any other pod network first. Then delete and recreate them; only a pod "
        advice += "with a controller returns by itself."
        commands = (
            shlex.join(["kubectl", "-n", namespace, "delete", "pod", *(key[1] for key in keys)])
            for namespace, keys in groupby(named, lambda key: key[0])
        )
        yield Trouble(
            "kubernetes-pods-unattached", text, advice=advice, command=" && ".join(commands)
        )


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
    image = next(filter(is_publishable, images))
    return entry.replaced(labels=select_labels(labels), image=image, health=_get_health(entry, pod))


def _get_health(entry: Entry, pod: KubernetesPod) -> str:
    # A pod that shuts down is not ready, but not unhealthy either.
    if pod.is_terminating or pod.is_finished:
        return entry.health
    return "unhealthy" if 0 < pod.starting_until <= time.time() else pod.health


def _compute_startup_delay_s(pods: Iterable[KubernetesPod], now: float) -> float | None:
    """Return the time until the next starting pod becomes unhealthy, or None."""
    return min((pod.starting_until - now for pod in pods if pod.starting_until > now), default=None)


async def run_pod_metadata(node: Node, cluster: Cluster) -> None:
    """Update the local endpoint records whenever they or the pods change."""
    endpoints, is_stale = await node.shared(endpoints_of).started(), asyncio.Event()
    unattached = UnattachedPods()
    node.mesh.troubles.follow(_TROUBLE_SOURCE, lambda: unattached.find_troubles(clock.now()))
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(_watch_pods(cluster, is_stale))
        tasks.create_task(_watch_endpoints(node.mesh, is_stale))
        delay_s = None
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(delay_s):
                    await is_stale.wait()
            await asyncio.sleep(_DEBOUNCE_S)
            is_stale.clear()
            pods = list(cluster.pods.values())
            delay_s = _compute_startup_delay_s(pods, time.time())
            attached = await _update_endpoints(endpoints, PodIndex(pods))
            current = pods if cluster.watches[PODS].is_synced else []
            unattached.update((pod for pod in current if pod.uid not in attached), clock.now())


async def _update_endpoints(endpoints: Endpoints, pods: PodIndex) -> set[str]:
    """Describe the pods in their endpoint records, and return the UIDs of those that have one."""
    attached = set()
    async for id_ in iter_cooperatively(endpoints.ids()):
        entry = endpoints.get(id_)
        if entry is None or (pod := pods.find(entry)) is None:
            continue
        attached.add(pod.uid)
        if (described := describe_pod(entry, pod)) != entry:
            with contextlib.suppress(ValueError):  # The record's names leave no room for labels.
                await endpoints.put(described)
    return attached


async def _watch_pods(cluster: Cluster, is_stale: asyncio.Event) -> None:
    async for _ in cluster.changes(PODS):
        is_stale.set()


async def _watch_endpoints(mesh: Mesh, is_stale: asyncio.Event) -> None:
    async for event in watch_events(mesh, ChannelChanged):
        if not isinstance(event, ChannelChanged) or (
            event.channel == CHANNEL and any(change.host == mesh.name for change in event.changes)
        ):
            is_stale.set()
