"""The view's HTTP server: static files, and token-protected data routes."""

from __future__ import annotations

import asyncio
import contextlib
import gzip
import hashlib
import os
import signal
import socket
import time
import zlib
from collections.abc import AsyncGenerator, Collection
from functools import partial
from pathlib import Path

import uvloop

from meshnet.aio.process.heartbeat import send_heartbeats
from meshnet.aio.tasks import wait_first
from meshnet.client import Client
from meshnet.errors import ApiError
from meshnet.features.view.auth import is_valid_token
from meshnet.features.view.model.deltas import DEFAULT_WINDOW_S, build_snapshot_at
from meshnet.features.view.model.entities import MeshState
from meshnet.features.view.model.history import WINDOWS_S
from meshnet.features.view.model.selectors import compile_selectors
from meshnet.features.view.model.services import Services
from meshnet.features.view.model.traffic import TrafficModel, round_rate
from meshnet.features.view.model.usage import build_details
from meshnet.features.view.series import RETENTION_S, STEP_S
from meshnet.features.view.server.watch import NodeWatcher
from meshnet.http.host_header import check_host_header
from meshnet.http.messages import (
    BAD_GATEWAY,
    BAD_REQUEST,
    FORBIDDEN,
    Answer,
    Refused,
    Request,
    Routes,
    Stream,
)
from meshnet.http.routing import build_error_response, respond
from meshnet.http.server import HttpServer
from meshnet.values import Value

PAGE_DIRECTORY = Path(__file__).parent.parent / "page"

_CONTENT_TYPES = {".html": "text/html", ".css": "text/css", ".js": "text/javascript"}
_HEADERS = (
    ("Content-Security-Policy", "default-src 'self'; img-src data:; frame-ancestors 'none'"),
    ("Referrer-Policy", "no-referrer"),  # The URL contains the token.
    ("X-Content-Type-Options", "nosniff"),
    ("X-Accel-Buffering", "no"),  # Otherwise nginx buffers the event stream.
)
_GZIP = ("Content-Encoding", "gzip")
_GZIP_WINDOW_BITS = 31
# Lower the priority, so that frame forwarding wins on hosts with few cores.
_NICE_INCREMENT = 5
_MAX_QUERY_CHARACTERS = 1000
_MAX_TIME_OFFSET_S = 7 * 86400


class _StreamQuery(Value):
    window: int | None = None


class _SnapshotQuery(Value):
    t: float
    window: int | None = None


class _DetailsQuery(Value):
    of: str
    until: float | None = None


class _SeriesQuery(Value):
    of: tuple[str, ...]
    until: float | None = None


class _SearchQuery(Value):
    q: str


class WebApp:
    """The live view's web application: its routes and their access control."""

    def __init__(self, token: str, client: Client, names: Collection[str]) -> None:
        self._token = token
        self._client = client
        self._names = {name.lower() for name in names}
        self._watcher: NodeWatcher | None = None
        paths = (path for path in PAGE_DIRECTORY.iterdir() if path.suffix in _CONTENT_TYPES)
        files = {f"/{path.name}": path for path in paths}
        content = b"".join(path.read_bytes() for _, path in sorted(files.items()))
        self._build = hashlib.sha256(content).hexdigest()[:16]
        # Static files are identical in every installation, so they need no token.
        self._public = set(files)
        files["/"] = PAGE_DIRECTORY / "index.html"
        self.routes: Routes = {
            **{("GET", name): partial(_serve_file, path) for name, path in files.items()},
            ("GET", "/v1/live"): self._stream_events,
            ("GET", "/v1/live/at"): self._get_snapshot,
            ("GET", "/v1/live/series"): self._get_series,
            ("GET", "/v1/live/details"): self._get_details,
            ("GET", "/v1/live/find"): self._search,
        }

    async def respond(self, routes: Routes, request: Request) -> Answer | Stream:
        """Authorise and dispatch a request, then add security headers and compression."""
        refused = self._check_access(request)
        response = build_error_response(refused) if refused else await respond(routes, request)
        if refused and refused.code == "wrong_token" and request.path == "/":
            # Serve the page anyway: it detects the invalid token and explains it to the user.
            page = await _serve_file(PAGE_DIRECTORY / "index.html", request)
            response = page.replaced(status=refused.status)
        response = response.replaced(headers=(*response.headers, *_HEADERS))
        return _compress(response) if "gzip" in request.accept_encoding else response

    async def stop(self) -> None:
        if self._watcher is not None:
            await self._watcher.stop()

    def _check_access(self, request: Request) -> Refused | None:
        if refused := check_host_header(request.host, self._names):
            return refused
        token = request.query.get("token", "")
        if request.path in self._public or is_valid_token(token, self._token):
            return None
        remedy = "open the full URL that `meshnet view` or `meshnet view --lasting` prints"
        return Refused(FORBIDDEN, f"missing or invalid token: {remedy}", "wrong_token")

    async def _ensure_watcher(self) -> NodeWatcher:
        """Start or reuse the telemetry subscription and await it. Raises Refused without a node."""
        if self._watcher is None or self._watcher.has_ended:
            self._watcher = NodeWatcher(self._client, self._build)
        watcher = self._watcher
        try:
            await watcher.ready()
        except ApiError as error:
            raise Refused(BAD_GATEWAY, str(error)) from None
        return watcher

    async def _stream_events(self, request: Request) -> object:
        cursor = request.last_event_id or request.query.get("last_event_id", "")
        window_s = _check_window(request.read(_StreamQuery).window) or DEFAULT_WINDOW_S
        return (await self._ensure_watcher()).open_stream(window_s).feed.follow(cursor)

    async def _get_snapshot(self, request: Request) -> object:
        query, cluster = request.read(_SnapshotQuery), (await self._ensure_watcher()).cluster
        window_s = _check_window(query.window)
        return build_snapshot_at(cluster, time.time(), _clamp_to_retention(query.t), window_s)

    async def _build_state(self, until: float | None) -> MeshState:
        cluster = (await self._ensure_watcher()).cluster
        return MeshState(
            cluster, time.time(), None if until is None else _clamp_to_retention(until)
        )

    async def _get_details(self, request: Request) -> object:
        query = request.read(_DetailsQuery)
        return build_details(await self._build_state(query.until), query.of)

    async def _get_series(self, request: Request) -> object:
        query = request.read(_SeriesQuery)
        state = await self._build_state(query.until)
        traffic = TrafficModel(state, Services(state).by_vip)
        values = traffic.series(compile_selectors(state, query.of))
        return {"step": STEP_S, "values": [round_rate(value, 3) for value in values]}

    async def _search(self, request: Request) -> object:
        query = request.read(_SearchQuery)
        if len(query.q) > _MAX_QUERY_CHARACTERS:
            raise Refused(BAD_REQUEST, f"q is too long: {_MAX_QUERY_CHARACTERS} characters at most")
        return (await self._ensure_watcher()).open_stream().encoder.search.find(query.q)


def _check_window(window_s: int | None) -> int:
    """Return a query's window, or 0 if it has none. Raises Refused."""
    if window_s not in (None, *WINDOWS_S):
        valid = ", ".join(map(str, WINDOWS_S))
        raise Refused(BAD_REQUEST, f"invalid window {window_s}: expected one of {valid} (seconds)")
    return window_s or 0


def _clamp_to_retention(requested: float) -> float:
    """Clamp a live view query's time to the last 15 minutes. Raises Refused if it is far off."""
    now = time.time()
    if abs(requested - now) > _MAX_TIME_OFFSET_S:
        raise Refused(BAD_REQUEST, f"{requested:g} is not within 15 minutes: now is {now:.0f}")
    return min(max(requested, now - RETENTION_S), now)


async def _serve_file(path: Path, _request: Request) -> Answer:
    body = await asyncio.to_thread(path.read_bytes)
    return Answer(body, f"{_CONTENT_TYPES[path.suffix]}; charset=utf-8")


def _compress(response: Answer | Stream) -> Answer | Stream:
    headers = (*response.headers, _GZIP)
    if isinstance(response, Answer):
        return response.replaced(body=gzip.compress(response.body, 6), headers=headers)
    return response.replaced(parts=_compress_chunks(response.parts), headers=headers)


async def _compress_chunks(chunks: AsyncGenerator[bytes]) -> AsyncGenerator[bytes]:
    """Gzip a stream, flushing after each chunk so that the client can decode it immediately."""
    compressor = zlib.compressobj(wbits=_GZIP_WINDOW_BITS)
    async with contextlib.aclosing(chunks):
        async for chunk in chunks:
            yield compressor.compress(chunk) + compressor.flush(zlib.Z_SYNC_FLUSH)
    yield compressor.flush()


def serve(listener: socket.socket, token: str, client: Client, names: Collection[str]) -> None:
    """Serve the view until SIGINT or SIGTERM. ``names`` are the allowed Host headers."""

    async def run() -> None:
        web, stop_requested = WebApp(token, client, names), asyncio.Event()
        server = HttpServer(web.routes, respond=web.respond)
        for number in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(number, stop_requested.set)
        await server.start(listener)
        await wait_first(stop_requested.wait(), send_heartbeats())
        await server.stop()
        await web.stop()

    os.nice(_NICE_INCREMENT)
    uvloop.run(run())
