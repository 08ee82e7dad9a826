"""Measures an idle node's memory and CPU usage with 20 peers, with and without metrics."""

import asyncio
from pathlib import Path

import pytest

from support.measured_node import run_node_with_peers
from support.node_process import LOCAL
from targets import check_target

pytestmark = pytest.mark.long

PEERS = 20
MAX_MEMORY_MIB = 50
MAX_CPU_PERCENT = 0.3
SPAN_S = 10.0
# Time for the startup gossip to finish.
SETTLE_S = 5.0


@pytest.mark.parametrize(
    "options", [(), ("--status-addr", LOCAL, "--metrics", LOCAL)], ids=["plain", "metrics"]
)
def test_idle(tmp_path: Path, options: tuple[str, ...]) -> None:
    async def test() -> None:
        async with run_node_with_peers(tmp_path, PEERS, *options) as node:
            await asyncio.sleep(SETTLE_S)
            before = node.cpu_s()
            await asyncio.sleep(SPAN_S)
            share = (node.cpu_s() - before) / SPAN_S
            label = f"{PEERS} peers, idle{', with metrics' if options else ''}"
            check_target(f"{label}, MiB", node.memory_bytes() / 2**20, MAX_MEMORY_MIB)
            check_target(f"{label}, % of a core", 100 * share, MAX_CPU_PERCENT)

    asyncio.run(asyncio.wait_for(test(), 90))
