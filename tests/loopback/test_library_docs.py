"""Runs the code examples in docs/guides/library.md and docs/internals/state.md."""

import ast
import asyncio
import re
from pathlib import Path
from typing import Any, get_args
from unittest.mock import AsyncMock

import pytest

import meshnet
from meshnet import JSON, FileState, Mesh, MeshConfig
from meshnet.crdt import Counter
from meshnet.events import MeshEvent
from meshnet.wire import crypto
from support.pages import page, python_blocks, section, tables
from support.polling import until
from support.two_meshes import two


async def run(source: str, **names: Any) -> None:
    """Execute ``source``, which may use top-level await, with ``names`` as its globals."""
    code = compile(source, "page", "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
    await eval(code, names)


async def run_messages_example() -> None:
    [block] = python_blocks(section(page("guides/library.md"), "Send a message"))
    sending, reading = block.split("\n\n")
    printed = asyncio.get_running_loop().create_future()
    async with Mesh(MeshConfig(listen="127.0.0.1:0")) as a:
        config = MeshConfig(listen="127.0.0.1:0", nickname="host-b", peers=[a.address])
        async with Mesh(config) as b:
            reader = asyncio.create_task(
                run(reading, mesh=b, print=lambda *what: printed.set_result(what))
            )
            await a.wait_connected()
            await run(sending, mesh=a)
            assert await printed == (a.name, b"hello")
            reader.cancel()


async def run_rpc_example() -> None:
    server_code, client_code = python_blocks(
        section(page("guides/library.md"), "Call a peer by RPC")
    )
    printed: list[bytes] = []
    async with Mesh(MeshConfig(listen="127.0.0.1:0")) as a:
        config = MeshConfig(listen="127.0.0.1:0", nickname="host-b", peers=[a.address])
        async with Mesh(config) as b:
            server = asyncio.create_task(run(server_code, mesh=b, asyncio=asyncio))
            await until(lambda: a.peers(role="worker"))
            await run(client_code, mesh=a, print=printed.append)
            assert printed[0] == b"".join(printed[1:]) == b"0 1 4 9 "
            server.cancel()


async def run_events_example() -> None:
    [block] = python_blocks(section(page("guides/library.md"), "Watch peers and troubles"))
    printed: asyncio.Queue[tuple[object, ...]] = asyncio.Queue()
    async with Mesh(MeshConfig(listen="127.0.0.1:0")) as a:
        names = {**vars(meshnet.events), "mesh": a, "print": lambda *what: printed.put_nowait(what)}
        reader = asyncio.create_task(run(block, **names))
        config = MeshConfig(listen="127.0.0.1:0", nickname="host-b", peers=[a.address])
        async with Mesh(config):
            while await printed.get() != ("host-b", "is reachable"):
                pass
        while await printed.get() != ("host-b", "is unreachable:", "goodbye"):
            pass
    await reader


def test_map_tag_and_channel_examples_print_what_they_have_written() -> None:
    def read_block(heading: str) -> str:
        [block] = python_blocks(section(page("guides/library.md"), heading))
        return block

    async def test() -> None:
        printed: list[tuple[object, ...]] = []
        names = {"JSON": JSON, "Counter": Counter, "print": lambda *what: printed.append(what)}
        async with two() as (a, b):
            watching = asyncio.create_task(run(read_block("Share a map"), mesh=a, **names))
            await until(lambda: len(printed) == 2)
            await run(read_block("Find peers by tag"), mesh=b, **names)
            await until(lambda: a.peers(zone="a"))
            await run(read_block("Find peers by tag"), mesh=a, **names)
            await run(read_block("Use other CRDTs"), mesh=a, **names)
            limits = {"rps": 100}
            assert printed == [(limits, None, 2), ("limits", limits), (b.name, "a"), (1,)]
        await watching

    asyncio.run(asyncio.wait_for(test(), 30))


def test_periodic_job_example_runs_on_the_peer_with_the_lowest_name() -> None:
    [block] = python_blocks(section(page("guides/library.md"), "Run a periodic job"))
    one_round = block.replace("while True", "for _ in [0]").replace("sleep(60)", "sleep(0)")

    async def count_runs(mesh: Mesh) -> int:
        job = AsyncMock()
        await run(one_round, mesh=mesh, asyncio=asyncio, send_reminders=job)
        return job.await_count

    async def test() -> None:
        async with two() as meshes:
            low, high = sorted(meshes, key=lambda mesh: mesh.name)
            await low.set_tags(role="web")
            await high.set_tags(role="web")
            await until(lambda: low.peers(role="web") and high.peers(role="web"))
            assert [await count_runs(low), await count_runs(high)] == [1, 0]
            await low.stop()
            await until(lambda: not high.peers())
            assert await count_runs(high) == 1

    asyncio.run(asyncio.wait_for(test(), 30))


def test_events_example_reports_reachability_changes() -> None:
    asyncio.run(asyncio.wait_for(run_events_example(), 30))


def test_every_event_is_documented() -> None:
    [rows] = tables(section(page("guides/library.md"), "Events"))
    listed = {name for row in rows for name in re.findall(r"`([A-Z]\w+\([\w, ]*\))`", row[0])}
    assert listed == {
        f"{event.__name__}({', '.join(event.__match_args__)})" for event in get_args(MeshEvent)
    }


def test_messages_example_delivers_the_message() -> None:
    asyncio.run(asyncio.wait_for(run_messages_example(), 30))


def test_rpc_example_returns_the_response() -> None:
    asyncio.run(asyncio.wait_for(run_rpc_example(), 30))


def test_cache_example_keeps_the_key_of_the_command_across_a_restart(tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("MESHNET_PASSWORD", "secret")
    monkeypatch.setattr(crypto, "argon2id", lambda password, salt: crypto.blake2s(password + salt))
    command, replica = python_blocks(
        section(page("guides/library.md"), "Keep data across restarts")
    )

    async def test() -> None:
        printed: asyncio.Queue[tuple[object, ...]] = asyncio.Queue()
        names: dict[str, Any] = {"__name__": "", "print": lambda *what: printed.put_nowait(what)}
        exec(command.replace('":0"', '"127.0.0.1:0"') + replica, names)
        for is_restart in (False, True):
            async with Mesh(MeshConfig(listen="127.0.0.1:0", password="secret")) as seed:
                serving = asyncio.create_task(names["serve"](tmp_path, "127.0.0.1:0", seed.address))
                assert await printed.get() == ("loaded", {"k": "v"} if is_restart else {})
                if not is_restart:
                    await names["put"](seed.address, "k", "v")
                    assert await printed.get() == ("k", "v")
                serving.cancel()
                await asyncio.wait([serving])

    asyncio.run(asyncio.wait_for(test(), 30))


def test_state_examples_persist_identity_and_journal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    names: list[object] = []
    block, journal_block = python_blocks(page("internals/state.md"))
    block = block.replace("MeshConfig()", 'MeshConfig(listen="127.0.0.1:0")')
    block = block.replace("...", "names.append(mesh.name)")
    for _ in range(2):
        asyncio.run(run(block, FileState=FileState, Mesh=Mesh, MeshConfig=MeshConfig, names=names))
    assert names[0] == names[1]
    with FileState("directory") as state:
        exec(journal_block, {"state": state})
        assert state.journal_of("names").records() == [b"www"]
