"""The node's HTTP/1.1 server (h11): one request per connection, hardened for untrusted clients.

Request size, send and receive time, and the number of connections are all limited. At the
connection limit, the client that has been sending or receiving the longest is evicted, as it is
most likely stalled, so slow clients cannot lock out a fast one. Streams and running handlers have
separate limits.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import select
import socket
from collections.abc import Callable
from contextvars import ContextVar
from http import HTTPStatus
from urllib.parse import parse_qs, urlsplit

import h11

from meshnet.http.messages import (
    BAD_REQUEST,
    BODY_TOO_LONG,
    BUSY,
    FAILED,
    Answer,
    Refused,
    Request,
    Routes,
    Stream,
    as_json,
)
from meshnet.http.routing import Respond, build_error_response, respond
from meshnet.http.streams import EVENT_STREAM
from meshnet.http.unix import read_credentials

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

_handler_timeout: ContextVar[asyncio.Timeout] = ContextVar("handler_timeout")

_MAX_HEADER_BYTES = 16 * 1024
_MAX_FIELDS = 1000
# Read no more than this at a time: h11 enforces its size limit only on incomplete events.
_READ_BYTES = _MAX_HEADER_BYTES
# The time that a client, rejected while still sending, gets to read the response.
_LINGER_S = 2.0
# The event loop reports no second event after the end of the client's data, so a hang-up is polled.
_HANGUP_POLL_S = 0.2
_KEEPALIVE_IDLE_S = 5

_log = logging.getLogger("meshnet")


class Exchange:
    """One HTTP exchange: `read` the request, then call `send` or `send_stream`.

    Each call, and each chunk of a stream, is limited to ``timeout_s``. They raise TimeoutError if
    the client stalls, and OSError if it disconnects.
    """

    def __init__(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        timeout_s: float,
        max_body_bytes: int,
    ) -> None:
        self._reader = reader
        self._writer = writer
        self._timeout_s = timeout_s
        self._max_body_bytes = max_body_bytes
        self._connection = h11.Connection(h11.SERVER, max_incomplete_event_size=_MAX_HEADER_BYTES)
        self._head: h11.Request | None = None
        self._is_read = False

    async def read(self) -> Request | None:
        """Read a complete request, or return None if the client disconnects. Raises Refused."""
        try:
            async with asyncio.timeout(self._timeout_s):
                body = await self._read_whole()
        except h11.RemoteProtocolError as error:
            raise Refused(error.error_status_hint, str(error)) from None
        if body is None or self._head is None:
            return None
        self._is_read = True
        return _build_request(self._head, body).replaced(uid=self._read_uid())

    def _read_uid(self) -> int | None:
        """Return the user ID of a Unix socket's client; None for another, or a closed, socket."""
        connection = self._writer.get_extra_info("socket")
        with contextlib.suppress(OSError):
            if connection is not None and connection.family == socket.AF_UNIX:
                return read_credentials(connection)[0]
        return None

    async def _read_whole(self) -> bytes | None:
        """Read the request to its end, and return the body, or None on early disconnect."""
        body = bytearray()
        while True:
            event = self._connection.next_event()
            if event is h11.NEED_DATA:
                if self._connection.they_are_waiting_for_100_continue:
                    interim = h11.InformationalResponse(status_code=100, headers=[])
                    self._write(self._connection.send(interim))
                self._connection.receive_data(await self._reader.read(_READ_BYTES))
            elif isinstance(event, h11.Request):
                self._head = event
                # Reject an oversized body before it is sent, if its length is declared.
                self._check_length(int(_get_header(event, b"content-length") or 0))
            elif isinstance(event, h11.Data):
                body += event.data
                self._check_length(len(body))
            elif isinstance(event, h11.EndOfMessage):
                return bytes(body)
            else:
                return None

    def _check_length(self, length: int) -> None:
        if length > self._max_body_bytes:
            message = f"the body is too long: the limit is {self._max_body_bytes} bytes"
            raise Refused(BODY_TOO_LONG, message)

    async def send(self, response: Answer) -> None:
        """Send a response, and linger if the client is still sending its request."""
        length = ("Content-Length", str(len(response.body)))
        out = self._pack_head(response.status, response.content_type, length, *response.headers)
        async with asyncio.timeout(self._timeout_s):
            self._write(out + self._pack_body(response.body))
            await self._writer.drain()
        if not self._is_read:
            await self._linger()

    async def send_stream(self, stream: Stream) -> None:
        """Send a streaming response until it ends or the client disconnects."""
        try:
            self._write(self._pack_head(HTTPStatus.OK, stream.content_type, *stream.headers))
            self._set_user_timeout()
        except OSError:
            await stream.parts.aclose()
            raise
        sending = asyncio.ensure_future(self._send_parts(stream))
        disconnect = asyncio.ensure_future(self._wait_for_disconnect(stream))
        both = (sending, disconnect)
        try:
            await asyncio.wait(both, return_when=asyncio.FIRST_COMPLETED)
        finally:
            disconnect.cancel()
            if not sending.done():
                sending.cancel()
            await asyncio.gather(*both, return_exceptions=True)
        if not sending.cancelled():
            sending.result()

    async def _send_parts(self, stream: Stream) -> None:
        async with contextlib.aclosing(stream.parts) as parts:
            if self._is_head_request:
                return
            async for part in parts:
                async with asyncio.timeout(self._timeout_s):
                    self._write(self._connection.send(h11.Data(data=part)))
                    await self._writer.drain()
        self._write(self._connection.send(h11.EndOfMessage()))

    def _write(self, data: bytes | None) -> None:
        """Queue data for the client. After a reset, uvloop's transport would raise RuntimeError."""
        if self._writer.is_closing():
            raise ConnectionResetError("the client has disconnected")
        self._writer.write(data or b"")

    def _pack_head(self, status: int, content_type: str, *headers: tuple[str, str]) -> bytes:
        """Serialise the response's status line and headers."""
        all_headers = [
            ("Content-Type", content_type),
            *headers,
            ("Cache-Control", "no-store"),
            ("Connection", "close"),
        ]
        reason = HTTPStatus(status).phrase.encode()
        response = h11.Response(status_code=status, headers=all_headers, reason=reason)
        return self._connection.send(response) or b""

    def _pack_body(self, body: bytes) -> bytes:
        if self._is_head_request:
            return b""
        data = self._connection.send(h11.Data(data=body)) or b""
        return data + (self._connection.send(h11.EndOfMessage()) or b"")

    @property
    def _is_head_request(self) -> bool:
        return self._head is not None and self._head.method == b"HEAD"

    def _set_user_timeout(self) -> None:
        """Set TCP_USER_TIMEOUT and keepalives, so that the kernel detects a dead client."""
        connection = self._writer.get_extra_info("socket")
        if connection.family != socket.AF_UNIX:
            limit_ms = round(self._timeout_s * 1000)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, limit_ms)
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, _KEEPALIVE_IDLE_S)

    async def _wait_for_disconnect(self, stream: Stream) -> None:
        """Wait until the client stops reading. One that has only half-closed is still reading."""
        await self._wait_for_eof()
        connection = self._writer.get_extra_info("socket")
        if connection.family != socket.AF_UNIX and stream.content_type == EVENT_STREAM:
            return  # TCP does not distinguish the two cases, and this stream has no end to lose.
        while not self._writer.is_closing():
            poller = select.poll()
            poller.register(connection.fileno(), select.POLLHUP)
            if poller.poll(0):
                return
            await asyncio.sleep(_HANGUP_POLL_S)

    async def _wait_for_eof(self) -> None:
        with contextlib.suppress(OSError):
            while await self._reader.read(_READ_BYTES):
                pass

    async def _linger(self) -> None:
        """Half-close and drain, as a reset could discard the response (RFC 9112, section 9.6)."""
        self._writer.write_eof()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_LINGER_S):
                await self._wait_for_eof()


def _build_request(head: h11.Request, body: bytes) -> Request:
    """Build a `Request` from h11's request event and the body. Raises Refused."""
    try:
        url = urlsplit(head.target.decode("ascii", "replace"))
        if url.query.count("&") >= _MAX_FIELDS:
            raise ValueError(f"the query has too many parameters: the limit is {_MAX_FIELDS}")
        given = parse_qs(url.query, keep_blank_values=True)
    except ValueError as error:
        raise Refused(BAD_REQUEST, str(error)) from None
    values = {name: list(filter(None, texts)) for name, texts in given.items() if any(texts)}
    return Request(
        head.method.decode("ascii", "replace"),
        url.path,
        values,
        accept=_get_header(head, b"accept"),
        body=body,
        last_event_id=_get_header(head, b"last-event-id"),
        host=_get_header(head, b"host"),
        accept_encoding=_get_header(head, b"accept-encoding"),
        blank=tuple(name for name in given if name not in values),
    )


def _get_header(head: h11.Request, name: bytes) -> str:
    """Return all values of a request header, joined by commas."""
    values = [value for known, value in head.headers if known == name]
    return b",".join(values).decode("ascii", "replace")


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
