"""Measures the CPU time per request of full peers in one process.

Each workload replays the TCP segments of a row of `compare.py` in a closed loop, through in-memory
TAP devices and loopback UDP. The baseline is a forwarder that only encrypts and sends each frame.
The two alternate, so their ratio is comparable between machines.
"""

import asyncio
import contextlib
import itertools
import socket
import statistics
import struct
import time
from collections.abc import Sequence
from typing import NamedTuple

import pytest
import uvloop

from meshnet import Mesh, MeshConfig
from meshnet.testing import MemoryOffloadPort
from meshnet.wire.ciphers import CIPHERS
from meshnet.wire.offload.virtio import VIRTIO_HEADER, VIRTIO_HEADER_BYTES
from support.inner_frames import super_frame
from support.samples import ethernet
from targets import check_target

ROUNDS = 7
REQUESTS = 1500
TIMEOUT_S = 60

FIN, SYN, PSH, ACK = 0x01, 0x02, 0x08, 0x10
TCP_OFFSET = 34
# The kernel leaves the TCP checksum to the TAP device's reader (VIRTIO_NET_HDR_F_NEEDS_CSUM).
PARTIAL_CHECKSUM = VIRTIO_HEADER.pack(1, 0, 0, 0, TCP_OFFSET, 16)
# The ports and the sequence number, which identify the connection and the position in its script.
SEGMENT_ID = slice(VIRTIO_HEADER_BYTES + TCP_OFFSET, VIRTIO_HEADER_BYTES + TCP_OFFSET + 8)

Routes = dict[bytes, tuple[str, int]]
Flight = Sequence[tuple[int, int]]
"""The TCP flags and payload size of each segment that one side sends without waiting."""


class Workload(NamedTuple):
    flights: Sequence[Flight]
    """The flights of one request, alternating between the client and the server."""
    connections: int
    limit: float
    """The highest acceptable CPU time per request, relative to the baseline."""
    servers: int = 1


def build_exchange(request_bytes: int, response_bytes: int) -> tuple[Flight, Flight]:
    return [(PSH | ACK, request_bytes)], [(PSH | ACK, response_bytes)]


HTTP = build_exchange(50, 1240)
HTTP_WITH_HANDSHAKE = (
    [(SYN, 0)],
    [(SYN | ACK, 0)],
    [(ACK, 0), (PSH | ACK, 70)],
    [(ACK, 0), (PSH | ACK, 1240), (FIN | ACK, 0)],
    [(ACK, 0), (FIN | ACK, 0)],
    [(ACK, 0)],
)
WORKLOADS = {
    "http": Workload(HTTP, connections=32, limit=1.4),
    "http-new": Workload(HTTP_WITH_HANDSHAKE, connections=32, limit=1.2),
    "http-fanout": Workload(HTTP, connections=32, limit=3.0, servers=8),
    "redis": Workload(build_exchange(36, 108), connections=50, limit=1.1),
    "redis1": Workload(build_exchange(36, 108), connections=1, limit=3.0),
    "pgbench": Workload(build_exchange(50, 70), connections=8, limit=1.4),
}


def get_mac(host: int) -> bytes:
    return bytes((2, 0, 0, 0, 0, 1 + host))


def build_segment(source: int, to: int, connection: int, step: int, flags: int, size: int) -> bytes:
    """Build a TCP segment as it is read from a TAP device."""
    payload = bytes(size)
    # Sequence numbers are far apart, so that the receiver delivers every segment separately.
    headers = super_frame(
        payload, flags=flags, sequence=step << 16, to=get_mac(to), source=get_mac(source)
    )
    ports = (80, 1024 + connection) if source else (1024 + connection, 80)
    before, after = headers[:TCP_OFFSET], headers[TCP_OFFSET + 4 :]
    return PARTIAL_CHECKSUM + before + struct.pack(">HH", *ports) + after + payload


class Replay:
    """Plays the hosts behind the ports, the first of which is the client."""

    def __init__(self, workload: Workload, ports: Sequence[MemoryOffloadPort]) -> None:
        self._sockets = [port._host for port in ports]
        self._first_flights: list[list[bytes]] = []
        # Both are keyed by the last segment of a flight.
        self._replies: dict[bytes, list[bytes]] = {}
        self._restarts: dict[bytes, list[bytes]] = {}
        for connection in range(workload.connections):
            ends = (0, 1 + connection % workload.servers)
            flights = [
                [
                    build_segment(ends[turn % 2], ends[1 - turn % 2], connection, step, *segment)
                    for step, segment in enumerate(flight, start=8 * turn)
                ]
                for turn, flight in enumerate(workload.flights)
            ]
            self._first_flights.append(flights[0])
            for flight, reply in itertools.pairwise(flights):
                self._replies[flight[-1][SEGMENT_ID]] = reply
            self._restarts[flights[-1][-1][SEGMENT_ID]] = flights[0]
        self._completed = 0
        self._own_cpu_s = 0.0
        self._done = asyncio.Event()

    async def measure_cpu_us(self) -> float:
        """Complete `REQUESTS` requests; return the CPU time of each, without that of the hosts."""
        loop = asyncio.get_running_loop()
        self._completed, self._own_cpu_s = 0, 0.0
        self._done.clear()
        for host in self._sockets:
            loop.add_reader(host, self._respond, host)
        for flight in self._first_flights:
            for segment in flight:
                self._sockets[0].send(segment)
        start_s = time.process_time()
        try:
            await asyncio.wait_for(self._done.wait(), TIMEOUT_S)
        finally:
            for host in self._sockets:
                loop.remove_reader(host)
        return (time.process_time() - start_s - self._own_cpu_s) * 1e6 / REQUESTS

    def _respond(self, host: socket.socket) -> None:
        start_s = time.process_time()
        with contextlib.suppress(BlockingIOError):
            while True:
                segment_id = host.recv(2048)[SEGMENT_ID]
                flight = self._replies.get(segment_id, [])
                if segment_id in self._restarts:
                    self._completed += 1
                    if self._completed + len(self._first_flights) <= REQUESTS:
                        flight = self._restarts[segment_id]
                for segment in flight:
                    host.send(segment)
        if self._completed == REQUESTS:
            self._done.set()
        self._own_cpu_s += time.process_time() - start_s


class BareForwarder:
    """The baseline: one encryption and one datagram per frame, without any protocol."""

    def __init__(self, port: MemoryOffloadPort, routes: Routes, cipher: str) -> None:
        self._tap = port._node
        self._routes = routes
        [self._cipher] = [each for each in CIPHERS.values() if each.name == cipher]
        self._key, self._nonce = bytes(self._cipher.key_bytes), bytes(self._cipher.nonce_bytes)
        self.udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        self.udp.bind(("127.0.0.1", 0))
        asyncio.get_running_loop().add_reader(self._tap, self._transmit)
        asyncio.get_running_loop().add_reader(self.udp, self._receive)

    def close(self) -> None:
        asyncio.get_running_loop().remove_reader(self._tap)
        asyncio.get_running_loop().remove_reader(self.udp)
        self.udp.close()

    def _transmit(self) -> None:
        with contextlib.suppress(BlockingIOError):
            while True:
                frame = self._tap.recv(2048)
                address = self._routes[frame[VIRTIO_HEADER_BYTES : VIRTIO_HEADER_BYTES + 6]]
                self.udp.sendto(self._cipher.seal(self._key, self._nonce, b"", frame), address)

    def _receive(self) -> None:
        with contextlib.suppress(BlockingIOError):
            while True:
                frame = self._cipher.open(self._key, self._nonce, b"", self.udp.recv(2048))
                assert frame is not None
                self._tap.send(frame)


async def start_peers(stack: contextlib.AsyncExitStack, ports: Sequence[MemoryOffloadPort]) -> str:
    """Start a peer on each port, teach the client the servers' MACs, and return the cipher."""
    client = await stack.enter_async_context(Mesh(MeshConfig(listen="127.0.0.1:0"), ports[0]))
    config = MeshConfig(listen="127.0.0.1:0", peers=[client.address])
    servers = [await stack.enter_async_context(Mesh(config, port)) for port in ports[1:]]
    for host, server in enumerate(servers, start=1):
        await server.wait_connected(len(servers), timeout_s=TIMEOUT_S)
        broadcast = ethernet(b"\xff" * 6, get_mac(host))
        ports[host].send(broadcast)
        while await ports[0].receive(timeout_s=TIMEOUT_S) != broadcast:
            pass
    [cipher] = {connection["cipher"] for connection in client.report()["connections"]}
    return cipher


async def measure_rounds(workload: Workload) -> list[tuple[float, float]]:
    """Return the CPU microseconds per request of the peers and of the baseline, for each round."""
    async with contextlib.AsyncExitStack() as stack:
        hosts = range(1 + workload.servers)
        ports, bare_ports = (
            [stack.enter_context(MemoryOffloadPort()) for _ in hosts] for _ in range(2)
        )
        cipher = await start_peers(stack, ports)
        routes: Routes = {}
        for host, port in enumerate(bare_ports):
            forwarder = stack.enter_context(contextlib.closing(BareForwarder(port, routes, cipher)))
            routes[get_mac(host)] = forwarder.udp.getsockname()
        ours, baseline = Replay(workload, ports), Replay(workload, bare_ports)
        # Datagrams are small until PMTU discovery completes.
        await ours.measure_cpu_us()
        return [
            (await ours.measure_cpu_us(), await baseline.measure_cpu_us()) for _ in range(ROUNDS)
        ]


@pytest.mark.parametrize("name", WORKLOADS)
def test_cpu_time_per_request(name: str) -> None:
    workload = WORKLOADS[name]
    rounds = uvloop.run(measure_rounds(workload))
    ours_us, baseline_us = map(statistics.median, zip(*rounds, strict=True))
    ratio = statistics.median(ours / baseline for ours, baseline in rounds)
    label = f"{name}: {ours_us:.0f} us per request, relative to the bare {baseline_us:.0f} us"
    check_target(label, ratio, workload.limit)
