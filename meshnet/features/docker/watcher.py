"""Watches Docker's API for what the drivers do not receive: the containers' metadata."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import Iterator, Mapping
from typing import Any, NoReturn

from meshnet.aio.tasks import iter_cooperatively
from meshnet.backoff import compute_backoff_s
from meshnet.errors import StateError, reason_of
from meshnet.features.attach.docker_client import API_ERRORS
from meshnet.features.attach.ports import Ports
from meshnet.features.docker.embedded_names import EmbeddedNames, has_user_network
from meshnet.features.docker.metadata import MetadataUpdater, iter_endpoints
from meshnet.features.docker.name_collisions import find_shared_networks, report_collisions
from meshnet.features.docker.networks import create_docker_api
from meshnet.features.docker.preview import ContainerPreviewer
from meshnet.features.endpoints import run_states
from meshnet.features.endpoints.entry import Entry
from meshnet.features.endpoints.table import decode_slot
from meshnet.features.ipam.reserved_ids import DOCKER_PREFIX
from meshnet.troubles import Trouble

# Connecting to a missing socket is cheap, so retry often.
_RECONNECT_DELAY_S = 0.5
_POLL_INTERVAL_S = 3.0
# Grace period of `docker-unread`: dockerd takes several seconds to start.
_API_GRACE_S = 20.0
_EVENTS = ["connect", "disconnect", "rename", "health_status", *run_states.EVENTS]
# Docker connects a container to the gateway bridge within milliseconds of the driver's Join.
_ADMIT_MIN_BACKOFF_S, _ADMIT_MAX_BACKOFF_S = 0.01, 0.1
_ADMIT_TIMEOUT_S = 10.0
# Each update holds a connection to dockerd, which may be starting hundreds of containers.
_MAX_CONCURRENT_UPDATES = 32
_ERRORS = (*API_ERRORS, StateError)


class DockerWatcher:
    """Syncs container metadata with dockerd while ``docker_running`` is set."""

    def __init__(
        self,
        ports: Ports,
        docker_running: asyncio.Event,
        starting: asyncio.Queue[ContainerPreviewer],
        domain: str,
    ) -> None:
        """``starting`` is `NetworkDriver.starting`."""
        self._starting = starting
        self._ports = ports
        self._api = create_docker_api()
        self._docker_running = docker_running
        self._api_error = ""
        """The error from the last attempt to read the API, or empty."""
        self._domain = domain
        self.embedded_names = names = EmbeddedNames(domain)
        self._metadata = MetadataUpdater(
            ports, self._api, lambda inspected: names.update(inspected, ports.attached)
        )
        self._outdated: set[str] = set()
        """The ids of the containers that have changed since their last inspect began."""
        self._updating: set[str] = set()
        self._request_slots = asyncio.Semaphore(_MAX_CONCURRENT_UPDATES)
        self._tasks = asyncio.TaskGroup()
        self._collisions: list[Trouble] = []

    async def run(self) -> None:
        self._ports.mesh.troubles.follow("docker", self._troubles)
        async with self._tasks as tasks:
            tasks.create_task(self._watch_events())
            tasks.create_task(self._poll())
            self._ports.admission.on_keys_added.append(self._reselect_labels)
            try:
                while True:
                    tasks.create_task(self._preview(await self._starting.get()))
            finally:
                self._ports.admission.on_keys_added.remove(self._reselect_labels)

    def _reselect_labels(self) -> None:
        """Inspect the containers again whose records may lack a label that a policy names."""

        # An inspect that is in flight may have selected its labels already.
        for container in {*self._metadata.list_truncated(), *self._updating}:
            self._schedule_update(container)

    async def _preview(self, previewer: ContainerPreviewer) -> None:
        """Let a starting container pass the firewall before its process sends a packet."""
        with contextlib.suppress(*_ERRORS):  # The container's update admits it too.
            async with asyncio.timeout(_ADMIT_TIMEOUT_S):
                for retries in itertools.count():
                    await asyncio.sleep(
                        compute_backoff_s(
                            retries, min_s=_ADMIT_MIN_BACKOFF_S, max_s=_ADMIT_MAX_BACKOFF_S
                        )
                    )
                    async with self._request_slots:
                        if await previewer.poll():
                            return

    async def _watch_events(self) -> NoReturn:
        """Watch Docker's events until it stops; a reconnect would restart it (docker.socket)."""
        if self._ports.service.addresses.ids(DOCKER_PREFIX):
            self._docker_running.set()
        while True:
            await self._docker_running.wait()
            with self._record_errors():
                async with self._api.events(type=["network", "container"], event=_EVENTS) as events:
                    self.embedded_names.clear()
                    await self._resync(is_new=True)
                    async for event in events:
                        await self._handle_event(event)
                self._docker_running.clear()
            await asyncio.sleep(_RECONNECT_DELAY_S)

    async def _handle_event(self, event: Mapping[str, Any]) -> None:
        """Apply an event, or schedule an inspect of its container.

        A stopping dockerd closes its listener first, and then reports signals, exits, health and
        disconnects. An inspect for these events would activate it again (docker.socket).
        """
        actor, (action, _, status) = event["Actor"], event.get("Action", "").partition(": ")
        id_ = actor["Attributes"].get("container") if event["Type"] == "network" else actor["ID"]
        self._metadata.handle_event(id_, action, actor.get("Attributes") or {})
        if action == "disconnect":
            self.embedded_names.disconnect(id_, actor["Attributes"].get("name", ""))
        if action in ("kill", "die", "unpause") and id_ not in self._updating:
            return
        if action in ("health_status", "pause") and id_ not in self._updating:
            try:
                # A paused container is unhealthy until its next check passes, with an event.
                await self._metadata.set_health(id_, status or "unhealthy")
            except StateError:
                self._outdated.add(id_)
        elif action != "disconnect" or self._metadata.is_attached(id_) or id_ in self._updating:
            self._schedule_update(id_)

    async def _poll(self) -> NoReturn:
        """Periodically resync with dockerd if container names are missing."""
        while True:
            await asyncio.sleep(_POLL_INTERVAL_S)
            if self._docker_running.is_set() and self._find_unnamed_ports():
                with self._record_errors():
                    await self._resync()
            for container in self._outdated - self._updating:
                self._schedule_update(container)
            self._metadata.prune()
            self._collisions = await self._find_collisions()

    @contextlib.contextmanager
    def _record_errors(self) -> Iterator[None]:
        try:
            yield
        except _ERRORS as error:
            self._api_error = _describe_error(error)

    async def _resync(self, *, is_new: bool = False) -> None:
        unnamed = self._find_unnamed_ports()
        for container in await self._api.read("/containers/json"):
            is_unnamed = any(port in unnamed for port, _, _ in iter_endpoints(container))
            if is_unnamed or (is_new and has_user_network(container)):
                self._schedule_update(container["Id"])
        if not self._outdated:
            self._api_error = ""

    def _schedule_update(self, container: str) -> None:
        """Update a container in its own task, as Docker blocks an inspect while it starts one."""
        self._outdated.add(container)
        if container not in self._updating:
            self._updating.add(container)
            self._tasks.create_task(self._update(container))

    async def _update(self, container: str) -> None:
        try:
            while container in self._outdated and self._docker_running.is_set():
                self._outdated.remove(container)
                async with self._request_slots:
                    await self._metadata.update(container)
        except _ERRORS as error:
            self._outdated.add(container)  # The next poll retries.
            self._api_error = _describe_error(error)
        finally:
            self._updating.remove(container)

    async def _find_collisions(self) -> list[Trouble]:
        endpoints = self._ports.endpoints
        local = (self._metadata.find_entry(port) for port in self._ports.attached)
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

    def _find_unnamed_ports(self) -> set[str]:
        """Return the bridge ports of running containers whose Docker metadata is not fetched."""
        entries = {
            n: self._metadata.find_entry(n)
            for n, p in self._ports.attached.items()
            if p.link.has_carrier
        }
        return {
            n for n, e in entries.items() if e and e.id.startswith(DOCKER_PREFIX) and not e.image
        }

    def _troubles(self) -> Iterator[Trouble]:
        yield from self._collisions
        yield from self._metadata.troubles()
        if self._api_error and self._find_unnamed_ports():
            text = (
                f"containers have no names, as {self._api.path} cannot be read: {self._api_error}"
            )
            advice = "Start dockerd, or run the node with DOCKER_HOST=unix://PATH."
            yield Trouble("docker-unread", text, "", advice, "", _API_GRACE_S)


def _describe_error(error: Exception) -> str:
    return getattr(error, "strerror", None) or reason_of(error)
