"""`meshnet diagnose` judges the path to a peer whose session starts on demand."""

import asyncio
import contextlib

import pytest

from meshnet.features.diagnose.responder import PathMeter
from support.local_mesh import local_mesh
from support.polling import until

pytestmark = pytest.mark.slow

PEERS = 12


def test_new_session_is_not_reported_as_relayed():
    async def test():
        async with contextlib.AsyncExitStack() as stack:
            meshes = []
            for _ in range(PEERS):
                meshes.append(await stack.enter_async_context(local_mesh(*meshes[-1:], degree=4)))
                await until(lambda: len(meshes[-1].connected_peers()) == len(meshes) - 1)
            newest = meshes[-1]
            neighbours = newest._running_engine.parts.neighbours
            await until(lambda: neighbours.ring_neighbours <= newest.get_formation().neighbours)
            peer = next(
                name
                for name in newest.connected_peers()
                if "on_demand" in {each["cause"] for each in newest.explain(name)["causes"]}
                and not neighbours.wants(name)
            )
            path = await PathMeter(newest).measure(peer)
            assert path.has_route
            assert "direct" in path.causes

    asyncio.run(test())
