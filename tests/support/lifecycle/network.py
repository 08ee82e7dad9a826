"""An in-memory underlay with delay, datagram loss and partitions, behind the socket API."""

import asyncio
import contextvars
import errno
import hashlib
import itertools
import socket
from collections import deque

from meshnet.testing import SeededRng

PORT = 6783
# The one-way delay between a host and the core of the network.
_DELAYS_S = (0.0002, 0.002, 0.015, 0.04)
_JITTER = 0.1
_DATAGRAM_LOSS = 0.002
_RETRANSMISSION_S = 1.0

_descriptors = itertools.count(1_000_000)


class Network:
    """The underlay. ``digest`` covers the time and the content of everything that hosts send."""

    def __init__(self, rng: SeededRng) -> None:
        self.loop = asyncio.get_running_loop()
        self.random = rng.draw
        self.nics: dict[str, Nic] = {}
        self.isolated: set[str] = set()
        """The addresses on one side of the partition."""
        self.digest = hashlib.blake2b(digest_size=8)

    def route(self, source: Nic, address: str) -> Nic | None:
        """Return the NIC that a packet from ``source`` reaches, or None if it is dropped."""
        if not source.is_up or (source.address in self.isolated) != (address in self.isolated):
            return None
        return self.nics.get(address)

    def draw_delay_s(self, source: Nic, destination: Nic) -> float:
        return (source.delay_s + destination.delay_s) * (1 + _JITTER * self.random.random())

    def record(self, data: bytes) -> None:
        self.digest.update(b"%f %b" % (self.loop.time(), data))


class Nic:
    """A host's attachment to the underlay, from one boot until the next power loss."""

    def __init__(self, network: Network, address: str) -> None:
        self.network, self.address = network, address
        self.delay_s = network.random.choice(_DELAYS_S)
        self.listener: Listener | None = None
        self.udp: DatagramSocket | None = None
        self._ports = itertools.cycle(range(32768, 61000))
        network.nics[address] = self

    @property
    def is_up(self) -> bool:
        return self.network.nics.get(self.address) is self

    def unplug(self) -> None:
        del self.network.nics[self.address]

    def listen(self) -> tuple[Listener, DatagramSocket]:
        self.listener, self.udp = Listener(self), DatagramSocket(self)
        return self.listener, self.udp

    async def connect(self, address: str) -> Connection:
        """Open a TCP connection. Raises ConnectionRefusedError, but never times out."""
        while (remote := self.network.route(self, address)) is None:
            await asyncio.sleep(_RETRANSMISSION_S)
        await asyncio.sleep(2 * self.network.draw_delay_s(self, remote))
        if remote.listener is None or remote.listener.fileno() < 0:
            raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")
        ours, theirs = Connection(self, next(self._ports)), Connection(remote, PORT)
        ours.remote, theirs.remote = theirs, ours
        remote.listener.enqueue((theirs, ours.name))
        return ours


class _Socket:
    family = socket.AF_INET

    def __init__(self, nic: Nic) -> None:
        self.nic = nic
        self._fd = next(_descriptors)
        self._queue: deque = deque()

    def enqueue(self, item: object) -> None:
        self._queue.append(item)
        self.nic.network.loop.notify_readable(self._fd)

    def _dequeue(self):
        if not self._queue:
            raise BlockingIOError(errno.EAGAIN, "Resource temporarily unavailable")
        return self._queue.popleft()

    def fileno(self) -> int:
        return self._fd

    def close(self) -> None:
        self._fd = -1

    def getsockname(self) -> tuple[str, int]:
        return self.nic.address, PORT

    def getsockopt(self, _level, _option, size_bytes=0):
        return bytes(size_bytes) or 0

    def setsockopt(self, *_) -> None:
        pass

    def setblocking(self, _flag) -> None:
        pass


class Listener(_Socket):
    """A listening TCP socket."""

    def accept(self):
        return self._dequeue()


class DatagramSocket(_Socket):
    """A bound UDP socket without offloads."""

    def sendmsg(self, buffers, _ancillary, _flags, address) -> None:
        network, data = self.nic.network, b"".join(buffers)
        remote = network.route(self.nic, address[0])
        if remote is None or remote.udp is None or address[1] != PORT:
            return
        network.record(data)
        if network.random.random() >= _DATAGRAM_LOSS:
            delay_s = network.draw_delay_s(self.nic, remote)
            network.loop.call_later(delay_s, remote.udp.enqueue, (data, self.getsockname()))

    def recvmsg_into(self, buffers, _ancillary_bytes):
        data, source = self._dequeue()
        buffers[0][: len(data)] = data
        return len(data), [], 0, source


class Connection(asyncio.Transport):
    """One end of a TCP connection, without flow control. An empty segment is a FIN."""

    remote: Connection

    def __init__(self, nic: Nic, port: int) -> None:
        super().__init__()
        self.nic, self.name = nic, (nic.address, port)
        self._network, self._loop = nic.network, nic.network.loop
        self._protocol: asyncio.Protocol | None = None
        self._in_flight: deque[tuple[float, bytes]] = deque()
        self._is_closing = False

    def attach(self, protocol: asyncio.Protocol) -> None:
        self._protocol, self._context = protocol, contextvars.copy_context()
        protocol.connection_made(self)

    def get_extra_info(self, name, default=None):
        info = {"sockname": self.name, "peername": self.remote.name, "socket": self.nic.listener}
        return info.get(name, default)

    def write(self, data) -> None:
        if not self.nic.is_up:
            return
        self._network.record(data)
        arrival = self._loop.time() + self._network.draw_delay_s(self.nic, self.remote.nic)
        if not self._in_flight:
            self._loop.call_at(arrival, self._deliver)
        self._in_flight.append((arrival, bytes(data)))

    def _deliver(self) -> None:
        remote = self.remote
        nic = self._network.route(self.nic, remote.nic.address)
        if nic is not None and (nic is not remote.nic or remote._is_closing):
            self._end(ConnectionResetError(errno.ECONNRESET, "Connection reset by peer"))
        elif nic is None or remote._protocol is None:
            if not self._is_closing:
                self._loop.call_later(_RETRANSMISSION_S, self._deliver)
        else:
            _, data = self._in_flight.popleft()
            if self._in_flight:
                self._loop.call_at(self._in_flight[0][0], self._deliver)
            if data:
                self._loop.call_soon(remote._protocol.data_received, data, context=remote._context)
            else:
                remote._end(None)

    def _end(self, error: OSError | None) -> None:
        if not self._is_closing and self._protocol is not None:
            self._loop.call_soon(self._protocol.connection_lost, error, context=self._context)
        self._is_closing = True

    def close(self) -> None:
        if not self._is_closing:
            self.write(b"")
            self._end(None)

    abort = close

    def is_closing(self) -> bool:
        return self._is_closing

    def get_write_buffer_size(self) -> int:
        return 0

    def set_write_buffer_limits(self, high=None, low=None) -> None:
        pass

    def pause_reading(self) -> None:
        pass

    def resume_reading(self) -> None:
        pass
