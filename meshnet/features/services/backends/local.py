"""`LocalBackends`: publishes which services select this host's containers, and their states.

The module also finds the container that `drain` names, and persists which containers are drained.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import socket
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping
from functools import partial
from itertools import chain
from typing import NamedTuple, NoReturn, Self

import attrs

from meshnet._util.signals import Signal
from meshnet.aio import clock
from meshnet.aio.shield import call_in_thread
from meshnet.aio.tasks import Tasks, iter_cooperatively, watch_events
from meshnet.containers.labels import SHORT_ID_CHARACTERS
from meshnet.containers.selectors import strip_host
from meshnet.errors import StateError
from meshnet.events import MembersChanged
from meshnet.features.endpoints import (
    ContainerStatus,
    Endpoints,
    Entry,
    Membership,
    get_selectable_nicknames,
)
from meshnet.features.ipam import PORT_ID_PREFIX, to_attachment_id
from meshnet.features.services.backends import barrier
from meshnet.features.services.backends.declarer import Declarer, ExpiryGuard
from meshnet.features.services.backends.labels import Declaration, agrees_with, parse_declaration
from meshnet.features.services.backends.matcher import Matcher, collect_facts, list_terms
from meshnet.features.services.backends.probes import Prober
from meshnet.features.services.backends.readiness import (
    Check,
    CheckTracker,
    Route,
    Verdict,
    apply_drain,
    build_check,
    judge_container,
    list_routes,
)
from meshnet.features.services.backends.store import ServiceStore
from meshnet.features.services.model import READY, Definition, ServiceId
from meshnet.ids import Address
from meshnet.ports import JournalPort, StatePort
from meshnet.troubles import Trouble, join_names

# The status of a bridge port that the node has not read yet.
_UNKNOWN = ContainerStatus(is_described=False, stopping=None)
# About 10 ms of work, whose updates share one disk write.
_BATCH_RECORDS = 50
_RETRY_DELAY_S = 2.0
# With the barrier's timeout, this stays below that of the local API's client.
REPLACEMENT_TIMEOUT_S = 30.0
_REPLACEMENT_POLL_S = 0.1

_MAX_NAMED = 4
_MAX_SHOWN_CHARACTERS = 80


def find_records(endpoints: Endpoints, text: str) -> list[Entry]:
    """Return all records of the local container that ``text`` names. Raises ValueError.

    An id precedes a name, then an alias or address, and last an id's prefix, as an alias may be
    hexadecimal.
    """
    containers: dict[str, list[Entry]] = {}
    runtime_ids = set()
    for entry in filter(None, map(endpoints.get, endpoints.ids())):
        if entry.kind != "host":
            status = endpoints.get_status(entry.id) or ContainerStatus()
            containers.setdefault(status.container or entry.id, []).append(entry)
            runtime_ids.add(status.container)
    mesh = endpoints.mesh
    name = strip_host(text, mesh.nicknames()[mesh.name]).strip().removeprefix("/")

    def rank(key: str, entry: Entry) -> tuple[bool, ...]:
        return (
            name in (key, entry.id, to_attachment_id(entry.id)),
            name in entry.names[:1],
            name.lower() in (*map(str.lower, entry.names), *map(str, entry.addresses)),
            key in runtime_ids and key.startswith(name[:SHORT_ID_CHARACTERS]),
        )

    ranks = {
        key: next((tier for tier in range(4) if any(rank(key, e)[tier] for e in entries)), None)
        for key, entries in containers.items()
    }
    best = min((each for each in ranks.values() if each is not None), default=None)
    if best is None or not name:
        raise ValueError(_explain_absence(endpoints, name))
    first, *others = (containers[key] for key, each in ranks.items() if each == best)
    if others:
        matches = [each[0] for each in (first, *others)]
        names = [next(iter(each.names), "") for each in matches]
        if "" in names or len(set(names)) < len(names):
            names = [_get_id(endpoints, each) for each in matches]
        listed = ", ".join(sorted(names)[:_MAX_NAMED])
        raise ValueError(f"{name!r} matches {len(names)} containers: name one, such as {listed}")
    return first


def _get_id(endpoints: Endpoints, entry: Entry) -> str:
    status = endpoints.get_status(entry.id) or ContainerStatus()
    return status.container or to_attachment_id(entry.id)


def _explain_absence(endpoints: Endpoints, name: str) -> str:
    for host, entry in endpoints.listed(name):
        if host != endpoints.mesh.name and entry.kind != "host" and name in entry.names[:1]:
            return (
                f"{endpoints.describe(host, entry)} is not a local container: run the command there"
            )
    remedy = "pass a name, id or address from `meshnet ps`, on the container's own host"
    return f"this host has no container {name[:_MAX_SHOWN_CHARACTERS]!r}: {remedy}"


class _Drain(NamedTuple):
    """The ``since`` of a drained record, and the Unix time of the drain."""

    since: int
    at: float


class DrainStore:
    """The drained records of this host. A journal record is the JSON array ``[id, since, at]``."""

    def __init__(self) -> None:
        self._journal: JournalPort | None = None
        self._drains: dict[str, _Drain] = {}
        self._lock = asyncio.Lock()
        self.error = ""
        """The error of the last write, or "" if it succeeded."""

    def load(self, state: StatePort | None, ids: Collection[str]) -> None:
        """Load the drains of the records ``ids``, blocking on disk I/O. Raises StateError."""
        self._journal = state.journal_of("drains") if state is not None else None
        for id_, since, at, *_ in map(json.loads, self._journal.records() if self._journal else ()):
            if id_ in ids:
                self._drains[id_] = _Drain(since, at)

    def is_drained(self, entry: Entry, status: ContainerStatus) -> bool:
        """Return True if a container has been drained, and has not restarted since."""
        drain = self._drains.get(entry.id)
        # podman keeps the network namespace, and so the record, when it restarts a container.
        return drain is not None and drain.since == entry.since and status.started_at <= drain.at

    def forget(self, id_: str) -> None:
        """Forget a record that no longer exists. The next write removes it from the disk."""
        self._drains.pop(id_, None)

    async def write(self, entries: Iterable[Entry], *, is_drained: bool) -> None:
        """Begin or end the drain of these records. After a disk error, the next call retries."""
        async with self._lock:
            drains = self._drains.copy()
            for entry in entries:
                drains.pop(entry.id, None)
                if is_drained:
                    drains[entry.id] = _Drain(entry.since, time.time())
            if self._journal is not None:
                records = [json.dumps([id_, *each]).encode() for id_, each in drains.items()]
                try:
                    await call_in_thread(partial(self._journal.compact, records))
                    self.error = ""
                except StateError as error:
                    self.error = str(error)
            self._drains = drains


class _RunningCheck(NamedTuple):
    tracker: CheckTracker
    task: asyncio.Task[None]


@attrs.define
class _Container:
    """A local record, and the node's conclusions about it."""

    entry: Entry
    memberships: dict[str, Membership]
    """By service key, oldest first. The record may lack room for the last ones."""
    declaration: Declaration | None = None
    checks: dict[Check, _RunningCheck] = attrs.field(factory=dict)
    troubles: list[Trouble] = attrs.field(factory=list)

    @property
    def name(self) -> str:
        return next(iter(self.entry.names), to_attachment_id(self.entry.id))

    def get_verdict(self, id_: ServiceId) -> Verdict | None:
        found = self.memberships.get(id_.key)
        return Verdict(found.state, found.reason) if found else None


class LocalBackends:
    """Selects, checks and drains this peer's containers, as an async context manager."""

    def __init__(self, services: ServiceStore, open_socket: Callable[[int], socket.socket]) -> None:
        self.label_keys: frozenset[str] = frozenset()
        """The label keys that selectors name, which must not be truncated from records."""
        self.on_label_keys: Signal[[frozenset[str]], None] = Signal()
        """Emits `label_keys` when they have changed."""
        self.flushes: Signal[[], Awaitable[object]] = Signal()
        """Awaited before a drain is confirmed. Each returns once its owner, such as the balancer,
        has applied the directory's current state, and raises DeliveryError if it cannot."""
        self._open_socket = open_socket
        self._services = services
        self._endpoints = services.endpoints
        self._mesh = services.endpoints.mesh
        self._tasks = Tasks("services")
        self._matcher = Matcher()
        self._drains = DrainStore()
        self._saving: asyncio.Task[None] | None = None
        self._guard = ExpiryGuard(self._mesh)
        self._declarer = Declarer(services, self._tasks, self._guard)
        self._barrier = barrier.DrainBarrier(services, self.flushes)
        self._drain_lock = asyncio.Lock()
        self._definitions: dict[ServiceId, Definition] = {}
        """The services that commands have created."""
        self._containers: dict[str, _Container] = {}
        self._declaring: dict[ServiceId, set[str]] = {}
        self._dirty: set[str] = set()
        self._nickname = ""
        self._wakeup, self._is_indexed = asyncio.Event(), asyncio.Event()
        self._stack = contextlib.AsyncExitStack()

    async def __aenter__(self) -> Self:
        self._prober = Prober(self._mesh.interface, self._open_socket)
        await asyncio.to_thread(self._drains.load, self._mesh.state, set(self._endpoints.ids()))
        await self._stack.enter_async_context(
            self._mesh.answer(barrier.TOPIC, self._barrier.handle_rpc)
        )
        self._stack.push_async_callback(self._tasks.cancel_all)
        self._stack.enter_context(self._endpoints.local_changes.subscribe(self._mark_dirty))
        self._tasks.spawn(self._guard.watch_peers())
        self._tasks.spawn(self._watch_members())
        self._tasks.spawn(self._follow_services())
        self._tasks.spawn(self._process_changes())
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._stack.aclose()

    async def drain(self, container: str, *, undo: bool = False) -> list[ServiceId]:
        """Stop, or with ``undo`` resume, new connections to a container; return its services.

        A drain returns once the reachable hosts have applied it. Raises ValueError unless
        ``container`` names one local container, and MeshError on any other failure.
        """
        await self._is_indexed.wait()
        entries = find_records(self._endpoints, container)
        await self._drains.write(entries, is_drained=not undo)
        if self._drains.error and (self._saving is None or self._saving.done()):
            self._saving = self._tasks.spawn(self._save_drains())
        await self._publish([each.id for each in entries])
        drained: dict[ServiceId, list[str]] = {}
        for entry in filter(None, (self._endpoints.get(each.id) for each in entries)):
            for each in entry.memberships:
                drained.setdefault(ServiceId.from_key(each.service), []).append(entry.id)
        if drained and not undo:
            await self._barrier.wait(drained)
        return sorted(drained)

    async def drain_when_replaced(self, container: str) -> list[ServiceId]:
        """Drain a container once each service that it is ready for has another ready backend.

        Raises TimeoutError, with the container undrained, if a service gets none. See `drain`.
        """
        await self._is_indexed.wait()
        deadline = clock.now() + REPLACEMENT_TIMEOUT_S
        while True:
            async with self._drain_lock:
                entries = find_records(self._endpoints, container)
                served = {m.service for e in entries for m in e.memberships if m.state == READY}
                if not (needy := self._list_unreplaced(served, entries)):
                    ids = await self.drain(container)
                    # Of two hosts that drain concurrently, one sees the other after its barrier.
                    if not (needy := self._list_unreplaced(served, entries)):
                        return ids
                    await self.drain(container, undo=True)
                    break
            if clock.now() >= deadline:
                break
            await asyncio.sleep(_REPLACEMENT_POLL_S)
        raise TimeoutError(
            f"{container} is not drained, because it is the last ready backend of "
            f"{join_names(needy)}: wait for another one, or add --force"
        )

    def _list_unreplaced(self, keys: Iterable[str], entries: Iterable[Entry]) -> list[str]:
        """Return those of the services ``keys`` that have no ready backend besides ``entries``."""
        own = {(self._mesh.name, each.id) for each in entries}
        return [
            str(id_)
            for id_ in sorted(map(ServiceId.from_key, keys))
            if not any(
                each.state == READY and (each.host, each.id) not in own
                for each in self._services.directory.list_backends(id_)
            )
        ]

    async def _save_drains(self) -> None:
        while self._drains.error:
            await asyncio.sleep(_RETRY_DELAY_S)
            await self._drains.write((), is_drained=False)

    def is_drained(self, container: str) -> bool:
        """Return True if a container is drained. Raises ValueError as `drain` does."""
        entries = find_records(self._endpoints, container)
        return any(self._drains.is_drained(each, self._get_status(each.id)) for each in entries)

    async def declare_early(self, neighbour: str, entries: Iterable[Entry]) -> None:
        """Create the services of containers that will join the network of the record ``neighbour``.

        A client that starts before its backends then resolves their VIP.
        """
        await self._is_indexed.wait()
        declarations: dict[ServiceId, Declaration] = {}
        for entry in entries:
            with contextlib.suppress(ValueError):  # It is reported when the container starts.
                if (declaration := parse_declaration(entry)) is not None:
                    declarations.setdefault(declaration.id, declaration)
        subnet = self._declarer.find_subnet(neighbour)
        await asyncio.gather(
            *(self._declarer.declare_early(d, subnet) for d in declarations.values())
        )

    def troubles(self) -> Iterator[Trouble]:
        """Yield the troubles of this host's containers and of the services that they declare."""
        for container in self._containers.values():
            yield from container.troubles
        yield from self._declarer.troubles()
        if self._drains.error:
            text = f"a restart of the node would undo the latest drains: {self._drains.error}"
            yield Trouble(
                "disk", text, about="drains", advice="Free space on the disk of --state-dir."
            )

    def report(self) -> dict[str, object]:
        """Return the number of this host's memberships in each state, and of its running checks."""
        containers = self._containers.values()
        states = Counter(m.state for each in containers for m in each.memberships.values())
        return {"states": dict(states), "checks": sum(len(each.checks) for each in containers)}

    def _mark_dirty(self, id_: str) -> None:
        self._dirty.add(id_)
        self._wakeup.set()

    async def _watch_members(self) -> None:
        async for _ in watch_events(self._mesh, MembersChanged):
            self._update_nickname()

    def _update_nickname(self) -> None:
        mesh, nickname = self._mesh, self._mesh.config.nickname
        if mesh.is_locked:
            nickname = get_selectable_nicknames(mesh)[mesh.name]
        if self._nickname != nickname:
            self._nickname = nickname
            self._dirty.update(self._containers)
            self._wakeup.set()

    async def _follow_services(self) -> None:
        services = self._services.directory.services
        commanded_vips: dict[ServiceId, Address] = {}
        async for ids in self._services.changes():
            is_initial = not self._is_indexed.is_set()
            async for id_ in iter_cooperatively(ids):
                service = services.get(id_)
                self._guard.update(id_, exists=service is not None, is_initial=is_initial)
                is_commanded = service is not None and not service.definition.is_declared
                self._put_definition(id_, service.definition if service and is_commanded else None)
                former_vip = commanded_vips.pop(id_, None)
                if service is not None and is_commanded and service.vips:
                    commanded_vips[id_] = service.vips[0]
                elif service is None and former_vip is not None and id_ in self._declaring:
                    self._declarer.expect_return(id_, former_vip)
                self._declarer.update(id_, is_commanded=is_commanded)
            if self._matcher.label_keys.keys() != self.label_keys:
                self.label_keys = frozenset(self._matcher.label_keys)
                self.on_label_keys.emit(self.label_keys)
            self._is_indexed.set()

    def _put_definition(self, id_: ServiceId, definition: Definition | None) -> None:
        if self._definitions.pop(id_, None) != definition:
            selected = self._matcher.put_service(
                id_, list_terms(id_, definition) if definition else []
            )
            for each in chain(selected, self._declaring.get(id_, ())):
                self._mark_dirty(each)
        if definition is not None:
            self._definitions[id_] = definition

    async def _process_changes(self) -> NoReturn:
        await self._is_indexed.wait()
        self._dirty.update(self._endpoints.ids())
        while True:
            self._wakeup.clear()
            self._update_nickname()
            while self._dirty:
                batch = [self._dirty.pop() for _ in range(min(len(self._dirty), _BATCH_RECORDS))]
                await self._publish(batch)
                await asyncio.sleep(0)
            await self._wakeup.wait()

    async def _publish(self, ids: Collection[str]) -> None:
        """Evaluate these records, and write what has changed."""
        await asyncio.gather(*map(self._publish_record, ids))

    async def _publish_record(self, id_: str) -> None:
        entry = self._endpoints.get(id_)
        if entry is None or entry.kind == "host":
            self._forget(id_)
            return
        container = self._evaluate(entry)
        memberships = tuple(container.memberships.values())
        if memberships == entry.memberships:
            return
        await self._endpoints.set_memberships(id_, memberships)
        published = self._endpoints.get(id_)
        omitted = memberships[len(published.memberships) :] if published else ()
        if omitted and tuple(container.memberships.values()) == memberships:
            container.troubles.append(_build_overflow_trouble(container, omitted))

    def _forget(self, id_: str) -> None:
        if (container := self._containers.pop(id_, None)) is not None:
            self._matcher.put_container(id_, frozenset())
            self._set_declaration(container, None)
            self._update_checks(container, {})
        self._drains.forget(id_)

    def _evaluate(self, entry: Entry) -> _Container:
        """Select the services of a record, and judge the container for each of them."""
        container = self._containers.get(entry.id)
        if container is None or container.entry.since != entry.since:
            if container is not None:
                self._set_declaration(container, None)
                self._update_checks(container, {})
            published = {each.service: each for each in entry.memberships}
            container = self._containers[entry.id] = _Container(entry, published)
        container.entry, container.troubles = entry, []
        status = self._get_status(entry.id)
        facts = collect_facts(entry, self._nickname) if entry.addresses else frozenset()
        selected = sorted(self._matcher.put_container(entry.id, facts))
        definitions = self._read_labels(container, status, selected)
        definitions |= {id_: self._definitions[id_] for id_ in selected}
        verdicts = self._judge(container, status, definitions)
        is_drained = self._drains.is_drained(entry, status)
        current = {
            id_.key: _build_membership(id_, definitions[id_], apply_drain(v) if is_drained else v)
            for id_, v in verdicts.items()
        }
        kept = {key: current[key] for key in container.memberships if key in current}
        container.memberships = kept | current
        return container

    def _get_status(self, id_: str) -> ContainerStatus:
        default = _UNKNOWN if id_.startswith(PORT_ID_PREFIX) else ContainerStatus()
        return self._endpoints.get_status(id_) or default

    def _read_labels(
        self, container: _Container, status: ContainerStatus, selected: Collection[ServiceId]
    ) -> dict[ServiceId, Definition]:
        """Return the service that a container declares, unless a command has created it."""
        declaration, about = None, container.entry.id
        try:
            declaration = parse_declaration(container.entry)
        except ValueError as error:
            if status.is_described:  # Until then, the container may lack its name.
                text = f"container {container.name} declares no service: {error}"
                advice = "Correct its labels, and create it again."
                container.troubles.append(
                    Trouble("service-labels-invalid", text, about=about, advice=advice)
                )
        self._set_declaration(container, declaration)
        if declaration is None:
            return {}
        if (id_ := declaration.id) in self._definitions:
            # A command must take a service over in order to publish it.
            if id_ in selected and agrees_with(declaration, self._definitions[id_]):
                return {}
            text = f"the labels of {container.name} have no effect, as a command has created {id_}"
            advice = "Give the service the labels' options, or remove the service or the labels."
            container.troubles.append(
                Trouble("service-name-taken", text, about=about, advice=advice)
            )
            return {}
        # The VIP is allocated from the container's subnet, which only its port reveals.
        is_deferred = status is _UNKNOWN and id_.key not in container.memberships
        return {} if is_deferred else {id_: declaration.definition}

    def _set_declaration(self, container: _Container, declaration: Declaration | None) -> None:
        if (previous := container.declaration) is not None:
            self._declaring[previous.id].discard(container.entry.id)
            if not self._declaring[previous.id]:
                del self._declaring[previous.id]
        if declaration is not None:
            self._declaring.setdefault(declaration.id, set()).add(container.entry.id)
        container.declaration = declaration

    def _judge(
        self,
        container: _Container,
        status: ContainerStatus,
        definitions: Mapping[ServiceId, Definition],
    ) -> dict[ServiceId, Verdict]:
        verdicts: dict[ServiceId, Verdict] = {}
        checks: dict[ServiceId, Check] = {}
        seeds: dict[Check, Verdict | None] = {}
        for id_, definition in definitions.items():
            previous = container.get_verdict(id_)
            obstacle = judge_container(status, container.entry.health, previous)
            verdicts[id_] = obstacle or Verdict()
            if obstacle is None and (check := build_check(definition)) is not None:
                checks[id_] = check
                if seeds.get(check) != Verdict(READY):
                    seeds[check] = previous
        self._update_checks(container, seeds)
        return verdicts | {id_: container.checks[c].tracker.verdict for id_, c in checks.items()}

    def _update_checks(self, container: _Container, seeds: Mapping[Check, Verdict | None]) -> None:
        """Run exactly these checks. A new one continues from its backend's previous verdict."""

        def find_routes() -> tuple[list[Route], str]:
            return list_routes(container.entry, self._get_status(container.entry.id))

        for check in container.checks.keys() - seeds.keys():
            container.checks.pop(check).task.cancel()
        for check in seeds.keys() - container.checks.keys():
            tracker = CheckTracker(seeds[check])
            on_change = partial(self._mark_dirty, container.entry.id)
            task = self._tasks.spawn(self._prober.run(check, tracker, find_routes, on_change))
            container.checks[check] = _RunningCheck(tracker, task)


def _build_membership(id_: ServiceId, definition: Definition, verdict: Verdict) -> Membership:
    own = definition.ports if definition.is_declared else ()
    ports = tuple((each.protocol == "udp", each.port, each.target) for each in own)
    return Membership(id_.key, *verdict, ports)


def _build_overflow_trouble(container: _Container, omitted: tuple[Membership, ...]) -> Trouble:
    more = f" and {len(omitted) - 1} more" if len(omitted) > 1 else ""
    first = ServiceId.from_key(omitted[0].service)
    text = f"container {container.name} is not a backend of {first}{more}, as its record is full"
    advice = "Let fewer services select it, or give it fewer names. A service can have many ports."
    return Trouble("service-record-full", text, about=container.entry.id, advice=advice)
