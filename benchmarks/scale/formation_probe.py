"""A node feature that logs when its node has connected to the whole mesh.

Polling the nodes' reports instead would slow down an overloaded mesh, and itself take seconds.
"""

import contextlib
import os
import sys
import time
from collections.abc import AsyncIterator

from meshnet.feature import Feature, Node, Parts

PEERS_VARIABLE = "FORMATION_PROBE_PEERS"
MARKER = "connected to all peers at"


@contextlib.asynccontextmanager
async def _run(node: Node) -> AsyncIterator[Parts]:
    async def log_formation() -> None:
        await node.mesh.wait_connected(int(os.environ[PEERS_VARIABLE]), timeout_s=3600.0)
        sys.stderr.write(f"{MARKER} {time.monotonic()}\n")

    yield Parts(work=log_formation())


FEATURE = Feature("formation", _run)
