"""Detects that more than one host bridges the mesh to Weave Net, which forms a layer-2 loop.

Weave Net's router drops most looped frames, so the switch's own loop detection stays silent.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from typing import NoReturn

from meshnet.aio.mesh import Mesh
from meshnet.linux import weave
from meshnet.troubles import Trouble, join_names

_TAGS = {"meshnet.gateway": "weave"}
_POLL_INTERVAL_S = 2.0


async def watch_gateways(mesh: Mesh) -> NoReturn:
    """Tag this peer while Weave Net's router runs beside it, and report other such peers."""
    is_gateway = False

    def find_troubles() -> Iterator[Trouble]:
        if is_gateway and (others := [peer.nickname for peer in mesh.peers(**_TAGS)]):
            text = f"layer-2 loop: Weave Net runs beside this node, and on {join_names(others)}"
            advice = f"Stop Weave Net or the node on all but one of these hosts; see {weave.GUIDE}."
            yield Trouble("weave-gateways", text, advice=advice)

    mesh.troubles.follow("node.weave", find_troubles)
    while True:
        with contextlib.suppress(OSError):  # The next poll retries.
            if await asyncio.to_thread(weave.may_hold_port) != is_gateway:
                is_gateway = not is_gateway
                await mesh.set_tags(**(_TAGS if is_gateway else {}))
        await asyncio.sleep(_POLL_INTERVAL_S)
