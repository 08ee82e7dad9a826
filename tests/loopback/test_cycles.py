"""Starting and stopping meshes repeatedly leaks no descriptors, threads, tasks or memory."""

import asyncio
import ctypes
import gc
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import uvloop
from attrs import define

from meshnet import Mesh, MeshConfig
from meshnet.core.gossip.state import merkle
from meshnet.core.gossip.sync import applier
from meshnet.crdt import OrSet
from meshnet.testing import MemoryPort, MemoryState
from meshnet.wire.ciphers import CipherId
from support.matrix import deep_only

PSK = bytes(32)
# Tolerance for variation without a leak: allocator pages, and objects in caches and counters.
ALLOWED_GROWTH_BYTES = 2 * 1024 * 1024
ALLOWED_OBJECTS = 200
# These bounded caches keep peer names, and slow cycles fill them faster than quick ones.
PEER_NAME_CACHES = merkle._shared_leaf, merkle.hash_key, applier._intern_id


@define(frozen=True)
class ResourceUsage:
    """A snapshot of the process's resource usage."""

    descriptors: int
    threads: int
    tasks: int
    objects: int
    memory_bytes: int

    @classmethod
    def now(cls) -> ResourceUsage:
        for cache in PEER_NAME_CACHES:
            cache.cache_clear()
        gc.collect()
        # Depending on heap layout, glibc may retain megabytes of freed packet buffers.
        getattr(ctypes.CDLL(None), "malloc_trim", int)(0)
        pages = int(Path("/proc/self/statm").read_text(encoding="ascii").split()[1])
        return cls(
            descriptors=len(list(Path("/proc/self/fd").iterdir())),
            threads=threading.active_count(),
            tasks=len(asyncio.all_tasks()),
            objects=len(gc.get_objects()),
            memory_bytes=pages * 4096,
        )


def config(**settings: object) -> MeshConfig:
    # A fixed cipher skips the cipher benchmark at start-up.
    ciphers = (CipherId.CHACHA20_POLY1305,)
    return MeshConfig(listen="127.0.0.1:0", psk=PSK, ciphers=ciphers, **settings)  # type: ignore[arg-type]


async def alone() -> None:
    """Start a mesh and stop it immediately."""
    port = MemoryPort()
    async with Mesh(config(), port):
        pass
    port.close()


async def pair() -> None:
    """Start two meshes, connect them and stop them."""
    async with (
        Mesh(config()) as one,
        Mesh(config(peers=[one.address])) as other,
    ):
        await asyncio.gather(one.wait_connected(), other.wait_connected())


async def unreachable_peers() -> None:
    """Start a mesh, dial closed ports, and stop while a lookup or dial may be in flight."""
    async with Mesh(config(peers=["127.0.0.9:1", "127.0.0.10:1"])) as mesh:
        await asyncio.sleep(0)
        mesh.connect("127.0.0.11:1")


async def with_state() -> None:
    """Start a mesh with a state, persist an update and stop."""
    state = MemoryState()
    async with Mesh(config(), state=state) as mesh:
        await mesh.channel("cycles", OrSet).update(OrSet.add, "kept")
    state.close()


@pytest.mark.slow
@deep_only(
    cases=[
        "alone-asyncio",
        "alone-uvloop",
        "pair-asyncio",
        "unreachable-peers-asyncio",
        "unreachable-peers-uvloop",
        "with-state-uvloop",
    ]
)
@pytest.mark.parametrize("loop", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
@pytest.mark.parametrize(
    ("cycle", "count"),
    [(alone, 1000), (unreachable_peers, 300), (pair, 100), (with_state, 100)],
    ids=["alone", "unreachable-peers", "pair", "with-state"],
)
def test_start_stop_cycles_leak_nothing(
    loop: Callable[[Awaitable[None]], None], cycle: Callable[[], Awaitable[None]], count: int
) -> None:
    async def test() -> None:
        # The default pool adds a thread whenever a job arrives before a worker is marked idle.
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
        for _ in range(100):  # Warm up the caches and the allocator.
            await cycle()
        before = ResourceUsage.now()
        for _ in range(count):
            await cycle()
        after = ResourceUsage.now()
        assert (after.descriptors, after.threads, after.tasks) == (
            before.descriptors,
            before.threads,
            before.tasks,
        )
        assert after.objects - before.objects < ALLOWED_OBJECTS
        assert after.memory_bytes - before.memory_bytes < ALLOWED_GROWTH_BYTES

    loop(test())
