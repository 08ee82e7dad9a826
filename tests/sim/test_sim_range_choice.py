"""A default range never displaces a configured one."""

from ipaddress import ip_network

import pytest

from meshnet.features.ipam.addresses import DEFAULT_RANGE
from support.service_world import Node, World, simulated

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("text", ["10.200.0.0/16", "10.40.0.0/16", "fd00::/64"])
@simulated
async def test_configured_range_survives_a_merge_its_founder_and_restarts(world: World, text):
    configured = ip_network(text)
    founder = await world.add(range_=configured)
    stray = await world.add(range_=DEFAULT_RANGE, is_alone=True)
    assert await stray.run_container("early") in DEFAULT_RANGE
    stray.host.connect(founder.host)
    await world.converge()
    for node in world.nodes:
        assert await node.run_container("merged") in configured
    await founder.crash()
    await stray.remove_peer(founder, data=True)
    await stray.crash()
    await stray.start()
    assert await stray.run_container("restarted") in configured


@pytest.mark.parametrize("index", [0, 1])
@simulated
async def test_winner_of_the_election_takes_another_hosts_configured_range(world: World, index):
    configured = ip_network("10.200.0.0/16")
    hosts = [world.cluster.add(f"host{number}") for number in range(2)]
    for number, host in enumerate(hosts):
        host.connect(hosts[1 - number])
        range_ = configured if number == index else DEFAULT_RANGE
        world.nodes.append(Node(host, range_, is_old=True))
    for node in world.nodes:
        await node.start()
    await world.converge()
    assert [node.addresses.ranges for node in world.nodes] == [[configured]] * 2
