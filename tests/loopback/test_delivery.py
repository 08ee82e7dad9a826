"""`Mesh.wait_delivered` returns only when the selected peers read the writes, or have failed."""

import asyncio
import contextlib
import json
import signal
import sys

import pytest

from meshnet import Mesh, MeshConfig
from meshnet.aio import replication
from meshnet.core.gossip.channels.open_channel import OpenChannel
from meshnet.errors import DeliveryError
from support.former_release import LAST_RELEASE, environment_of, environment_of_release
from support.polling import until
from support.tree import ROOT

WORKER = """
import asyncio, sys
from meshnet import Mesh, MeshConfig

async def main():
    async with Mesh(MeshConfig(listen="127.0.0.1:0", peers=sys.argv[1:], nickname="child")):
        await asyncio.sleep(120)

asyncio.run(main())
"""


@contextlib.asynccontextmanager
async def worker(*others, **settings):
    config = MeshConfig(listen="127.0.0.1:0", peers=[m.address for m in others], **settings)
    async with asyncio.timeout(90), Mesh(config) as mesh:
        sessions = await mesh.map("sessions", timeout_s=30)
        await mesh.set_tags(role="web")
        if others:
            await until(lambda: mesh.name in (peer.name for peer in others[0].peers(role="web")))
        yield mesh, sessions


@contextlib.asynccontextmanager
async def child(mesh, environment):
    arguments = sys.executable, "-P", "-c", WORKER, mesh.address
    process = await asyncio.create_subprocess_exec(*arguments, env=environment)
    try:
        await until(lambda: "child" in map(mesh.nicknames().get, mesh.connected_peers()))
        yield process
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()


def test_every_read_after_the_wait_sees_the_write():
    async def log_in_and_out(mesh, sessions, readers, key):
        await sessions.put(key, b"")
        await mesh.wait_delivered(role="web", timeout_s=60)
        assert all(key in each for each in readers)
        await sessions.remove(key)
        await mesh.wait_delivered(role="web", timeout_s=60)
        assert not any(key in each for each in readers)

    async def test():
        async with worker() as (a, here), worker(a) as (_, one), worker(a) as (_, other):
            # These are more than a peer serves at once.
            keys = map(str, range(150))
            await asyncio.gather(*(log_in_and_out(a, here, (one, other), key) for key in keys))

    asyncio.run(test())


def test_the_wait_covers_a_backlog_that_the_reader_merges_in_many_steps():
    async def test():
        async with worker() as (a, here), worker(a) as (_, there):
            await here.put_all(dict.fromkeys(map(str, range(10_000)), b""))
            await a.wait_delivered(timeout_s=60)
            assert len(there) == 10_000

    asyncio.run(test())


def test_a_peer_that_stores_the_write_but_does_not_merge_it_is_named(monkeypatch):
    async def test():
        async with worker() as (a, here), worker(a) as (b, there):
            with monkeypatch.context() as patch:
                patch.setattr(OpenChannel, "work", lambda *_: [])
                await here.put("user", b"")
                await a.wait_replicated(timeout_s=30)
                with pytest.raises(TimeoutError, match=b.name.short):
                    await a.wait_delivered(timeout_s=0.3)
                await a.wait_delivered(role="db", timeout_s=30)
            await a.wait_delivered(timeout_s=30)
            assert "user" in there

    asyncio.run(test())


def test_the_wait_does_not_include_a_recomputation(monkeypatch):
    async def test():
        async with worker() as (a, here), worker(a) as (_, there):
            await here.put("user", b"")
            await a.wait_delivered(timeout_s=30)
            monkeypatch.setattr(OpenChannel, "_start_refold", lambda _: None)
            there._channel._opened.fold.is_monotonic = False
            await here.remove("user")
            await a.wait_delivered(timeout_s=30)
            assert "user" not in there
            assert there._channel.is_behind
            monkeypatch.undo()

    asyncio.run(test())


@pytest.mark.slow
@pytest.mark.parametrize("fault", [signal.SIGSTOP, signal.SIGKILL], ids=["hung", "killed"])
def test_a_failed_peer_is_skipped(fault):
    async def test():
        async with (
            worker() as (a, here),
            worker(a) as (_, there),
            child(a, environment_of(ROOT)) as process,
        ):
            process.send_signal(fault)
            await here.put("user", b"")
            await a.wait_delivered(timeout_s=60)
            assert "user" in there

    asyncio.run(test())


@pytest.mark.slow
def test_a_peer_of_the_last_release_is_an_error_unless_the_tags_omit_it():
    async def test(environment):
        async with worker() as (a, here), worker(a) as (_, there), child(a, environment):
            await here.put("user", b"")
            with pytest.raises(DeliveryError, match="child"):
                await a.wait_delivered()
            await a.wait_delivered(role="web", timeout_s=30)
            assert "user" in there

    asyncio.run(test(environment_of_release(LAST_RELEASE)))


def test_a_malformed_request_is_refused():
    async def test():
        async with worker() as (a, _), worker(a) as (b, _):
            version = {"name": "sessions", "type": "or-map", "sequence": "1"}
            for payload in b"\xff", b"[]", json.dumps({"versions": [version]}).encode():
                with pytest.raises(DeliveryError, match="malformed"):
                    await a._router.rpc.request(
                        b.name, replication.DELIVERY_TOPIC, payload, 30, fail_fast=True
                    )

    asyncio.run(test())
