"""Benchmarks a 16 MiB RPC response between two peers in one process.

Its CPU time is compared with sending the same bytes as messages, and the session's RTT during the
transfer with the idle RTT.
"""

import asyncio
import os
import time
from collections.abc import Callable
from statistics import median

from meshnet import Mesh
from meshnet.core.datapath.messaging import MAX_PAYLOAD_BYTES
from meshnet.core.rpc.messages import MAX_RESPONSE_BYTES
from support.two_meshes import two

# About as many messages as `ask` keeps in flight on such a path, or slightly more.
CONCURRENCY = 32
IDLE_S = 1.0


async def measure_rtt_s(one: Mesh, other: Mesh, is_done: Callable[[], bool]) -> float:
    """Ping ``other`` until ``is_done`` returns True, and return the median RTT."""
    samples: list[float] = []
    while not is_done():
        rtt_s = await one.ping(other.name)
        assert rtt_s is not None
        samples.append(rtt_s)
        await asyncio.sleep(0.002)
    return median(samples)


async def send_as_messages(one: Mesh, other: Mesh, content: bytes) -> None:
    starts = iter(range(0, len(content), MAX_PAYLOAD_BYTES))

    async def send() -> None:
        for start in starts:
            await one.send(other.name, "bytes", content[start : start + MAX_PAYLOAD_BYTES])

    await asyncio.gather(*(send() for _ in range(CONCURRENCY)))


def test_large_rpc_response() -> None:
    content = os.urandom(MAX_RESPONSE_BYTES)

    async def test() -> None:
        async with two() as (one, other):
            idle_until = time.perf_counter() + IDLE_S
            idle_s = await measure_rtt_s(one, other, lambda: time.perf_counter() > idle_until)
            async with one.read("bytes") as messages:

                async def read() -> None:
                    async for _ in messages:
                        pass

                reader = asyncio.create_task(read())
                started_s = time.process_time()
                await send_as_messages(other, one, content)
                messages_s = time.process_time() - started_s
                reader.cancel()
            async with other.answer("bytes", lambda _request: content):
                started_s = time.process_time()
                assert await one.ask(other.name, "bytes") == content
                response_s = time.process_time() - started_s
                request = asyncio.create_task(one.ask(other.name, "bytes"))
                busy_s = await measure_rtt_s(one, other, request.done)
            print(
                f"\n16 MiB as an RPC response: {response_s / messages_s:.2f} x the CPU time of "
                "messages; "
                f"RTT during the transfer: {busy_s / idle_s:.1f} x the idle RTT"
            )

    asyncio.run(asyncio.wait_for(test(), 120))
