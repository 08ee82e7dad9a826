"""Supervises a node's features, and merges their API routes and reports."""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Sequence
from typing import Any, cast

from meshnet._util.backoff import compute_backoff_s
from meshnet.aio import clock
from meshnet.aio.mesh import Mesh
from meshnet.aio.net.sockets import listen_tcp
from meshnet.errors import ConfigError, MeshError, reason_of, sole
from meshnet.feature import Feature, Node, Parts, Shared
from meshnet.features import BUILT_IN
from meshnet.features.endpoints import endpoints_of
from meshnet.ids import join_host_port
from meshnet.node.host_report import build_node_report
from meshnet.settings.setting import Setting, Settings
from meshnet.troubles import Trouble
from meshnet.values import Value
lazy from meshnet.http.messages import Routes
lazy from meshnet.http.server import HttpServer
lazy from meshnet.ids import Interface
lazy from meshnet.node.api.handlers import CORE_ROUTES
lazy from meshnet.report import Report
lazy from meshnet.settings.options import NodeConfig

# Restart with exponential backoff, so that a crash loop floods neither the log nor the CPU. The
# backoff resets once a feature has run for STABLE_AFTER_S.
MIN_BACKOFF_S = 1.0
MAX_BACKOFF_S = 60.0
STABLE_AFTER_S = 60.0
# Longer than a busy host needs, but shorter than an operator waits for `meshnet status`.
START_TIMEOUT_S = 5.0
STOP_TIMEOUT_S = 10.0
# Well below the 10 s timeout of `meshnet reload`.
RELOAD_TIMEOUT_S = 4.0
# The container runtimes wait for the node at boot, and systemd kills it after 90 s.
READY_TIMEOUT_S = 30.0
_POLL_INTERVAL_S = 0.1
_STILL_STARTING = "still starting"


_log = logging.getLogger("meshnet")


class FeatureSupervisor:
    """Starts, restarts and stops a node's features, and serves as their interface to the node."""

    def __init__(
        self,
        features: Sequence[Feature],
        mesh: Mesh,
        settings: Settings,
        at_end: contextlib.ExitStack,
        take_addresses: Callable[[Sequence[Interface]], None] | None = None,
        get_networks: Callable[[], Sequence[Interface]] = tuple,
    ) -> None:
        """Create a feature supervisor. The caller closes ``at_end`` after the mesh has stopped.

        ``take_addresses`` is None if the node has no device to assign addresses to.
        ``get_networks`` returns that device's addresses, for the report.
        """
        self.features = features
        self.mesh = mesh
        self.settings = settings
        self.routes: dict[tuple[str, str], Any] = {}
        """The local API routes of the features that are currently running."""
        self.is_ready = False
        self.is_replaced = False
        self._at_end = at_end
        self._take_addresses = take_addresses
        self._get_networks = get_networks
        self._parts: dict[str, Parts] = {}
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._is_stopping = False
        self._servers = SharedServers()
        self._shared: dict[object, Shared[Any]] = {}
        self._shared_stack = contextlib.AsyncExitStack()
        self._failures: dict[str, str] = {}
        self._failed_reports: set[str] = set()
        self._failed_reloads: dict[str, str] = {}
        """Features that are being restarted after a failed reload, with the reason."""

    async def start(self) -> None:
        """Start the features in order. Raises the MeshError of a feature that fails to start.

        A slow feature, such as one that waits for other hosts, finishes starting in the background.
        """
        timeout_s = START_TIMEOUT_S
        for feature in self.features:
            started = asyncio.get_running_loop().create_future()
            self._tasks[feature.name] = asyncio.create_task(self._supervise(feature, started))
            await asyncio.wait([started], timeout=timeout_s)
            if started.done():
                started.result()
            else:
                started.cancel()
                timeout_s = START_TIMEOUT_S / 5  # Keep several timeouts from adding up.
                self._set_failure(feature.name, _STILL_STARTING)
                _log.warning("feature still starting", extra={"feature": feature.name})

    async def wait_ready(self) -> str:
        """Await the features' ``ready`` hooks in order. Return "", or why one is not ready."""
        deadline = asyncio.get_running_loop().time() + READY_TIMEOUT_S
        reasons = []
        for feature in self.features:
            try:
                async with asyncio.timeout_at(deadline):
                    reasons.append(await self._run_ready_hook(feature.name))
            except TimeoutError:
                reasons.append(f"{feature.name} is not ready after {READY_TIMEOUT_S:g} s")
                break
            except (Exception, SystemExit) as error:  # The node runs without this feature.
                _log_failure(feature.name, error)
                reasons.append(f"{feature.name} is not ready: {reason_of(error)}")
        self.is_ready = True
        return "; ".join(filter(None, reasons))

    async def _run_ready_hook(self, name: str) -> str:
        # A built-in feature starts slowly only on a busy host; a custom one may wait for peers.
        while name in BUILT_IN and self._failures.get(name) == _STILL_STARTING:  # noqa: ASYNC110
            await asyncio.sleep(_POLL_INTERVAL_S)
        parts = self._parts.get(name)
        return await parts.ready() if parts is not None and parts.ready is not None else ""

    async def stop(self) -> None:
        """Stop the features in reverse order, abandoning any that exceeds the stop timeout."""
        self._is_stopping = True
        while self._tasks:
            name, task = self._tasks.popitem()
            task.cancel()
            _, pending = await asyncio.wait([task], timeout=STOP_TIMEOUT_S)
            if pending:
                _log.warning("feature does not end", extra={"feature": name})
        try:
            async with asyncio.timeout(STOP_TIMEOUT_S):
                await self._shared_stack.aclose()
        except Exception as error:  # The node must still release its other resources.
            _log_failure("shared", error)

    async def apply_config(self, config: NodeConfig) -> list[str]:
        """Pass reloaded settings to the features, restart those that fail, and return warnings."""
        self.settings = config.settings
        tasks = {
            asyncio.create_task(_run_reload_hook(parts.reloaded)): name
            for name, parts in self._parts.items()
            if parts.reloaded is not None
        }
        if tasks:
            await asyncio.wait(tasks, timeout=RELOAD_TIMEOUT_S)
        lines = []
        for task, name in tasks.items():
            reason = task.result() if task.done() else f"timed out after {RELOAD_TIMEOUT_S:g} s"
            if reason and name in self._parts:
                task.cancel()
                self._failed_reloads[name] = f"reload failed: {reason}"
                self._tasks[name].cancel()
                lines.append(f"{name} failed to apply the settings and is restarting: {reason}")
        return lines

    def report(self) -> Report:
        """Build the node's report, with each feature's section under the feature's name."""
        report = build_node_report(self.mesh, self._get_networks())
        if (endpoints := self.shared(endpoints_of).running) is not None:
            endpoints.correct_host_addresses(report["peers"])
        for name, parts in self._parts.items():
            if parts.report is not None:
                try:
                    part = parts.report()
                    json.dumps(part, allow_nan=False)  # Invalid JSON would break the whole report.
                except (Exception, SystemExit) as error:  # The rest of the report is still useful.
                    if name not in self._failed_reports:
                        _log.exception("report of a feature failed", extra={"feature": name})
                        self._failed_reports.add(name)
                    self._set_failure(name, f"cannot build its report: {reason_of(error)}")
                else:
                    cast("dict[str, object]", report)[name] = part
                    if name in self._failed_reports:
                        self._failed_reports.remove(name)
                        self._set_failure(name, "")
        return report

    def shared[T](
        self, make: Callable[[Node], contextlib.AbstractAsyncContextManager[T]]
    ) -> Shared[T]:
        if make not in self._shared:
            self._shared[make] = SharedObject(lambda: make(self), self._shared_stack)
        return self._shared[make]

    def take_addresses(self, addresses: Sequence[Interface]) -> None:
        if self._take_addresses is None:
            raise ConfigError("an address requires a TAP device; remove --no-tap")
        self._take_addresses(addresses)

    def at_end(self, close: Callable[[], object]) -> None:
        self._at_end.callback(close)

    def serve(
        self, setting: Setting[Any], address: tuple[str, int], routes: Routes
    ) -> contextlib.AbstractAsyncContextManager[str]:
        return self._servers.serve(f"--{setting.name}", address, routes)

    async def _supervise(self, feature: Feature, started: asyncio.Future[None]) -> None:
        """Run a feature, and restart it with backoff whenever it fails."""
        retries = 0
        while True:
            started_at = clock.now()
            error = await self._run_until_failure(feature, started)
            if isinstance(error, MeshError) and not started.done():
                started.set_exception(error)
                return
            if error is not None:
                _log_failure(feature.name, error)
                self._set_failure(feature.name, reason_of(error))
            if self._is_stopping:
                return
            if not started.done():
                started.set_result(None)  # The node continues without this feature.
            if clock.now() - started_at >= STABLE_AFTER_S:
                retries = 0
            delay_s = compute_backoff_s(retries, min_s=MIN_BACKOFF_S, max_s=MAX_BACKOFF_S)
            await asyncio.sleep(delay_s)
            retries += 1

    async def _run_until_failure(
        self, feature: Feature, started: asyncio.Future[None]
    ) -> BaseException | None:
        """Run a feature once. Return the exception that stopped it, or None on shutdown."""
        error: BaseException | None = None
        try:
            await self._run(feature, started)
        # Feature code may raise CancelledError or SystemExit too; neither may stop the node.
        except (Exception, asyncio.CancelledError, SystemExit) as raised:
            error = sole(raised)
        finally:
            self.mesh.troubles.leave(feature.name)
        if self._is_stopping and isinstance(error, asyncio.CancelledError):
            return None
        if reason := self._failed_reloads.pop(feature.name, ""):
            _get_current_task().uncancel()
            return MeshError(reason)
        return error

    async def _run(self, feature: Feature, started: asyncio.Future[None]) -> None:
        name = feature.name
        async with feature.run(self) as parts:
            _check_parts(name, parts)
            with _register_routes(parts.routes or {}, self.routes, f"feature {name}"):
                self._parts[name] = parts
                self._set_failure(name, "")
                if not started.done():
                    started.set_result(None)
                try:
                    if parts.work is not None:
                        await parts.work
                    # The work may have swallowed the cancellation.
                    if not _get_current_task().cancelling():
                        await asyncio.Event().wait()
                finally:
                    del self._parts[name]

    def _set_failure(self, feature: str, reason: str) -> None:
        """Set a feature's `feature-failed` health warning, or clear it if ``reason`` is empty."""
        if self._failures.get(feature, "") == reason:
            return
        self._failures[feature] = reason
        advice = "The node runs without this feature until it recovers. Check the node's log."
        self.mesh.troubles.tell(
            "node.features",
            [
                Trouble(
                    "feature-failed",
                    f"feature {name} is not working: {reason}",
                    about=name,
                    advice=advice,
                )
                for name, reason in self._failures.items()
                if reason
            ],
        )


class SharedObject[T]:
    """A singleton that several features share: it starts on first use and closes with ``stack``."""

    def __init__(
        self,
        make: Callable[[], contextlib.AbstractAsyncContextManager[T]],
        stack: contextlib.AsyncExitStack,
    ) -> None:
        self._make = make
        self._stack = stack
        self._starting = asyncio.Lock()
        self._has_started = asyncio.Event()
        self.running: T | None = None

    async def start(self) -> T:
        async with self._starting:
            if self.running is None:
                self.running = await self._stack.enter_async_context(self._make())
                self._has_started.set()
            return self.running

    async def started(self) -> T:
        await self._has_started.wait()
        return await self.start()


class _Server(Value):
    http: HttpServer
    routes: dict[tuple[str, str], Any]
    served_at: str


class SharedServers:
    """Runs one HTTP server per listen address, for as long as that address has routes.

    Several features may share an address (``--status-addr``, ``--metrics``).
    """

    def __init__(self) -> None:
        self._servers: dict[tuple[str, int], _Server] = {}

    @contextlib.asynccontextmanager
    async def serve(
        self, option: str, address: tuple[str, int], routes: Routes
    ) -> AsyncIterator[str]:
        """Serve HTTP ``routes`` at ``address`` within the context; yield the bound ``HOST:PORT``.

        Raises a MeshError that names ``option`` if the routes cannot be served.
        """
        server = self._servers.get(address)
        if server is None:
            server = self._servers[address] = await _start_server(option, address)
        try:
            with _register_routes(routes, server.routes, option):
                yield server.served_at
        finally:
            if not server.routes:
                del self._servers[address]
                await server.http.stop()


@contextlib.contextmanager
def _register_routes(
    routes: Routes, table: dict[tuple[str, str], Any], owner: str
) -> Iterator[None]:
    """Add HTTP ``routes`` to a server's table within the context. Raises ConfigError on a clash."""
    for method, path in routes.keys() & table.keys():
        raise ConfigError(f"{owner}: route {method} {path} is already registered")
    table.update(routes)
    try:
        yield
    finally:
        for route in routes:
            del table[route]


async def _start_server(option: str, address: tuple[str, int]) -> _Server:
    bound = listen_tcp(*address, option)
    routes: dict[tuple[str, str], Any] = {}
    server = _Server(HttpServer(routes), routes, join_host_port(*bound.getsockname()[:2]))
    await server.http.start(bound)
    return server


def _get_current_task() -> asyncio.Task[Any]:
    task = asyncio.current_task()
    assert task is not None, "must be called from a task"
    return task


def _check_parts(name: str, parts: Parts) -> None:
    """Raise ConfigError if a feature's task is not a coroutine or its API route is reserved."""
    if parts.work is not None and not asyncio.iscoroutine(parts.work):
        raise ConfigError(f"feature {name}: work must be a coroutine object; pass work(), not work")
    if parts.routes and name not in BUILT_IN:  # A test checks the built-in features' routes.
        for method, path in parts.routes.keys() & CORE_ROUTES.keys():
            raise ConfigError(f"feature {name}: route {method} {path} is reserved by the node")


async def _run_reload_hook(reloaded: Callable[[], Coroutine[Any, Any, object]]) -> str:
    """Run a feature's reload hook. Return the reason for its failure, or "" on success."""
    try:
        await reloaded()
    except (Exception, asyncio.CancelledError, SystemExit) as error:
        return reason_of(error)
    return ""


def _log_failure(name: str, error: BaseException) -> None:
    bug = None if isinstance(error, MeshError) else error
    _log.error("feature failed", extra={"feature": name, "reason": reason_of(error)}, exc_info=bug)
