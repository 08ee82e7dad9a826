"""Helpers for service tests: a backend that identifies itself, its clients, and an HTTP load.

with Backend(container, "web-1"), HttpLoad(client, vip) as load:
    load.wait_for_replicas({"web-1"})
assert not load.failures
"""

import contextlib
import http.client
import selectors
import socket
import threading
import time
from collections import deque
from concurrent.futures import Future, ThreadPoolExecutor
from typing import NamedTuple, Self

from meshnet.cli.lab.hosts import Namespace
from netns.tools import in_namespace, tcp_connection, tcp_listener, udp_socket, wait_until

TIMEOUT_S = 45.0
_RETRANSMIT_S = 0.2
_POLL_S = 0.05


class Reply(NamedTuple):
    """The name of the backend that replied, and the client's address as that backend saw it."""

    name: str
    client: str

    @classmethod
    def parse(cls, data: bytes) -> Reply:
        name, client = data.decode().split()
        return cls(name, client)


class Backend:
    """A server in a namespace that replies with its name and the client's address.

    It serves UDP, TCP and HTTP on one port, over IPv4 and IPv6. A TCP connection stays open for
    further requests. While ``is_healthy`` is false, `GET /health` returns status 503.
    """

    def __init__(self, namespace: Namespace, name: str, port: int = 8080) -> None:
        self.name = name
        self.is_healthy = True
        self._stopped = threading.Event()
        self._selector = selectors.DefaultSelector()
        self._thread = threading.Thread(target=self._serve, daemon=True)
        for wildcard in ("0.0.0.0", "::"):
            listener = tcp_listener(namespace, wildcard, port)
            self._selector.register(listener, selectors.EVENT_READ, self._accept)
        udp = udp_socket(namespace, "::", port)
        udp.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
        self._selector.register(udp, selectors.EVENT_READ, self._reply_to_datagram)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        self._thread.join()
        for key in list(self._selector.get_map().values()):
            key.fileobj.close()
        self._selector.close()

    def _serve(self) -> None:
        while not self._stopped.is_set():
            for key, _ in self._selector.select(_POLL_S):
                with contextlib.suppress(OSError):
                    key.data(key.fileobj)

    def _accept(self, listener: socket.socket) -> None:
        connection, _ = listener.accept()
        self._selector.register(connection, selectors.EVENT_READ, self._reply_to_stream)

    def _reply_to_datagram(self, udp: socket.socket) -> None:
        # The reply must come from the address that the request was sent to, or conntrack does not
        # reverse the DNAT. A dual-stack socket reports that address for both families.
        _, ancillary, _, client = udp.recvmsg(65535, socket.CMSG_SPACE(20))
        udp.sendmsg([self._format_reply(client[0])], ancillary, 0, client)

    def _reply_to_stream(self, connection: socket.socket) -> None:
        with contextlib.suppress(OSError):
            if request := connection.recv(65535):
                reply = self._format_reply(connection.getpeername()[0])
                if request.startswith(b"GET "):
                    fails = request.startswith(b"GET /health") and not self.is_healthy
                    status = b"503 Service Unavailable" if fails else b"200 OK"
                    header = b"HTTP/1.1 %s\r\nContent-Length: %d\r\n\r\n" % (status, len(reply))
                    reply = header + reply
                connection.sendall(reply)
                return
        self._selector.unregister(connection)
        connection.close()

    def _format_reply(self, client: str) -> bytes:
        return f"{self.name} {client.removeprefix('::ffff:')}\n".encode()


def query_stream(connection: socket.socket) -> Reply:
    """Send one request on an open TCP connection; raise OSError if the backend has closed it."""
    connection.sendall(b"\n")
    if data := connection.recv(1024):
        return Reply.parse(data)
    raise ConnectionResetError("the backend closed the connection")


def query_tcp(client: Namespace, address: str, port: int = 80) -> Reply:
    """Send one request on a new TCP connection."""
    with tcp_connection(client, address, port, TIMEOUT_S) as tcp:
        return query_stream(tcp)


def query_udp(client: Namespace, address: str, port: int = 80) -> Reply:
    """Send a request from a new UDP socket, and retransmit it until ``address`` replies."""
    with udp_socket(client, "::" if ":" in address else "0.0.0.0") as udp:
        udp.connect((address, port))
        udp.settimeout(_RETRANSMIT_S)

        def exchange() -> Reply | None:
            udp.send(b"\n")
            with contextlib.suppress(TimeoutError):
                return Reply.parse(udp.recv(1024))
            return None

        return wait_until(exchange, TIMEOUT_S, f"a UDP reply from {address} port {port}")


class Sample(NamedTuple):
    """One HTTP request: its monotonic start time, and the replica that replied or the error."""

    started: float
    replica: str = ""
    error: str = ""


class HttpLoad:
    """HTTP requests in the background, each on a new connection and never retried.

    Up to ``concurrency`` requests are in flight. ``samples`` is in the order of their starts.
    """

    def __init__(
        self,
        client: Namespace,
        address: str,
        port: int = 80,
        *,
        interval_s: float = 0.01,
        timeout_s: float = 10.0,
        concurrency: int = 1,
    ) -> None:
        self.samples: list[Sample] = []
        self._client = client
        self._target = address, port, timeout_s
        self._concurrency = concurrency
        self._interval_s = interval_s
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        self._thread.join()

    @property
    def failures(self) -> list[Sample]:
        return [sample for sample in self.samples if sample.error]

    def wait_for_replicas(self, names: set[str], count: int = 60) -> None:
        """Wait until ``count`` consecutive new requests succeed and reach exactly ``names``."""
        first = len(self.samples)

        def is_balanced() -> bool:
            recent = self.samples[first:][-count:]
            return len(recent) == count and {sample.replica for sample in recent} == names

        wait_until(is_balanced, TIMEOUT_S, f"only and all of {sorted(names)} reply")

    def _run(self) -> None:
        pending: deque[Future[Sample]] = deque()
        with ThreadPoolExecutor(self._concurrency) as pool:
            while not self._stopped.wait(self._interval_s):
                pending.append(pool.submit(in_namespace, self._client, self._send_request))
                while pending and (pending[0].done() or len(pending) == self._concurrency):
                    self.samples.append(pending.popleft().result())
        self.samples += [each.result() for each in pending]

    def _send_request(self) -> Sample:
        started = time.monotonic()
        try:
            with contextlib.closing(http.client.HTTPConnection(*self._target)) as connection:
                connection.request("GET", "/")
                response = connection.getresponse()
                if response.status != http.client.OK:
                    return Sample(started, error=f"status {response.status}")
                return Sample(started, Reply.parse(response.read()).name)
        except (OSError, ValueError, http.client.HTTPException) as error:
            return Sample(started, error=repr(error))
