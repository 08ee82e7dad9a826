"""The live view's inventory lists services with their VIPs, ports and backends."""

import asyncio
from types import SimpleNamespace

from meshnet.features.endpoints import get_catalog
from meshnet.features.view.facts import Backend, ServiceFact, ServicePort
from meshnet.features.view.inventory import Inventory
from support.service_world import World, simulated


@simulated
async def test_the_inventory_follows_services_and_backends(world: World, monkeypatch) -> None:
    viewer, server = await world.add_many(2)
    inventory = Inventory(SimpleNamespace(mesh=viewer.mesh))

    async def read(key: str = "service///web") -> ServiceFact | None:
        await asyncio.sleep(40)
        await inventory._refresh_services()
        return inventory.get(key)

    await server.services.create("web", "80:8000")
    await server.services.create("dns", "53/udp")
    web = await read()
    vips = tuple(map(str, get_catalog(viewer.mesh).services["//web"].addresses))
    assert web == ServiceFact("//web", "web", "", False, vips, (ServicePort("tcp", 80, 8000),))
    assert (await read("service///dns")).ports == (ServicePort("udp", 53, 53),)

    catalog, rebuilt = get_catalog(viewer.mesh), []
    list_backends = catalog.list_backends
    monkeypatch.setattr(
        catalog, "list_backends", lambda key: rebuilt.append(key) or list_backends(key)
    )
    assert (await read(), rebuilt) == (web, [])
    address = str(await server.run_container("web"))
    assert (await read()).backends == (Backend(address, "ready"),)
    assert rebuilt == ["//web"]

    await world.partition(server)
    assert (await read()).backends == (Backend(address, "unreachable", "its host is unreachable"),)
    await world.converge()
    await server.services.remove("web")
    assert await read() is None
    assert inventory.keys() == ["service///dns"]
