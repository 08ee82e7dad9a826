"""An asynchronous call on another event loop than the mesh's raises, and names the blocking API."""

import asyncio
import contextlib
import inspect
from types import SimpleNamespace

import pytest

from meshnet import Addresses, HelperProcess, Mesh, MeshConfig, Names, Policies, Services
from meshnet.crdt import OrMap
from meshnet.errors import LocalProtocolError
from meshnet.features.endpoints.endpoints import Endpoints
from meshnet.vxlan import open_fast_path

TIMEOUT_S = 30
CONFIG = MeshConfig(listen="127.0.0.1:0")


@pytest.fixture
def world():
    """Two connected peers, whose loop runs only during ``world.run``."""

    async def start():
        mesh, other = [await stack.enter_async_context(Mesh(CONFIG)) for _ in range(2)]
        other.connect(mesh.address)
        await mesh.wait_connected(timeout_s=TIMEOUT_S)
        return SimpleNamespace(mesh=mesh, other=other, run=runner.run, stack=stack)

    stack = contextlib.AsyncExitStack()
    with asyncio.Runner() as runner:
        yield runner.run(start())
        runner.run(stack.aclose())


def assert_refused(call):
    async def attempt():
        await call()

    async def take_one_step():
        with contextlib.closing(attempt()) as coroutine, contextlib.suppress(StopIteration):
            coroutine.send(None)

    with pytest.raises(LocalProtocolError, match=r"meshnet\.sync"):
        asyncio.run(take_one_step())


def test_refused_update_changes_nothing(world):
    async def open_channel():
        return world.mesh.channel("settings", OrMap)

    channel = world.run(open_channel())
    assert_refused(lambda: channel.update(OrMap.put, "refused", b""))
    world.run(channel.update(OrMap.put, "accepted", b""))
    assert list(channel.value) == ["accepted"]


def test_every_public_coroutine_is_refused(world):
    async def create_objects():
        mesh, enter = world.mesh, world.stack.enter_async_context
        addresses = await enter(Addresses(mesh))
        endpoints = await enter(Endpoints(addresses))
        helper = await enter(HelperProcess(["sleep", "600"], name="sleep"))
        streams = mesh.events(), mesh.channel("c", OrMap).changes(), addresses.lost()
        features = addresses, endpoints, Names(mesh), Policies(mesh), Services(endpoints)
        return mesh, mesh.channel("c", OrMap), mesh.read("t"), helper, *streams, *features

    for each in world.run(create_objects()):
        methods = inspect.getmembers(type(each), inspect.iscoroutinefunction)
        assert methods
        if isinstance(each, Services):
            assert_refused(each.changes().__anext__)
        for name, _ in methods:
            if name.startswith("__") or not name.startswith("_"):
                assert_refused(getattr(each, name))
    assert_refused(lambda: open_fast_path(world.mesh))


def test_rpc_works_after_refused_calls(world):
    mesh, other = world.mesh, world.other
    assert_refused(lambda: mesh.ask(other.name, "echo"))
    assert_refused(lambda: anext(aiter(mesh.ask(other.name, "echo"))))
    assert_refused(lambda: other.answer("echo", bytes).__aenter__())

    async def ask():
        async with other.answer("echo", lambda request: request.payload):
            return await mesh.ask(other.name, "echo", b"hello", timeout_s=TIMEOUT_S)

    assert world.run(ask()) == b"hello"


def test_stopped_mesh_belongs_to_no_loop(world):
    async def write_and_stop():
        channel = world.mesh.channel("settings", OrMap)
        changes = channel.changes()
        await channel.update(OrMap.put, "key", b"")
        await world.mesh.stop()
        return changes

    async def read_and_restart(changes):
        async with world.mesh:
            return [change.key async for change in changes]

    assert asyncio.run(read_and_restart(world.run(write_and_stop()))) == ["key"]
