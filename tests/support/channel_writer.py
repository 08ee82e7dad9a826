"""Crash test of channels: kill a mesh repeatedly while it updates a channel.

Run as a program. Each incarnation is a child process that reports acknowledged updates through a
pipe. The next incarnation verifies that it has recovered all of them before it writes.
"""

import asyncio
import itertools
import os
import random
import signal
import sys
import time
from pathlib import Path

from meshnet import Mesh, MeshConfig
from meshnet.crdt import OrSet
from meshnet.store.state import FileState

CHANNEL = "kills"
_MAX_STARTUP_S = 0.1
_MAX_LIFETIME_S = 0.4
_CONCURRENT_UPDATES = 3


async def write_until_killed(directory: Path, pipe: int, acknowledged: set[str]) -> None:
    """Verify the recovered elements, report `ready`, then report each acknowledged update."""
    state = FileState(directory)
    config = MeshConfig(listen="127.0.0.1:0", psk=bytes(32))
    async with Mesh(config, state=state) as mesh:
        channel = mesh.channel(CHANNEL, OrSet)
        while channel.is_behind:
            await asyncio.sleep(0)
        missing = acknowledged - set(channel.value)
        assert not missing, f"acknowledged updates were lost: {sorted(missing)}"
        fragment = mesh._running_engine.gossip.replica.get(channel._opened.id, mesh.name)
        sequence = fragment.head.sequence if fragment is not None else 0
        os.write(pipe, f"ready {sequence}\n".encode())

        async def add(element: str) -> None:
            await channel.update(OrSet.add, element)
            os.write(pipe, f"added {element}\n".encode())

        for number in itertools.count():
            generation = state.generation
            await asyncio.gather(
                *(add(f"{generation}/{number}/{one}") for one in range(_CONCURRENT_UPDATES))
            )


def run_and_kill(
    directory: Path, acknowledged: set[str], lifetime_s: float, *, from_fork: bool
) -> list[tuple[str, str]]:
    """Fork a writer, kill it after ``lifetime_s``, and return the lines that it reported.

    The time counts from the fork if ``from_fork`` is set, and otherwise from the `ready` line.
    """
    reading, writing = os.pipe()
    child = os.fork()
    if child == 0:
        try:
            asyncio.run(write_until_killed(directory, writing, acknowledged))
        finally:
            os._exit(1)
    os.close(writing)
    with os.fdopen(reading, "rb") as pipe:
        first = b"" if from_fork else pipe.readline()
        time.sleep(lifetime_s)
        os.kill(child, signal.SIGKILL)
        _, status = os.waitpid(child, 0)
        output = first + pipe.read()
    assert os.WIFSIGNALED(status), f"the writer exited with {os.waitstatus_to_exitcode(status)}"
    lines = output.decode().splitlines()
    return [(kind, text) for kind, _, text in (line.partition(" ") for line in lines)]


def main(directory: Path, duration_s: float, seed: int) -> None:
    rng = random.Random(seed)
    acknowledged: set[str] = set()
    sequence, kills = 0, 0
    deadline = time.monotonic() + duration_s
    while time.monotonic() < deadline:
        from_fork = rng.random() < 0.3
        lifetime_s = rng.uniform(0, _MAX_STARTUP_S if from_fork else _MAX_LIFETIME_S)
        output = run_and_kill(directory, acknowledged, lifetime_s, from_fork=from_fork)
        for kind, text in output:
            if kind == "added":
                acknowledged.add(text)
            else:
                assert int(text) >= sequence, "the sequence number decreased"
                sequence = int(text)
        kills += 1
    print(kills, len(acknowledged))


if __name__ == "__main__":
    main(Path(sys.argv[1]), float(sys.argv[2]), int(sys.argv[3]))
