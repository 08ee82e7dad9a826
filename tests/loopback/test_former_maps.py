"""A peer of 0.5 never sees a map without its adopted keys, and a node of 0.5 is never refused."""

import asyncio
import shutil
import sys
from pathlib import Path

import pytest
from loopback.test_map_promise import adopt, list_troubles, put_all
from loopback.test_shared_map import mesh

from meshnet import FileState
from meshnet.crdt import Counter, OrSet
from meshnet.ids import ChannelId
from support import node_process
from support.configured_node import ConfiguredNode
from support.former_release import LAST_RELEASE, environment_of_release
from support.polling import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

MAP = ChannelId("m", "or-map")
STORED = Path(__file__).parent / "state_with_adoptions"
"""What fc23d498 wrote for an admin that adopted a job's writes, and sealed an evicted host's."""
READER = """
import asyncio, contextlib, sys
from meshnet import FileState, Mesh, MeshConfig

async def main(peer, directory=None):
    with FileState(directory) if directory else contextlib.nullcontext() as state:
        async with Mesh(MeshConfig(listen="127.0.0.1:0", peers=[peer]), state=state) as mesh:
            shared = await mesh.map("m", timeout_s=5, allow_offline=bool(directory))
            print(*sorted(shared), flush=True)
            await asyncio.to_thread(sys.stdin.read)
            print(*sorted(shared), flush=True)

asyncio.run(main(*sys.argv[1:]))
"""


async def start_reader(*arguments):
    """Start a program of 0.5, which prints the map's keys now, and again when its input ends."""
    pipe, environment = asyncio.subprocess.PIPE, environment_of_release(LAST_RELEASE)
    command = sys.executable, "-c", READER, *arguments
    return await asyncio.create_subprocess_exec(
        *command, env=environment, stdin=pipe, stdout=pipe, stderr=pipe
    )


async def read_with_former(*arguments):
    output, errors = await (await start_reader(*arguments)).communicate(b"")
    return output.decode(), errors.decode()


def is_held_by_neighbour(replica):
    gossip = replica._engine.gossip
    holders = gossip.confirm({}, gossip.get_other_sequences([MAP]))
    replica._drain()
    return bool(holders)


def test_stored_adoptions_and_seals_stay_readable(tmp_path):
    directory = shutil.copytree(STORED, tmp_path / "state")
    (directory / "identity").chmod(0o600)  # git does not preserve the original mode.

    async def run():
        with FileState(directory) as state:
            async with mesh(state=state, nickname="admin") as admin:
                assert await admin.map("m") == {"kept": b"1", "big": b"2", "sealed": b"3"}
                assert admin.channel("c", Counter).value.value == 6
                assert admin.channel("s", OrSet).value == {"job", "admin"}

    asyncio.run(run())


def test_nothing_is_adopted_while_a_program_of_0_5_is_known():
    async def run():
        async with mesh() as replica:
            reader = await start_reader(replica.address)
            await reader.stdout.readline()
            await put_all(replica, {"kept": b"1", "big": bytes(9000)})
            await put_all(replica, {"big": b"2"})
            await until(lambda: len(replica.connected_peers()) == 1)
            output, _ = await reader.communicate(b"")
            assert output.split() == [b"big", b"kept"]
            await put_all(replica, {"big": b"3"})
            assert not replica._engine.gossip.replica.adopters

    asyncio.run(run())


def test_program_of_0_5_is_refused_after_an_adoption():
    async def run():
        async with mesh() as replica:
            await adopt(replica)
            reading = asyncio.create_task(read_with_former(replica.address))
            await until(lambda: "peer-too-old" in list_troubles(replica), timeout_s=60)
            output, errors = await reading
            assert not output
            assert "upgrade" in errors.splitlines()[-1]

    asyncio.run(run())


@pytest.mark.parametrize("is_compacted", [False, True])
def test_program_that_rolls_back_is_refused_and_its_state_stays_intact(tmp_path, is_compacted):
    async def run():
        with FileState(tmp_path) as state:
            async with mesh(state=state) as replica:
                await adopt(replica)
                address = replica.address
                if is_compacted:
                    await replica._driver._journal._rewrite()
        output, errors = await read_with_former(address, tmp_path)
        assert not output
        assert "upgrade meshnet" in errors.splitlines()[-1]
        with FileState(tmp_path) as state:
            async with mesh(state=state) as replica:
                assert (await replica.map("m")).keys() == {"kept", "big", "own"}

    asyncio.run(run())


def test_program_rolls_back_if_nothing_was_adopted(tmp_path):
    async def run():
        with FileState(tmp_path) as state:
            async with mesh(state=state) as replica:
                await put_all(replica, {"key": b""})
                address = replica.address
        assert (await read_with_former(address, tmp_path))[0].split() == ["key", "key"]

    asyncio.run(run())


def test_node_rolls_back_rejoins_and_keeps_the_adopted_keys(tmp_path):
    async def run(node):
        async with mesh() as replica:
            node.configure(nickname="node", peers=[replica.address])
            await node.start(node_process.environment())
            await until(replica.connected_peers, timeout_s=60)
            [name] = replica.connected_peers()
            await adopt(replica)
            await until(lambda: is_held_by_neighbour(replica), timeout_s=60)
            await asyncio.to_thread(node.stop)
            await until(lambda: not replica.connected_peers())

            await node.start(environment_of_release(LAST_RELEASE))
            await until(lambda: replica.connected_peers() == [name], timeout_s=60)
            assert "peer-too-old" not in list_troubles(replica)
            await asyncio.to_thread(node.stop)

        # The node now has the only copy, and passes it on with either release.
        for environment in environment_of_release(LAST_RELEASE), node_process.environment():
            await node.start(environment)
            async with mesh(node.client.report()["listen"]) as newcomer:
                assert (await newcomer.map("m")).keys() == {"kept", "big", "own"}
            await asyncio.to_thread(node.stop)
        assert "Traceback" not in node.log

    with ConfiguredNode(tmp_path) as node:
        asyncio.run(run(node))


def test_node_of_0_5_cannot_delete_adopted_keys(tmp_path):
    async def run(node):
        async with mesh() as replica:
            _, adopter = await adopt(replica)
            node.configure(nickname="node", peers=[replica.address])
            await node.start(environment_of_release(LAST_RELEASE))
            await until(lambda: is_held_by_neighbour(replica), timeout_s=60)
            await asyncio.to_thread(node.client.rmpeer, [str(adopter)], data=True)
            await until(lambda: adopter not in replica.nicknames())
            assert "kept" in await replica.map("m")

    with ConfiguredNode(tmp_path) as node:
        asyncio.run(run(node))
