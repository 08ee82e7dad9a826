"""Keeps containers' endpoint records current from the API of Docker or podman.

It serves the containers of `meshnet attach`, and those of the plugins, which receive neither image,
labels, host name nor health. A missing API is a trouble only for a container with a health check:
most hosts lack podman's API, and a CNI container may be another runtime's.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import time
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from datetime import datetime
from pathlib import Path
from typing import Any, NoReturn
from urllib.parse import quote

import attrs

from meshnet.aio.tasks import Tasks, iter_cooperatively
from meshnet.errors import MeshError
from meshnet.features.attach.docker_client import API_ERRORS, DockerApi, list_published_ports
from meshnet.features.attach.labels import (
    HEALTH_STATES,
    describe_container,
    find_project,
    find_user_network,
    infer_project,
    map_runtime_addresses,
    may_be_truncated,
    select_labels,
)
from meshnet.features.attach.ports import Ports, Preview
from meshnet.features.dns.hostnames import select_names
from meshnet.features.endpoints import run_states
from meshnet.features.endpoints.entry import Entry
from meshnet.features.ipam.reserved_ids import PLUGIN_PREFIXES, PORT_ID_PREFIX
from meshnet.features.ipam.service import Service
from meshnet.ids import Address
from meshnet.troubles import Trouble

_DOCKER_SOCKET, _PODMAN_SOCKET = "/run/docker.sock", "/run/podman/podman.sock"
_DOCKER_PID_FILE = Path("/run/docker.pid")
# podman runs each health check from a transient timer, whose name starts with the container id.
_TRANSIENT_UNITS = Path("/run/systemd/transient")
_REMEDIES = {
    "docker": ("Start dockerd, or run the node with DOCKER_HOST=unix://PATH.", ""),
    "podman": ("Enable podman's API.", "systemctl enable --now podman.socket"),
}
# Grace period of `health-unknown`: a runtime takes several seconds to restart.
_API_GRACE_S = 20.0
# Delay before each attempt. podman locks a container until it runs, for seconds on a busy host.
# Network policy may isolate the container until an attempt succeeds, so the first is immediate.
_RETRY_DELAYS_S = (0.0, 0.1, 0.25, 0.5, 1.0, 2.0, 4.0, 8.0, 16.0)
# A starting node queries all of its containers, and some responses wait for a lock.
_MAX_CONCURRENT_REQUESTS = 4
# Without an event stream, one container is polled per interval, in round-robin order.
_POLL_INTERVAL_S = 2.0
_RECONNECT_DELAY_S = 10.0
# podman closes the stream at once if its event log is disabled, and podman 4 emits an event before
# it has stored the change. Both take far less than this time.
_SETTLE_S = 1.0
# Docker marks a paused container as unhealthy without a `health_status` event.
# podman may restart a container within its network namespace.
_EVENTS = ["health_status", "connect", "disconnect", "start", *run_states.EVENTS]
# Covers `podman run` and Compose, without a scan of the whole event log.
_MAX_CREATE_AGE_S = 60
# podman adds these to the labels in an event's attributes.
_EVENT_ATTRIBUTES = frozenset(("image", "name", "podId", "containerExitCode"))
_SHORT_ID_CHARACTERS = 12
_SHORTENED_NETWORK = re.compile(r".{12}-[0-9a-f]{10}")
_ERRORS = (*API_ERRORS, MeshError)


class RuntimeWatcher:
    """Copies the metadata of this host's attached containers from their runtimes."""

    def __init__(self, ports: Ports, tasks: Tasks) -> None:
        self._ports = ports
        docker = DockerApi.from_env("DOCKER_HOST", _DOCKER_SOCKET)
        is_default = os.path.realpath(docker.path) == _DOCKER_SOCKET  # /var/run is a symlink.
        self._runtimes = {
            "docker": _Runtime(ports, tasks, docker, _DOCKER_PID_FILE if is_default else None),
            "podman": _Runtime(ports, tasks, DockerApi.from_env("CONTAINER_HOST", _PODMAN_SOCKET)),
        }

    async def resume(self) -> None:
        """Track the containers that were attached before the node started."""
        ids = list(self._ports.ids())
        async for id_ in iter_cooperatively(ids):
            with contextlib.suppress(*_ERRORS):
                await self._restore_scope(PORT_ID_PREFIX + id_)
            self.track(id_)
        async for id_ in iter_cooperatively(ids):
            await self._identify(id_)

    def track(self, id_: str) -> None:
        """Describe the attachment ``id_`` in the background, if a runtime knows its container."""
        runtime, container = self._ports.find_container(id_)
        if runtime in self._runtimes:
            self._runtimes[runtime].track(id_, container)

    def watch_backend(self, record_id: str) -> None:
        """Follow the events of a record's container, if a service selects it."""
        id_ = record_id.removeprefix(PORT_ID_PREFIX)
        runtime, container = self._ports.find_container(id_)
        if runtime in self._runtimes:
            self._runtimes[runtime].watch_backend(id_, container)

    def reselect_labels(self) -> None:
        """Describe the containers again whose records may lack a label that a policy names."""
        for id_ in self._ports.ids():
            entry = self._ports.endpoints.get(PORT_ID_PREFIX + id_)
            if entry is not None and may_be_truncated(entry.labels):
                self.track(id_)

    def explain_missing_api(self, id_: str) -> str:
        """Return a warning if the runtime of an attachment has no API socket, or else ""."""
        name = self._ports.find_container(id_)[0]
        if name not in self._runtimes or Path(path := self._runtimes[name].api.path).exists():
            return ""
        remedy = _REMEDIES[name][1] or "set DOCKER_HOST"
        return f"DNS ignores the container's health, as the node finds no API at {path}: {remedy}"

    def iter_troubles(self) -> Iterator[Trouble]:
        """Yield a trouble for each runtime whose health checks the node cannot follow."""
        for name, runtime in self._runtimes.items():
            if ids := runtime.list_unknown_health():
                others = f" and {len(ids) - 1} more" if len(ids) > 1 else ""
                text = (
                    f"DNS ignores the health of {self._ports.get_display_name(ids[0])}{others}, as "
                    f"no API listens at {runtime.api.path}"
                )
                yield Trouble("health-unknown", text, name, *_REMEDIES[name], _API_GRACE_S)

    async def _restore_scope(self, id_: str) -> None:
        """Derive a plugin container's scope, if its record is an older release's or was lost."""
        entry = self._ports.endpoints.get(id_)
        if entry is not None and not entry.network and id_.startswith(PLUGIN_PREFIXES):
            network = id_.split("/")[2]
            restored = entry.replaced(
                network="" if _SHORTENED_NETWORK.fullmatch(network) else network,
                project=entry.project
                or find_project(dict(entry.labels))
                or ("" if entry.image else infer_project(entry.names)),
            )
            if restored != entry:
                await self._ports.endpoints.put(restored)

    async def _identify(self, id_: str) -> None:
        """Find and track a container whose id was lost, or not stored by an older release."""
        ports = self._ports
        for name, runtime in self._runtimes.items():  # `meshnet attach` uses the same order.
            entry, stored = ports.endpoints.get(PORT_ID_PREFIX + id_), ports.store.get(id_)
            if entry is None or stored.container or "/" in id_:
                return
            if not (stored.from_runtime or stored.is_record_lost):
                return
            with contextlib.suppress(*_ERRORS):
                container = await runtime.find_running(id_, entry)
                if container and ports.store.get(id_) == stored:
                    identified = stored._replace(container=f"{name}/{container}")
                    await ports.store.put(id_, identified, ports.ids())
                    self.track(id_)


@attrs.define
class _Watched:
    """A container whose health, addresses or run state matter, or whose runtime is unreachable."""

    container: str
    networks: Mapping[Address, str] | None = None
    """The network of each address; None until the runtime has described the container."""
    has_health_check: bool = False
    is_unreachable: bool = False


class _Runtime:
    """One runtime's API, and its watched containers.

    A connection to docker.socket makes systemd start a dockerd that is stopped or stopping. The
    events of a shutdown therefore cause no request, and a new ``pid_file`` precedes a reconnect.
    """

    def __init__(
        self, ports: Ports, tasks: Tasks, api: DockerApi, pid_file: Path | None = None
    ) -> None:
        self.api = api
        self._ports = ports
        self._tasks = tasks
        self._pid_file = pid_file
        self._has_events = False
        self._semaphore = asyncio.Semaphore(_MAX_CONCURRENT_REQUESTS)
        self._update_lock = asyncio.Lock()
        """Keeps a response from overwriting a newer response or event."""
        self._watched: dict[str, _Watched] = {}
        self._dirty: set[str] = set()
        self._failed: set[str] = set()
        self._wakeup = asyncio.Event()
        self._is_watching = False
        self._is_stopped = False

    def track(self, id_: str, container: str) -> None:
        self._tasks.spawn(self._describe(id_, container))
        is_plugin = (PORT_ID_PREFIX + id_).startswith(PLUGIN_PREFIXES)
        if is_plugin and self._ports.admission.is_enforcing and self._is_new(id_, container):
            self._tasks.spawn(self._preview(id_, container))

    def watch_backend(self, id_: str, container: str) -> None:
        run, entry = self._ports.run_states.get(id_), self._get_entry(id_, container)
        if run is not None and run.container and entry is not None and entry.memberships:
            self._watch(id_, container)

    async def find_running(self, name: str, entry: Entry) -> str:
        """Return the short id of the running container that has this name and record, or ""."""
        if self._pid_file is not None and self._read_start_time() is None:
            return ""
        found = await self.api.read(f"/containers/{quote(name, safe='')}/json")
        if not found or not found["State"]["Running"]:
            return ""
        if entry.image:
            is_match = describe_container(found).image == entry.image
        else:  # A namesake that has started after the attach is another container.
            started_at = datetime.fromisoformat(found["State"]["StartedAt"])
            is_match = int(started_at.timestamp()) <= entry.since
        return found["Id"][:_SHORT_ID_CHARACTERS] if is_match else ""

    def list_unknown_health(self) -> list[str]:
        """Return the attachments that have a health check, while the API is unreachable."""
        unreachable = {id_: each for id_, each in self._watched.items() if each.is_unreachable}
        timers = _list_health_timers() if unreachable else ()
        return [
            id_
            for id_, each in unreachable.items()
            if each.has_health_check or each.container in timers
        ]

    def _is_new(self, id_: str, container: str) -> bool:
        """Return True if an undescribed container was attached so recently that it may not run."""
        entry = self._get_entry(id_, container)
        is_recent = entry is not None and entry.since > time.time() - _MAX_CREATE_AGE_S
        return is_recent and self._ports.is_undescribed(id_)

    async def _preview(self, id_: str, container: str) -> None:
        """Read a starting container's labels from podman's event log, which needs no lock."""
        since = int(time.time()) - _MAX_CREATE_AGE_S
        with contextlib.suppress(*_ERRORS):
            async with self.api.events(since, container=[container], event=["create"]) as log:
                [actor] = [event["Actor"] async for event in log]
            entry, label_keys = self._get_entry(id_, container), self._ports.admission.label_keys
            if entry and self._is_new(id_, container) and actor["ID"].startswith(container):
                labels = {
                    k: v for k, v in actor["Attributes"].items() if k not in _EVENT_ATTRIBUTES
                }
                selected = select_labels(labels | dict(entry.labels), label_keys)
                await self._ports.update_record(
                    entry.replaced(labels=selected, project=find_project(labels))
                )
                self._ports.set_preview(entry.id, Preview(label_keys.isdisjoint(_EVENT_ATTRIBUTES)))

    async def _describe(self, id_: str, container: str) -> None:
        """Update a container's record, retrying with backoff until the container runs."""
        for delay_s in _RETRY_DELAYS_S:
            await asyncio.sleep(delay_s)
            with contextlib.suppress(*_ERRORS):
                async with self._semaphore:
                    if await self._refresh(id_, container):
                        return
        if self._get_entry(id_, container) is not None and self._ports.is_undescribed(id_):
            self._watch(id_, container)  # Network policy may isolate it, so the polls go on.

    async def _refresh(self, id_: str, container: str) -> bool:
        """Update a container's record once. Return False if the container is still starting."""
        if self._get_entry(id_, container) is None:
            self._unwatch(id_, container)
            return True
        try:
            inspected = await self.api.read(f"/containers/{container}/json")
        except (FileNotFoundError, ConnectionRefusedError):
            await self._handle_missing_api(id_, container)
            return True
        if (watched := self._watched.get(id_)) is not None and watched.is_unreachable:
            watched.is_unreachable = False
            self._mark_dirty(i for i, each in self._watched.items() if each.is_unreachable)
        entry = self._get_entry(id_, container)
        # podman registers a container before it calls a plugin, so an unknown one belongs to
        # another runtime. podman also matches names, so verify the id.
        if entry is None or inspected is None or not inspected["Id"].startswith(container):
            self._unwatch(id_, container)
            if entry is not None:
                self._ports.run_states.describe(id_, None)
            return True
        updated = self._add_metadata(entry, inspected)
        is_running = (inspected.get("State") or {}).get("Status") not in ("created", "initialized")
        self._ports.run_states.describe(id_, inspected)
        if updated.health or updated.local_addresses or updated.memberships:
            self._watch(id_, container).networks = map_runtime_addresses(inspected)
        elif watched is not None and watched.networks is None and is_running:
            self._unwatch(id_, container)
        await self._ports.update_record(updated)
        if self._ports.find_container(id_) == ("docker", container):  # podman has no proxy.
            await self._ports.set_proxied(id_, list_published_ports(inspected))
        return is_running

    async def _handle_missing_api(self, id_: str, container: str) -> None:
        """Watch a container until the API returns. A stale `unhealthy` would keep it out of DNS."""
        if (entry := self._get_entry(id_, container)) is not None:
            watched = self._watch(id_, container)
            watched.is_unreachable = True
            self._ports.run_states.describe(id_, None)
            watched.has_health_check |= bool(entry.health)
            await self._ports.update_record(entry.replaced(health=""))

    def _get_entry(self, id_: str, container: str) -> Entry | None:
        """Return the record of an attachment, unless it now belongs to another container."""
        is_current = self._ports.find_container(id_)[1] == container
        return self._ports.endpoints.get(PORT_ID_PREFIX + id_) if is_current else None

    def _add_metadata(self, entry: Entry, inspected: Mapping[str, Any]) -> Entry:
        label_keys = self._ports.admission.label_keys
        described = describe_container(inspected, label_keys, entry.labels)
        others = (each for each in map_runtime_addresses(inspected) if each not in entry.addresses)
        entry = entry.replaced(
            image=described.image,
            project=described.project,
            hostname=described.hostname,
            health=described.health,
            local_addresses=select_local_addresses(others, self._ports.service),
        )
        if not entry.id.startswith(PLUGIN_PREFIXES):
            return entry.replaced(labels=described.labels, network=find_user_network(inspected))
        return entry.replaced(
            names=entry.names or select_names([inspected["Name"].lstrip("/")]),
            project=described.project or find_project(dict(entry.labels)),
            labels=select_labels(dict(described.labels + entry.labels), label_keys, entry.labels),
        )

    def _watch(self, id_: str, container: str) -> _Watched:
        if id_ not in self._watched or self._watched[id_].container != container:
            self._watched[id_] = _Watched(container)
            self._mark_dirty({id_})  # An event may have arrived during the request.
        if not self._is_watching:
            self._is_watching = True
            self._tasks.spawn(self._watch_containers())
        return self._watched[id_]

    def _unwatch(self, id_: str, container: str) -> None:
        if id_ in self._watched and self._watched[id_].container == container:
            del self._watched[id_]

    def _mark_dirty(self, ids: Iterable[str]) -> None:
        self._dirty.update(ids)
        if self._dirty:
            self._wakeup.set()

    async def _watch_containers(self) -> None:
        """Refresh containers on events until none is left, so that podman's service can exit."""
        try:
            while self._watched:  # A container may be added while the tasks are cancelled.
                async with asyncio.TaskGroup() as group:
                    tasks = [group.create_task(self._read_events())]
                    tasks.append(group.create_task(self._refresh_dirty()))
                    await self._poll()
                    for task in tasks:
                        task.cancel()
        finally:
            self._is_watching = self._is_stopped = self._has_events = False

    async def _poll(self) -> None:
        unvisited: deque[str] = deque()
        while self._watched:
            await asyncio.sleep(_POLL_INTERVAL_S)
            for id_ in self._watched.keys() - self._ports.ids():
                del self._watched[id_]
            if self._has_events:
                self._mark_dirty(self._failed)
            elif unvisited := unvisited or deque(self._watched):
                self._mark_dirty({unvisited.popleft()})
            self._failed.clear()

    async def _refresh_dirty(self) -> NoReturn:
        while True:
            await self._wakeup.wait()
            self._wakeup.clear()
            while self._dirty and not self._is_stopped:
                if (watched := self._watched.get(id_ := self._dirty.pop())) is not None:
                    try:
                        async with self._update_lock:
                            if not await self._refresh(id_, watched.container):
                                self._failed.add(id_)
                    except _ERRORS:
                        self._failed.add(id_)

    async def _read_events(self) -> NoReturn:
        while True:
            started_at = None
            with contextlib.suppress(*_ERRORS):
                async with self.api.events(event=_EVENTS) as events:
                    started_at = self._read_start_time()
                    timer = asyncio.get_running_loop().call_later(_SETTLE_S, self._trust_events)
                    try:
                        async for event in events:
                            await self._handle_event(event)
                    finally:
                        timer.cancel()
            had_events, self._has_events = self._has_events, False
            while started_at is not None and self._read_start_time() in (started_at, None):
                self._is_stopped = True
                await asyncio.sleep(_POLL_INTERVAL_S)
            self._is_stopped = False
            self._mark_dirty(self._watched if had_events else ())
            await asyncio.sleep(_POLL_INTERVAL_S if had_events else _RECONNECT_DELAY_S)

    def _trust_events(self) -> None:
        self._has_events = True
        self._mark_dirty(self._watched)

    async def _handle_event(self, event: Mapping[str, Any]) -> None:
        attributes = event["Actor"].get("Attributes") or {}
        # The actor of Docker's network events is the network, and that of podman's the container.
        network = attributes.get("name") if "container" in attributes else None
        container = (attributes.get("container") or event["Actor"]["ID"])[:_SHORT_ID_CHARACTERS]
        action, _, health = event["Action"].partition(": ")  # Only Docker appends the health.
        for id_ in [id_ for id_, each in self._watched.items() if each.container == container]:
            self._ports.run_states.handle_event(id_, action, attributes)
            if action in ("kill", "die"):  # A stopping dockerd sends these too.
                continue
            if health not in HEALTH_STATES and not (action == "disconnect" and network):
                asyncio.get_running_loop().call_later(_SETTLE_S, self._mark_dirty, {id_})
                continue
            async with self._update_lock:
                if (entry := self._get_entry(id_, container)) is None or id_ not in self._watched:
                    continue
                networks = self._watched[id_].networks or {}
                kept = (a for a in entry.local_addresses if health or networks.get(a) != network)
                updated = entry.replaced(health=health or entry.health, local_addresses=tuple(kept))
                await self._ports.update_record(updated)

    def _read_start_time(self) -> int | None:
        """Return the time at which the daemon wrote its pid file, or None if it has none."""
        with contextlib.suppress(OSError):
            return self._pid_file.stat().st_mtime_ns if self._pid_file else None
        return None


def _list_health_timers() -> set[str]:
    """Return the short ids of the containers for which podman schedules health checks."""
    with contextlib.suppress(OSError):
        names = os.listdir(_TRANSIENT_UNITS)  # noqa: PTH208  # `iterdir` is several times slower.
        return {name[:_SHORT_ID_CHARACTERS] for name in names if name.endswith(".timer")}
    return set()


def select_local_addresses(addresses: Iterable[Address], service: Service) -> tuple[Address, ...]:
    """Return those of a container's addresses that are outside the mesh's ranges."""
    ipam = service.addresses
    return tuple(each for each in addresses if ipam.range_with(ipam.twins.original(each)) is None)
