"""A starved reader drops its backlog once and shrinks its buffer; a stalled one loses nothing."""

import asyncio
import contextlib
import select
import socket
import struct
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from meshnet.aio.net import receive_queue
from meshnet.aio.net.receive_queue import DROP_BATCH_SIZE, RECOVERY_S, ReceiveQueue
from meshnet.aio.net.udp import UdpSocket
from meshnet.aio.workers.ipc import WorkerChannel
from meshnet.aio.workers.loop import run_worker
from meshnet.errors import DropReason
from meshnet.ids import PeerName
from support.local_mesh import local_mesh

DATAGRAM = struct.Struct("d392x")
BACKLOG = 80


class StampedSocket(socket.socket):
    """A real socket whose datagrams carry their virtual arrival time."""

    def __init__(self):
        super().__init__(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        self.bind(("127.0.0.1", 0))
        self.queue = ReceiveQueue(self)
        self.queue.get_arrival_time = lambda _now: self.arrived_at
        self.after_read = lambda: None

    def recv(self, _size):
        [self.arrived_at] = DATAGRAM.unpack(super().recv(DATAGRAM.size))
        self.after_read()

    def enqueue(self, count, now):
        for _ in range(count):
            self.sendto(DATAGRAM.pack(now), self.getsockname())

    def read_at(self, *times):
        for now in times:
            self.recv(1)
            self.queue.limit_delay(now)

    def drain(self):
        count = 0
        with contextlib.suppress(BlockingIOError):
            while True:
                self.recv(1)
                count += 1
        return count

    @property
    def buffer_bytes(self):
        return self.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF)


@pytest.fixture(autouse=True)
def _fit_the_limits_into_an_unprivileged_buffer(monkeypatch):
    monkeypatch.setattr(receive_queue, "MAX_QUEUE_BYTES", 32 * 1024)
    monkeypatch.setattr(receive_queue, "STARVED_BUFFER_BYTES", 8 * 1024)


@pytest.fixture
def udp():
    with StampedSocket() as stamped:
        yield stamped


@pytest.mark.parametrize(("count", "times"), [(BACKLOG, (0.2, 0.8)), (10, (2.0, 3.0))])
def test_short_delay_or_short_queue_loses_nothing(udp, count, times):
    udp.enqueue(count, 0.0)
    udp.read_at(*times)
    assert udp.drain() == count - len(times)


def test_repeated_stalls_lose_nothing_if_the_reader_catches_up(udp):
    for now in (0.0, 2.1, 4.2):
        udp.enqueue(BACKLOG, now)
        udp.read_at(now + 2.0)
        assert udp.drain() == BACKLOG - 1


def test_shrunk_buffer_has_room_although_the_backlog_ended_with_fresh_datagrams(udp):
    udp.enqueue(BACKLOG, 0.0)
    udp.enqueue(50, 2.9)
    udp.read_at(2.0, 3.0)
    udp.enqueue(1, 3.1)
    assert (udp.drain(), udp.arrived_at) == (1, 3.1)
    assert udp.queue.take_drops() == BACKLOG + 50 - 2
    assert udp.queue.take_drops() == 0


def test_flood_neither_prolongs_nor_repeats_the_drop(udp):
    reads = []
    udp.enqueue(BACKLOG, 0.0)
    udp.after_read = lambda: reads.append(udp.enqueue(3, 3.0))
    udp.read_at(2.0, 3.0)
    assert BACKLOG <= len(reads) <= BACKLOG + DROP_BATCH_SIZE
    reads.clear()
    udp.read_at(5.0, 6.0, 7.0)
    assert len(reads) == 3


def test_buffer_regains_its_size_once_delays_are_only_sporadic(udp):
    full_bytes = udp.buffer_bytes
    udp.enqueue(BACKLOG, 0.0)
    udp.read_at(2.0, 3.0)
    delays_s = {19.0: 0.5, 20.0: 0.5, 21.0: 0.0, 22.0: 0.5, 19 + RECOVERY_S: 0, 21 + RECOVERY_S: 0}
    for now, delay_s in delays_s.items():
        assert udp.buffer_bytes < full_bytes
        udp.enqueue(1, now - delay_s)
        udp.read_at(now)
    assert udp.buffer_bytes == full_bytes


@pytest.fixture
def _starved(monkeypatch):
    monkeypatch.setattr(ReceiveQueue, "get_arrival_time", lambda _, now: now - 60.0)
    monkeypatch.setattr(receive_queue, "CHECK_INTERVAL_S", 0.0)
    monkeypatch.setattr("meshnet.aio.driver.driver._UNCACHED_BUDGET_S", 0.0)


@pytest.mark.usefixtures("_starved")
def test_starved_node_drops_and_reports_its_backlog():
    async def test():
        async with local_mesh() as mesh, asyncio.timeout(30.0):
            host, _, port = mesh.address.rpartition(":")
            with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
                for _ in range(BACKLOG):
                    client.sendto(bytes(400), (host, int(port)))
            counters, reason = mesh._running_engine.counters, DropReason.RECEIVE_BUFFER_FULL
            while counters.datagrams_received + counters.drops[reason] < BACKLOG:
                await asyncio.sleep(0.01)
                mesh.report()
            assert counters.datagrams_received == 2

    asyncio.run(test())


@pytest.mark.usefixtures("_starved")
def test_starved_worker_drops_and_reports_its_backlog():
    with contextlib.ExitStack() as stack:
        kind = socket.SOCK_DGRAM | socket.SOCK_NONBLOCK
        bound, idle = (stack.enter_context(socket.socket(type=kind)) for _ in range(2))
        bound.bind(("127.0.0.1", 0))
        udp = UdpSocket(bound)
        for _ in range(BACKLOG):
            idle.sendto(bytes(400), bound.getsockname())
        port = SimpleNamespace(fileno=idle.fileno, offloads={}, read_packets=lambda _limit: [])
        port.write_pieces = None  # The datagrams are invalid, so the worker writes no frame.
        node, worker = (WorkerChannel(stack.enter_context(end)) for end in WorkerChannel.pair())
        with ThreadPoolExecutor(1) as pool, contextlib.closing(node):
            running = pool.submit(run_worker, PeerName(bytes(16)), 1400, port, udp, worker)
            calls = {}
            while "count" not in calls and select.select([node], [], [], 30.0)[0]:
                calls.update(node.read())
        running.result()
        assert calls["count"][0][DropReason.RECEIVE_BUFFER_FULL] == BACKLOG - 2
