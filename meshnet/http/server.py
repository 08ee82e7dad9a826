"""The node's HTTP/1.1 server (h11): one request per connection, hardened for untrusted clients.

Request size, send and receive time, and the number of connections are all limited. At the
connection limit, the client that has been sending or receiving the longest is evicted, as it is
most likely stalled, so slow clients cannot lock out a fast one. Streams and running handlers have
separate limits.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Callable
from contextvars import ContextVar

from meshnet.http.exchange import Exchange
from meshnet.http.messages import BUSY, FAILED, Answer, Refused, Request, Routes, Stream, as_json
from meshnet.http.routing import Respond, build_error_response, respond

__all__ = ["Answer", "HttpServer", "Request", "Routes", "as_json"]

# More than asyncio accepts in one batch, so that simultaneous clients do not evict each other.
MAX_CONNECTIONS = 128
MAX_ACTIVE_REQUESTS = 256
MAX_STREAMS = 64
HANDLER_TIMEOUT_S = 60.0
"""A handler that takes longer than this is cancelled, which frees its slot."""
MAX_BODY_BYTES = 1024 * 1024
_MAX_IGNORED_BYTES = 16 * 1024
_TIMEOUT_S = 10.0

_log = logging.getLogger("meshnet")

_handler_timeout: ContextVar[asyncio.Timeout] = ContextVar("handler_timeout")


def extend_timeout(timeout_s: float) -> None:
    """Give the calling route handler ``timeout_s`` from now, instead of `HANDLER_TIMEOUT_S`."""
    _handler_timeout.get().reschedule(asyncio.get_running_loop().time() + timeout_s)


class HttpServer:
    """Serves ``routes``, which may change while it runs, on one socket from `start` to `stop`."""

    def __init__(
        self,
        routes: Routes,
        *,
        admits: Callable[[socket.socket], bool] = lambda _connection: True,
        respond: Respond = respond,
        timeout_s: float = _TIMEOUT_S,
    ) -> None:
        """Create an HTTP server; ``admits`` filters connections, ``respond`` dispatches requests.

        ``timeout_s`` limits receiving a whole request, and sending a response or a stream's chunk.
        """
        self._routes = routes
        self._admits = admits
        self._respond = respond
        self._timeout_s = timeout_s
        self._server: asyncio.Server | None = None
        # The connections that are waiting for client I/O, oldest first.
        self._waiting: dict[asyncio.Task[None], None] = {}
        self._active: dict[asyncio.Task[None], None] = {}
        self._streams: dict[asyncio.Task[None], None] = {}

    async def start(self, bound: socket.socket) -> None:
        """Start serving HTTP on a bound socket, which the server closes when it stops."""
        if bound.family == socket.AF_UNIX:
            self._server = await asyncio.start_unix_server(self.accept, sock=bound)
        else:
            self._server = await asyncio.start_server(self.accept, sock=bound)

    async def stop(self) -> None:
        """Close the HTTP server's listening socket and every client connection."""
        if self._server is not None:
            self._server.close()
        tasks = [*self._waiting, *self._active, *self._streams]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve one client connection, which may also come from an external listener."""
        self._mark_waiting()
        try:
            if self._admits(writer.get_extra_info("socket")):
                await self._serve(reader, writer)
                async with asyncio.timeout(self._timeout_s):
                    writer.close()
                    await writer.wait_closed()
        except TimeoutError, OSError:
            pass  # The client stalled or disconnected.
        except Exception:
            _log.exception("request failed")
        finally:
            self._move_to({})
            # Free the send buffer, even if the client never reads the response.
            writer.transport.abort()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        exchange = Exchange(reader, writer, self._timeout_s, self._max_body_bytes)
        try:
            request = await exchange.read()
        except Refused as refused:
            await exchange.send(build_error_response(refused))
            return
        if request is None:
            return
        response = await self._handle(request)
        if isinstance(response, Stream):
            self._move_to(self._streams)
            await exchange.send_stream(response)
        else:
            self._mark_waiting()
            await exchange.send(response)

    async def _handle(self, request: Request) -> Answer | Stream:
        if len(self._active) >= MAX_ACTIVE_REQUESTS:
            message = f"{MAX_ACTIVE_REQUESTS} requests are in progress; retry later"
            return build_error_response(Refused(BUSY, message))
        self._move_to(self._active)
        started = asyncio.get_running_loop().time()
        try:
            async with asyncio.timeout_at(started + HANDLER_TIMEOUT_S) as timeout:
                _handler_timeout.set(timeout)
                response = await self._respond(self._routes, request)
        except TimeoutError:
            limit_s = (timeout.when() or started) - started
            message = f"{request.path} timed out after {limit_s:.3g} s"
            return build_error_response(Refused(FAILED, message))
        if isinstance(response, Stream) and len(self._streams) >= MAX_STREAMS:
            await response.parts.aclose()
            message = f"{MAX_STREAMS} streams are already open; close one"
            return build_error_response(Refused(BUSY, message))
        return response

    @property
    def _max_body_bytes(self) -> int:
        """The body size limit: small for a GET-only server, which may face untrusted clients."""
        accepts_body = any(method != "GET" for method, _ in self._routes)
        return MAX_BODY_BYTES if accepts_body else _MAX_IGNORED_BYTES

    def _mark_waiting(self) -> None:
        """Mark this HTTP connection as waiting for its client; evict the oldest at the limit."""
        if len(self._waiting) >= MAX_CONNECTIONS:
            oldest = next(iter(self._waiting))
            del self._waiting[oldest]
            oldest.cancel()
        self._move_to(self._waiting)

    def _move_to(self, group: dict[asyncio.Task[None], None]) -> None:
        task = asyncio.current_task()
        assert task is not None, "asyncio runs this in a task"
        for each in (self._waiting, self._active, self._streams):
            each.pop(task, None)
        group[task] = None
