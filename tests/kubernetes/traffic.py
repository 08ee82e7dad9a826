"""Generates and captures traffic, with sockets in the network namespaces of pods and hosts."""

import contextlib
import itertools
import socket
import threading
import time
from collections.abc import Callable
from typing import Self

from kubernetes.hosts import TIMEOUT_S, Host, open_socket, wait_until
from kubernetes.workloads import Pod

MARKER = b"payload that only pods may see"
"""Every datagram and TCP segment of a `Stream` contains these bytes."""
_INTERVAL_S = 0.02
_POLL_S = 0.1
_ETH_P_ALL = 3
_SO_RCVBUFFORCE = 33
# Enough for all datagrams of a test, so that a stalled receiver does not look like loss.
_BUFFER_BYTES = 16 << 20


class _Threads(contextlib.ExitStack):
    """Owns sockets, and threads that repeat a step until the context exits."""

    def __init__(self) -> None:
        super().__init__()
        self.errors: list[OSError] = []

    def _open(self, pid: int, *arguments: int) -> socket.socket:
        opened = self.enter_context(open_socket(pid, *arguments))
        opened.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, _BUFFER_BYTES)
        opened.settimeout(_POLL_S)
        return opened

    def _repeat(self, step: Callable[[], object], interval_s: float = 0.0) -> None:
        stopped = threading.Event()

        def loop() -> None:
            while not stopped.wait(interval_s):
                try:
                    step()
                except TimeoutError:
                    continue
                except OSError as error:
                    self.errors.append(error)
                    return

        thread = threading.Thread(target=loop, daemon=True)
        thread.start()
        self.callback(thread.join)
        self.callback(stopped.set)


class Stream(_Threads):
    """Sends numbered datagrams, and data on one TCP connection, from one pod to another.

    The stream uses the server's address of ``family``, by default the primary one. ``service`` is
    a ClusterIP and a port that lead to the same port of the server, for TCP and UDP. A reset of
    the connection appears in ``errors``.
    """

    def __init__(
        self,
        client: Pod,
        server: Pod,
        family: int | None = None,
        service: tuple[str, int] | None = None,
    ) -> None:
        super().__init__()
        self._client, self._server, self._service = client, server, service
        self._address = server.get_address(family) if family else server.address
        self._sent_at: list[float] = []
        self._received: set[int] = set()
        self._first = 0
        self._tcp_sent_bytes = self._tcp_received_bytes = 0

    def __enter__(self) -> Self:
        client, server = self._client, self._server
        family = socket.AF_INET6 if ":" in self._address else socket.AF_INET
        local = self._address, self._service[1] if self._service else 0
        listener = self._open(server.pid, family)
        listener.bind(local)
        listener.listen()
        self._tcp_sender = self._open(client.pid, family)
        self._tcp_sender.settimeout(TIMEOUT_S)
        self._tcp_sender.connect(self._service or listener.getsockname())
        listener.settimeout(TIMEOUT_S)
        self._tcp_receiver = self.enter_context(listener.accept()[0])
        self._tcp_receiver.settimeout(_POLL_S)
        self._udp_sender = self._open(client.pid, family, socket.SOCK_DGRAM)
        self._udp_receiver = self._open(server.pid, family, socket.SOCK_DGRAM)
        self._udp_receiver.bind(local)
        self._repeat(self._receive_datagram)
        self._repeat(self._receive_segment)
        self._repeat(self._send, _INTERVAL_S)
        self.wait_until_flowing()
        self._first = max(self._received.copy())
        return self

    def wait_until_flowing(self) -> None:
        """Wait for a new datagram, and until the connection has delivered all earlier data."""
        number, sent_bytes = len(self._sent_at), self._tcp_sent_bytes

        def has_caught_up() -> bool:
            last = max(self._received.copy(), default=-1)
            return bool(self.errors) or (last >= number and self._tcp_received_bytes > sent_bytes)

        wait_until(has_caught_up, f"traffic from {self._client.name} to {self._server.name}")
        assert self.errors == []

    def list_pauses_s(self) -> list[float]:
        """Return the duration of each run of lost datagrams, by their send times."""
        numbers = sorted(number for number in self._received.copy() if number >= self._first)
        return [
            self._sent_at[after] - self._sent_at[before + 1]
            for before, after in itertools.pairwise(numbers)
            if after > before + 1
        ]

    def _send(self) -> None:
        datagram = len(self._sent_at).to_bytes(4, "big") + MARKER
        self._sent_at.append(time.monotonic())
        self._udp_sender.sendto(datagram, self._service or self._udp_receiver.getsockname())
        self._tcp_sent_bytes += self._tcp_sender.send(MARKER)

    def _receive_datagram(self) -> None:
        self._received.add(int.from_bytes(self._udp_receiver.recv(2048)[:4], "big"))

    def _receive_segment(self) -> None:
        data = self._tcp_receiver.recv(1 << 16)
        if not data:
            raise ConnectionAbortedError("the connection was closed")
        self._tcp_received_bytes += len(data)


class Capture(_Threads):
    """Records the frames that a device of a host or pod sends and receives."""

    def __init__(self, host: Host | Pod, device: str) -> None:
        super().__init__()
        self.frames: list[bytes] = []
        self._socket = self._open(host.pid, socket.AF_PACKET, socket.SOCK_RAW)
        self._socket.bind((device, _ETH_P_ALL))
        self._repeat(lambda: self.frames.append(self._socket.recv(1 << 16)))

    def count_containing(self, data: bytes) -> int:
        return sum(data in frame for frame in self.frames.copy())
