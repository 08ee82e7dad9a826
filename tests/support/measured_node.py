"""A node process linked to many in-process peers, for measuring the node's resource usage."""

import asyncio
import os
import re
import subprocess
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

from attrs import define

from meshnet import Mesh, MeshConfig
from meshnet.client import Client
from meshnet.errors import ApiError
from meshnet.wire.ciphers import CipherId
from support.node_process import environment, node_command

_TICKS_PER_S = os.sysconf("SC_CLK_TCK")


@define(frozen=True)
class MeasuredNode:
    """A node process that has a link and a session to each of a number of peers."""

    pid: int
    api: Path

    def memory_bytes(self) -> int:
        """Return the process's resident set size."""
        status = Path(f"/proc/{self.pid}/status").read_text(encoding="ascii")
        found = re.search(r"^VmRSS:\s+(\d+) kB", status, re.MULTILINE)
        assert found is not None
        return int(found[1]) * 1024

    def cpu_s(self) -> float:
        """Return the process's CPU time: utime plus stime (proc(5))."""
        text = Path(f"/proc/{self.pid}/stat").read_text(encoding="ascii")
        fields = text.rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / _TICKS_PER_S


@asynccontextmanager
async def run_node_with_peers(
    directory: Path, peers: int, *options: str, python: Path | None = None
) -> AsyncIterator[MeasuredNode]:
    """Run a node without a TAP device; yield it once all ``peers`` connections are established."""
    process = _start(directory, options, python)
    api = directory / "api.sock"
    try:
        listen = await _wait_for_listen_address(api)
        async with AsyncExitStack() as stack:
            for _ in range(peers):
                config = MeshConfig(
                    network="crowd",
                    listen="127.0.0.1:0",
                    peers=[listen],
                    ciphers=(CipherId.CHACHA20_POLY1305,),
                    # Only the node is measured, so the peers need no links to each other.
                    discovery=False,
                )
                await stack.enter_async_context(Mesh(config))
            async with asyncio.timeout(60):
                while await _count_established(api) < peers:
                    await asyncio.sleep(0.1)
            yield MeasuredNode(process.pid, api)
    finally:
        process.terminate()
        process.wait(10)


def _start(
    directory: Path, options: tuple[str, ...], python: Path | None
) -> subprocess.Popen[bytes]:
    command = node_command(directory, "--network", "crowd", *options)
    if python is not None:
        # Without -I, Python would import meshnet from the working directory.
        command[:1] = str(python), "-I"
    return subprocess.Popen(command, stderr=subprocess.DEVNULL, env=environment())


async def _wait_for_listen_address(api: Path) -> str:
    async with asyncio.timeout(20):
        while True:
            try:
                return (await asyncio.to_thread(Client(api).report))["listen"]
            except ApiError:
                await asyncio.sleep(0.05)


async def _count_established(api: Path) -> int:
    report = await asyncio.to_thread(Client(api).report)
    return sum(row["state"] == "established" for row in report["connections"])
