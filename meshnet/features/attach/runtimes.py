"""Keeps containers' endpoint records current from the API of Docker or podman.

It serves the containers of `meshnet attach`, and those of the plugins, which receive neither image,
labels, host name nor health. A missing API is a trouble only for a container with a health check:
most hosts lack podman's API, and a CNI container may be another runtime's.
"""

from __future__ import annotations

import contextlib
import os
import re
import time
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

import attrs

from meshnet._util.hostnames import select_names
from meshnet.aio.tasks import Tasks, iter_cooperatively
from meshnet.containers.docker_client import Container, ContainerEvent, DockerApi
from meshnet.containers.labels import (
    HEALTH_STATES,
    SHORT_ID_CHARACTERS,
    find_project,
    infer_project,
    may_be_truncated,
    select_labels,
)
from meshnet.containers.watcher import API_GRACE_S, ERRORS, REMOVAL_EVENTS, ContainerWatcher
from meshnet.features.attach import Preview
from meshnet.features.attach.ports import Ports
from meshnet.features.attach.private_networks import PrivateNetworkTracker
from meshnet.features.dns import get_local_containers
from meshnet.features.endpoints import Entry
from meshnet.features.ipam import (
    PLUGIN_PREFIXES,
    IpamService,
    to_attachment_id,
    to_record_id,
)
from meshnet.ids import Address
from meshnet.linux.attachments import AttachmentId
from meshnet.troubles import Trouble

_DOCKER_SOCKET, _PODMAN_SOCKET = "/run/docker.sock", "/run/podman/podman.sock"
_DOCKER_PID_FILE = Path("/run/docker.pid")
# podman runs each health check from a transient timer, whose name starts with the container id.
_TRANSIENT_UNITS = Path("/run/systemd/transient")
_REMEDIES = {
    "docker": ("Start dockerd, or run the node with DOCKER_HOST=unix://PATH.", ""),
    "podman": ("Enable podman's API.", "systemctl enable --now podman.socket"),
}
# Covers `podman run` and Compose, without a scan of the whole event log.
_MAX_CREATE_AGE_S = 60
# podman adds these to the labels in an event's attributes.
_EVENT_ATTRIBUTES = frozenset(("image", "name", "podId", "containerExitCode"))
_SHORTENED_NETWORK = re.compile(r".{12}-[0-9a-f]{10}")


class RuntimeWatcher:
    """Owns the `ContainerWatcher` of each runtime, and tracks the attached containers in them."""

    def __init__(self, ports: Ports, tasks: Tasks) -> None:
        self._ports = ports
        docker = DockerApi.from_env("DOCKER_HOST", _DOCKER_SOCKET)
        is_default = os.path.realpath(docker.path) == _DOCKER_SOCKET  # /var/run is a symlink.
        podman = DockerApi.from_env("CONTAINER_HOST", _PODMAN_SOCKET)
        self._runtimes = {
            "docker": _Tracker(ports, tasks, docker, _DOCKER_PID_FILE if is_default else None),
            "podman": _Tracker(ports, tasks, podman),
        }
        self.docker = self._runtimes["docker"].watcher
        """The watcher of dockerd, to which the Docker driver subscribes too."""

    async def resume(self) -> None:
        """Track the containers that were attached before the node started."""
        ids = list(self._ports.ids())
        async for id_ in iter_cooperatively(ids):
            with contextlib.suppress(*ERRORS):
                await self._restore_scope(to_record_id(id_))
            self.track(id_)
        async for id_ in iter_cooperatively(ids):
            await self._identify(id_)

    def track(self, id_: AttachmentId) -> None:
        """Describe the attachment ``id_`` in the background, if a runtime knows its container."""
        runtime, container = self._ports.find_container(id_)
        if runtime in self._runtimes:
            self._runtimes[runtime].track(id_, container)

    def watch_backend(self, record_id: str) -> None:
        """Follow the events of a record's container, if a service selects it."""
        id_ = to_attachment_id(record_id)
        runtime, container = self._ports.find_container(id_)
        if runtime in self._runtimes:
            self._runtimes[runtime].watch_backend(id_, container)

    def reselect_labels(self) -> None:
        """Describe the containers again whose records may lack a label that a policy names."""
        for id_ in self._ports.ids():
            entry = self._ports.get_entry(id_)
            if entry is not None and may_be_truncated(entry.labels):
                self.track(id_)

    def explain_missing_api(self, id_: AttachmentId) -> str:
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
                advice, command = _REMEDIES[name]
                yield Trouble(
                    "health-unknown",
                    text,
                    about=name,
                    advice=advice,
                    command=command,
                    lasts_s=API_GRACE_S,
                )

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

    async def _identify(self, id_: AttachmentId) -> None:
        """Find and track a container whose id was lost, or not stored by an older release."""
        ports = self._ports
        for name, runtime in self._runtimes.items():  # `meshnet attach` uses the same order.
            entry, stored = ports.get_entry(id_), ports.store.get(id_)
            if entry is None or stored.container or "/" in id_:
                return
            if not (stored.from_runtime or stored.is_record_lost):
                return
            with contextlib.suppress(*ERRORS):
                container = await runtime.find_running(id_, entry)
                if container and ports.store.get(id_) == stored:
                    identified = stored._replace(container=f"{name}/{container}")
                    await ports.store.put(id_, identified, ports.ids())
                    self.track(id_)


@attrs.define
class _Watched:
    """A container whose health, addresses or run state matter, or whose runtime is unreachable."""

    networks: Mapping[Address, str] | None = None
    """The network of each address; None until the runtime has described the container."""
    has_health_check: bool = False
    is_unreachable: bool = False


class _Tracker:
    """Applies one runtime's descriptions and events to the attachments that name its containers."""

    def __init__(
        self, ports: Ports, tasks: Tasks, api: DockerApi, pid_file: Path | None = None
    ) -> None:
        self.api = api
        self.watcher = ContainerWatcher(api, tasks, self, pid_file)
        self._ports = ports
        self._tasks = tasks
        self._containers: dict[AttachmentId, str] = {}
        """The short id of each attachment's container."""
        self._attachments: dict[str, set[AttachmentId]] = {}
        """The inverse of `_containers`: a container may be on several mesh networks."""
        self._watched: dict[str, _Watched] = {}
        self._local = get_local_containers(ports.mesh)
        self._private = PrivateNetworkTracker(
            self.watcher, self._local, lambda each: select_local_addresses(each, ports.service)
        )

    def track(self, id_: AttachmentId, container: str) -> None:
        self._add(id_, container)
        self.watcher.resume()
        self.watcher.refresh(container)
        is_plugin = to_record_id(id_).startswith(PLUGIN_PREFIXES)
        if is_plugin:
            self._local.set_followed("podman", self.api.has_socket())
        if is_plugin and self._ports.hooks.is_enforcing and self._is_new(id_, container):
            self._tasks.spawn(self._preview(id_, container))

    def watch_backend(self, id_: AttachmentId, container: str) -> None:
        run, entry = self._ports.run_states.get(id_), self._get_entry(id_, container)
        if run is not None and run.container and entry is not None and entry.memberships:
            self._add(id_, container)
            self._watch(container)

    async def find_running(self, name: str, entry: Entry) -> str:
        """Return the short id of the running container that has this name and record, or ""."""
        found = await self.watcher.find_by_name(name)
        if found is None or not found.is_running:
            return ""
        if entry.image:
            is_match = found.description.image == entry.image
        else:  # A namesake that has started after the attach is another container.
            is_match = found.started_at < entry.since + 1
        return found.id[:SHORT_ID_CHARACTERS] if is_match else ""

    def list_unknown_health(self) -> list[AttachmentId]:
        """Return the attachments that have a health check, while the API is unreachable."""
        unreachable = {key: each for key, each in self._watched.items() if each.is_unreachable}
        timers = _list_health_timers() if unreachable else ()
        return [
            id_
            for container, each in unreachable.items()
            if each.has_health_check or container in timers
            for id_ in sorted(self._attachments[container])
        ]

    def is_tracked(self, id_: str) -> bool:
        return any(self._iter_entries(id_))

    def list_watched(self) -> list[str]:
        self._prune()
        return list(self._watched)

    async def handle_description(self, container: Container) -> None:
        # The updated record releases the container's DNS queries, which need its private names.
        try:
            await self._private.handle_description(container)
        finally:
            await self._update_records(container)

    async def _update_records(self, container: Container) -> None:
        short_id = container.id[:SHORT_ID_CHARACTERS]
        if (watched := self._watched.get(short_id)) is not None and watched.is_unreachable:
            self._handle_returned_api()
        if watched is not None and watched.networks is None and not container.is_starting:
            del self._watched[short_id]  # The description decides whether it needs events.
        for id_, entry in self._iter_entries(short_id):
            updated = self._add_metadata(entry, container)
            self._ports.run_states.describe(id_, container.document)
            if updated.health or updated.local_addresses or updated.memberships:
                self._watch(short_id).networks = container.networks_by_address
            await self._ports.update_record(updated)
            if self._ports.find_container(id_) == ("docker", short_id):  # podman has no proxy.
                await self._ports.set_proxied(id_, container.published)

    async def handle_unknown(self, id_: str, *, is_unreachable: bool) -> None:
        if not is_unreachable:
            self._private.forget(id_)
        if not is_unreachable and (gone := self._watched.pop(id_, None)) and gone.is_unreachable:
            self._handle_returned_api()
        for attachment, entry in self._iter_entries(id_):
            self._ports.run_states.describe(attachment, None)
            if is_unreachable:  # A stale `unhealthy` would keep the container out of DNS.
                watched = self._watch(id_)
                watched.is_unreachable = True
                watched.has_health_check |= bool(entry.health)
                await self._ports.update_record(entry.replaced(health=""))

    async def handle_event(self, event: ContainerEvent) -> None:
        container, health = event.container[:SHORT_ID_CHARACTERS], event.health
        self._private.handle_event(event)
        if (watched := self._watched.get(container)) is None:
            return
        for id_, _ in self._iter_entries(container):
            self._ports.run_states.handle_event(id_, event.action, event.attributes)
        if event.action in ("kill", "die", *REMOVAL_EVENTS):  # A stopping dockerd sends these too.
            return
        if health not in HEALTH_STATES and not (event.action == "disconnect" and event.network):
            # Docker marks a paused container as unhealthy without a `health_status` event.
            self.watcher.refresh_later(container)
        elif not self.watcher.is_inspecting(container):
            networks, left = watched.networks or {}, event.network
            for _, entry in self._iter_entries(container):
                kept = (a for a in entry.local_addresses if health or networks.get(a) != left)
                updated = entry.replaced(health=health or entry.health, local_addresses=tuple(kept))
                await self._ports.update_record(updated)

    def _handle_returned_api(self) -> None:
        for container, watched in self._watched.items():
            if watched.is_unreachable:
                watched.is_unreachable = False
                self.watcher.refresh(container)

    def _is_new(self, id_: AttachmentId, container: str) -> bool:
        """Return True if an undescribed container was attached so recently that it may not run."""
        entry = self._get_entry(id_, container)
        is_recent = entry is not None and entry.since > time.time() - _MAX_CREATE_AGE_S
        return is_recent and self._ports.is_undescribed(id_)

    async def _preview(self, id_: AttachmentId, container: str) -> None:
        """Read a starting container's labels from podman's event log, which needs no lock."""
        since = int(time.time()) - _MAX_CREATE_AGE_S
        with contextlib.suppress(*ERRORS):
            async with self.api.events(since, container=[container], event=["create"]) as log:
                [actor] = [event["Actor"] async for event in log]
            entry, label_keys = self._get_entry(id_, container), self._ports.hooks.label_keys
            if entry and self._is_new(id_, container) and actor["ID"].startswith(container):
                labels = {
                    k: v for k, v in actor["Attributes"].items() if k not in _EVENT_ATTRIBUTES
                }
                selected = select_labels(labels | dict(entry.labels), label_keys)
                await self._ports.update_record(
                    entry.replaced(labels=selected, project=find_project(labels))
                )
                self._ports.set_preview(entry.id, Preview(label_keys.isdisjoint(_EVENT_ATTRIBUTES)))

    def _iter_entries(self, container: str) -> Iterator[tuple[AttachmentId, Entry]]:
        """Yield a container's attachments, each with its record as of that moment."""
        for id_ in sorted(self._attachments.get(container, ())):
            if self._containers.get(id_) != container:  # The caller has awaited meanwhile.
                continue
            if (entry := self._get_entry(id_, container)) is None:
                self._remove(id_)
            else:
                yield id_, entry

    def _get_entry(self, id_: AttachmentId, container: str) -> Entry | None:
        """Return the record of an attachment, unless it now belongs to another container."""
        is_current = self._ports.find_container(id_)[1] == container
        return self._ports.get_entry(id_) if is_current else None

    def _add_metadata(self, entry: Entry, container: Container) -> Entry:
        described, label_keys = container.description, self._ports.hooks.label_keys
        labels = select_labels(container.labels, label_keys, entry.labels)
        others = (each for each in container.networks_by_address if each not in entry.addresses)
        entry = entry.replaced(
            image=described.image,
            project=described.project,
            hostname=described.hostname,
            health=described.health,
            local_addresses=select_local_addresses(others, self._ports.service),
        )
        if not entry.id.startswith(PLUGIN_PREFIXES):
            return entry.replaced(labels=labels, network=container.user_network)
        return entry.replaced(
            names=entry.names or select_names([container.name]),
            project=described.project or find_project(dict(entry.labels)),
            labels=select_labels(dict(labels + entry.labels), label_keys, entry.labels),
        )

    def _watch(self, container: str) -> _Watched:
        if container not in self._watched:
            self._watched[container] = _Watched()
            self.watcher.refresh(container)  # An event may have been ignored since the inspect.
            self.watcher.start()
        return self._watched[container]

    def _add(self, id_: AttachmentId, container: str) -> None:
        if self._containers.get(id_, container) != container:
            self._remove(id_)
        if len(self._containers) > 2 * len(self._ports.ids()):  # This amortises the scan.
            self._prune()
        self._containers[id_] = container
        self._attachments.setdefault(container, set()).add(id_)

    def _prune(self) -> None:
        for id_ in self._containers.keys() - self._ports.ids():
            self._remove(id_)

    def _remove(self, id_: AttachmentId) -> None:
        container = self._containers.pop(id_)
        self._attachments[container].remove(id_)
        if not self._attachments[container]:
            del self._attachments[container]
            self._watched.pop(container, None)


def _list_health_timers() -> set[str]:
    """Return the short ids of the containers for which podman schedules health checks."""
    with contextlib.suppress(OSError):
        names = os.listdir(_TRANSIENT_UNITS)  # noqa: PTH208  # `iterdir` is several times slower.
        return {name[:SHORT_ID_CHARACTERS] for name in names if name.endswith(".timer")}
    return set()


def select_local_addresses(
    addresses: Iterable[Address], service: IpamService
) -> tuple[Address, ...]:
    """Return those of a container's addresses that are outside the mesh's ranges."""
    ipam = service.addresses
    return tuple(each for each in addresses if ipam.range_with(ipam.twins.original(each)) is None)
