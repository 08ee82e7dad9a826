"""The addresses and fragments of removed hosts are reclaimed in bounded steps."""

import asyncio
from ipaddress import ip_network
from unittest.mock import patch

import pytest

from meshnet.aio import clock
from meshnet.features.ipam import ownership
from meshnet.features.ipam.reclaim import REMOVAL_GRACE_S
from meshnet.ids import PeerName
from support.service_world import World, simulated, wait_until

pytestmark = pytest.mark.slow


@simulated
async def test_concurrent_removals_share_their_passes_over_the_owner_map(world: World) -> None:
    range_ = ip_network("10.32.0.0/12")
    node = await world.add(range_=range_)
    await node.run_container("web")
    dead = [PeerName(number.to_bytes(16, "big")) for number in range(1, 201)]
    for peer in dead:
        node.addresses._allocator.ownership.transfer_free(peer, range_, 16)
    with patch.object(ownership, "compute_segments", wraps=ownership.compute_segments) as passes:
        await asyncio.gather(*map(node.mesh._hooks.before_removal.run, dead))
    assert node.addresses.report()["owners"] == {str(node.host.name): range_.num_addresses}
    assert passes.call_count < len(dead) / 2


@simulated
async def test_host_that_was_removed_without_hooks_gets_no_second_lease(world: World) -> None:
    one, _, dead = await world.add_many(3)
    address, name = await dead.run_container("web"), dead.host.name
    await world.converge()
    await dead.crash()
    await wait_until(lambda: not one.mesh.is_alive(name) and name not in one.mesh.connected_peers())
    check = one.addresses._reclaimer.check
    await check(clock.now() - REMOVAL_GRACE_S)
    one.host.engine.remove_peer(name, clock.now())
    await check(clock.now())
    assert one.addresses.owner_of(address) == name
    await one.addresses._channel.wait_consistent()
    await check(clock.now() + REMOVAL_GRACE_S + 1)
    await wait_until(lambda: one.addresses.owner_of(address) not in (name, None))
    await check(clock.now())
    assert name not in one.addresses._channel.parts()


@simulated
async def test_errors_name_the_dead_host_whose_removal_frees_the_addresses(world: World) -> None:
    node = await world.add(range_=ip_network("10.32.0.0/12"))
    await node.addresses.known_range()
    owners = node.addresses._allocator.ownership
    dead, released, unrelated = (PeerName(bytes([number]) * 16) for number in (1, 2, 3))
    subnet = ip_network("10.32.5.0/24")
    owners.transfer_free(unrelated, ip_network("10.40.0.0/16"), 4096)
    owners.transfer_address(released, subnet[8])
    owners.transfer_free(dead, subnet, 256)
    owners.remove(released)
    with pytest.raises(TimeoutError, match=f"rmpeer {dead}`"):
        await node.addresses.allocate("web", subnet, timeout_s=1)
    with pytest.raises(TimeoutError, match=dead.short):
        await node.addresses.claim("web", subnet[8], timeout_s=1)
    owners.remove(dead)
    await node.addresses.claim("web", subnet[8])
