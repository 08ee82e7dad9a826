"""A peer's directory follows the backends of other hosts, and their reachability."""

import asyncio

import pytest

from meshnet.features.services import model
from meshnet.features.services.definitions.index import RecordIndex
from meshnet.features.services.model import ServiceId
from support.service_world import Node, World, simulated, wait_until

WEB = ServiceId("web")


def list_states(node: Node) -> list[str]:
    return [backend.state for backend in node.services.list_backends(WEB)]


@simulated
async def test_a_backend_follows_its_host(world: World) -> None:
    client, server = await world.add_many(2)
    await client.services.create("web", "80")
    await server.run_container("web")
    await wait_until(lambda: list_states(client) == [model.READY])
    await world.partition(server)
    await wait_until(lambda: list_states(client) == [model.UNREACHABLE])
    assert list_states(server) == [model.READY]
    await world.converge()
    assert list_states(client) == [model.READY]
    await server.crash()
    await client.remove_peer(server, data=False)
    await wait_until(lambda: list_states(client) == [])


@simulated
async def test_the_first_changes_include_what_a_restarted_peer_has_missed(world: World) -> None:
    client, server = await world.add_many(2)
    await server.run_container("web")
    await asyncio.sleep(40)
    await client.crash()
    await server.services.create("web", "80")
    await asyncio.sleep(1)
    await client.start()
    assert await anext(client.services.changes()) == {WEB}
    assert list_states(client) == [model.READY]


@simulated
async def test_a_change_concerns_only_its_service(world: World, monkeypatch) -> None:
    reader, writer = await world.add_many(2)
    for name in "web", "db", "api":
        await writer.services.create(name, "80")
    await world.converge()
    changes, indexed, put_record = reader.services.changes(), [], RecordIndex.put_record
    assert len(await anext(changes)) == 3
    monkeypatch.setattr(
        RecordIndex, "put_record", lambda *call: indexed.append(call[1]) or put_record(*call)
    )
    await writer.services.create("web", "81")
    assert await anext(changes) == {WEB}
    assert indexed == [WEB.key] * 2
    await writer.run_container("web")
    await writer.services.remove("db")
    await world.converge()
    assert await anext(changes) == {WEB, ServiceId("db")}


@simulated
async def test_a_name_denotes_the_service_that_matches_best(world: World) -> None:
    [node] = await world.add_many(1)
    shop = await node.services.create("web", "80", project="shop", network="shop_default")
    blog = await node.services.create("web.blog", "80")
    assert node.services.find("web.shop") == node.services.find(str(shop.vips[0])) == shop
    with pytest.raises(ValueError, match="2 services"):
        await node.services.remove("web")
    assert await node.services.remove("web.shop")
    assert node.services.find("web") == blog
    with pytest.raises(LookupError):
        node.services.find("web.shop")
