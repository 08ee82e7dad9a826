"""Peers that know only one DNS name, which has the addresses of all of them, form one mesh."""

import asyncio
import random
import socket
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

from meshnet import Mesh, MeshConfig
from meshnet.aio.net import resolver
from meshnet.core.discovery.targets import MAX_SEEDS, select_seeds
from meshnet.ids import Endpoint, PeerName
from support.polling import until


class Service:
    """A DNS name with an answer that the test controls, and its replicas on loopback addresses."""

    def __init__(self, stack):
        self.answer = []
        self.stack = stack
        with socket.create_server(("127.0.0.1", 0)) as probe:
            self.port = probe.getsockname()[1]
        self.name = f"app.example:{self.port}"

    def look_up(self, host, *arguments, real=socket.getaddrinfo, **options):
        if host != "app.example":
            return real(host, *arguments, **options)
        if not self.answer:
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        return [(socket.AF_INET, 0, 0, "", (f"127.0.1.{each}", 0)) for each in self.answer]

    async def start(self, number):
        """Start a replica. As with glibc, the answer then begins with its own address."""
        self.answer.sort(key=lambda each: each != number)
        config = MeshConfig(listen=f"127.0.1.{number}:{self.port}", peers=[self.name])
        mesh = await self.stack.enter_async_context(Mesh(config))
        await until(lambda: mesh.targets()[0]["state"] == "ourselves")
        return mesh


@pytest.fixture
def create_service(monkeypatch):
    monkeypatch.setattr(resolver, "MIN_REFRESH_S", 0.05)
    monkeypatch.setattr(resolver, "MAX_LOOKUPS_PER_S", 1000)

    @asynccontextmanager
    async def create():
        async with asyncio.timeout(60), AsyncExitStack() as stack:
            service = Service(stack)
            monkeypatch.setattr(socket, "getaddrinfo", service.look_up)
            yield service

    return create


def list_seeds(mesh):
    return {row["address"].partition(":")[0] for row in mesh.targets() if row["seed_of"]}


def test_replicas_meet_although_each_dials_itself_first(create_service):
    async def test():
        async with create_service() as service:
            service.answer = [1, 2, 3, 4, 5]  # Two of the addresses are dead.
            replicas = [await service.start(number) for number in (3, 4, 5)]
            for mesh in replicas:
                await mesh.wait_connected(2, timeout_s=30)
                assert [row["address"] for row in mesh.targets() if row["given"]] == [service.name]

    asyncio.run(test())


@pytest.mark.parametrize("later_answer", [[1, 2], [2]])
def test_islands_merge_when_the_name_changes(create_service, later_answer):
    async def test():
        async with create_service() as service:
            service.answer = [1]
            first = await service.start(1)
            await service.stack.enter_async_context(
                Mesh(MeshConfig(listen=f"127.0.1.2:{service.port}"))
            )
            service.answer = later_answer
            await first.wait_connected(timeout_s=30)

    asyncio.run(test())


def test_seeds_follow_the_answer_outlast_a_failed_lookup_and_end_with_the_name(create_service):
    async def test():
        async with create_service() as service:
            service.answer = [1, 2, 3]
            mesh = await service.start(1)
            service.answer = [1, 4]
            await until(lambda: list_seeds(mesh) == {"127.0.1.1", "127.0.1.4"})
            service.answer = []
            await asyncio.sleep(0.3)
            assert not mesh.forget(f"127.0.1.4:{service.port}")
            assert list_seeds(mesh) == {"127.0.1.1", "127.0.1.4"}
            assert mesh.forget(service.name)
            assert mesh.targets() == []

    asyncio.run(test())


def test_link_outlasts_an_answer_that_omits_its_address(create_service):
    async def test():
        async with create_service() as service:
            service.answer = [1, 2]
            mesh = await service.start(1)
            await service.stack.enter_async_context(
                Mesh(MeshConfig(listen=f"127.0.1.2:{service.port}"))
            )
            await mesh.wait_connected(timeout_s=30)
            service.answer = [1, 3]
            await until(lambda: "127.0.1.3" in list_seeds(mesh))
            assert "127.0.1.2" in list_seeds(mesh)

    asyncio.run(test())


def test_seeds_connect_a_large_group_without_a_hub():
    rng = random.Random(1)
    addresses = [Endpoint(f"10.0.0.{number}", 1) for number in range(100)]
    dialled = {each: select_seeds(PeerName(rng.randbytes(16)), addresses) for each in addresses}
    assert {len(seeds) for seeds in dialled.values()} == {MAX_SEEDS}
    assert max(sum(each in seeds for seeds in dialled.values()) for each in addresses) < 32
    reached = {addresses[0]}
    for _ in range(10):
        reached |= {each for each, seeds in dialled.items() if reached.intersection(seeds)}
    assert reached == set(addresses)


def test_dual_stack_name_is_one_host():
    assert select_seeds(PeerName(bytes(16)), [Endpoint("::1", 1), Endpoint("127.0.0.1", 1)]) == []
