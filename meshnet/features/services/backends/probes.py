"""Runs the health checks of this host's backends."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import re
import socket
import ssl
from collections.abc import AsyncIterator, Callable
from functools import cache
from typing import NoReturn

from meshnet.aio import clock
from meshnet.aio.tasks import wait_readable
from meshnet.features.services.backends.readiness import Check, CheckTracker, Route

# Limits the node's open files. Only checks that time out hold a socket for long.
_MAX_CONCURRENT = 256
_MAX_RESPONSE_BYTES = 16 * 1024
# Closing a socket with unread data resets the connection, which servers log as an error.
_BODY_TIMEOUT_S = 0.05
# RFC 9112 section 4, after any interim responses (RFC 9110 section 15.2).
_INTERIM = re.compile(rb"HTTP/1\.[01] 1[0-9]{2}.*?\n\r?\n", re.DOTALL)
_STATUS = re.compile(rb"HTTP/1\.[01] ([0-9]{3})[ \r\n]")
_STATUS_BYTES = len("HTTP/1.1 200 ")
_LOCAL_ERRORS = (errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS)
_NO_RESPONSE = "no response"
_CAUSES = {
    errno.ECONNREFUSED: "connection refused",
    errno.ECONNRESET: "connection reset",
    errno.EPIPE: "connection reset",
    errno.EPERM: "the host's firewall refuses it",
}


class Prober:
    """Sends health checks through the host's overlay ``interface``; "" if it has none."""

    def __init__(
        self, interface: str, open_socket: Callable[[int], socket.socket] = socket.socket
    ) -> None:
        self._interface = interface
        self._open_socket = open_socket
        self._slots = asyncio.Semaphore(_MAX_CONCURRENT)

    async def run(
        self,
        check: Check,
        tracker: CheckTracker,
        list_routes: Callable[[], tuple[list[Route], str]],
        on_change: Callable[[], None],
    ) -> NoReturn:
        """Repeat a check, and call ``on_change`` whenever the tracker's verdict changes."""
        preferred: Route | None = None
        while True:
            (routes, hint), errors = list_routes(), []
            with contextlib.suppress(OSError):  # The node's lack of resources is not a result.
                async with self._slots:
                    started_at = clock.now()
                    for route in sorted(routes, key=lambda each: each != preferred):
                        errors.append(await self.probe(check, route))
                        if not errors[-1]:
                            preferred = route
                            break
                error = _summarise(errors, hint)
                if tracker.record(error and f"check failed: {error}"):
                    on_change()
            await asyncio.sleep(started_at + tracker.interval_s - clock.now())

    async def probe(self, check: Check, route: Route) -> str:
        """Check once; return a failure's cause, or "". Raises OSError for lack of resources."""
        port = check.ports[0]
        try:
            async with asyncio.timeout(check.timeout_s):
                for port in check.ports:
                    async with self._connect(check, route, port) as connection:
                        if check.path and (cause := await _get(connection, check, route)):
                            return f"port {port}: {cause}"
        except ssl.SSLError as error:  # Its errno is OpenSSL's, not the kernel's.
            return f"port {port}: TLS failed ({getattr(error, 'reason', '') or 'closed'})"
        except OSError as error:  # Includes TimeoutError.
            if error.errno in _LOCAL_ERRORS:
                raise
            return f"port {port}: {_CAUSES.get(error.errno or 0, _NO_RESPONSE)}"
        return ""

    @contextlib.asynccontextmanager
    async def _connect(self, check: Check, route: Route, port: int) -> AsyncIterator[socket.socket]:
        family = socket.AF_INET if route.address.version == 4 else socket.AF_INET6
        with self._open_socket(family) as connection:
            connection.setblocking(False)
            if route.is_overlay and self._interface:  # Never follow the host's default route.
                device = self._interface.encode()
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, device)
            if route.source is not None:
                connection.bind((str(route.source), 0))
            await asyncio.get_running_loop().sock_connect(connection, (str(route.address), port))
            if not check.uses_tls:
                yield connection
                return
            with _build_tls_context().wrap_socket(
                connection, server_hostname=check.host or None, do_handshake_on_connect=False
            ) as encrypted:
                await _call_when_readable(encrypted, encrypted.do_handshake)
                yield encrypted


@cache
def _build_tls_context() -> ssl.SSLContext:
    """Build a context that accepts any certificate, as the kubelet's probes do."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context


async def _call_when_readable[T](connection: socket.socket, operation: Callable[[], T]) -> T:
    """Repeat a non-blocking operation until its input has arrived. Raises OSError."""
    while True:
        with contextlib.suppress(BlockingIOError, ssl.SSLWantReadError):
            return operation()
        await wait_readable([connection.fileno()])


def _summarise(errors: list[str], hint: str) -> str:
    """Return "" if the last route has passed, and otherwise the most specific error."""
    if errors and not errors[-1]:
        return ""
    specific = (each for each in errors if not each.endswith(_NO_RESPONSE))
    return next(specific, (errors[0] if errors else "no route") + hint)


async def _get(connection: socket.socket, check: Check, route: Route) -> str:
    """Send an HTTP request, and return the cause of a failure, or "". Raises OSError."""

    async def receive() -> bytes:
        return await _call_when_readable(connection, lambda: connection.recv(room_bytes))

    address = route.address if route.address.version == 4 else f"[{route.address}]"
    host = check.host or f"{address}:{check.ports[0]}"
    request = (
        f"GET {check.path} HTTP/1.1\r\nHost: {host}\r\n"
        "User-Agent: meshnet-check\r\nAccept: */*\r\nConnection: close\r\n\r\n"
    )
    connection.sendall(request.encode())  # It fits into the empty send buffer.
    response, room_bytes = b"", _MAX_RESPONSE_BYTES
    while (status := _parse_status(response)) is None:
        if not room_bytes or not (chunk := await receive()):
            break
        response, room_bytes = response + chunk, room_bytes - len(chunk)
    with contextlib.suppress(OSError):
        async with asyncio.timeout(_BODY_TIMEOUT_S):
            while room_bytes and (chunk := await receive()):
                room_bytes -= len(chunk)
    if not status:
        return "the response is not HTTP/1"
    return "" if 200 <= status < 400 else f"HTTP status {status}"


def _parse_status(response: bytes) -> int | None:
    """Return the final status of a response: None if it is incomplete, and 0 if it is invalid."""
    position = 0
    while interim := _INTERIM.match(response, position):
        position = interim.end()
    if (found := _STATUS.match(response, position)) is None:
        return None if len(response) - position < _STATUS_BYTES else 0
    return None if found[1].startswith(b"1") else int(found[1])
