"""A peer that floods its link does not monopolise the event loop."""

import asyncio
import contextlib
import socket
import time

import pytest

from meshnet.aio.driver import driver as driver_module
from meshnet.aio.net.udp import UdpSocket
from meshnet.core.engine.engine import Engine
from meshnet.wire.messages import MessageType
from support.local_mesh import local_mesh
from support.two_meshes import two


@pytest.mark.slow
@pytest.mark.parametrize("messages", [20_000])
def test_message_flood_is_processed_in_slices(
    monkeypatch: pytest.MonkeyPatch, messages: int
) -> None:
    slice_sizes: list[int] = []
    receive = Engine.receive_link_bytes

    def counted(self: Engine, link_id: int, data: bytes, now: float) -> None:
        slice_sizes.append(len(data))
        receive(self, link_id, data, now)

    async def test() -> None:
        async with two() as (one, other):
            monkeypatch.setattr(Engine, "receive_link_bytes", counted)
            assert other._engine is not None
            for _ in range(messages):
                other._engine.links.send(one.name, MessageType.PONG, bytes(8))
            other._drain()
            # Other callbacks run between slices.
            iterations = 0
            while sum(slice_sizes) < messages * 20:
                await asyncio.sleep(0)
                iterations += 1
            assert max(slice_sizes) <= driver_module.LINK_SLICE_BYTES
            assert iterations >= sum(slice_sizes) // (2 * driver_module.LINK_SLICE_BYTES)
            assert (await other.ping(one.name)) is not None

    asyncio.run(asyncio.wait_for(test(), 30))


def test_slices_shrink_when_messages_are_slow_to_process(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    slice_sizes: list[int] = []

    def slow(_self: Engine, _link_id: int, data: bytes, _now: float) -> None:
        slice_sizes.append(len(data))
        busy_until = time.thread_time() + 0.001 * len(data) / 128
        while time.thread_time() < busy_until:
            pass

    async def test() -> None:
        async with two() as (one, other):
            monkeypatch.setattr(Engine, "receive_link_bytes", slow)
            assert other._engine is not None
            for _ in range(1000):
                other._engine.links.send(one.name, MessageType.PONG, bytes(8))
            other._drain()
            while sum(slice_sizes) < 1000 * 20:
                await asyncio.sleep(0)
            first, then = slice_sizes[:5], slice_sizes[5:]
            assert sum(first) < 3 * driver_module.LINK_SLICE_BYTES
            assert max(then) <= 512
            monkeypatch.undo()

    asyncio.run(asyncio.wait_for(test(), 30))


def test_backlog_of_a_reset_connection_is_also_processed_in_slices(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    slice_sizes: list[int] = []

    async def test() -> None:
        async with local_mesh() as one:
            monkeypatch.setattr(
                Engine,
                "receive_link_bytes",
                lambda _self, _link, data, _now: slice_sizes.append(len(data)),
            )
            assert one._driver is not None
            _, writer = await asyncio.open_connection(*one.address.rsplit(":", 1))
            writer.write(bytes(200_000))
            while not slice_sizes:
                await asyncio.sleep(0)
            [link] = one._driver._links.values()
            assert link._unread
            link.abort()
            while one._driver._links:
                await asyncio.sleep(0)
            writer.close()
            assert max(slice_sizes) <= driver_module.LINK_SLICE_BYTES
            assert len(slice_sizes) > 5

    asyncio.run(asyncio.wait_for(test(), 30))


@pytest.mark.slow
def test_reading_pauses_while_there_is_a_backlog() -> None:
    async def test() -> None:
        async with two() as (one, other):
            assert one._driver is not None
            assert other._engine is not None
            [link] = one._driver._links.values()
            for _ in range(40_000):
                other._engine.links.send(one.name, MessageType.PONG, bytes(8))
            other._drain()
            max_backlog, counters = 0, one._running_engine.counters
            enough = counters.link_bytes_received + 800_000
            while counters.link_bytes_received < enough:
                await asyncio.sleep(0)
                max_backlog = max(max_backlog, len(link._unread))
            # The backlog is limited to about one read, not everything that the peer sent.
            assert driver_module.LINK_SLICE_BYTES < max_backlog < 600_000

    asyncio.run(asyncio.wait_for(test(), 30))


def test_many_busy_links_share_one_budget_per_iteration(monkeypatch: pytest.MonkeyPatch) -> None:
    served: list[int] = []

    def slow(_self: Engine, link_id: int, _data: bytes, _now: float) -> None:
        served.append(link_id)
        busy_until = time.thread_time() + 0.002
        while time.thread_time() < busy_until:
            pass

    async def test() -> None:
        async with local_mesh() as mesh, contextlib.AsyncExitStack() as s:
            host, _, port = str(mesh.address).rpartition(":")
            clients = [s.enter_context(socket.create_connection((host, port))) for _ in range(12)]
            while len(list(mesh._engine.links)) < len(clients):
                await asyncio.sleep(0.01)
            monkeypatch.setattr(Engine, "receive_link_bytes", slow)
            for client in clients:
                client.sendall(b"x")
            while len(served) < len(clients):
                before = len(served)
                await asyncio.sleep(0)
                assert len(served) - before <= 2
            assert len(set(served)) == len(clients)

    asyncio.run(asyncio.wait_for(test(), 30))


def test_both_ends_of_a_link_send_small_messages_without_delay() -> None:
    async def test() -> None:
        async with two() as meshes:
            for mesh in meshes:
                for link in mesh._driver._links.values():
                    sock = link._transport.get_extra_info("socket")
                    assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
                assert mesh._driver._links

    asyncio.run(asyncio.wait_for(test(), 30))


def test_link_whose_data_raises_is_closed_and_redialled(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def fail(*_: object) -> None:
        monkeypatch.undo()
        raise RuntimeError

    async def test() -> None:
        async with two() as (one, other):
            before = set(one._driver._links)
            monkeypatch.setattr(one._engine, "receive_link_bytes", fail)
            other._engine.links.send(one.name, MessageType.PONG, bytes(8))
            other._drain()
            while before & set(one._driver._links) or not one._engine.links.by_peer:
                await asyncio.sleep(0.01)

    asyncio.run(asyncio.wait_for(test(), 30))
    assert [record.exc_info[0] for record in caplog.records if record.exc_info] == [RuntimeError]


def test_udp_backlog_gets_one_budget_per_iteration(monkeypatch: pytest.MonkeyPatch) -> None:
    """The socket stays readable while datagrams that were read ahead also wait."""
    reads = []

    async def test() -> None:
        async with local_mesh() as mesh:
            host, _, port = str(mesh.address).rpartition(":")
            with monkeypatch.context() as patch, socket.socket(type=socket.SOCK_DGRAM) as client:
                mesh._running.udp.buffered.append(None)
                patch.setattr(UdpSocket, "receive", lambda _self: reads.append(None))
                client.sendto(b"x", (host, int(port)))
                while not reads:
                    await asyncio.sleep(0)
                for _ in range(20):
                    await asyncio.sleep(0)
                mesh._running.udp.buffered.clear()
        assert 20 <= len(reads) <= 22

    asyncio.run(asyncio.wait_for(test(), 30))
