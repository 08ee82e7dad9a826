"""The expiry of declared services on simulated nodes: partitions, dead hosts and restarts."""

import asyncio

import pytest

from meshnet.crdt.record_map import RecordMap
from meshnet.features.endpoints import Entry
from meshnet.features.services.backends import planner
from meshnet.features.services.model import ServiceId
from meshnet.ids import SERVICES
from support.service_world import simulated, wait_until

WEB, LINGER_S = ServiceId("web"), 20.0


@pytest.fixture(autouse=True)
def _shorten_the_linger_time(monkeypatch):
    monkeypatch.setattr(planner, "LINGER_S", LINGER_S)


async def run_replica(node, name="web"):
    """Run a container that declares the service ``name``, and return that service's VIPs."""
    address = node.containers[name] = await node.addresses.allocate(name)
    labels = (("meshnet.service.ports", "80"),)
    await node.endpoints.put(Entry(name, "container", b"", (address,), (name,), labels))
    await wait_until(lambda: ServiceId(name) in node.get_services())
    return node.get_services()[ServiceId(name)].vips


@pytest.mark.slow
@pytest.mark.parametrize("starts_later", [False, True])
@simulated
async def test_service_keeps_its_vip_while_a_replica_runs_beyond_a_partition(world, starts_later):
    near, far = await world.add_many(2)
    vips = await run_replica(near)
    await (far.run_container("other") if starts_later else run_replica(far))
    await world.converge()
    await world.partition(far)
    await near.stop_container("web")
    if starts_later:
        await run_replica(far)
    await asyncio.sleep(2 * LINGER_S)
    await near.crash()
    await near.start()
    await asyncio.sleep(2 * LINGER_S)
    assert (await near.fill_range()).isdisjoint(vips)
    await world.converge()
    await asyncio.sleep(2 * LINGER_S)
    assert near.get_services()[WEB].vips == far.get_services()[WEB].vips == vips


@simulated
async def test_dead_host_retains_only_the_services_that_it_knew_and_until_its_removal(world):
    alive, dead = await world.add_many(2)
    await run_replica(alive)
    await world.converge()
    await dead.crash()
    await wait_until(lambda: not alive.mesh.connected_peers(), hold_s=1.0)
    await run_replica(alive, "later")
    for name in ("web", "later"):
        await alive.stop_container(name)
    await wait_until(lambda: list(alive.get_services()) == [WEB], hold_s=LINGER_S)
    await alive.remove_peer(dead, data=False)
    await wait_until(lambda: not alive.get_services())


@pytest.mark.parametrize("restarts", [False, True])
@simulated
async def test_one_host_writes_the_tombstones_even_if_another_keeps_restarting(world, restarts):
    author, *others = await world.add_many(3)
    await run_replica(author)
    await world.converge()
    await author.stop_container("web")
    for _ in range(4):
        await asyncio.sleep(LINGER_S * 0.7)
        if restarts:
            await author.crash()
            await author.start()
    await wait_until(lambda: not any(node.get_services() for node in world.nodes))
    writers = others[0].mesh.channel(SERVICES.name, RecordMap).measure_fragments()
    assert len(writers) == 1 + restarts
