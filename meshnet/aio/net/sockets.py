"""Creates the underlay's TCP and UDP sockets, with an optional fwmark, and accepts connections."""

from __future__ import annotations

import asyncio
import errno
import logging
import random
import socket
from collections.abc import Callable

from meshnet._platform import require_linux
from meshnet._platform.loops import Readers
from meshnet._platform.sockets import Socket, get_fwmark, open_socket, set_address_reuse, set_fwmark
from meshnet.aio.net.udp import UdpSocket, compute_max_segments
from meshnet.core.switch.ethernet import HEADER_BYTES as ETHERNET_BYTES
from meshnet.errors import ListenError
from meshnet.ids import Endpoint, join_host_port
from meshnet.wire.ciphers import LARGEST_TAG_BYTES
from meshnet.wire.offload.runs import RunGeometry

_BACKLOG = 128
_MAX_PORT = 65535
_DYNAMIC_PORTS = range(49152, _MAX_PORT + 1)  # RFC 6335 section 6
_IPV6_DISABLED_ERRNOS = (errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL)
# IPv4 and TCP headers with timestamps (IPv6 segments are smaller), and the header room that the
# kernel subtracts from a device's GSO limit (MAX_TCP_HEADER + 1).
_TCP_HEADERS_BYTES = 20 + 32
_KERNEL_HEADERS_BYTES = 321

# Bounds the time that a flood of connections takes from each loop iteration.
MAX_BATCH = 16
# The listener stays readable after these errors, so accepting pauses (accept(2)).
_RESOURCE_ERRNOS = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)
_PAUSE_S = 0.5

_log = logging.getLogger("meshnet")


def compute_gso_max_bytes(overlay_mtu: int) -> int:
    """Return the size of the largest TSO super-frame whose datagrams fit in one UDP GSO send."""
    segment_bytes = overlay_mtu - _TCP_HEADERS_BYTES
    form = RunGeometry(ETHERNET_BYTES + _TCP_HEADERS_BYTES, segment_bytes, 1, LARGEST_TAG_BYTES)
    return compute_max_segments(form.datagram_bytes) * segment_bytes + _KERNEL_HEADERS_BYTES


def listen(host: str, port: int, mark: int = 0) -> tuple[socket.socket, UdpSocket]:
    """Bind a TCP listener and a UDP socket to one address. Accepted connections inherit ``mark``.

    An empty host binds all addresses of both families, or of IPv4 if IPv6 is disabled. Port 0 picks
    a port that is free for both protocols. Raises ListenError.
    """
    if mark:
        require_linux("socket_mark")
    return _bind_with_wildcard(host, lambda host: _listen(host, port, mark))


async def connect_tcp(endpoint: Endpoint, template: socket.socket) -> socket.socket:
    """Open a TCP connection with the fwmark of ``template``; the caller closes it."""
    family = socket.AF_INET6 if endpoint.is_ipv6 else socket.AF_INET
    sock = open_socket(family, socket.SOCK_STREAM)
    try:
        set_fwmark(sock, get_fwmark(template))
        _disable_nagle(sock)
        # Windows's proactor infers the address family from the length of the tuple.
        address = (*endpoint, 0, 0) if endpoint.is_ipv6 else tuple(endpoint)
        await asyncio.get_running_loop().sock_connect(sock, address)
    except BaseException:
        sock.close()
        raise
    return sock


def listen_tcp(host: str, port: int, option: str) -> socket.socket:
    """Bind a TCP listener; an empty host is the wildcard. Errors name the setting ``option``."""
    listener = _bind_with_wildcard(host, lambda host: _bind(host, port, socket.SOCK_STREAM, option))
    listener.listen(_BACKLOG)
    return listener


def listen_udp(host: str, port: int) -> Socket:
    """Bind a UDP socket, on an ephemeral port if ``port`` is unavailable. Raises ListenError."""
    if port > _MAX_PORT:  # getaddrinfo would wrap 65537 around to 1.
        port = 0
    try:
        return _bind_with_wildcard(host, lambda host: _bind(host, port, socket.SOCK_DGRAM))
    except ListenError:
        return _bind_with_wildcard(host, lambda host: _bind(host, 0, socket.SOCK_DGRAM))


def _bind_with_wildcard[T](host: str, bind: Callable[[str], T]) -> T:
    """Call ``bind`` for ``host`` or, if that is empty, for the IPv6 or else the IPv4 wildcard."""
    if host:
        return bind(host)
    try:
        return bind("::")
    except ListenError as error:
        cause = error.__cause__
        if isinstance(cause, OSError) and cause.errno in _IPV6_DISABLED_ERRNOS:
            return bind("0.0.0.0")
        raise


def _listen(host: str, port: int, mark: int) -> tuple[socket.socket, UdpSocket]:
    tcp, udp = _bind_pair(host, port) if port else _bind_free_pair(host)
    for sock in (tcp, udp):
        set_fwmark(sock, mark)
    _disable_nagle(tcp)  # Accepted connections inherit this.
    tcp.listen(_BACKLOG)
    return tcp, UdpSocket(udp)


def _bind_free_pair(host: str) -> tuple[Socket, Socket]:
    # The kernel picks the TCP port, and the same UDP port may be in use. Windows picks consecutive
    # ports and reserves whole blocks for UDP, so the further attempts are random.
    for port in (0, *random.SystemRandom().sample(_DYNAMIC_PORTS, 15)):
        try:
            return _bind_pair(host, port)
        except ListenError as error:
            if getattr(error.__cause__, "errno", None) not in (errno.EADDRINUSE, errno.EACCES):
                raise
    raise ListenError("no port is free for both TCP and UDP")


def _bind_pair(host: str, port: int) -> tuple[Socket, Socket]:
    tcp = _bind(host, port, socket.SOCK_STREAM)
    try:
        return tcp, _bind(host, tcp.getsockname()[1], socket.SOCK_DGRAM)
    except ListenError:
        tcp.close()
        raise


def _disable_nagle(sock: socket.socket) -> None:
    # asyncio's default loop does this only for sockets created with an explicit IPPROTO_TCP.
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)


def _bind(host: str, port: int, kind: socket.SocketKind, option: str = "--listen") -> Socket:
    protocol = "TCP" if kind is socket.SOCK_STREAM else "UDP"
    where = f"{protocol} {join_host_port(host, port)}"
    name = host.encode() if host.isascii() else host  # The IDNA codec would cost memory.
    try:
        infos = socket.getaddrinfo(name, port, type=kind, flags=socket.AI_PASSIVE)
    except socket.gaierror as error:
        raise ListenError(f"cannot listen on {where}: {error.strerror}; see {option}") from error
    family, _, _, _, sockaddr = infos[0]
    try:
        bound = open_socket(family, kind)
    except OSError as error:
        raise ListenError(f"cannot listen on {where}: {error.strerror}") from error
    try:
        set_address_reuse(bound)
        bound.bind(sockaddr)
    except OSError as error:
        bound.close()
        advice = {
            errno.EADDRINUSE: f"the port is in use; free it, or choose another with {option}",
            errno.EADDRNOTAVAIL: f"the address is not local; see `ip address` and {option}",
            errno.EACCES: f"no permission for this port; choose another above 1023 with {option}",
        }.get(error.errno or 0, f"{error.strerror}; see {option}")
        raise ListenError(f"cannot listen on {where}: {advice}") from error
    return bound


class Acceptor:
    """Serves a listening socket, with a protocol from ``create_protocol`` for each connection.

    uvloop's server accepts one connection per loop iteration (``uv__server_io`` in libuv). An
    iteration of an overloaded node takes a second or more, so the peers that join through it would
    time out in the accept queue, redial, and keep the queue full of abandoned connections.
    """

    def __init__(
        self,
        listener: socket.socket,
        create_protocol: Callable[[], asyncio.Protocol],
        readers: Readers,
    ) -> None:
        self._listener = listener
        self._create_protocol = create_protocol
        self._loop = asyncio.get_running_loop()
        self._readers = readers
        self._opening: dict[asyncio.Task[object], socket.socket] = {}
        self._resume_timer: asyncio.TimerHandle | None = None
        self._is_failing = False

    def start(self) -> None:
        self._listener.setblocking(False)
        self._readers.add_reader(self._listener.fileno(), self._accept_batch)

    def close(self) -> None:
        """Close the listener and the connections that have no protocol yet."""
        if self._resume_timer is not None:
            self._resume_timer.cancel()
        if self._listener.fileno() >= 0:
            self._readers.remove_reader(self._listener.fileno())
            self._listener.close()
        for task in self._opening:
            task.cancel()

    def _accept_batch(self) -> None:
        for _ in range(MAX_BATCH):
            try:
                connection, _address = self._listener.accept()
            except OSError as error:
                if error.errno in _RESOURCE_ERRNOS:
                    self._pause(error)
                elif isinstance(error, BlockingIOError):
                    self._is_failing = False
                return
            opening = self._loop.connect_accepted_socket(self._create_protocol, connection)
            task = self._loop.create_task(opening)
            self._opening[task] = connection
            task.add_done_callback(self._finish_opening)

    def _pause(self, error: OSError) -> None:
        if not self._is_failing:
            _log.warning("links cannot be accepted", extra={"reason": error.strerror})
        self._is_failing = True
        self._readers.remove_reader(self._listener.fileno())
        self._resume_timer = self._loop.call_later(_PAUSE_S, self.start)

    def _finish_opening(self, task: asyncio.Task[object]) -> None:
        connection = self._opening.pop(task)
        if task.cancelled() or task.exception() is not None:
            connection.close()
