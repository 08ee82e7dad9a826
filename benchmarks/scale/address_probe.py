"""A node feature that logs the host's address once the node has routes to the whole mesh."""

import asyncio
import contextlib
import os
import sys
from collections.abc import AsyncIterator

from meshnet.feature import Feature, Node, Parts
from meshnet.features.ipam import service_of

PEERS_VARIABLE = "ADDRESS_PROBE_PEERS"
MARKER = "ready for pings at"


@contextlib.asynccontextmanager
async def _run(node: Node) -> AsyncIterator[Parts]:
    async def log_address() -> None:
        host = (await node.shared(service_of).started()).host
        peers = int(os.environ[PEERS_VARIABLE])
        while not host.all or len(node.mesh.connected_peers()) < peers:  # noqa: ASYNC110
            await asyncio.sleep(2.0)
        sys.stderr.write(f"{MARKER} {host.all[0].ip}\n")

    yield Parts(work=log_address())


FEATURE = Feature("address-probe", _run)
