"""The API helper process, which mirrors the cluster and executes the node's API requests.

Usage: python -m meshnet.features.kubernetes.api.helper FD NODE_NAME SERVER CREDENTIALS RESOURCE...

TLS and the decoding of every pod in the cluster would delay frames in the node's process. The node
receives only the Nodes and its own pods, and only when one of their relevant fields changes. The
other objects reach it through the `feed`, while it enforces policies.

`ServiceFeed` watches Services and EndpointSlices, while the node subscribes to them.
"""

from __future__ import annotations

import json
import os
import socket
import sys
import threading
import time
from collections.abc import Callable
from http import HTTPStatus
from pathlib import Path
from typing import Any, NoReturn

from meshnet.aio.process.heartbeat import send_heartbeat
from meshnet.errors import MeshError
from meshnet.features.kubernetes.api import messages, records, services
from meshnet.features.kubernetes.api.client import KubernetesApi
from meshnet.features.kubernetes.api.errors import ApiStatusError
from meshnet.features.kubernetes.api.feed import FactFeed
from meshnet.features.kubernetes.api.messages import (
    CODEC,
    DISCOVERY_PREFIX,
    Request,
    Response,
    ServicesStatus,
    ServiceUpdated,
    WatchStatus,
)
from meshnet.features.kubernetes.api.reflector import Reflector, Resource
from meshnet.features.kubernetes.api.services import EndpointSlice, ServiceSpec

NODES = Resource(messages.NODES, records.NodeObject, records.parse_node)
PODS = Resource(messages.PODS, records.PodObject, records.parse_pod)
NAMESPACES = Resource(messages.NAMESPACES, records.NamespaceObject, records.parse_namespace)
NETWORK_POLICIES = Resource(
    messages.NETWORK_POLICIES,
    records.NetworkPolicyObject,
    records.parse_network_policy,
    messages.NETWORKING_PREFIX,
    is_strict=True,
)

# Each of the node's tasks has at most one request in flight.
_MAX_CONCURRENT_REQUESTS = 8
_request_slots = threading.Semaphore(_MAX_CONCURRENT_REQUESTS)
# A watch's counters change with every pod in the cluster, so the node receives them in batches.
_COUNTER_INTERVAL_S = 1.0

_RESOURCES: tuple[Resource[Any], ...] = (
    Resource("services", services.ServiceObject, services.parse_service),
    Resource(
        "endpointslices",
        services.EndpointSliceObject,
        services.parse_endpoint_slice,
        DISCOVERY_PREFIX,
    ),
)
# Coalesces the changes of a rollout, and lets a new Service's slices arrive.
_DEBOUNCE_S = 0.2


class _Observer:
    """Queues a reflector's changes for the thread that joins them."""

    def __init__(self, changed: threading.Event) -> None:
        self._changed = changed
        self._changes: dict[str, Any] = {}
        self._lock = threading.Lock()

    def handle_change(self, key: str, record: object) -> None:
        with self._lock:
            self._changes[key] = record
        self._changed.set()

    def handle_list(self) -> None:
        pass

    def handle_status(self, status: WatchStatus) -> None:  # noqa: ARG002
        self._changed.set()

    def take_changes(self) -> dict[str, Any]:
        with self._lock:
            changes, self._changes = self._changes, {}
        return changes


class ServiceFeed:
    """One subscription, which sends the node each changed Service until `stop`."""

    def __init__(
        self, api: KubernetesApi, subscription: int, send: Callable[[tuple[Any, ...]], None]
    ) -> None:
        self._subscription = subscription
        self._send = send
        self._changed, self._stopped = threading.Event(), threading.Event()
        self._observers = [_Observer(self._changed) for _ in _RESOURCES]
        self._reflectors = [
            Reflector(api, *each) for each in zip(_RESOURCES, self._observers, strict=True)
        ]
        self._specs: dict[str, ServiceSpec] = {}
        self._slices: dict[str, dict[str, EndpointSlice]] = {}
        self._slice_owners: dict[str, str] = {}

    def start(self) -> None:
        for reflector in self._reflectors:
            threading.Thread(target=self._reflect, args=[reflector], daemon=True).start()
        threading.Thread(target=self._forward, daemon=True).start()

    def stop(self) -> None:
        """End the subscription. Each watch closes at its next event or bookmark."""
        self._stopped.set()
        self._changed.set()
        for reflector in self._reflectors:
            reflector.is_stopped = True

    def _reflect(self, reflector: Reflector[Any]) -> None:
        while not self._stopped.wait(reflector.run_once()):
            pass

    def _forward(self) -> None:
        sent = ServicesStatus(self._subscription)
        while not self._stopped.is_set():
            self._changed.wait()
            time.sleep(_DEBOUNCE_S)
            self._changed.clear()
            statuses = [each.status for each in self._reflectors]
            # Until the slices are listed too, every Service would appear to have no backend.
            if is_listed := all(each.lists for each in statuses):
                self._send_changes()
            worst = max(statuses, key=lambda each: (each.status, each.error))
            status = ServicesStatus(self._subscription, is_listed, worst.error, worst.status)
            if status != sent:
                self._send(sent := status)

    def _send_changes(self) -> None:
        specs, slices = (each.take_changes() for each in self._observers)
        stale = set(specs)
        for key, spec in specs.items():
            self._specs.pop(key, None)
            if spec is not None:
                self._specs[key] = spec
        for key, item in slices.items():
            if owner := self._slice_owners.pop(key, ""):
                stale.add(owner)
                del self._slices[owner][key]
                if not self._slices[owner]:
                    del self._slices[owner]
            if item is not None:
                stale.add(item.service)
                self._slice_owners[key] = item.service
                self._slices.setdefault(item.service, {})[key] = item
        for key in stale:
            spec = self._specs.get(key)
            joined = spec and services.join_service(spec, self._slices.get(key, {}).values())
            self._send(ServiceUpdated(self._subscription, key, joined))


class _NodeConnection:
    """The helper's end of the socket pair, to which several threads write."""

    def __init__(self, fd: int) -> None:
        self._socket = socket.socket(fileno=fd)
        self._lock = threading.Lock()
        self.lines = self._socket.makefile("rb")

    def send(self, message: tuple[Any, ...]) -> None:
        with self._lock:
            self._socket.sendall(CODEC.pack(message))


class _Forwarder[R: tuple[Any, ...]]:
    """The observer of a reflector, which sends the node the records that ``select`` accepts."""

    def __init__(
        self, node: _NodeConnection, feed: FactFeed, resource: str, select: Callable[[R], bool]
    ) -> None:
        self._node = node
        self._feed = feed
        self._resource = resource
        self._select = select
        self._keys: set[str] = set()
        self._lock = threading.Lock()
        self._status = self._sent_status = WatchStatus(resource)

    def handle_change(self, key: str, record: R | None) -> None:
        # The feed comes first, so a barrier that the node sends in response follows the fact.
        self._feed.handle_change(self._resource, key, record)
        if record is not None and self._select(record):
            self._keys.add(key)
            self._node.send(messages.Updated(self._resource, key, record))
        elif key in self._keys:
            self._keys.remove(key)
            self._node.send(messages.Updated(self._resource, key, None))

    def handle_list(self) -> None:
        self._node.send(messages.Listed(self._resource, tuple(self._keys)))

    def handle_status(self, status: WatchStatus) -> None:
        previous, self._status = self._status, status
        if _summarise(status) != _summarise(previous):
            self.flush_status()

    def flush_status(self) -> None:
        with self._lock:
            if self._status != self._sent_status:
                self._sent_status = self._status
                self._node.send(self._sent_status)


def _summarise(status: WatchStatus) -> object:
    """Return the parts of a watch's status that the node needs without delay."""
    return status.is_synced, status.error, status.failures, status.lists, status.objects > 0


def _reflect(reflector: Reflector[Any], retry: threading.Event) -> NoReturn:
    while True:
        retry.clear()
        delay_s = reflector.run_once()
        if reflector.status.status == HTTPStatus.TOO_MANY_REQUESTS:
            time.sleep(delay_s)
        else:
            retry.wait(delay_s)


def _flush_counters(forwarders: list[_Forwarder[Any]]) -> NoReturn:
    while True:
        time.sleep(_COUNTER_INTERVAL_S)
        send_heartbeat()
        for forwarder in forwarders:
            forwarder.flush_status()


def _execute(api: KubernetesApi, request: Request, node: _NodeConnection) -> None:
    try:
        with _request_slots:
            if time.monotonic() >= request.deadline:
                return
            body = api.request(request.method, request.path, json.loads(request.body))
    except ApiStatusError as error:
        node.send(Response(request.id, "", str(error), error.status, error.retry_after_s))
    except MeshError as error:
        node.send(Response(request.id, "", str(error)))
    else:
        node.send(Response(request.id, json.dumps(body)))


def _exit_after_crash(crash: threading.ExceptHookArgs) -> NoReturn:
    """Exit after a bug in any thread, so that the node restarts the helper and reports it."""
    threading.__excepthook__(crash)
    os._exit(1)


def main(fd: str, node_name: str, server: str, credentials: str, *resources: str) -> None:
    """Serve the node at the socket ``fd`` until the node closes it."""
    threading.excepthook = _exit_after_crash
    node, api = _NodeConnection(int(fd)), KubernetesApi(server, Path(credentials))
    node.send(messages.Started())
    selections: list[tuple[Resource[Any], Callable[[Any], bool]]] = [
        (NODES, lambda _: True),
        (PODS, lambda pod: pod.node == node_name and not pod.has_host_network),
        (NAMESPACES, lambda _: False),
        (NETWORK_POLICIES, lambda _: False),
    ]
    feed, forwarders, retries = FactFeed(node.send), [], []
    for resource, select in selections:
        if resource.name in resources:
            forwarders.append(forwarder := _Forwarder(node, feed, resource.name, select))
            retries.append(retry := threading.Event())
            reflector = Reflector(api, resource, forwarder)
            threading.Thread(target=_reflect, args=[reflector, retry], daemon=True).start()
    threading.Thread(target=_flush_counters, args=[forwarders], daemon=True).start()
    services: ServiceFeed | None = None
    for line in node.lines:
        match CODEC.parse(line):
            case Request() as request:
                threading.Thread(target=_execute, args=[api, request, node], daemon=True).start()
            case messages.Pull(subscription):
                feed.handle_pull(subscription)
            case messages.Barrier() as barrier:
                feed.handle_barrier(barrier)
            case messages.WatchServices(subscription):
                if services is not None:
                    services.stop()
                services = ServiceFeed(api, subscription, node.send) if subscription else None
                if services is not None:
                    services.start()
            case messages.Retry():
                for retry in retries:
                    retry.set()


if __name__ == "__main__":
    main(*sys.argv[1:])
