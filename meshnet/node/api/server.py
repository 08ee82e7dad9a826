"""The local API server: HTTP/1.1 with JSON on a Unix socket.

The socket has mode 0660, and the server also checks SO_PEERCRED. It admits root, the node's own
user, and users whose primary group is the socket's group.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections import ChainMap
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import cached_property, partial
from pathlib import Path

from meshnet.aio.mesh import Mesh
from meshnet.http.unix import bind_unix, read_credentials
from meshnet.ids import PeerName
from meshnet.node.host_report import build_node_report
lazy from meshnet.aio.rpc import Question
lazy from meshnet.http.messages import Routes
lazy from meshnet.http.server import HttpServer
lazy from meshnet.node.api.handlers import ApiHandlers, EventPublisher
lazy from meshnet.node.api.proxy import respond_or_proxy, serve_proxied_request
lazy from meshnet.node.configured_targets import ConfiguredTargets
lazy from meshnet.report import Reloaded, Report, ResetReport

TOPIC = "meshnet.api"
"""The RPC topic for proxied API requests; see `meshnet.node.api.proxy`."""

_TIMEOUT_S = 10.0


class ApiServer:
    """Serves the local API of one mesh on a Unix socket. Call `bind`, `start`, then `stop`."""

    def __init__(
        self,
        mesh: Mesh,
        path: Path,
        reload: Callable[[], Awaitable[Reloaded]],
        leave: Callable[[], ResetReport],
        *,
        report: Callable[[], Report] | None = None,
        routes: Routes | None = None,
        targets: ConfiguredTargets | None = None,
    ) -> None:
        """Create an API server. ``routes`` holds the features' routes, and may change later."""
        self._mesh = mesh
        self._report = report if report is not None else partial(build_node_report, mesh)
        self._routes = routes if routes is not None else {}
        self._reload = reload
        self._leave = leave
        self._targets = targets
        self._path = path
        self._created_parent = False
        self._bound: socket.socket | None = None
        self._server: asyncio.Server | None = None
        self._http: HttpServer | None = None
        self._events: EventPublisher | None = None
        self._rpc_registration = contextlib.AsyncExitStack()

    def bind(self) -> None:
        """Bind the API socket, so that clients queue until `start`. Raises ListenError."""
        self._created_parent = not os.path.exists(self._path.parent)  # noqa: PTH110  # Never raises.
        self._bound = bind_unix(self._path)

    async def start(self) -> None:
        """Start accepting API clients. The mesh must be running, and the socket must be bound."""
        assert self._bound is not None, "bind() must be called first"
        registration = self._mesh.answer(TOPIC, self._serve_peer)
        await self._rpc_registration.enter_async_context(registration)
        self._server = await asyncio.start_unix_server(self._accept, sock=self._bound)

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self._http is None:
            admits = partial(_is_authorised, path=self._path)
            respond = partial(respond_or_proxy, self._mesh, self._send_to_peer)
            self._http = HttpServer(self._all_routes, admits=admits, respond=respond)
        await self._http.accept(reader, writer)

    @cached_property
    def _all_routes(self) -> Routes:
        self._events = EventPublisher(self._mesh)
        subscribe = self._events.subscribe
        calls = ApiHandlers(
            self._mesh, self._report, self._reload, self._leave, subscribe, self._targets
        )
        # Core routes come first, so that no feature can shadow them. ChainMap is typed for mutable
        # mappings, but nothing writes to this one.
        return ChainMap(calls.routes(), self._routes)  # type: ignore[arg-type]

    def _send_to_peer(self, peer: PeerName, payload: bytes) -> AsyncIterator[bytes]:
        return aiter(self._mesh.ask(peer, TOPIC, payload, timeout_s=_TIMEOUT_S))

    def _serve_peer(self, rpc: Question) -> AsyncIterator[bytes]:
        return serve_proxied_request(self._mesh, self._all_routes, rpc)

    async def stop(self) -> None:
        """Close every API client connection and remove the API's Unix socket."""
        if self._server is not None:
            self._server.close()
        if self._http is not None:
            await self._http.stop()
        if self._events is not None:
            await self._events.stop()
        await self._rpc_registration.aclose()
        self.close()

    def close(self) -> None:
        """Close and unlink the API socket. This method is idempotent."""
        if self._bound is None:
            return
        self._bound.close()
        self._bound = None
        self._path.unlink(missing_ok=True)
        if self._created_parent:
            with contextlib.suppress(OSError):
                self._path.parent.rmdir()  # Fails if another node now uses the directory.


def _is_authorised(connection: socket.socket, path: Path) -> bool:
    uid, gid = read_credentials(connection)
    return uid in (0, os.geteuid()) or gid == path.stat().st_gid
