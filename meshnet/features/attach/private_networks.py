"""Tracks the containers on a runtime's private networks, whose names precede the mesh's in DNS."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from meshnet.containers.docker_client import (
    Container,
    ContainerEvent,
    NetworkEndpoint,
    format_filters,
    parse_endpoints,
)
from meshnet.containers.labels import COMPOSE_SERVICE_LABELS, DEFAULT_NETWORKS, SHORT_ID_CHARACTERS
from meshnet.containers.watcher import REMOVAL_EVENTS, ContainerWatcher
from meshnet.features.dns import LocalContainers, LocalEndpoint
from meshnet.ids import Address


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
        self._listed: dict[str, tuple[NetworkEndpoint, ...]] = {}
        """The endpoints of each tracked container in its latest listing, by short id."""

    async def handle_description(self, container: Container) -> None:
        """Update a container, and discover its neighbours. Raises one of `API_ERRORS`."""
        id_ = container.id[:SHORT_ID_CHARACTERS]
        endpoints = [each for each in container.endpoints if each.network not in DEFAULT_NETWORKS]
        if not (container.is_running or container.is_starting):  # podman releases addresses later.
            endpoints = [each.replaced(addresses=()) for each in endpoints]
        networks = [e.network for e in endpoints if e.links or self._select_private(e.addresses)]
        if networks:
            await self._discover(id_, networks)
        if networks or self._listed:  # Any container may be the target of a link.
            self._listed.setdefault(id_, ())
            self._table.put(id_, [_convert(each, [container.name]) for each in endpoints])

    def handle_event(self, event: ContainerEvent) -> None:
        """Apply an event. Those of a stopping dockerd cause no request."""
        id_, action = event.container[:SHORT_ID_CHARACTERS], event.action
        if action in REMOVAL_EVENTS:
            self.forget(id_)
        elif action == "die" or (action == "disconnect" and event.network):
            endpoints = [
                each._replace(addresses=[]) if event.network in ("", each.network) else each
                for each in self._table.endpoints.get(id_, ())
            ]
            self._table.put(id_, endpoints)
        elif self._listed and action in ("start", "connect", "disconnect", "rename"):
            self._watcher.refresh(event.container, is_neighbour=True)

    def forget(self, id_: str) -> None:
        self._listed.pop(id_, None)
        self._table.put(id_, [])

    def clear(self) -> None:
        for id_ in list(self._listed):
            self.forget(id_)

    async def _discover(self, own_id: str, networks: list[str]) -> None:
        """Request an inspect of each member of ``networks`` that is new, changed or missing."""
        missing = {i for i, own in self._listed.items() if any(e.network in networks for e in own)}
        target = f"/containers/json?all=1&{format_filters(network=networks)}"
        for row in await self._watcher.api.read(target) or ():
            id_, endpoints = row["Id"][:SHORT_ID_CHARACTERS], parse_endpoints(row)
            missing.discard(id_)
            if id_ not in self._listed:
                # A listing omits the aliases, and an inspect blocks while its container starts.
                names = [*filter(None, map((row.get("Labels") or {}).get, COMPOSE_SERVICE_LABELS))]
                self._table.put(id_, [_convert(e, names)._replace(addresses=[]) for e in endpoints])
            if id_ != own_id and self._listed.get(id_) != endpoints:
                self._watcher.refresh(row["Id"], is_neighbour=True)
            self._listed[id_] = endpoints
        for id_ in missing:
            self._listed[id_] = ()
            self._watcher.refresh(id_, is_neighbour=True)


def _convert(endpoint: NetworkEndpoint, names: list[str]) -> LocalEndpoint:
    links = (each.lower().partition(":") for each in endpoint.links)
    return LocalEndpoint(
        endpoint.network,
        [each.packed.hex() for each in endpoint.addresses],
        sorted({each.lower() for each in (*names, *endpoint.aliases, *endpoint.dns_names)}),
        [(alias or target, target) for target, _, alias in links],
    )
