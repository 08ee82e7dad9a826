"""A node whose IPAM is disabled, in a mesh that has services."""

import asyncio
from contextlib import ExitStack

import pytest

from meshnet import Addresses, Services
from meshnet.client import Client
from meshnet.features.endpoints import Entry
from meshnet.features.endpoints.endpoints import Endpoints
from support.local_mesh import local_mesh
from support.node_process import node

TIMEOUT_S = 60


@pytest.mark.slow
def test_node_without_ipam_restarts_resolves_backends_and_does_not_delay_a_drain(tmp_path):
    asyncio.run(run_scenario(tmp_path))


async def run_scenario(tmp_path):
    async with (
        asyncio.timeout(2 * TIMEOUT_S),
        local_mesh() as mesh,
        Addresses(mesh) as addresses,
        Endpoints(addresses) as endpoints,
        Services(endpoints) as services,
    ):
        address = await addresses.allocate("replica")
        await endpoints.put(Entry("replica", "process", b"", (address,), ("replica",)))
        await services.create("web", ["80"], select=["name=replica"])
        client = Client(tmp_path / "api.sock")

        def resolve():
            return client.call("GET", "/v1/dns/lookup?name=web")

        for _ in ("the service arrives by gossip", "the service is stored"):
            stack = ExitStack()
            running = node(tmp_path, "--ipalloc-range=", mesh.address)
            await asyncio.to_thread(stack.enter_context, running)
            try:
                await mesh.wait_connected(timeout_s=TIMEOUT_S)
                while str(address) not in str(await asyncio.to_thread(resolve)):
                    await asyncio.sleep(0.05)
                assert await services.drain("replica", force=True)
                await services.drain("replica", undo=True)
                report = await asyncio.to_thread(client.call, "GET", "/v1/report")
                assert "feature-failed" not in {each["id"] for each in report["troubles"]}
            finally:
                await asyncio.to_thread(stack.close)
