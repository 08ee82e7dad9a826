"""One peer of test_channels.py, for any release. It prints its measurements as a line of JSON.

python channel_peer.py write KEYS DIRECTORY    # serves until its stdin ends
python channel_peer.py read KEYS ADDRESS
"""

import asyncio
import json
import re
import sys
import time
from pathlib import Path

from meshnet import FileState, Mesh, MeshConfig, crdt

CHUNK_KEYS = 10_000
VALUE = bytes(20)


def report(started_at: float, **fields: str) -> None:
    seconds = time.perf_counter() - started_at
    [peak_kib] = re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text("ascii"))
    print(json.dumps({"seconds": seconds, "mib": int(peak_kib) / 1024, **fields}), flush=True)


async def write(count: int, directory: str) -> None:
    with FileState(directory) as state:
        async with Mesh(MeshConfig(listen="127.0.0.1:0"), state=state) as mesh:
            channel, started_at = mesh.channel("bulk", crdt.OrMap), time.perf_counter()
            for first in range(0, count, CHUNK_KEYS):
                keys = [f"key-{number}" for number in range(first, min(count, first + CHUNK_KEYS))]
                if hasattr(crdt, "Batch"):
                    batch = crdt.Batch()
                    for key in keys:
                        batch.add(crdt.OrMap.put, key, VALUE)
                    await channel.update(batch)
                else:
                    await asyncio.gather(*(channel.update(crdt.OrMap.put, k, VALUE) for k in keys))
            report(started_at, address=mesh.address)
            await asyncio.to_thread(sys.stdin.read)


async def read(count: int, address: str) -> None:
    async with Mesh(MeshConfig(listen="127.0.0.1:0", peers=[address])) as mesh:
        started_at = time.perf_counter()
        channel = mesh.channel("bulk", crdt.OrMap)
        await mesh.wait_synced()
        await channel.wait_consistent()
        assert len(channel.value) == count
        report(started_at)


if __name__ == "__main__":
    role, count, argument = sys.argv[1:]
    asyncio.run({"write": write, "read": read}[role](int(count), argument))
