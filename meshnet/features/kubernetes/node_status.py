"""Publishes this node's health in the cluster: the condition NetworkUnavailable, and Events."""

from __future__ import annotations

import asyncio
import contextlib
import json
import random
import time
from collections.abc import Awaitable, Callable
from functools import partial
from http import HTTPStatus
from pathlib import Path

from meshnet._util.backoff import compute_backoff_s
from meshnet.aio import clock
from meshnet.aio.mesh import Mesh
from meshnet.aio.tasks import watch_events
from meshnet.events import TroubleBegan, TroubleEnded
from meshnet.feature import Node
from meshnet.features.kubernetes.api.errors import ApiStatusError, KubernetesError
from meshnet.features.kubernetes.cluster import Cluster
from meshnet.features.kubernetes.event_queue import EventQueue, NodeEvent
from meshnet.features.kubernetes.health import build_forbidden_trouble
from meshnet.features.kubernetes.objects import Request
from meshnet.settings.core import STATE_DIR
from meshnet.store.files import read_file
from meshnet.store.record_file import parse_record_file, write_record_file
from meshnet.troubles import Trouble

WARNINGS_FILE = "kubernetes-warnings/snapshot"
"""The unresolved Warning Events. A rollout ends most troubles, so the next pod resolves them."""
# The API server accepts Events about a cluster-scoped object only in this namespace.
_EVENTS_PATH = "/api/v1/namespaces/default/events"
_INVALID_STATUSES = (HTTPStatus.BAD_REQUEST, HTTPStatus.UNPROCESSABLE_ENTITY)
_MIN_BACKOFF_S = 1.0
_MAX_BACKOFF_S = 16.0
_READY_POLL_INTERVAL_S = 0.1
# Limits the writes if a cloud's route controller keeps setting the condition.
_MIN_PATCH_INTERVAL_S = 2.0


class _Writer:
    """Sends one kind of write, backs off after a failure, and reports a missing permission."""

    def __init__(self, mesh: Mesh, resource: str, permission: str) -> None:
        self._tell = partial(mesh.troubles.tell, f"kubernetes.{resource}")
        self._forbidden = build_forbidden_trouble(permission, resource)
        self._retries = 0

    def reset(self) -> None:
        """Clear the backoff and the trouble, as no write is pending."""
        self._retries = 0
        self._tell([])

    async def attempt(self, write: Callable[[], Awaitable[object]]) -> bool:
        """Run ``write``. Return True if it succeeded, or else False after the backoff delay."""
        try:
            await write()
        except KubernetesError as error:
            delay_s = compute_backoff_s(self._retries, min_s=_MIN_BACKOFF_S, max_s=_MAX_BACKOFF_S)
            delay_s *= random.uniform(0.5, 1.0)
            self._retries += 1
            if isinstance(error, ApiStatusError):
                delay_s += error.retry_after_s
                self._tell([self._forbidden] if error.status == HTTPStatus.FORBIDDEN else [])
            await asyncio.sleep(delay_s)
            return False
        self.reset()
        return True


async def run_network_condition(node: Node, cluster: Cluster) -> None:
    """Keep the Node's condition NetworkUnavailable false, as Kubernetes taints a Node with it."""
    while not node.is_ready:  # noqa: ASYNC110
        await asyncio.sleep(_READY_POLL_INTERVAL_S)
    writer = _Writer(node.mesh, "nodes/status", "patch nodes/status")
    with contextlib.ExitStack() as stack:
        stack.callback(writer.reset)
        async for _ in cluster.changes():
            while cluster.is_synced and (own := cluster.own_node) and not own.is_network_available:
                if await writer.attempt(partial(_clear_network_condition, cluster)):
                    await asyncio.sleep(_MIN_PATCH_INTERVAL_S)
            writer.reset()


async def _clear_network_condition(cluster: Cluster) -> None:
    now = _format_now()
    condition = {
        "type": "NetworkUnavailable",
        "status": "False",
        "reason": "MeshnetIsUp",
        "message": "meshnet is running on this node",
        "lastHeartbeatTime": now,
        "lastTransitionTime": now,
    }
    # A strategic merge patch merges conditions by type, so the kubelet's own are preserved.
    path = f"/api/v1/nodes/{cluster.node_name}/status"
    await cluster.request("PATCH", path, {"status": {"conditions": [condition]}})


async def run_events(node: Node, cluster: Cluster) -> None:
    """Record a Warning Event on the Node for each trouble, and a Normal one when it ends."""
    queue, has_changed = EventQueue(cluster.node_name), asyncio.Event()
    path = node.settings[STATE_DIR] / WARNINGS_FILE
    queue.restore(await asyncio.to_thread(_read_warnings, path), clock.now())
    permission = "create and patch events in the namespace default"
    writer = _Writer(node.mesh, "events", permission)
    record = partial(record_event, cluster.request, cluster.node_name)

    async def watch_troubles() -> None:
        # This task keeps the queue current while a write waits out an outage of the API server.
        async for event in watch_events(node.mesh, TroubleBegan, TroubleEnded):
            if isinstance(event, TroubleBegan):
                queue.handle_begin(event.trouble, clock.now())
            elif isinstance(event, TroubleEnded):
                queue.handle_end(event.trouble, clock.now())
            else:
                queue.resync(node.mesh.troubles.current(), clock.now())
            has_changed.set()

    with contextlib.ExitStack() as stack:
        stack.callback(writer.reset)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(watch_troubles())
            while True:
                has_changed.clear()
                if queue.compute_delay_s(clock.now()) == 0:
                    queue.update_texts(node.mesh.troubles.current())
                if (event := queue.peek(clock.now())) is None:
                    with contextlib.suppress(TimeoutError):
                        async with asyncio.timeout(queue.compute_delay_s(clock.now())):
                            await has_changed.wait()
                elif await writer.attempt(partial(record, event)):
                    queue.acknowledge(event, clock.now())
                    await asyncio.to_thread(_write_warnings, path, queue.list_warned())


def _read_warnings(path: Path) -> list[Trouble]:
    """Return the stored troubles, or none if the file is missing or damaged."""
    troubles = []
    with contextlib.suppress(OSError, ValueError, TypeError):
        for row in json.loads(parse_record_file(read_file(path) or b"")):
            match row:
                case [str(id_), str(text), str(about), float(lasts_s) | int(lasts_s)]:
                    troubles.append(Trouble(id_, text, about=about, lasts_s=lasts_s))
    return troubles


def _write_warnings(path: Path, troubles: list[Trouble]) -> None:
    rows = [(each.id, each.text, each.about, each.lasts_s) for each in troubles]
    with contextlib.suppress(OSError):  # A full disk costs only the Normal Events after a restart.
        write_record_file(path, json.dumps(rows).encode())


async def record_event(request: Request, node: str, event: NodeEvent) -> None:
    """Create an Event, or update the existing one of that name. Raises KubernetesError."""
    now = _format_now()
    occurrence = {"message": event.message, "count": event.occurrences, "lastTimestamp": now}
    body = occurrence | {
        "apiVersion": "v1",
        "kind": "Event",
        "metadata": {"name": event.name},
        # The kubelet uses the name as the UID too, and `kubectl describe node` selects by it.
        "involvedObject": {"apiVersion": "v1", "kind": "Node", "name": node, "uid": node},
        "type": event.type,
        "reason": event.reason,
        "source": {"component": "meshnet", "host": node},
        "firstTimestamp": now,
    }
    try:
        await request("POST", _EVENTS_PATH, body)
    except ApiStatusError as error:
        if error.status in _INVALID_STATUSES:
            return  # Retrying cannot succeed, and would block all later Events.
        if error.status != HTTPStatus.CONFLICT:
            raise
        # An earlier process may have created the Event, in which case its count is unknown.
        occurrence["count"] = max(event.occurrences, 2)
        await request("PATCH", f"{_EVENTS_PATH}/{event.name}", occurrence)


def _format_now() -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
