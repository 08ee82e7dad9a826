"""`meshnet.testing.isolate` partitions a real peer for exactly the duration of its block."""

import asyncio
import contextlib
import functools
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from meshnet import MeshConfig, sync
from meshnet.errors import DeliveryError, LocalProtocolError
from meshnet.testing import MemoryPort, isolate
from support.local_mesh import local_mesh
from support.polling import block_until, until

# Much longer than a delivery on loopback.
QUIET_S = 0.4
FRAME = bytes.fromhex("ffffffffffff 020000000001 88b5") + bytes(46)


def run_async(test):
    @functools.wraps(test)
    def run(**arguments):
        asyncio.run(asyncio.wait_for(test(**arguments), 90))

    return run


@contextlib.asynccontextmanager
async def open_pair(ports=(None, None)):
    async with local_mesh(port=ports[0]) as first, local_mesh(first, port=ports[1]) as second:
        await first.wait_connected(timeout_s=30)
        await second.wait_connected(timeout_s=30)
        yield first, second


@pytest.mark.parametrize("index", [0, 1], ids=["the dialled peer", "the dialling peer"])
@run_async
async def test_nothing_crosses_from_the_first_statement_of_the_block(index):
    requests = []

    def record(request):
        requests.append(request.payload)
        return b""

    async with open_pair() as pair, contextlib.AsyncExitStack() as stack:
        first, second = pair
        here, there = await first.map("shared"), await second.map("shared")
        for mesh in pair:
            await stack.enter_async_context(mesh.read("news"))
            await stack.enter_async_context(mesh.answer("echo", record))

        async def ask(client, server):
            return await client.ask(server.name, "echo", timeout_s=QUIET_S)

        def list_calls(client, server):
            return client.send(server.name, "news", b"", timeout_s=QUIET_S), ask(client, server)

        await first.ask(second.name, "echo")  # These fill the send caches.
        await second.ask(first.name, "echo")
        requests.clear()
        with isolate(pair[index]):
            calls = *list_calls(first, second), *list_calls(second, first)
            writes = here.put("here", b""), there.put("there", b"")
            outcomes = await asyncio.gather(*calls, *writes, return_exceptions=True)
            assert all(isinstance(each, DeliveryError) for each in outcomes[:4]), outcomes
            assert (list(here), list(there), requests) == (["here"], ["there"], [])
            await until(lambda: not first.peers() and not second.peers(), timeout_s=30)
        await until(lambda: len(here) == len(there) == 2)
        await second.wait_connected()
        await second.send(first.name, "news", b"")


@pytest.mark.parametrize("index", [0, 1], ids=["the sender", "the receiver"])
@run_async
async def test_frames_do_not_cross(index):
    with MemoryPort() as source, MemoryPort() as sink:
        async with open_pair((source, sink)) as pair:
            source.send(FRAME)
            assert await sink.receive() == FRAME
            with isolate(pair[index]):
                source.send(FRAME)
                with pytest.raises(TimeoutError):
                    await sink.receive(timeout_s=QUIET_S)


@pytest.mark.parametrize("index", [0, 1], ids=["the dialled peer", "the dialling peer"])
@run_async
async def test_peer_redials_without_backoff_when_the_block_ends(index):
    async with open_pair() as pair:
        mesh = pair[index]

        def list_delays():
            return [row["next_try_s"] or 0 for row in mesh.targets()]

        with isolate(mesh):
            await until(lambda: min(list_delays(), default=0) > 0.5, timeout_s=30)
        assert min(list_delays()) == 0
        await mesh.wait_connected()


@run_async
async def test_partition_lasts_until_the_outer_block_ends():
    async with open_pair() as (first, second):
        here, there = await first.map("shared"), await second.map("shared")
        with isolate(second):
            with isolate(second):
                await here.put("key", b"")
            await asyncio.sleep(QUIET_S)
            assert "key" not in there
        await until(lambda: "key" in there)


def test_blocking_peer_is_isolated_and_may_close_in_the_block():
    with (
        sync.Mesh(MeshConfig(listen="127.0.0.1:0")) as first,
        sync.Mesh(MeshConfig(listen="127.0.0.1:0", peers=[first.address])) as second,
    ):
        here, there = first.map("shared"), second.map("shared")
        with isolate(second):
            here["key"] = b""
            time.sleep(QUIET_S)
            assert "key" not in there
        block_until(lambda: "key" in there)
        with isolate(second):
            second.close()
        with pytest.raises(LocalProtocolError), isolate(second):
            pass


def test_entry_waits_for_a_busy_loop_in_another_thread():
    """Starlette's `TestClient` also runs the application's loop in another thread."""
    is_busy = threading.Event()

    def block_loop(_):
        is_busy.set()
        time.sleep(QUIET_S)
        is_busy.clear()

    with sync.Portal(open_pair()) as portal, ThreadPoolExecutor(1) as executor:
        first, second = portal.call(lambda pair: pair)
        executor.submit(portal.call, block_loop)
        block_until(is_busy.is_set, poll_s=0.001)
        with isolate(second):
            assert not is_busy.is_set()
            assert portal.call(lambda _: first.ping(second.name, timeout_s=QUIET_S)) is None
        portal.call(lambda _: second.wait_connected())


def test_peer_is_isolated_while_its_loop_is_not_running():
    stack = contextlib.AsyncExitStack()
    with asyncio.Runner() as runner:
        try:
            first, second = runner.run(stack.enter_async_context(open_pair()))
            with isolate(second):
                assert runner.run(first.ping(second.name, timeout_s=QUIET_S)) is None
            runner.run(first.wait_connected())
        finally:
            runner.run(stack.aclose())
