"""A peer process for the large-state join test, which measures how long its event loop blocks.

Each line on stdin is a command, and each line on stdout is the JSON response. Durations are CPU
time of the loop's thread, so other processes on the machine do not affect them. They are measured
per callback and per loop iteration; the latter bounds the delay of an arriving datagram.
"""

import asyncio
import contextlib
import json
import sys
import time
from asyncio import base_events, events
from collections.abc import Callable
from pathlib import Path
from typing import Any

from meshnet import Mesh, MeshConfig
from meshnet.core.engine import engine as engine_module
from meshnet.crdt import LwwMap, Origin
from meshnet.ids import PeerName
from meshnet.node.gc_tuning import tune_gc
from meshnet.store.state import FileState

CHANNEL = "joined"
PING_INTERVAL_S = 0.01
# Persist the replica often enough that a write happens during the join.
PERSIST_INTERVAL_S = 1.0
SLOW_CALLBACK_S = 0.002


class LoopProfiler:
    """Measures the CPU time of every event-loop callback and iteration."""

    def __init__(self) -> None:
        self.long: list[tuple[float, str]] = []
        self.longest_round_s = 0.0
        self.longest_s = 0.0
        self.count = 0

    def watch(self) -> None:
        run: Callable[[Any], None] = events.Handle._run
        profiler = self

        def measured(self: events.Handle) -> None:
            start = time.thread_time()
            run(self)
            profiler.add(time.thread_time() - start, self)

        events.Handle._run = measured  # type: ignore[method-assign]
        run_once = base_events.BaseEventLoop._run_once

        def measured_round(self: base_events.BaseEventLoop) -> None:
            start = time.thread_time()
            run_once(self)
            profiler.longest_round_s = max(profiler.longest_round_s, time.thread_time() - start)

        base_events.BaseEventLoop._run_once = measured_round

    def add(self, spent_s: float, handle: events.Handle) -> None:
        self.count += 1
        self.longest_s = max(self.longest_s, spent_s)
        if spent_s > SLOW_CALLBACK_S:
            self.long.append((spent_s, repr(handle)))

    def take(self) -> dict[str, Any]:
        """Return the statistics collected since the previous call, and reset them."""
        slowest = [f"{1000 * spent_s:.1f} ms {what}" for spent_s, what in sorted(self.long)[-10:]]
        response = {
            "longest_s": self.longest_s,
            "longest_round_s": self.longest_round_s,
            "over_2_ms": len(self.long),
            "over_4_ms": sum(spent_s > 2 * SLOW_CALLBACK_S for spent_s, _ in self.long),
            "count": self.count,
            "which": slowest,
        }
        self.long, self.longest_s, self.longest_round_s, self.count = [], 0.0, 0.0, 0
        return response


class Pinger:
    """Pings a peer every 10 ms over the data session and counts the replies."""

    def __init__(self, mesh: Mesh, peer: PeerName) -> None:
        self._mesh = mesh
        self._peer = peer
        self._answered = 0
        self._in_flight: set[asyncio.Task[None]] = set()
        self._sender = asyncio.ensure_future(self._send())

    async def _send(self) -> None:
        while True:
            task = asyncio.ensure_future(self._ping())
            self._in_flight.add(task)
            task.add_done_callback(self._in_flight.discard)
            await asyncio.sleep(PING_INTERVAL_S)

    async def _ping(self) -> None:
        if await self._mesh.ping(self._peer) is not None:
            self._answered += 1

    def take(self) -> int:
        """Return the number of replies since the previous call."""
        answered, self._answered = self._answered, 0
        return answered

    def stop(self) -> None:
        self._sender.cancel()


def put_many(value: LwwMap, origin: Origin, count: int) -> LwwMap:
    delta = LwwMap()
    for number in range(count):
        delta.apply(value.put(origin, f"record {number}", number.to_bytes(10, "big")))
    return delta


async def serve(directory: Path) -> None:
    loop = asyncio.get_running_loop()
    reader = asyncio.StreamReader()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    config = MeshConfig(listen="127.0.0.1:0", psk=bytes(32), discovery=False)
    profiler = LoopProfiler()
    pinger: Pinger | None = None
    with tune_gc(loop), contextlib.closing(FileState(directory)) as state:
        async with Mesh(config, state=state) as mesh:
            channel = mesh.channel(CHANNEL, LwwMap)
            profiler.watch()
            while line := await reader.readline():
                command, *words = line.decode().split()
                response: Any = None
                if command == "who":
                    response = {"name": str(mesh.name), "address": mesh.address}
                elif command == "write":
                    await channel.update(put_many, int(words[0]))
                elif command == "connect":
                    mesh.connect(words[0])
                elif command == "ping":
                    peer = PeerName.parse(words[0])
                    while await mesh.ping(peer) is None:
                        await asyncio.sleep(0.05)
                    pinger = Pinger(mesh, peer)
                elif command == "pings":
                    assert pinger is not None, "send the ping command first"
                    response = pinger.take()
                elif command == "has":
                    response = len(channel.value._writes)
                elif command == "turns":
                    response = profiler.take()
                sys.stdout.write(json.dumps(response) + "\n")
                sys.stdout.flush()
            if pinger is not None:
                pinger.stop()


if __name__ == "__main__":
    engine_module.PERSIST_INTERVAL_S = PERSIST_INTERVAL_S
    asyncio.run(serve(Path(sys.argv[1])))
