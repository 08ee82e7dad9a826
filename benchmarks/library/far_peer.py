"""One peer of test_long_paths.py, for any release. It prints its measurements as a line of JSON.

python far_peer.py serve KEYS
python far_peer.py sync ADDRESS
python far_peer.py ask ADDRESS BYTES
"""

import asyncio
import json
import statistics
import sys
import time

from meshnet import Mesh, MeshConfig, crdt

PING_INTERVAL_S = 0.05
PSK = bytes(32)


async def serve(keys: str) -> None:
    async with (
        Mesh(MeshConfig(psk=PSK)) as mesh,
        mesh.answer("file", lambda request: bytes(int(request.payload))),
    ):
        for first in range(0, int(keys), 10_000):
            batch = crdt.Batch()
            for number in range(first, min(first + 10_000, int(keys))):
                batch.add(crdt.OrMap.put, f"key-{number}", bytes(20))
            await mesh.channel("bulk", crdt.OrMap).update(batch)
        print("ready", flush=True)
        await asyncio.sleep(3600)


async def measure(mesh: Mesh, transfer: asyncio.Future) -> None:
    """Print the duration of a transfer, and the RTTs of the pings beside it."""
    started_at = time.perf_counter()
    pings = []
    while not transfer.done():
        pings += [asyncio.create_task(mesh.ping(peer)) for peer in mesh.connected_peers()]
        await asyncio.wait([transfer], timeout=PING_INTERVAL_S)
    seconds = time.perf_counter() - started_at
    transfer.result()
    rtts = list(filter(None, await asyncio.gather(*pings)))
    p90 = statistics.quantiles(rtts, n=10)[-1]
    print(json.dumps({"seconds": seconds, "median ping": statistics.median(rtts), "p90 ping": p90}))
    mesh.leave()


async def sync(address: str) -> None:
    async with Mesh(MeshConfig(peers=[address], psk=PSK)) as mesh:
        await measure(mesh, asyncio.ensure_future(mesh.wait_synced()))


async def ask(address: str, size_bytes: str) -> None:
    async with Mesh(MeshConfig(peers=[address], psk=PSK)) as mesh:
        await mesh.wait_connected(timeout_s=30)
        call = mesh.ask(mesh.connected_peers()[0], "file", size_bytes.encode(), timeout_s=30)
        await measure(mesh, asyncio.ensure_future(call))


if __name__ == "__main__":
    role, *arguments = sys.argv[1:]
    asyncio.run({"serve": serve, "sync": sync, "ask": ask}[role](*arguments))
