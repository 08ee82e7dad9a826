"""The memory footprint of the Debian package's node with 20 peers."""

import asyncio
import shutil
import subprocess
from pathlib import Path

import pytest

from support.checkout import Checkout
from support.matrix import deep_only
from support.measured_node import run_node_with_peers

PEERS = 20
MAX_MEMORY_MIB = 50


@deep_only
@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.skipif(not shutil.which("dpkg-deb"), reason="not on this machine: no dpkg-deb")
def test_packaged_node_with_twenty_peers_fits_its_memory_budget(tmp_path: Path) -> None:
    [package] = Checkout(tmp_path / "checkout").build(tmp_path / "dist", "deb").iterdir()
    subprocess.run(["dpkg-deb", "--extract", package, tmp_path], check=True)
    program = tmp_path / "usr/lib/meshnet"
    python = program / "bin/python"
    # postinst compiles the bytecode. A node that compiles its own takes more memory.
    subprocess.run([python, "-I", "-m", "compileall", "-q", program / "lib"], check=True)

    async def measure_mib() -> float:
        async with run_node_with_peers(tmp_path, PEERS, python=python) as node:
            return node.memory_bytes() / 2**20

    memory_mib = asyncio.run(asyncio.wait_for(measure_mib(), 90))
    print(f"the node takes {memory_mib:.1f} MiB")
    assert memory_mib <= MAX_MEMORY_MIB
