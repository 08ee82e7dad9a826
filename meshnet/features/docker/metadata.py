"""Copies what Docker's API knows about a container into its endpoint records."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator, Mapping
from ipaddress import ip_interface
from typing import Any
from urllib.parse import quote

from meshnet.errors import MeshError
from meshnet.features.attach.docker_client import DockerApi, list_published_ports
from meshnet.features.attach.labels import (
    describe_container,
    is_publishable,
    may_be_truncated,
    select_labels,
)
from meshnet.features.attach.ports import Ports
from meshnet.features.dns.hostnames import explain_unserved_names, select_names
from meshnet.features.docker.network_driver import get_port_name
from meshnet.features.docker.preview import list_member_addresses
from meshnet.features.docker.reservations import list_unnamed_services
from meshnet.features.endpoints.entry import Entry
from meshnet.features.ipam.reserved_ids import PORT_ID_PREFIX
from meshnet.ids import Address
from meshnet.linux.firewall.tables import GATEWAY_BRIDGE
from meshnet.troubles import Trouble

# Docker adds this prefix of a container's id to its aliases.
_SHORT_ID_CHARACTERS = 12
# Every host stores these addresses, and a container's default route uses only one of them.
_MAX_LOCAL_ADDRESSES = 16
# The container's DNS queries wait meanwhile. Its siblings declare their services again on starting.
_DECLARATION_TIMEOUT_S = 2.0


class MetadataUpdater:
    """Updates the names, scope, health and host-local addresses of this host's containers."""

    def __init__(
        self, ports: Ports, api: DockerApi, on_inspect: Callable[[Mapping[str, Any]], None]
    ) -> None:
        self._on_inspect = on_inspect
        self._ports = ports
        self._api = api
        self._names: dict[str, tuple[str, ...]] = {}
        """The names that came from Docker, by entry id. Users may have added others."""
        self._unserved: dict[str, list[Trouble]] = {}
        self._ports_by_container: dict[str, list[str]] = {}

    async def update(self, container: str) -> None:
        """Update one container's records. Raises one of `API_ERRORS`, or StateError."""
        inspected = await self._api.read(f"/containers/{quote(container, safe='')}/json")
        if inspected is None:
            return
        self._on_inspect(inspected)
        endpoints = list(iter_endpoints(inspected))
        if not any(self.find_entry(port) for port, _, _ in endpoints):
            return
        self._ports_by_container[inspected["Id"]] = [port for port, _, _ in endpoints]
        for id_ in self._list_attachments(inspected["Id"]):
            self._ports.run_states.describe(id_, inspected)
        others = [settings for port, _, settings in endpoints if port not in self._ports.attached]
        local_addresses = await self._read_local_addresses(inspected["Id"], others)
        description = describe_container(inspected)
        label_keys, labels = self._ports.admission.label_keys, inspected["Config"].get("Labels")
        new = {n: e.id for port, n, _ in endpoints if (e := self.find_entry(port)) and not e.image}
        if new and description.project:
            # The container's queries wait for its description, so the reservations precede that.
            await self._reserve_siblings(inspected["Id"], description.project, new)
        for port, network, settings in endpoints:
            if (found := self._ports.attached.get(port)) is not None:
                await self._ports.set_proxied(found.attachment.id, list_published_ports(inspected))
            if (entry := self.find_entry(port)) is not None:
                await self._ports.update_record(
                    entry.replaced(
                        names=self._merge_names(entry, inspected, settings, description.hostname),
                        image=description.image,
                        labels=select_labels(labels or {}, label_keys, entry.labels),
                        health=description.health,
                        network=network if is_publishable(network) else "",
                        project=description.project,
                        hostname=description.hostname,
                        local_addresses=local_addresses,
                    )
                )

    async def set_health(self, container: str, health: str) -> None:
        """Update the health of a described container that has a health check. Raises StateError."""
        for port in self._ports_by_container.get(container, ()):
            if (entry := self.find_entry(port)) and entry.health not in ("", health):
                await self._ports.endpoints.put(entry.replaced(health=health))

    def handle_event(self, container: str, action: str, attributes: Mapping[str, str]) -> None:
        """Note that a described container is stopping, has exited, or is paused or unpaused."""
        for id_ in self._list_attachments(container):
            self._ports.run_states.handle_event(id_, action, attributes)

    def _list_attachments(self, container: str) -> list[str]:
        ports = map(self._ports.attached.get, self._ports_by_container.get(container, ()))
        return [port.attachment.id for port in ports if port is not None]

    def list_truncated(self) -> list[str]:
        """Return the described containers whose labels may not all fit into their records."""
        return [
            container
            for container, ports in self._ports_by_container.items()
            if any(e and may_be_truncated(e.labels) for e in map(self.find_entry, ports))
        ]

    def is_attached(self, container: str) -> bool:
        """Return True if a container that has been described still has a bridge port."""
        return any(p in self._ports.attached for p in self._ports_by_container.get(container, ()))

    def find_entry(self, port: str) -> Entry | None:
        """Return the endpoint record of the container on a bridge port, or None."""
        found = self._ports.attached.get(port)
        return self._ports.endpoints.get(PORT_ID_PREFIX + found.attachment.id) if found else None

    def prune(self) -> None:
        """Forget the containers that no longer have an endpoint record."""
        self._names = {id_: n for id_, n in self._names.items() if self._ports.endpoints.get(id_)}
        attached = filter(self.is_attached, self._ports_by_container)
        self._ports_by_container = {id_: self._ports_by_container[id_] for id_ in attached}
        self._unserved = {id_: t for id_, t in self._unserved.items() if t and id_ in self._names}

    def troubles(self) -> Iterator[Trouble]:
        """Yield a trouble for each container that has a name which DNS cannot serve."""
        return (trouble for each in self._unserved.values() for trouble in each)

    async def _reserve_siblings(
        self, container: str, project: str, networks: Mapping[str, str]
    ) -> None:
        """Reserve names and declare services. ``networks`` has the container's record on each."""

        def has_names(id_: str) -> bool:
            entries = map(self.find_entry, self._ports_by_container.get(id_, ()))
            return id_ == container or any(each and each.image for each in entries)

        unnamed = await list_unnamed_services(self._api, project, networks, has_names)
        await self._ports.endpoints.reserve(e for e in unnamed if is_publishable(e.network))
        for network, record_id in networks.items():
            if declaring := [each for each in unnamed if each.network == network and each.labels]:
                with contextlib.suppress(TimeoutError, MeshError):
                    async with asyncio.timeout(_DECLARATION_TIMEOUT_S):
                        for hook in self._ports.admission.declaration_hooks:
                            await asyncio.shield(hook(record_id, declaring))

    def _merge_names(
        self, entry: Entry, inspected: Mapping[str, Any], settings: Mapping[str, Any], hostname: str
    ) -> tuple[str, ...]:
        """Return Docker's names and those that users added, and note any that are invalid."""
        short_id = inspected["Id"][:_SHORT_ID_CHARACTERS]
        aliases = (each for each in settings.get("Aliases") or () if each != short_id)
        added = [each for each in entry.names if each not in self._names.get(entry.id, ())]
        requested = [inspected["Name"].lstrip("/"), *aliases]
        names = self._names[entry.id] = select_names(requested)
        warnings = "; ".join(explain_unserved_names(requested) + explain_unserved_names([hostname]))
        text, advice = f"container {short_id}: {warnings}", "Correct the container's names."
        trouble = Trouble("docker-name-not-served", text, short_id, advice)
        self._unserved[entry.id] = [trouble] if warnings else []
        return select_names([*names, *added])

    async def _read_local_addresses(
        self, container: str, other_networks: list[Mapping[str, Any]]
    ) -> tuple[Address, ...]:
        # A container's inspect document omits the gateway bridge.
        members = (await self._api.read(f"/networks/{GATEWAY_BRIDGE}") or {}).get(
            "Containers"
        ) or {}
        texts = (
            each.get(key) for each in other_networks for key in ("IPAddress", "GlobalIPv6Address")
        )
        addresses = (
            *list_member_addresses(members.get(container) or {}),
            *(ip_interface(text).ip for text in texts if text),
        )
        return addresses[:_MAX_LOCAL_ADDRESSES]


def iter_endpoints(container: Mapping[str, Any]) -> Iterator[tuple[str, str, Mapping[str, Any]]]:
    """Yield the port name, network name and endpoint settings for each network of a container."""
    for name, settings in ((container.get("NetworkSettings") or {}).get("Networks") or {}).items():
        yield get_port_name(settings.get("EndpointID") or ""), name, settings
