"""Tracks the containers on a runtime's private networks, whose names precede the mesh's in DNS."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence

from meshnet.containers.docker_client import (
    Container,
    ContainerEvent,
    NetworkEndpoint,
    format_filters,
    parse_endpoints,
)
from meshnet.containers.labels import DEFAULT_NETWORKS, SHORT_ID_CHARACTERS
from meshnet.containers.watcher import REMOVAL_EVENTS, ContainerWatcher
from meshnet.features.dns import LocalContainers, LocalEndpoint
from meshnet.ids import Address

# A removed container keeps its names for this long, as it may be about to be recreated.
_RETENTION_S = 60.0


class PrivateNetworkTracker:
    """Copies the members of one runtime's private networks, running or not, into ``table``."""

    def __init__(
        self,
        watcher: ContainerWatcher,
        table: LocalContainers,
        select_private: Callable[[Iterable[Address]], Sequence[Address]],
    ) -> None:
        self._watcher = watcher
        self._table = table
        self._select_private = select_private
        self._ids: set[str] = set()
        """The short ids of this runtime's existing containers in the table."""
        self._created: set[str] = set()
        """The containers to list again: before its start, one joins networks without an event."""
        self._listed_epoch: int | None = None
        self._listing = asyncio.Lock()
        self._has_clients = False

    async def handle_description(self, container: Container) -> None:
        """Update a container, and discover its neighbours. Raises one of `API_ERRORS`."""
        endpoints = [each for each in container.endpoints if each.network not in DEFAULT_NETWORKS]
        if not (container.is_running or container.is_starting):  # podman releases addresses later.
            endpoints = [each.replaced(addresses=()) for each in endpoints]
        if any(each.links or self._select_private(each.addresses) for each in endpoints):
            self._has_clients = True
            async with self._listing:
                await self._discover()
        if self._has_clients:  # Any container may be the target of a link.
            self._ids.add(id_ := container.id[:SHORT_ID_CHARACTERS])
            self._table.put(id_, [_convert(each, container.name) for each in endpoints])

    def handle_event(self, event: ContainerEvent) -> None:
        """Apply an event. Those of a stopping dockerd cause no request."""
        id_, action = event.container[:SHORT_ID_CHARACTERS], event.action
        if not self._has_clients:
            return
        if action in REMOVAL_EVENTS:
            self.forget(id_)
        elif action == "die" or (action == "disconnect" and event.network):
            endpoints = [
                each._replace(addresses=[]) if event.network in ("", each.network) else each
                for each in self._table.endpoints.get(id_, ())
            ]
            self._table.put(id_, endpoints)
        elif action == "create" and "image" in event.attributes:  # Volumes have this event too.
            self._created.add(id_)
            self._watcher.refresh(event.container, is_neighbour=True)
        elif action in ("start", "connect", "disconnect", "rename"):
            self._watcher.refresh(event.container, is_neighbour=True)

    def forget(self, id_: str) -> None:
        """Drop a removed container's addresses now, and its names after `_RETENTION_S`."""
        self._created.discard(id_)
        if id_ in self._ids:
            self._ids.remove(id_)
            endpoints = self._table.endpoints.get(id_, ())
            self._table.put(id_, [each._replace(addresses=[]) for each in endpoints if each.names])
            asyncio.get_running_loop().call_later(_RETENTION_S, self._table.put, id_, [])

    async def _discover(self) -> None:
        """Request an inspect of each container that has changed without an event."""
        epoch, created = self._watcher.epoch, set(self._created)
        target, missing = "/containers/json?all=1", set[str]()
        if epoch != self._listed_epoch:
            missing.update(self._ids)
        elif created:
            target += f"&{format_filters(id=sorted(created))}"
        else:
            return
        for row in await self._watcher.api.read(target) or ():
            missing.discard(id_ := row["Id"][:SHORT_ID_CHARACTERS])
            known = self._table.endpoints.get(id_, [])
            endpoints = (e for e in parse_endpoints(row) if e.network not in DEFAULT_NETWORKS)
            listed = {each.network: [a.packed.hex() for a in each.addresses] for each in endpoints}
            if listed != {each.network: each.addresses for each in known if each.names}:
                new = listed.keys() - {each.network for each in known}  # A listing has no aliases.
                self._ids.add(id_)
                self._table.put(id_, [*known, *(LocalEndpoint(each, [], [], []) for each in new)])
                self._watcher.refresh(row["Id"], is_neighbour=True)
        for id_ in missing:
            self._watcher.refresh(id_, is_neighbour=True)
        self._listed_epoch = epoch
        self._created -= created


def _convert(endpoint: NetworkEndpoint, name: str) -> LocalEndpoint:
    links = (each.lower().partition(":") for each in endpoint.links)
    return LocalEndpoint(
        endpoint.network,
        [each.packed.hex() for each in endpoint.addresses],
        sorted({each.lower() for each in (name, *endpoint.aliases, *endpoint.dns_names)}),
        [(alias or target, target) for target, _, alias in links],
    )
