"""`Mesh.events`, `Mesh.start` and `Mesh.stop` over real sockets."""

import asyncio
import gc
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import pytest

from meshnet.aio import stream as stream_module
from meshnet.crdt import KeyChange, LwwMap
from meshnet.errors import LocalProtocolError
from meshnet.events import (
    ChannelChanged,
    MeshEvent,
    PeerGone,
    PeerReachable,
    PeerRemoved,
    TroubleBegan,
    TroubleEnded,
)
from meshnet.testing import MemoryPort, MemoryState
from meshnet.troubles import Trouble
from support.local_mesh import local_mesh
from support.two_meshes import two

LATE = Trouble("late", "the train is late")


def run(test: Callable[[], Awaitable[None]]) -> None:
    asyncio.run(asyncio.wait_for(test(), 30))


async def wait_for_event(kind: type[MeshEvent], events: AsyncIterator[MeshEvent]) -> Any:
    async for event in events:
        if isinstance(event, kind):
            return event
    raise AssertionError(f"the events ended without a {kind.__name__}")


def test_events_start_with_the_current_state_and_continue_without_a_gap() -> None:
    async def test() -> None:
        async with local_mesh(nickname="a") as a:
            a.troubles.tell("test", [LATE])
            async with local_mesh(a, nickname="b") as b:
                await a.wait_connected()
                events = a.events(PeerReachable, PeerGone, TroubleBegan, TroubleEnded)
                now = [await anext(events), await anext(events)]
                assert PeerReachable(b.name, "b") in now
                assert TroubleBegan(LATE) in now
                a.troubles.tell("test", [])
                assert await anext(events) == TroubleEnded(LATE)
                name = b.name
            assert await anext(events) == PeerGone(name, "b", "goodbye")

    run(test)


def test_peer_removal_is_reported_once() -> None:
    async def test() -> None:
        async with local_mesh(nickname="a") as a:
            events = a.events(PeerRemoved, PeerGone)
            async with local_mesh(a, nickname="b", state=MemoryState()) as b:
                name = b.name
                await b.channel("names", LwwMap).update(LwwMap.put, "www", b"10.32.0.5")
                await a.wait_connected()
                written = a.channel("names", LwwMap)
                while "www" not in written.value:
                    await anext(written.changes())
            assert isinstance(await anext(events), PeerGone)
            a.remove_peer(name, data=True)
            assert (await anext(events)).peer == name
        assert [event async for event in events] == []

    run(test)


def test_changes_of_open_channels_are_events() -> None:
    async def test() -> None:
        async with two() as (one, other):
            await one.channel("closed there", LwwMap).update(LwwMap.put, "key", b"value")
            other.channel("names", LwwMap)
            events = other.events(ChannelChanged)
            await one.channel("names", LwwMap).update(LwwMap.put, "www", b"10.32.0.5")
            event = await anext(events)
            assert (event.channel.name, event.changes) == (
                "names",
                (KeyChange("www", None, b"10.32.0.5"),),
            )

    run(test)


def test_events_end_with_the_mesh() -> None:
    async def test() -> None:
        mesh = local_mesh(nickname="a")
        with pytest.raises(LocalProtocolError, match="not running"):
            mesh.events()
        async with mesh:
            events = mesh.events()
            waiting = asyncio.ensure_future(wait_for_event(PeerGone, events))
            await asyncio.sleep(0)
        with pytest.raises(AssertionError, match="ended"):
            await waiting

    run(test)


def test_lagging_subscriber_gets_an_error_and_others_are_unaffected(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(stream_module, "MAX_BEHIND", 3)

    async def test() -> None:
        async with local_mesh(nickname="a") as mesh:
            slow, quick = mesh.events(), mesh.events()
            for number in range(4):
                mesh.troubles.tell("test", [Trouble(f"t{number}", "bad")])
                while (await anext(quick)) != TroubleBegan(Trouble(f"t{number}", "bad")):
                    pass
            with pytest.raises(LocalProtocolError, match=r"too far behind.*`events`"):
                await anext(slow)
            again = mesh.events()
            assert await anext(again) == TroubleBegan(Trouble("t3", "bad"))

    run(test)


def test_mesh_tracks_no_events_without_a_subscriber() -> None:
    async def test() -> None:
        async with local_mesh(nickname="a") as a:
            assert a._running.events is None
            events = a.events()
            assert a._running.events is not None
            del events
            gc.collect()
            async with local_mesh(a, nickname="b"):
                await a.wait_connected()
                assert a._running.events._peers is None
                assert await anext(a.events())

    run(test)


def test_start_and_stop_are_equivalent_to_the_context_manager() -> None:
    async def test() -> None:
        with MemoryPort() as left, MemoryState() as state:
            a = await local_mesh(nickname="a", port=left, state=state).start()
            b = await local_mesh(a, nickname="b").start()
            await b.wait_connected()
            with pytest.raises(LocalProtocolError, match="already started"):
                await a.start()
            await asyncio.gather(a.stop(), a.stop())
            await a.stop()
            assert not a.is_ready
            await b.stop()
        await local_mesh(nickname="never started").stop()

    run(test)


def test_memory_port_closes_on_context_exit_or_garbage_collection() -> None:
    with MemoryPort() as port:
        port.send(b"frame")
    assert port.fileno() == -1
    port = MemoryPort()
    del port  # A socket left open would be a ResourceWarning, which fails a test.
    gc.collect()


@pytest.mark.slow
@pytest.mark.parametrize("dialler", [0, 1])
def test_wait_connected_implies_that_the_other_end_is_connected(dialler: int) -> None:
    async def test() -> None:
        for _ in range(10):
            async with local_mesh(nickname="n0") as one, local_mesh(one, nickname="n1") as other:
                waiter, remote = (other, one) if dialler else (one, other)
                await waiter.wait_connected()
                assert remote.connected_peers() == [waiter.name]
                [peer] = waiter.find_peers(remote.config.nickname)
                async with waiter.read("hello") as messages:
                    await remote.send(waiter.name, "hello", b"hello")
                    assert (await anext(messages)).peer == peer

    run(test)
