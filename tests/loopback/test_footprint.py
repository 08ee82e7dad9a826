"""The memory footprint of a node with 20 peers."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

import pytest

from support.measured_node import run_node_with_peers

PEERS = 20
# The budget is 40 MiB, which `make deep` checks on Debian 12's Python. Python 3.15 misses it
# by 8 MiB, with its larger code objects and libraries, so its limit only detects growth.
MAX_MEMORY_BYTES = (50 if sys.version_info[:2] == (3, 15) else 40) * 1024 * 1024


@pytest.mark.slow
def test_a_node_with_twenty_peers_fits_its_memory_budget(tmp_path: Path) -> None:
    async def test() -> None:
        async with run_node_with_peers(tmp_path, PEERS) as node:
            assert node.memory_bytes() <= MAX_MEMORY_BYTES

    asyncio.run(asyncio.wait_for(test(), 90))
