"""The interface through which this package reads and writes the mesh's services."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Protocol

from meshnet.features.endpoints import Endpoints
from meshnet.features.services.directory import Directory
from meshnet.features.services.model import Definition, Service, ServiceId
from meshnet.ids import Address, Network


class ServiceStore(Protocol):
    """The part of `Services`, which documents these members, that its backends use."""

    endpoints: Endpoints
    directory: Directory

    def changes(self) -> AsyncIterator[set[ServiceId]]: ...

    async def put(
        self, id_: ServiceId, definition: Definition, address: Address | Network | None = None
    ) -> Service: ...

    async def remove(self, service: ServiceId) -> bool: ...
