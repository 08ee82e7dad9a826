"""Standing connections, which a test opens before an operation and checks after it.

    with Standing({"vip": Route(client, server, (vip, 80), 8080)}) as standing:
        restart_something()
        standing.expect(lambda route, kind: {CONTINUES})

The test's process holds both ends of each connection. A client or a server is anything that has the
``pid`` of a process in its network namespace, so the fixture works with any kind of host.
"""

import contextlib
import errno
import fcntl
import itertools
import select
import socket
import termios
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

from netns.tools import TIMEOUT_SCALE, in_namespace, tcp_connection, udp_socket, wait_until
from support.flow_cache import MIN_DATAGRAM_BYTES, warm_up

IDLE, PUSH, HALF_CLOSED, UPLOAD, DOWNLOAD, UDP = KINDS = (
    *("idle", "server speaks next", "half-closed"),
    *("upload", "download", "udp"),
)
QUIET = IDLE, PUSH, HALF_CLOSED
CONTINUES, RESET, STALLS = "continues", "is reset", "stalls"
"""The outcomes. A connection is reset only if its client is told, and otherwise it stalls."""

TIMEOUT_S = 60
# A connection that must stall gets this much time to disprove it. It covers two retransmissions.
_STALL_S = 1.0
_STEP_S = 0.02 * TIMEOUT_SCALE**2
# SO_ERROR also returns soft errors, such as EHOSTUNREACH after a failed ARP resolution.
_RESETS = errno.ECONNRESET, errno.EPIPE
_REPLY_TIMEOUT_S = 1.0
_CHUNK_BYTES = 8192
_PATTERN = bytes(range(251)) * (2 + _CHUNK_BYTES // 251)


class Route(NamedTuple):
    """The ``client`` dials ``target``, which leads to the ``server``'s ``port``."""

    client: Any
    server: Any
    target: tuple[str, int]
    port: int
    source_port: int = 0
    """The client's port, or 0 for any. Only one TCP connection can have it."""


class _Stream:
    """A TCP connection, over which one end sends a pattern."""

    def __init__(self, kind, client, server):
        self._client, self._is_bulk = client, kind in (UPLOAD, DOWNLOAD)
        ends = (client, server) if kind in (IDLE, UPLOAD) else (server, client)
        self._sender, self._receiver = ends
        self._sent = self._received = self._goal = 0
        self._is_reset = False
        if kind == HALF_CLOSED:
            client.shutdown(socket.SHUT_WR)
            assert server.recv(1) == b""
        for each in ends:
            each.setblocking(False)

    def probe(self):
        self._goal = self._sent + (4 * _CHUNK_BYTES if self._is_bulk else 1)

    def step(self):
        if size := _CHUNK_BYTES if self._is_bulk else max(self._goal - self._sent, 0):
            self._send(size)
        self._receive()

    def exchange(self):
        """Send one segment, and wait for its acknowledgement."""
        self._send(1)
        deadline = time.monotonic() + _REPLY_TIMEOUT_S
        while self._received < self._sent or not self._is_acknowledged():
            if time.monotonic() > deadline:
                return
            self._receive()
            self._receiver.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 1)
            time.sleep(0)

    def _is_acknowledged(self):
        return not any(fcntl.ioctl(self._sender, termios.TIOCOUTQ, bytes(4)))

    def _send(self, size):
        with self._catch(self._sender):
            self._sent += self._sender.send(_PATTERN[self._sent % 251 :][:size])

    def _receive(self):
        with self._catch(self._receiver):
            while data := self._receiver.recv(_CHUNK_BYTES):
                assert _PATTERN.startswith(data, self._received % 251), "the stream is corrupt"
                self._received += len(data)
        self._is_reset |= self._client.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) in _RESETS

    @property
    def outcome(self):
        if self._is_reset:
            return RESET
        # The acknowledgement proves that the other direction works too.
        is_acknowledged = self._is_bulk or self._is_acknowledged()
        return CONTINUES if self._received >= self._goal and is_acknowledged else STALLS

    @contextlib.contextmanager
    def _catch(self, end):
        try:
            yield
        except BlockingIOError:
            pass
        except OSError as error:
            self._is_reset |= end is self._client and error.errno in _RESETS


class _Flow:
    """A UDP flow, whose client keeps sending to an echo server."""

    def __init__(self, client, server):
        self._client, self._server = client, server
        self._round, self.outcome = 0, STALLS
        client.setblocking(False)

    def probe(self):
        self._round, self.outcome = self._round + 1, STALLS

    def step(self, timeout_s=0):
        datagram = self._round.to_bytes(MIN_DATAGRAM_BYTES)
        with contextlib.suppress(OSError):  # The queue is empty, or an ICMP error has arrived.
            self._client.send(datagram)
        _wait_readable(self._server, timeout_s)
        with contextlib.suppress(OSError):
            while True:
                self._server.sendto(*self._server.recvfrom(len(datagram)))
        _wait_readable(self._client, timeout_s)
        with contextlib.suppress(OSError):
            while True:
                if self._client.recv(len(datagram)) == datagram:
                    self.outcome = CONTINUES

    def exchange(self):
        """Send one datagram, and wait for its echo."""
        self.step(_REPLY_TIMEOUT_S)


def _wait_readable(end, timeout_s):
    if timeout_s:
        (poll := select.poll()).register(end, select.POLLIN)
        poll.poll(timeout_s * 1000)


class Standing(contextlib.ExitStack):
    """One connection of each of the ``kinds`` over each named route. All have carried data."""

    def __init__(self, routes: dict[str, Route], kinds=KINDS):
        super().__init__()
        self._lock, self._stopped = threading.Lock(), threading.Event()
        self._routes, self._servers, self._connections = routes, {}, {}
        self._kinds = kinds
        with contextlib.ExitStack() as cleanup:
            cleanup.callback(self.close)
            for name, route in routes.items():
                self._connections |= {(name, kind): self._open(route, kind) for kind in kinds}
            self._pump = self.enter_context(ThreadPoolExecutor(1)).submit(self._run)
            self.callback(self._stopped.set)
            self.expect(lambda *_: {CONTINUES})
            cleanup.pop_all()

    def warm_up(self, hosts, *names):
        """Put a connection of each kind over the named routes into the flow caches of ``hosts``.

        The connections of the `QUIET` kinds stay uncached. Each gets a twin, of the kind
        "cached KIND", which is quiet again afterwards.
        """
        with self._lock:
            exchanges = []
            for name, kind in itertools.product(names, self._kinds):
                key = name, f"cached {kind}" if kind in QUIET else kind
                if key not in self._connections:
                    self._connections[key] = self._open(self._routes[name], kind)
                exchanges.append(self._connections[key].exchange)
            warm_up(hosts, *exchanges)

    def expect(self, list_outcomes, timeout_s=TIMEOUT_S):
        """Send new data, and wait until each connection has one of ``list_outcomes(route, kind)``.

        The client of an `IDLE` connection speaks first, and the server of a `PUSH` connection.
        """
        expected = {key: list_outcomes(*key) for key in self._connections}
        with self._lock:
            for each in self._connections.values():
                each.probe()

        def list_unexpected():
            if self._pump.done():
                self._pump.result()
            with self._lock:
                found = {key: each.outcome for key, each in self._connections.items()}
            return {key: outcome for key, outcome in found.items() if outcome not in expected[key]}

        if any(STALLS in each and CONTINUES not in each for each in expected.values()):
            time.sleep(_STALL_S)
        with contextlib.suppress(AssertionError):
            wait_until(lambda: not list_unexpected(), timeout_s, "the expected outcomes")
        assert not (unexpected := list_unexpected()), unexpected

    def _open(self, route, kind):
        any_address = "::" if ":" in route.target[0] else "0.0.0.0"
        listener, echo = self._serve(route, any_address)
        if kind == UDP:
            client = self.enter_context(udp_socket(route.client, any_address))
            client.connect(route.target)
            return _Flow(client, echo)
        if route.source_port:
            arguments = route.target, TIMEOUT_S, (any_address, route.source_port)
            client = in_namespace(route.client, lambda: socket.create_connection(*arguments))
        else:
            client = tcp_connection(route.client, *route.target, TIMEOUT_S)
        self.enter_context(client)
        server = self.enter_context(listener.accept()[0])
        server.settimeout(TIMEOUT_S)
        for each in (client, server):  # Closing leaves no retransmissions for the next test.
            each.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0" + bytes(4))
        return _Stream(kind, client, server)

    def _serve(self, route, address):
        """Return the server's listener and UDP socket, which all its routes share."""

        def bind(kind):
            family = socket.AF_INET6 if ":" in address else socket.AF_INET
            server = self.enter_context(socket.socket(family, kind))
            server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if family == socket.AF_INET6:
                server.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            server.bind((address, route.port))
            return server

        if (key := (route.server.pid, address, route.port)) not in self._servers:
            kinds = socket.SOCK_STREAM, socket.SOCK_DGRAM
            listener, echo = in_namespace(route.server, lambda: [bind(each) for each in kinds])
            listener.listen()
            listener.settimeout(TIMEOUT_S)
            echo.setblocking(False)
            self._servers[key] = listener, echo
        return self._servers[key]

    def _run(self):
        while not self._stopped.wait(_STEP_S):
            with self._lock:
                for each in self._connections.values():
                    each.step()
