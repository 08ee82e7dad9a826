"""Watches Services and EndpointSlices in the API helper, while the node subscribes to them."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Any

from meshnet.features.kubernetes.api import services
from meshnet.features.kubernetes.api.client import KubernetesApi
from meshnet.features.kubernetes.api.messages import (
    DISCOVERY_PREFIX,
    ServicesStatus,
    ServiceUpdated,
    WatchStatus,
)
from meshnet.features.kubernetes.api.reflector import Reflector, Resource
from meshnet.features.kubernetes.api.services import EndpointSlice, ServiceSpec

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
