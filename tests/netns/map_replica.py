"""A replica for test_netns_map_faults.py, which writes to one map and logs what it does and sees.

Its argument, its commands on stdin, its responses on stdout and its log are JSON. A write is
identified by its `read_clock`, which is also the value of a put.
"""

import asyncio
import contextlib
import json
import random
import sys
import time
from pathlib import Path

from meshnet import Codec, FileState, Mesh, MeshConfig
from meshnet.crdt import OrMap
from meshnet.errors import DeliveryError, StateError

HOT_KEYS = [f"hot/{number}" for number in range(20)]
MAX_COLD_KEYS = 50
VALUE_BYTES = 8192
CODEC = Codec(lambda id_: id_.to_bytes(8).ljust(VALUE_BYTES), lambda raw: int.from_bytes(raw[:8]))


def read_clock(host=0):
    """Return a time that all processes share, and that no other host can return."""
    return time.monotonic_ns() * 8 + host


class Replica:
    def __init__(self, mesh, shared, log, host, seed):
        self._mesh, self._map, self._log, self._host = mesh, shared, log, host
        self._channel, self._rng = mesh.channel("shared", OrMap), random.Random(seed)
        self._is_writing, self._writing = True, asyncio.Lock()
        self._watched, self._latest = {}, dict.fromkeys(("written", "refused", "confirmed"), 0)

    def _record(self, kind, id_, *details):
        self._latest[kind] = id_
        print(json.dumps([kind, id_, *details]), file=self._log, flush=True)

    async def watch(self):
        async for key, value in self._map.watch():
            self._record("watched", read_clock(), key, value)
            self._watched[key] = value

    async def write(self):
        size_bytes = 0
        while True:
            await asyncio.sleep(self._rng.choice([0, 0.01, self._rng.uniform(0, 0.8)]))
            async with self._writing:
                if self._is_writing:
                    await self._write_once(read_clock(self._host))
            former_bytes, size_bytes = size_bytes, self._measure().get(str(self._mesh.name), 0)
            if size_bytes < former_bytes - 4 * VALUE_BYTES:  # One write frees fewer values.
                self._record("compacted", read_clock())

    async def _write_once(self, id_):
        cold_keys = sorted(key for key in self._map if key not in HOT_KEYS)
        is_removal = False
        if self._rng.random() < 0.6:
            key = self._rng.choice(HOT_KEYS)
        elif is_removal := self._rng.uniform(0.5, 1) * MAX_COLD_KEYS < len(cold_keys):
            key = max(self._rng.sample(cold_keys, 2))  # Old keys then outlive their writers.
        else:
            key = f"cold/{id_:020}"
        self._record("begun", id_, key, is_removal, self._map.get(key))
        try:
            await (self._map.remove(key) if is_removal else self._map.put(key, id_))
        except StateError:
            self._record("refused", id_)
        else:
            self._record("written", id_, read_clock())

    async def confirm(self):
        while True:
            await asyncio.sleep(self._rng.uniform(0, 0.4))
            if (id_ := self._latest["written"]) > self._latest["confirmed"]:
                with contextlib.suppress(TimeoutError, StateError):
                    await self._mesh.wait_replicated(timeout_s=2)
                    self._record("confirmed", id_)

    def _measure(self):
        return {str(writer): size for writer, size in self._channel.measure_fragments().items()}

    async def execute(self, command):
        match command:
            case ["write", is_writing]:
                async with self._writing:
                    self._is_writing = is_writing
            case ["latest", kind]:
                return self._latest[kind]
            case ["read"]:
                watched = {key: id_ for key, id_ in self._watched.items() if id_ is not None}
                return {"map": self._map.snapshot(), "watch": watched, "sizes": self._measure()}
            case ["invite"]:
                return await self._mesh.invite()
            case ["evict", name]:
                began = read_clock()
                await self._mesh.evict(name)
                return began
        return None


async def serve(mesh, log, host, seed, has_state):
    shared = await mesh.map("shared", CODEC, timeout_s=60, allow_offline=has_state)
    replica = Replica(mesh, shared, log, host, seed)
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(f()) for f in (replica.watch, replica.write, replica.confirm)]
        print(json.dumps(str(mesh.name)), flush=True)
        while line := await asyncio.to_thread(sys.stdin.readline):
            print(json.dumps(await replica.execute(json.loads(line))), flush=True)
        for task in tasks:
            task.cancel()


async def run(state, log, host, seed, peers, token):
    """Run until stdin ends. The replica without a ``token`` is the admin."""
    try:
        async with Mesh(MeshConfig(peers=peers, token=token, open=not token), state=state) as mesh:
            if not (token or mesh.is_locked):
                await mesh.lock(force=True)
            await serve(mesh, log, host, seed, has_state=state is not None)
            if state is None:
                mesh.leave()
    except DeliveryError as error:
        if error.code != error.NOT_REPLICATED:  # A partition causes it, for unconfirmed writes.
            raise


def main(directory, log_path, **settings):
    storage = FileState(directory) if directory else contextlib.nullcontext()
    with storage as state, Path(log_path).open("a") as log:
        asyncio.run(run(state, log, **settings))


if __name__ == "__main__":
    main(**json.loads(sys.argv[1]))
