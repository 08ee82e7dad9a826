"""Receives DNS queries over UDP and TCP, and sends the responses."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from ipaddress import ip_address, ip_network
from typing import NamedTuple
from weakref import WeakSet

from meshnet._util.hostnames import Labels
from meshnet.features.dns.server.forwarder import Forwarder
from meshnet.features.dns.server.lookups import LookupTracker
from meshnet.features.dns.server.messages import AAAA, MAX_UDP_BYTES, SERVFAIL, A, Query
from meshnet.features.dns.server.tcp import frame_message, read_message
from meshnet.features.dns.server.zone import Deferred, Zone
from meshnet.ids import Network

# Each forwarded query uses one socket per upstream tried. No single client may exhaust them.
# Deferred queries count towards the same limits.
MAX_FORWARDED = 1024
MAX_FORWARDED_PER_CLIENT = 256
# Beyond this limit, the connection that has been idle longest is closed.
MAX_TCP_CLIENTS = 256
# RFC 7766 section 6.2.3: "on the order of seconds".
TCP_IDLE_S = 10.0
# Docker's embedded resolver waits 4 s for a response, and glibc 5 s.
MAX_DEFERRAL_S = 3.0
_DEFERRAL_POLL_S = 0.02
# Larger than any real query.
_DATAGRAM_BYTES = 2048
# Datagrams read per event-loop iteration, so that other sockets and updates are not starved.
_READ_BATCH = 64
_MAX_ACL_CACHE = 4096
# How long a response waits until the policy admits its addresses, which may need a new enforcer.
MAX_ADMISSION_S = 2.0
# Clients time out after 5 s, so a slow upstream server shortens that wait.
_MAX_RESPONSE_S = 4.5
# About 0.1 MiB, which covers the outside names that a host's containers commonly use.
MAX_RECENT = 256


class Forwarded(NamedTuple):
    """An upstream ``response``, perhaps from a forwarded domain's server, with its Unix time."""

    client: str
    response: bytes
    is_forwarded: bool
    resolved_at: float


class Listener:
    """Serves DNS clients from a replaceable ``zone``, and passes other queries to ``forwarder``."""

    def __init__(self, zone: Zone, forwarder: Forwarder, lookups: LookupTracker) -> None:
        self.zone = zone
        self.recent: dict[tuple[str, Labels, int], Forwarded] = {}
        """The latest upstream responses, whose addresses a later rule must admit."""
        self.report: Callable[[Forwarded, float], Awaitable[None]] | None = None
        """Receives each upstream response, and may delay it by the given number of seconds."""
        self._lookups = lookups
        self._forwarder = forwarder
        self._networks: list[Network] = []
        self._acl_cache: dict[str, bool] = {}
        self._forwarded: Counter[str] = Counter()
        self._tasks: set[asyncio.Task[None]] = set()
        self._connections: dict[asyncio.StreamWriter, None] = {}

    def allow(self, networks: Iterable[str]) -> None:
        """Set the networks from which DNS queries are accepted. Other clients get REFUSED."""
        self._networks, self._acl_cache = list(map(ip_network, networks)), {}

    async def serve(self, sockets: Iterable[socket.socket]) -> None:
        """Serve DNS on bound UDP sockets and listening TCP sockets until cancelled."""
        loop = asyncio.get_running_loop()
        with contextlib.ExitStack() as stack:
            for each in sockets:
                each.setblocking(False)
                if each.type == socket.SOCK_STREAM:
                    server = await asyncio.start_server(
                        self._serve_connection, sock=each, backlog=MAX_TCP_CLIENTS
                    )
                    stack.callback(server.close)
                else:
                    loop.add_reader(each.fileno(), self._read_datagrams, each)
                    stack.callback(loop.remove_reader, each.fileno())
            await asyncio.Event().wait()

    def _read_datagrams(self, udp: socket.socket) -> None:
        zone, acl_cache, observe = self.zone, self._acl_cache, self._lookups.observe
        for _ in range(_READ_BATCH):
            try:
                message, source = udp.recvfrom(_DATAGRAM_BYTES)
                client = source[0]
                if acl_cache.get(client) or self._is_allowed(client):
                    response = zone.answer(message, False, client)
                else:
                    response = zone.refuse(message)
                if not isinstance(response, bytes):
                    send = partial(self._send_over_udp, udp, source)
                    self._respond_later(response, client, send, over_tcp=False)
                elif response:
                    udp.sendto(response, source)
                    observe(client, response)
            except OSError:  # The socket is drained, or the send failed and the client will retry.
                return

    async def _serve_connection(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        if len(self._connections) >= MAX_TCP_CLIENTS:
            self._close(next(iter(self._connections)))
        self._connections[writer] = None
        writer.transport.set_write_buffer_limits(0)
        try:
            with contextlib.suppress(OSError):  # The client disconnected or timed out.
                forwarded = await self._answer_queries(reader, writer)
                # A client that has half-closed may still be waiting for responses.
                async with asyncio.timeout(TCP_IDLE_S):
                    await asyncio.gather(*map(asyncio.shield, forwarded))
                    await writer.drain()
        finally:
            self._close(writer)

    async def _answer_queries(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> Iterable[asyncio.Task[None]]:
        """Answer TCP DNS queries in any order (RFC 7766 6.2.1.1); return the pending tasks."""
        client, *_ = writer.get_extra_info("peername") or ("",)
        forwarded = WeakSet[asyncio.Task[None]]()
        send = partial(self._send_over_tcp, writer, client)
        with contextlib.suppress(EOFError):
            while writer in self._connections:
                self._connections[writer] = self._connections.pop(writer)
                async with asyncio.timeout(TCP_IDLE_S):
                    await writer.drain()
                    message = await read_message(reader)
                if not self._is_allowed(client):
                    send(self.zone.refuse(message))
                    break
                response = self.zone.answer(message, True, client)
                if isinstance(response, bytes):
                    send(response)
                elif task := self._respond_later(response, client, send, over_tcp=True):
                    forwarded.add(task)
                await asyncio.sleep(0)  # The client may have pipelined thousands of queries.
        return forwarded

    def _close(self, writer: asyncio.StreamWriter) -> None:
        self._connections.pop(writer, None)
        writer.transport.abort()

    def _is_allowed(self, client: str) -> bool:
        if client not in self._acl_cache:
            if len(self._acl_cache) >= _MAX_ACL_CACHE:
                self._acl_cache.clear()
            is_allowed = bool(client) and any(ip_address(client) in n for n in self._networks)
            self._acl_cache[client] = is_allowed
        return self._acl_cache[client]

    def _respond_later(
        self, pending: Query | Deferred, client: str, send: Callable[[bytes], None], over_tcp: bool
    ) -> asyncio.Task[None] | None:
        """Forward or defer a query in a task. Failures get SERVFAIL: musl gives up on REFUSED."""
        query = pending.query if isinstance(pending, Deferred) else pending
        if self._forwarder.select(query.name).upstreams.detect_loop(query.name, time.monotonic()):
            send(self.zone.build_error(query, SERVFAIL, "loop"))
        elif (
            len(self._tasks) >= MAX_FORWARDED or self._forwarded[client] >= MAX_FORWARDED_PER_CLIENT
        ):
            send(self.zone.build_error(query, SERVFAIL, "busy"))
        else:
            self._forwarded[client] += 1
            task = asyncio.create_task(self._resolve_and_send(pending, client, send, over_tcp))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
            return task
        return None

    async def _resolve_and_send(
        self, pending: Query | Deferred, client: str, send: Callable[[bytes], None], over_tcp: bool
    ) -> None:
        query = pending.query if isinstance(pending, Deferred) else pending
        self._lookups.hold(client, query.message)
        try:
            send(await self._resolve(pending, client, over_tcp))
        finally:
            self._lookups.release(client, query.message)
            self._forwarded[client] -= 1
            if not self._forwarded[client]:
                del self._forwarded[client]

    async def _resolve(
        self, result: bytes | Query | Deferred, client: str, over_tcp: bool
    ) -> bytes:
        started_at = time.monotonic()
        while isinstance(result, Deferred):
            is_final = time.monotonic() >= started_at + MAX_DEFERRAL_S
            if is_final and not result.is_optional:
                return self.zone.build_error(result.query, SERVFAIL, "not_ready")
            await asyncio.sleep(_DEFERRAL_POLL_S)
            result = self.zone.answer(result.query.message, over_tcp, client, is_final)
        if isinstance(result, bytes):
            return result
        forwarder = self._forwarder.select(result.name)
        if not (response := await forwarder.forward(result, over_tcp)):
            return self.zone.build_error(result, SERVFAIL, "failed")
        self.zone.count(result, "forwarded")
        forwarded = Forwarded(client, response, forwarder is not self._forwarder, time.time())
        self._remember(result, forwarded)
        if self.report is not None:
            await self.report(forwarded, self._compute_admission_s(client, started_at))
        return response

    def _remember(self, query: Query, forwarded: Forwarded) -> None:
        has_answers = forwarded.response[7]  # The low byte of ANCOUNT.
        if has_answers and query.type in (A, AAAA) and len(forwarded.response) <= MAX_UDP_BYTES:
            self.recent.pop(key := (forwarded.client, query.name, query.type), None)
            self.recent[key] = forwarded
            if len(self.recent) > MAX_RECENT:
                del self.recent[next(iter(self.recent))]

    def _compute_admission_s(self, client: str, started_at: float) -> float:
        """Return how long a response may wait. Waiting ones must never make the server busy."""
        is_client_busy = self._forwarded[client] > MAX_FORWARDED_PER_CLIENT // 2
        if is_client_busy or len(self._tasks) > MAX_FORWARDED // 2:
            return 0.0
        return min(MAX_ADMISSION_S, started_at + _MAX_RESPONSE_S - time.monotonic())

    def _send_over_udp(self, udp: socket.socket, source: tuple[str, int], response: bytes) -> None:
        with contextlib.suppress(OSError):  # The client will retry.
            udp.sendto(response, source)
        self._lookups.observe(source[0], response)

    def _send_over_tcp(self, writer: asyncio.StreamWriter, client: str, response: bytes) -> None:
        if response and not writer.is_closing():
            writer.write(frame_message(response))
        self._lookups.observe(client, response)
