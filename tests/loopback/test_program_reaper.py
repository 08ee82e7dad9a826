"""The removal of programs that have departed."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack

import pytest

from meshnet import Addresses, Mesh, MeshConfig
from meshnet.features.ipam import BOOK
from meshnet.features.ipam.owner_map import OwnerMap
from meshnet.features.programs import reaper
from meshnet.ids import ENFORCES_POLICY, TRANSIENT
from support.kubernetes_hosts import wait_until


@pytest.fixture(autouse=True)
def _short_lease(monkeypatch):
    for name, value in ("LEASE_S", 0.3), ("_GRACE_S", 0.1), ("_POLL_INTERVAL_S", 0.02):
        monkeypatch.setattr(reaper, name, value)


async def start_peer(stack, capabilities, *others):
    mesh = Mesh(MeshConfig(listen="127.0.0.1:0", peers=[each.address for each in others]))
    mesh.capabilities = capabilities
    await stack.enter_async_context(mesh)
    for each in (mesh, *others):
        await each.wait_connected(len(others))
    return mesh


async def start_reaper(stack, mesh):
    stack.callback(asyncio.create_task(reaper.remove_departed_programs(mesh)).cancel)
    await asyncio.sleep(0)


@pytest.mark.parametrize("has_left", [True, False])
def test_a_departed_program_loses_its_record_its_addresses_and_its_fragments(has_left):
    async def main():
        async with AsyncExitStack() as stack:
            node = await start_peer(stack, ENFORCES_POLICY)
            addresses = await stack.enter_async_context(Addresses(node))
            await addresses.allocate("host")
            await start_reaper(stack, node)
            library = await start_peer(stack, 0, node)
            program = await start_peer(stack, TRANSIENT, node, library)
            book, kept = node.channel(BOOK.name, OwnerMap), {node.name, library.name}
            await library.stop()
            async with Addresses(program) as theirs:
                await theirs.allocate("program")
                await wait_until(lambda: program.name in book.parts())
                if has_left:
                    program.leave()
                    await program.steps_done()
            await program.stop()
            await wait_until(lambda: book.parts().keys() == {node.name})
            assert node.nicknames().keys() == kept
            await wait_until(lambda: addresses.report()["owners"] == {str(node.name): 2**20})

    asyncio.run(main())


def test_a_peer_that_reaches_no_node_removes_no_program():
    async def main():
        async with AsyncExitStack() as stack:
            node = await start_peer(stack, ENFORCES_POLICY)
            other = await start_peer(stack, TRANSIENT, node)
            isolated, name = await start_peer(stack, TRANSIENT, node, other), other.name
            await start_reaper(stack, isolated)
            await node.stop()
            await other.stop()
            await asyncio.sleep(3 * reaper.LEASE_S)
            assert name in isolated.nicknames()

    asyncio.run(main())
