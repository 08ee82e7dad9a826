"""At which other hosts' addresses the balancer translates published ports."""

from meshnet.features.endpoints import HOST_ID, Entry
from meshnet.features.endpoints.host_entry import publish_taken_ports
from meshnet.features.services.balancer import rules
from meshnet.features.services.balancer.published import OtherHosts
from support.service_world import simulated, wait_until


@simulated
async def test_only_other_hosts_with_services_publish_and_not_on_their_taken_ports(world):
    own, other, old = await world.add(), await world.add(), await world.add(is_old=True)
    await world.converge()
    addresses = {node: await node.addresses.allocate(HOST_ID) for node in world.nodes}
    for node, address in addresses.items():
        await node.endpoints.put(Entry(HOST_ID, "host", addresses=(address,)))
    table, hosts = own.endpoints.table, OtherHosts(own.endpoints)
    await wait_until(lambda: all(table.get(node.mesh.name, HOST_ID) for node in (other, old)))
    await world.converge()  # IPAM must know the holder of each address.
    await hosts.update(is_needed=True)
    assert (hosts.addresses, hosts.taken) == ({addresses[other].packed}, set())

    await publish_taken_ports(other.endpoints, [(True, 53)])
    await wait_until(lambda: hosts.invalidate([other.mesh.name]))
    await hosts.update(is_needed=True)
    assert hosts.taken == {addresses[other].packed + rules.PORT.pack(rules.PROTOCOLS["udp"], 53)}
