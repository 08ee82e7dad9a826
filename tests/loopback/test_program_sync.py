"""A program waits for the state of a mesh of any size, but not for a peer that sends nothing."""

import asyncio
import contextlib
import os

import pytest

from meshnet import Mesh, MeshConfig
from meshnet.features.programs import peer
from meshnet.ids import join_host_port, split_host_port

pytestmark = pytest.mark.slow

TIMEOUT_S = 1.5
BYTES_PER_S = 300_000
FRAGMENT_BYTES = 1_200_000


async def join_over_slow_line(*, stalls_after_bytes):
    """Fetch one large fragment through a proxy, and return the seconds that it took."""

    async def pipe(reader, writer):
        sent = 0
        with contextlib.suppress(OSError), contextlib.closing(writer):
            while data := await reader.read(5000):
                sent += len(data)
                if sent < stalls_after_bytes:
                    writer.write(data)
                await asyncio.sleep(len(data) / BYTES_PER_S)

    async def forward(reader, writer):
        replies, requests = await asyncio.open_connection(*split_host_port(first.address, 0))
        await asyncio.gather(pipe(reader, requests), pipe(replies, writer))

    options = {"listen": "127.0.0.1:0", "discovery": False}
    async with asyncio.timeout(60), Mesh(MeshConfig(**options)) as first:
        values = {str(number): os.urandom(1000) for number in range(FRAGMENT_BYTES // 1000)}
        await (await first.map("large")).put_all(values)
        async with await asyncio.start_server(forward, "127.0.0.1") as proxy:
            address = join_host_port(*proxy.sockets[0].getsockname())
            async with Mesh(MeshConfig(**options, peers=[address])) as newcomer:
                loop = asyncio.get_running_loop()
                started_at = loop.time()
                await peer.wait_while_syncing(newcomer)
                assert newcomer.has_synced
                return loop.time() - started_at


@pytest.fixture(autouse=True)
def _short_timeout(monkeypatch):
    monkeypatch.setattr(peer, "_SYNC_TIMEOUT_S", TIMEOUT_S)


def test_wait_lasts_while_one_fragment_arrives():
    assert asyncio.run(join_over_slow_line(stalls_after_bytes=float("inf"))) > 2 * TIMEOUT_S


def test_wait_fails_once_nothing_arrives():
    with pytest.raises(TimeoutError, match=f"{TIMEOUT_S} s"):
        asyncio.run(join_over_slow_line(stalls_after_bytes=FRAGMENT_BYTES // 4))
