"""Follows the events of one container runtime, and inspects its containers for all subscribers.

A connection to docker.socket makes systemd start a dockerd that is stopped or stopping. Subscribers
therefore apply the events of a shutdown without an inspect, and the watcher does not reconnect
until the daemon has written a new pid file or has called the node.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import NoReturn, Protocol

import attrs

from meshnet._util.backoff import compute_backoff_s
from meshnet._util.signals import Signal
from meshnet.aio.tasks import Tasks
from meshnet.containers import run_states
from meshnet.containers.docker_client import (
    API_ERRORS,
    Container,
    ContainerEvent,
    DockerApi,
    parse_event,
)
from meshnet.containers.labels import SHORT_ID_CHARACTERS
from meshnet.errors import MeshError, reason_of

ERRORS = (*API_ERRORS, MeshError)
"""The exceptions that a request to a runtime, or the update of a record, can cause."""
API_GRACE_S = 20.0
"""The grace period of the troubles about an unreachable API: a runtime takes seconds to start."""
REMOVAL_EVENTS = ("destroy", "remove")
"""The events by which Docker and podman report that a container no longer exists."""

# podman may restart a container within its network namespace, which only `start` reveals.
_EVENTS = ["create", "connect", "disconnect", "rename", "health_status", "start", *REMOVAL_EVENTS]
_EVENTS += [*run_states.EVENTS, "died"]  # The filter of podman 4.3 knows `die` by that name only.
# Each request holds a connection to the runtime, which may be starting hundreds of containers.
_MAX_CONCURRENT_REQUESTS = 32
# Network policy may isolate a container until an inspect succeeds, so the retries never end.
_MIN_BACKOFF_S, _MAX_BACKOFF_S = 0.1, 3.0
# With that backoff, about 30 s. A container that has not started by then may never start.
_MAX_STARTING_INSPECTS = 16
# Without an event stream, one watched container is polled per interval, in round-robin order.
_POLL_INTERVAL_S = 2.0
# A `HostSubscriber` has no such fallback, so the minimum applies while one is subscribed.
_MIN_RECONNECT_DELAY_S, _MAX_RECONNECT_DELAY_S = 0.5, 10.0
# podman closes the stream at once if its event log is disabled, and podman 4 emits an event before
# it has stored the change. Both take far less than this time.
_SETTLE_S = 1.0


class Subscriber(Protocol):
    """A consumer of descriptions and events. If it raises one of `ERRORS`, an inspect follows."""

    async def handle_description(self, container: Container) -> None:
        """Apply the result of an inspect, whichever subscriber has requested it."""

    async def handle_event(self, event: ContainerEvent) -> None:
        """Apply an event, or request an inspect of its container."""


class HostSubscriber(Subscriber, Protocol):
    """A subscriber that does not know its containers' ids, and so needs all of the host's."""

    async def resync(self) -> None:
        """Request the inspects that replace the events from before the stream was opened."""


class Tracker(Subscriber, Protocol):
    """The subscriber that knows its containers, by their short ids."""

    def is_tracked(self, id_: str) -> bool:
        """Return True if the container is still attached."""

    def list_watched(self) -> Collection[str]:
        """Return the containers that need events. A new one requires `ContainerWatcher.start`."""

    async def handle_unknown(self, id_: str, *, is_unreachable: bool) -> None:
        """Note that the runtime has no such container, or that no API listens at its socket."""


@attrs.define
class _Job:
    """The pending inspects of one container."""

    reference: str
    """The container's full id if that is known, as a name takes precedence over a short id."""
    is_due: asyncio.Event = attrs.Factory(asyncio.Event)
    is_in_flight: bool = False
    is_neighbour: bool = False
    """True if the container need not be attached, as it may share a network with one that is."""
    starting_inspects: int = 0
    """The inspects since the last request that have found the container not yet started."""


class ContainerWatcher:
    """The only reader of the events and inspect documents at one API socket.

    The event stream is open only while a subscriber needs it, so that podman's service can exit.
    """

    def __init__(
        self, api: DockerApi, tasks: Tasks, tracker: Tracker, pid_file: Path | None = None
    ) -> None:
        self.api = api
        self.request_slots = asyncio.Semaphore(_MAX_CONCURRENT_REQUESTS)
        self.error = ""
        """The reason why the last request has failed, or empty."""
        self.inspected: Signal[[Container], None] = Signal()
        """Emits the result of each inspect, for observers that request none."""
        self.epoch = 0
        """Increases whenever the watcher may have missed events."""
        self._tasks = tasks
        self._tracker = tracker
        self.pid_file = pid_file
        self._subscribers: dict[HostSubscriber, asyncio.Future[None]] = {}
        """Each has a future that ends its subscription."""
        self._has_new_subscriber = asyncio.Event()
        self._jobs: dict[str, _Job] = {}
        self._is_started = False
        self._is_connected = False
        self._has_events = False
        """True once the stream has stayed open for long enough to replace the polls."""
        self._stopped_run: int | None = None
        """While the daemon is stopped, the time at which it wrote its last pid file."""

    async def watch_host(self, subscriber: HostSubscriber) -> None:
        """Serve ``subscriber`` until the daemon closes the event stream. The daemon must run."""
        closed = self._subscribers[subscriber] = asyncio.get_running_loop().create_future()
        self._has_new_subscriber.set()
        self.resume()
        self.start()
        if self._is_connected:
            self._tasks.spawn(self._resync(subscriber))
        try:
            await asyncio.shield(closed)
        finally:
            self._subscribers.pop(subscriber, None)

    def start(self) -> None:
        """Follow the events for as long as a subscriber needs them."""
        if not self._is_started:
            self._is_started = True
            self._tasks.spawn(self._run())

    def resume(self) -> None:
        """Permit requests to a daemon that had stopped, as the caller knows that it runs."""
        self._stopped_run = None

    def refresh(self, container: str, *, is_neighbour: bool = False) -> None:
        """Inspect a container, given its full or short id, and retry with backoff on failure.

        Each container has its own task, as the runtimes block an inspect while they start one.
        """
        id_ = container[:SHORT_ID_CHARACTERS]
        if (job := self._jobs.get(id_)) is None:
            job = self._jobs[id_] = _Job(container)
            self._tasks.spawn(self._run_job(id_, job))
        job.reference = max(job.reference, container, key=len)
        job.is_neighbour |= is_neighbour
        job.starting_inspects = 0
        job.is_due.set()

    def refresh_later(self, id_: str) -> None:
        """Inspect a tracked container once the runtime has stored the change behind an event."""

        async def wait_and_refresh() -> None:
            await asyncio.sleep(_SETTLE_S)
            if self._tracker.is_tracked(id_):
                self.refresh(id_)

        self._tasks.spawn(wait_and_refresh())

    def is_inspecting(self, container: str) -> bool:
        """Return True if an inspect is in flight, whose result could overwrite a newer event.

        The watcher repeats that inspect after any event, so subscribers need not apply the event.
        """
        job = self._jobs.get(container[:SHORT_ID_CHARACTERS])
        return job is not None and job.is_in_flight

    async def find_by_name(self, name: str) -> Container | None:
        """Inspect a container once, unless the daemon is stopped. Raises one of `API_ERRORS`."""
        if self.pid_file is not None and self.read_start_time() is None:
            return None
        return await self.api.inspect(name)

    @contextlib.contextmanager
    def record_errors(self) -> Iterator[None]:
        """Suppress `ERRORS`; keep the reason until a block succeeds with no inspect pending."""
        try:
            yield
        except ERRORS as error:
            self.error = getattr(error, "strerror", None) or reason_of(error)
        else:
            if not self._jobs:
                self.error = ""

    async def _run_job(self, id_: str, job: _Job) -> None:
        retries = 0
        try:
            while True:
                is_done, min_s = False, _MIN_BACKOFF_S
                async with self.request_slots:
                    is_wanted = self._subscribers or (job.is_neighbour and self._is_started)
                    if not is_wanted and not self._tracker.is_tracked(id_):
                        return
                    job.is_due.clear()
                    if self._stopped_run is None:
                        job.is_in_flight = True
                        # A failure may mean that dockerd is stopping, so a retry must not be early.
                        min_s = _POLL_INTERVAL_S if self.pid_file else _MIN_BACKOFF_S
                        with self.record_errors():
                            is_done = await self._inspect(id_, job)
                            min_s = _MIN_BACKOFF_S
                        job.is_in_flight = False
                if is_done and not job.is_due.is_set():
                    return
                backoff_s = compute_backoff_s(retries, min_s=min_s, max_s=_MAX_BACKOFF_S)
                retries = 0 if is_done else retries + 1
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(job.is_due.wait(), backoff_s)
        finally:
            del self._jobs[id_]

    async def _inspect(self, id_: str, job: _Job) -> bool:
        """Pass a container's description to all subscribers. Return False to request a retry."""
        reference = job.reference
        try:
            container = await self.api.inspect(reference)
        except FileNotFoundError, ConnectionRefusedError:
            if not self._tracker.is_tracked(id_):
                raise
            await self._tracker.handle_unknown(id_, is_unreachable=True)
            return True  # The tracker watches the container, so the polls take over.
        # podman registers a container before it calls a plugin, so an unknown one belongs to
        # another runtime. The runtimes also match names, so verify the id.
        if container is None or not container.id.startswith(reference):
            await self._tracker.handle_unknown(id_, is_unreachable=False)
            return True
        self.inspected.emit(container)
        pending = self._list_subscribers()
        for subscriber in tuple(pending):
            with self.record_errors():
                await subscriber.handle_description(container)
                pending.remove(subscriber)
        job.starting_inspects += container.is_starting
        may_start = container.is_starting and job.starting_inspects < _MAX_STARTING_INSPECTS
        return not pending and not (may_start and self._tracker.is_tracked(id_))

    def _list_subscribers(self) -> list[Subscriber]:
        return [self._tracker, *self._subscribers]

    def _is_needed(self) -> bool:
        return bool(self._subscribers or self._tracker.list_watched())

    async def _run(self) -> None:
        try:
            while self._is_needed():  # A subscriber may arrive while the task is cancelled.
                async with asyncio.TaskGroup() as group:
                    following = group.create_task(self._follow_events())
                    await self._poll()
                    following.cancel()
                self._has_events, self._stopped_run = False, None
                self.epoch += 1
        except Exception as error:  # The subscribers' features fail too, so the node restarts them.
            while self._subscribers:
                self._subscribers.popitem()[1].set_exception(error)
            raise
        finally:
            self._is_started = False

    async def _poll(self) -> None:
        """Poll the watched containers while there are no events, until no subscriber is left."""
        unvisited: deque[str] = deque()
        while True:
            await asyncio.sleep(_POLL_INTERVAL_S)
            watched = self._tracker.list_watched()
            if not watched and not self._subscribers:
                return
            if watched and not self._has_events and self._stopped_run is None:
                self.epoch += not self._is_connected
                unvisited = unvisited or deque(watched)
                self.refresh(unvisited.popleft())

    async def _follow_events(self) -> NoReturn:
        while True:
            if self._is_needed():
                with self.record_errors():
                    await self._read_events()
            had_events, self._has_events = self._has_events, False
            await asyncio.sleep(_MIN_RECONNECT_DELAY_S)
            while self._stopped_run and self.read_start_time() in (self._stopped_run, None):
                await self._wait_for_subscriber(_POLL_INTERVAL_S)
            self.resume()
            if had_events:
                self._refresh_watched()
            delay_s = _POLL_INTERVAL_S if had_events else _MAX_RECONNECT_DELAY_S
            await self._wait_for_subscriber(delay_s)

    async def _wait_for_subscriber(self, timeout_s: float) -> None:
        if not self._subscribers:
            self._has_new_subscriber.clear()
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._has_new_subscriber.wait(), timeout_s)

    async def _read_events(self) -> None:
        """Read one event stream to its end. Raises one of `API_ERRORS` if it cannot be opened."""
        async with self.api.events(event=_EVENTS) as events:
            started_at, self._is_connected = self.read_start_time(), True
            self.epoch += 1
            for subscriber in self._subscribers:
                self._tasks.spawn(self._resync(subscriber))
            timer = asyncio.get_running_loop().call_later(_SETTLE_S, self._trust_events)
            try:
                async for event in events:
                    with contextlib.suppress(*API_ERRORS):  # The event is malformed.
                        await self._handle_event(parse_event(event))
            except API_ERRORS:
                # The daemon may have been killed, but only the tracker has polls to fall back on.
                if self._subscribers:
                    raise
            finally:
                timer.cancel()
                self._is_connected = False
        self._stopped_run = started_at
        while self._subscribers:
            self._subscribers.popitem()[1].set_result(None)

    async def _resync(self, subscriber: HostSubscriber) -> None:
        is_done = False
        while not is_done and subscriber in self._subscribers:
            with self.record_errors():
                await subscriber.resync()
                is_done = True
            await asyncio.sleep(_MIN_RECONNECT_DELAY_S)

    def _trust_events(self) -> None:
        self._has_events = True
        self._refresh_watched()

    def _refresh_watched(self) -> None:
        for id_ in self._tracker.list_watched():
            self.refresh(id_)

    async def _handle_event(self, event: ContainerEvent) -> None:
        for subscriber in self._list_subscribers():
            if self.is_inspecting(event.container):
                self.refresh(event.container)
            try:
                await subscriber.handle_event(event)
            except ERRORS:
                self.refresh(event.container)

    def read_start_time(self) -> int | None:
        """Return the time at which the daemon wrote its pid file, or None if it has none."""
        with contextlib.suppress(OSError):
            return self.pid_file.stat().st_mtime_ns if self.pid_file else None
        return None
