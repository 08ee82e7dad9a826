"""Copies what the drivers do not receive, the containers' metadata, into the endpoint records."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import NoReturn

from meshnet._util.hostnames import explain_unserved_names, select_names
from meshnet.aio.tasks import iter_cooperatively
from meshnet.containers.docker_client import (
    Container,
    ContainerEvent,
    DockerApi,
    NetworkEndpoint,
    format_filters,
    parse_endpoints,
)
from meshnet.containers.labels import (
    DECLARATION_PREFIX,
    DEFAULT_NETWORKS,
    MAX_LOCAL_ADDRESSES,
    SHORT_ID_CHARACTERS,
    Labels,
    is_one_off,
    is_publishable,
    may_be_truncated,
    select_labels,
)
from meshnet.containers.watcher import API_GRACE_S, ContainerWatcher
from meshnet.errors import MeshError
from meshnet.features.attach import AttachHooks, Ports
from meshnet.features.dns import get_local_containers
from meshnet.features.docker.network_driver import get_port_name
from meshnet.features.docker.preview import list_member_addresses
from meshnet.features.endpoints import Endpoints, Entry, decode_slot
from meshnet.features.ipam import (
    DOCKER_PREFIX,
    Addresses,
)
from meshnet.ids import Address
from meshnet.linux.attachments import AttachmentId
from meshnet.linux.firewall.tables import GATEWAY_BRIDGE
from meshnet.troubles import Trouble

_POLL_INTERVAL_S = 3.0
# The container's DNS queries wait meanwhile. Its siblings declare their services again on starting.
_DECLARATION_TIMEOUT_S = 2.0
_PROJECT_LABEL, _SERVICE_LABEL = "com.docker.compose.project", "com.docker.compose.service"
# Limits the length of a trouble's text.
_MAX_NAMED = 8


class MetadataUpdater:
    """Updates the names, scope, health and host-local addresses of the driver's containers.

    It subscribes to dockerd's watcher while ``docker_running`` is set, and clears that event when
    dockerd stops.
    """

    def __init__(
        self,
        ports: Ports,
        addresses: Addresses,
        endpoints: Endpoints,
        hooks: AttachHooks,
        watcher: ContainerWatcher,
        docker_running: asyncio.Event,
        domain: str,
    ) -> None:
        self._ports = ports
        self._addresses = addresses
        self._endpoints = endpoints
        self._hooks = hooks
        self._watcher = watcher
        self._api = watcher.api
        self._docker_running = docker_running
        self._domain = domain
        self._names: dict[str, tuple[str, ...]] = {}
        """The names that came from Docker, by entry id. Users may have added others."""
        self._unserved: dict[str, list[Trouble]] = {}
        self._collisions: list[Trouble] = []
        self._ports_by_container: dict[str, list[str]] = {}
        self._last_start_time: int | None = None

    async def run(self) -> None:
        self._endpoints.mesh.troubles.follow("docker", self._iter_troubles)
        if self._addresses.ids(DOCKER_PREFIX) or self._watcher.read_start_time():
            self._docker_running.set()
        local = get_local_containers(self._endpoints.mesh)
        # Without a pid file, only a call to the driver reveals that dockerd has started.
        local.set_followed("docker", self._watcher.pid_file is not None)
        with self._hooks.keys_added.subscribe(self._reselect_labels):
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._poll())
                while True:
                    await self._docker_running.wait()
                    local.set_followed("docker", True)
                    await self._watcher.watch_host(self)
                    self._docker_running.clear()
                    self._last_start_time = self._watcher.read_start_time()

    async def resync(self) -> None:
        """Inspect all containers that may have names. Raises one of `API_ERRORS`."""
        await self._refresh_listed(is_full=True)

    async def handle_description(self, container: Container) -> None:
        """Update one container's records. Raises one of `API_ERRORS`."""
        endpoints = [(get_port_name(each.id), each) for each in container.endpoints]
        if not any(self._find_entry(port) for port, _ in endpoints):
            return
        self._ports_by_container[container.id] = [port for port, _ in endpoints]
        for id_ in self._list_attachments(container.id):
            self._ports.run_states.describe(id_, container.document)
        others = [each for port, each in endpoints if self._ports.find_port(port) is None]
        local_addresses = await self._read_local_addresses(container.id, others)
        description, label_keys = container.description, self._hooks.label_keys
        new = {
            each.network: entry.id
            for port, each in endpoints
            if (entry := self._find_entry(port)) and not entry.image
        }
        if new and description.project:
            # The container's queries wait for its description, so the reservations precede that.
            await self._reserve_siblings(container.id, description.project, new)
        for port, endpoint in endpoints:
            if (found := self._ports.find_port(port)) is not None:
                await self._ports.set_proxied(found.attachment.id, container.published)
            if (entry := self._find_entry(port)) is not None:
                await self._ports.update_record(
                    entry.replaced(
                        names=self._merge_names(entry, container, endpoint),
                        image=description.image,
                        labels=select_labels(container.labels, label_keys, entry.labels),
                        health=description.health,
                        network=endpoint.network if is_publishable(endpoint.network) else "",
                        project=description.project,
                        hostname=description.hostname,
                        local_addresses=local_addresses,
                    )
                )

    async def handle_event(self, event: ContainerEvent) -> None:
        """Apply an event, or request an inspect of its container.

        A stopping dockerd closes its listener first, and then reports signals, exits, health and
        disconnects. An inspect for these events would activate it again (docker.socket).
        """
        container, action = event.container, event.action
        for id_ in self._list_attachments(container):
            self._ports.run_states.handle_event(id_, action, event.attributes)
        if action in ("connect", "rename") or (
            action == "disconnect" and self._is_attached(container)
        ):
            self._watcher.refresh(container)
        elif action in ("health_status", "pause") and not self._watcher.is_inspecting(container):
            # A paused container is unhealthy until its next check passes, with an event.
            await self._set_health(container, event.health or "unhealthy")

    async def _poll(self) -> NoReturn:
        """Detect the start of dockerd, and resync with it if container names are missing."""
        while True:
            await asyncio.sleep(_POLL_INTERVAL_S)
            if self._watcher.read_start_time() not in (None, self._last_start_time):
                self._docker_running.set()
            if self._docker_running.is_set() and self._find_unnamed_ports():
                with self._watcher.record_errors():
                    await self._refresh_listed()
            self._prune()
            self._collisions = await self._find_collisions()

    async def _refresh_listed(self, *, is_full: bool = False) -> None:
        unnamed = self._find_unnamed_ports()
        for listed in await self._api.read("/containers/json"):
            endpoints = parse_endpoints(listed)
            is_unnamed = any(get_port_name(each.id) in unnamed for each in endpoints)
            has_names = any(each.network not in DEFAULT_NETWORKS for each in endpoints)
            if is_unnamed or (is_full and has_names):
                self._watcher.refresh(listed["Id"])

    def _reselect_labels(self) -> None:
        """Inspect the containers again whose records may lack a label that a policy names."""
        for container, ports in self._ports_by_container.items():
            entries = filter(None, map(self._find_entry, ports))
            is_truncated = any(may_be_truncated(each.labels) for each in entries)
            # An inspect that is in flight may have selected its labels already.
            if is_truncated or self._watcher.is_inspecting(container):
                self._watcher.refresh(container)

    async def _set_health(self, container: str, health: str) -> None:
        """Update the health of a described container that has a health check."""
        for port in self._ports_by_container.get(container, ()):
            if (entry := self._find_entry(port)) and entry.health not in ("", health):
                await self._endpoints.put(entry.replaced(health=health))

    def _list_attachments(self, container: str) -> list[AttachmentId]:
        ports = map(self._ports.find_port, self._ports_by_container.get(container, ()))
        return [port.attachment.id for port in ports if port is not None]

    def _is_attached(self, container: str) -> bool:
        """Return True if a container that has been described still has a bridge port."""
        return bool(self._list_attachments(container))

    def _find_entry(self, port: str) -> Entry | None:
        """Return the endpoint record of the container on a bridge port, or None."""
        found = self._ports.find_port(port)
        return self._ports.get_entry(found.attachment.id) if found else None

    def _find_unnamed_ports(self) -> set[str]:
        """Return the bridge ports of running containers whose Docker metadata is not fetched."""
        entries = {
            link.name: self._ports.get_entry(attachment.id)
            for link, attachment in self._ports.iter_ports()
            if link.has_carrier
        }
        return {
            n for n, e in entries.items() if e and e.id.startswith(DOCKER_PREFIX) and not e.image
        }

    def _prune(self) -> None:
        """Forget the containers that no longer have an endpoint record."""
        self._names = {id_: n for id_, n in self._names.items() if self._endpoints.get(id_)}
        attached = filter(self._is_attached, self._ports_by_container)
        self._ports_by_container = {id_: self._ports_by_container[id_] for id_ in attached}
        self._unserved = {id_: t for id_, t in self._unserved.items() if t and id_ in self._names}

    def _iter_troubles(self) -> Iterator[Trouble]:
        yield from self._collisions
        yield from (trouble for each in self._unserved.values() for trouble in each)
        if (error := self._watcher.error) and self._find_unnamed_ports():
            text = f"containers have no names, as {self._api.path} cannot be read: {error}"
            advice = "Start dockerd, or run the node with DOCKER_HOST=unix://PATH."
            yield Trouble("docker-unread", text, advice=advice, lasts_s=API_GRACE_S)

    async def _find_collisions(self) -> list[Trouble]:
        endpoints = self._endpoints
        local = (self._ports.get_entry(port.attachment.id) for port in self._ports.iter_ports())
        networks = find_shared_networks(e for e in local if e and e.id.startswith(DOCKER_PREFIX))
        projects = {e.project.encode() for each in networks.values() for e in each if e.project}
        mesh_wide: list[Entry] = []
        for host in list(endpoints.table.hosts()) if projects else ():
            slots = list(endpoints.table.slots_of(host).values())
            # Searching the encoded records is much faster than decoding all of them.
            matching = [slot for slot in slots if any(each in slot for each in projects)]
            mesh_wide += [e async for s in iter_cooperatively(matching) if (e := decode_slot(s))]
            await asyncio.sleep(0)
        return [
            trouble
            for network, entries in networks.items()
            for trouble in report_collisions(network, entries, mesh_wide, self._domain)
        ]

    async def _reserve_siblings(
        self, container: str, project: str, networks: Mapping[str, str]
    ) -> None:
        """Reserve names and declare services. ``networks`` has the container's record on each.

        Compose creates all containers and then starts them in parallel. Unless their names are
        reserved, a container that starts early resolves them to another project's services.
        """

        def has_names(id_: str) -> bool:
            entries = map(self._find_entry, self._ports_by_container.get(id_, ()))
            return id_ == container or any(each and each.image for each in entries)

        unnamed = await _list_unnamed_services(self._api, project, networks, has_names)
        await self._endpoints.reserve(e for e in unnamed if is_publishable(e.network))
        for network, record_id in networks.items():
            if declaring := [each for each in unnamed if each.network == network and each.labels]:
                with contextlib.suppress(TimeoutError, MeshError):
                    async with asyncio.timeout(_DECLARATION_TIMEOUT_S):
                        for hook in self._hooks.declaration_hooks:
                            await asyncio.shield(hook(record_id, declaring))

    def _merge_names(
        self, entry: Entry, container: Container, endpoint: NetworkEndpoint
    ) -> tuple[str, ...]:
        """Return Docker's names and those that users added, and note any that are invalid."""
        short_id, hostname = container.id[:SHORT_ID_CHARACTERS], container.description.hostname
        aliases = (each for each in endpoint.aliases if each != short_id)  # Docker adds that one.
        added = [each for each in entry.names if each not in self._names.get(entry.id, ())]
        requested = [container.name, *aliases]
        # With a domain name, Docker still resolves the bare host name.
        requested += (
            each
            for each in endpoint.dns_names
            if each != short_id and hostname.startswith(f"{each}.")
        )
        names = self._names[entry.id] = select_names(requested)
        warnings = "; ".join(explain_unserved_names(requested) + explain_unserved_names([hostname]))
        text, advice = f"container {short_id}: {warnings}", "Correct the container's names."
        trouble = Trouble("docker-name-not-served", text, about=short_id, advice=advice)
        self._unserved[entry.id] = [trouble] if warnings else []
        return select_names([*names, *added])

    async def _read_local_addresses(
        self, container: str, others: list[NetworkEndpoint]
    ) -> tuple[Address, ...]:
        # A container's inspect document omits the gateway bridge.
        gateway = await self._api.read(f"/networks/{GATEWAY_BRIDGE}") or {}
        members = gateway.get("Containers") or {}
        addresses = (
            *list_member_addresses(members.get(container) or {}),
            *(address for each in others for address in each.addresses),
        )
        return addresses[:MAX_LOCAL_ADDRESSES]


async def _list_unnamed_services(
    api: DockerApi, project: str, networks: Collection[str], has_names: Callable[[str], bool]
) -> list[Entry]:
    """Return a record for each service of ``project`` that is about to join one of ``networks``.

    A record has only the labels that declare a service. ``has_names`` takes the id of a container.
    Raises one of `API_ERRORS`.
    """
    filters = format_filters(label=[f"{_PROJECT_LABEL}={project}"], status=["created", "running"])
    return [
        Entry(
            "",
            names=names,
            labels=_select_declaration(container["Labels"]),
            network=network,
            project=project,
        )
        for container in await api.read(f"/containers/json?all=1&{filters}") or ()
        if not has_names(container["Id"])
        and not is_one_off(container["Labels"])
        and (names := select_names([container["Labels"].get(_SERVICE_LABEL, "")]))
        for network in (container.get("NetworkSettings") or {}).get("Networks") or ()
        if network in networks
    ]


def _select_declaration(labels: Mapping[str, str]) -> Labels:
    return select_labels({k: v for k, v in labels.items() if k.startswith(DECLARATION_PREFIX)})


def find_shared_networks(local: Iterable[Entry]) -> dict[str, list[Entry]]:
    """Return the containers of each network that has several Compose projects on this host."""
    by_network: dict[str, list[Entry]] = {}
    for entry in local:
        by_network.setdefault(entry.network, []).append(entry)
    return {
        network: entries
        for network, entries in by_network.items()
        if len({each.project for each in entries}) > 1
    }


def report_collisions(
    network: str, local: Collection[Entry], mesh_wide: Iterable[Entry], domain: str
) -> Iterator[Trouble]:
    """Yield a trouble if a ``local`` container has a name that another local project also uses.

    Docker's embedded resolver answers for all containers of a network on its own host, and forwards
    only the other queries to the mesh's DNS server, which applies the client's scope.
    ``mesh_wide`` must include the containers of those projects on all hosts.
    """
    holders: dict[str, set[str]] = {}
    for entry in local:
        for name in entry.names:
            holders.setdefault(name.lower(), set()).add(entry.project)
    clients = {each.project for each in local} - {""}
    collisions = {
        (name, entry.project)
        for entry in mesh_wide
        if entry.project in clients
        for name in map(str.lower, entry.names)
        if holders.get(name, set()) - {entry.project}
    }
    if collisions:
        names = sorted({name for name, _ in collisions})
        projects = ", ".join(sorted({project for _, project in collisions})[:_MAX_NAMED])
        text = (
            f"on network {network}, Docker resolves {', '.join(names[:_MAX_NAMED])} to containers "
            f"outside the client's Compose project ({projects})"
        )
        advice = f"Use {names[0]}.{domain}, or give each project its own network."
        yield Trouble("docker-name-collision", text, about=network, advice=advice)
