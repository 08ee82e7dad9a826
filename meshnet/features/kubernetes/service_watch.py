"""The cluster's Services with their backends, which the node watches only while they are in use."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import AsyncIterator, Iterator
from http import HTTPStatus
from typing import Any, Self

from meshnet._util.signals import Signal
from meshnet.features.kubernetes.api.messages import (
    ServicesStatus,
    ServiceUpdated,
    Started,
    WatchServices,
)
from meshnet.features.kubernetes.api.services import KubernetesService
from meshnet.features.kubernetes.cluster import Cluster
from meshnet.features.kubernetes.health import build_forbidden_trouble
from meshnet.troubles import Trouble


class ServiceWatch:
    """Mirrors the Services through the API helper, while it has a subscriber."""

    def __init__(self, cluster: Cluster) -> None:
        self.services: dict[str, KubernetesService] = {}
        """The Services by ``NAMESPACE/NAME``. They outlast an outage of the API server."""
        self.status = ServicesStatus(0)
        self.on_change: Signal[[str], None] = Signal()
        """Emits the key of each changed Service."""
        self._cluster = cluster
        self._ids = itertools.count(1)
        self._subscribers = 0
        self._unconfirmed: set[str] = set()
        """The Services that a restarted helper has not sent yet."""
        self._has_status = asyncio.Event()

    @contextlib.asynccontextmanager
    async def subscribe(self, timeout_s: float) -> AsyncIterator[Self]:
        """Watch the Services, after waiting up to ``timeout_s`` for their list or an error."""
        self._subscribers += 1
        try:
            if self._subscribers == 1:
                self._request(next(self._ids))
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    await self._has_status.wait()
            yield self
        finally:
            self._subscribers -= 1
            if not self._subscribers:
                self.services = {}
                self._has_status.clear()
                self._request(0)

    def iter_troubles(self) -> Iterator[Trouble]:
        """Yield a denial's trouble. The node's other watches report an outage."""
        if self.status.status == HTTPStatus.FORBIDDEN:
            permission = "list and watch services and endpointslices, so the live view lacks them"
            yield build_forbidden_trouble(permission, "services")

    def _request(self, subscription: int) -> None:
        self.status, self._unconfirmed = ServicesStatus(subscription), set(self.services)
        self._cluster.send(WatchServices(subscription))

    def handle_message(self, message: tuple[Any, ...]) -> None:
        """Apply a message of the API helper; see `Cluster.on_message`."""
        match message:
            case Started() if self._subscribers:
                self._request(next(self._ids))
            case ServiceUpdated(self.status.subscription, key, record):
                self._unconfirmed.discard(key)
                self._put(key, None if record is None else KubernetesService(*record))
            case ServicesStatus(self.status.subscription):
                self.status = message
                while message.is_synced and self._unconfirmed:
                    self._put(self._unconfirmed.pop(), None)
                self._has_status.set()

    def _put(self, key: str, service: KubernetesService | None) -> None:
        self.services.pop(key, None)
        if service is not None:
            self.services[key] = service
        self.on_change.emit(key)
