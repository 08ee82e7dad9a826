"""Cancellation during the start-up or shutdown of a mesh, and calls that are pending when it
stops."""

import asyncio
import logging
import threading
import time
from collections.abc import Awaitable, Callable

import pytest

from meshnet import FileState, Mesh, MeshConfig
from meshnet.aio.driver import driver
from meshnet.crdt import LwwMap
from meshnet.errors import LocalProtocolError, TapError
from meshnet.testing import MemoryPort, MemoryState
from support.local_mesh import local_mesh
from support.polling import until
from support.prerequisites import IS_LINUX

PSK = bytes(32)
ALONE = MeshConfig(listen="127.0.0.1:0", psk=PSK)

LOOPS = {"asyncio": asyncio.run}
if IS_LINUX:
    import uvloop

    LOOPS["uvloop"] = uvloop.run
both_loops = pytest.mark.parametrize("run", LOOPS.values(), ids=LOOPS)
Run = Callable[[Awaitable[None]], None]


@both_loops
def test_cancelled_start_does_not_affect_the_next_mesh(run: Run) -> None:
    async def test() -> None:
        for iterations in range(5):
            cancelled = Mesh(ALONE)
            starting = asyncio.ensure_future(cancelled.__aenter__())
            for _ in range(iterations):
                await asyncio.sleep(0)
            starting.cancel()
            [done] = await asyncio.gather(starting, return_exceptions=True)
            if done is cancelled:
                await cancelled.__aexit__(None, None, None)
                continue
            assert not cancelled.is_ready
            # These meshes reuse the descriptor numbers of the cancelled one.
            async with Mesh(ALONE) as a, local_mesh(a, psk=PSK) as b:
                await b.wait_connected()

    run(test())


@both_loops
def test_start_that_fails_on_the_port_does_not_affect_the_next_mesh(run: Run) -> None:
    class FailingPort(MemoryPort):
        def fileno(self) -> int:
            raise TapError("the device was removed")

    async def test() -> None:
        port, state = FailingPort(), MemoryState()
        state.keep_targets(["no address"])
        with pytest.raises(TapError):
            await Mesh(ALONE, port, state).__aenter__()
        port.close()
        await asyncio.sleep(0.05)
        assert state.targets == ("no address",), "nothing is written after a start that failed"
        async with Mesh(ALONE) as a, local_mesh(a, psk=PSK) as b:
            await b.wait_connected()

    run(test())


@pytest.mark.slow
@both_loops
def test_cancelled_stop_still_completes(run: Run) -> None:
    async def stop_cancelled_after(iterations: int, a: Mesh) -> None:
        mesh = local_mesh(a, psk=PSK, state=MemoryState())
        await mesh.__aenter__()
        await mesh.wait_connected()
        channel = mesh.channel("names", LwwMap)
        changes = channel.changes()
        stopping = asyncio.ensure_future(mesh.__aexit__(None, None, None))
        for _ in range(iterations):
            await asyncio.sleep(0)
        # Cancel twice, as a repeated Ctrl-C does.
        for _ in range(2):
            stopping.cancel()
            await asyncio.sleep(0)
        await asyncio.gather(stopping, return_exceptions=True)
        assert not mesh.is_ready
        with pytest.raises(LocalProtocolError):
            await channel.update(LwwMap.put, "www", b"10.32.0.5")
        with pytest.raises(StopAsyncIteration):
            await anext(changes)
        assert not [each for each in threading.enumerate() if "journal" in each.name]

    async def test() -> None:
        async with Mesh(ALONE) as a:
            for iterations in range(1, 16):
                await stop_cancelled_after(iterations, a)

    run(test())


def test_stopping_the_mesh_wakes_all_waiters() -> None:
    async def test() -> None:
        port = MemoryPort()
        async with Mesh(ALONE, port) as a:
            mesh = local_mesh(a, psk=PSK)
            await mesh.__aenter__()
            await mesh.wait_connected()
            waits = [
                asyncio.ensure_future(wait)
                for wait in (
                    mesh.wait_failed(),
                    mesh.wait_connected(2, timeout_s=60.0),
                    mesh.ping(a.name, timeout_s=60.0),
                )
            ]
            await asyncio.sleep(0)
            await mesh.__aexit__(None, None, None)
            failed, connected, pinged = await asyncio.wait_for(
                asyncio.gather(*waits, return_exceptions=True), 5.0
            )
            assert isinstance(failed, LocalProtocolError)
            assert isinstance(connected, LocalProtocolError)
            assert pinged is None or isinstance(pinged, float), "ping must not be cancelled"
        port.close()

    asyncio.run(test())


def test_stopped_mesh_rejects_readers() -> None:
    async def test() -> None:
        async with Mesh(ALONE) as mesh:
            early = mesh.read("greetings")
        with pytest.raises(LocalProtocolError):
            mesh.read("greetings")
        with pytest.raises(LocalProtocolError):
            await early.__aenter__()

    asyncio.run(test())


def test_running_mesh_cannot_be_started_again() -> None:
    async def test() -> None:
        mesh = Mesh(ALONE)
        async with mesh:
            with pytest.raises(LocalProtocolError, match="already started"):
                await mesh.__aenter__()
            assert mesh.is_ready
        async with mesh:
            assert mesh.is_ready

    asyncio.run(test())


@both_loops
@pytest.mark.parametrize("end", ["timeout", "cancelled"])
def test_dial_aborted_as_it_connects_leaves_no_half_open_link(
    run: Run, end: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """On a busy host, the event loop closes such a connection without notifying the protocol."""
    connection_made = driver._LinkTransport.connection_made
    dialled: list[driver._LinkTransport] = []

    def delayed_connection_made(
        link: driver._LinkTransport, transport: asyncio.BaseTransport
    ) -> None:
        connection_made(link, transport)
        if link._target_id is None:
            return
        dialled.append(link)
        if len(dialled) > 1:
            return
        if end == "timeout":
            time.sleep(2 * driver._DIAL_TIMEOUT_S)
        else:
            for task in link._driver._dials:
                task.cancel()

    monkeypatch.setattr(driver._LinkTransport, "connection_made", delayed_connection_made)
    monkeypatch.setattr(driver, "_DIAL_TIMEOUT_S", 0.1)

    async def test() -> None:
        async with Mesh(ALONE) as a, local_mesh(a, psk=PSK) as b:
            await b.wait_connected(timeout_s=10)
            await asyncio.sleep(0.1)
            [link] = b._engine.links  # type: ignore[union-attr]
            assert dialled[-1]._link_id == link.id
            assert all(not one.is_registered for one in dialled[:-1])

    with caplog.at_level(logging.ERROR):
        run(test())
    assert not caplog.records


@pytest.mark.parametrize("kind", ["stateless", "left", "stateful"])
def test_a_peer_without_a_state_leaves_when_it_stops(kind, tmp_path):
    calls = []

    async def hook():
        calls.append(kind)

    async def test(state):
        async with asyncio.timeout(60), Mesh(MeshConfig(listen="127.0.0.1:0")) as replica:
            shared = await replica.map("shared")
            config = MeshConfig(listen="127.0.0.1:0", peers=[replica.address])
            async with Mesh(config, state=state if kind == "stateful" else None) as job:
                await (await job.map("shared", timeout_s=30)).put("key", b"")
                name = job.name
                job.before_leaving(hook)
                if kind == "left":
                    job.leave()
            await until(lambda: not replica.peers() and "key" in shared)
            await until(lambda: (name in replica.nicknames()) == (kind == "stateful"))

    with FileState(tmp_path) as state:
        asyncio.run(test(state))
    assert len(calls) == (kind != "stateful")


def test_a_mesh_starts_again_on_another_event_loop():
    mesh = Mesh(MeshConfig(listen="127.0.0.1:0"))

    async def run_once():
        async with mesh, Mesh(MeshConfig(listen="127.0.0.1:0", peers=[mesh.address])) as other:
            await mesh.wait_connected(timeout_s=30)
            return mesh.connected_peers() == [other.name]

    assert asyncio.run(run_once())
    assert asyncio.run(run_once())
