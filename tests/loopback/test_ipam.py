"""IPAM across hosts: allocations stay unique through restarts, partitions and peer removal."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from ipaddress import ip_address, ip_network

import pytest

from meshnet import Mesh, MeshConfig
from meshnet.aio import clock
from meshnet.errors import StateError
from meshnet.features.ipam import AddressInUse, allocator
from meshnet.features.ipam.addresses import Addresses
from meshnet.testing import MemoryPort, MemoryState
from support.local_mesh import local_mesh
from support.polling import until


def run(test: Callable[[], Awaitable[None]]) -> None:
    asyncio.run(asyncio.wait_for(test(), 40))


@asynccontextmanager
async def host(
    *peers: Addresses, state: MemoryState | None = None, range_: str = "10.32.0.0/24"
) -> AsyncIterator[Addresses]:
    """Run a host with IPAM that dials ``peers``."""
    mesh = local_mesh(*(peer.mesh for peer in peers), state=state)
    async with mesh, Addresses(mesh, range_) as addresses:
        yield addresses


async def fill(host: Addresses) -> None:
    for number in range(300):
        await host.allocate(f"filling {number}", timeout_s=0.5)


@pytest.mark.parametrize("ipv6_range", ["2001:db8::/48", "fd00::/96", "fd00::100/120"])
def test_each_address_has_its_own_twin_in_the_ipv6_range(ipv6_range: str) -> None:
    async def test() -> None:
        range_ = ip_network(ipv6_range)
        # The pairing follows the mesh's range, and not the one that this host is configured with.
        async with (
            host(range_="10.244.7.0/24") as first,
            local_mesh(first.mesh) as mesh,
            Addresses(mesh, "10.1.0.0/24", ipv6_range=range_) as second,
        ):
            await first.allocate("first")
            addresses = [await second.allocate(f"pod-{number}") for number in range(20)]
            twins = [second.twin_of(each) for each in addresses]
            assert {each.network for each in twins} == {range_}
            assert [second.twins.original(each.ip) for each in twins] == addresses
            assert second.twins.original(first.twins.of(addresses[0]).ip) == addresses[0]

    run(test)


def test_an_ipv6_mesh_pairs_none_of_its_addresses() -> None:
    async def test() -> None:
        range_ = ip_network("fd00::/112")
        async with (
            host(range_=str(range_)) as first,
            local_mesh(first.mesh) as mesh,
            Addresses(mesh, "10.1.0.0/16", ipv6_range=range_) as second,
        ):
            await first.allocate("first")
            address = await second.allocate("pod")
            assert (second.twin_of(address), second.twins.original(address)) == (None, address)

    run(test)


def test_allocation_is_idempotent_per_id_and_unique_across_hosts() -> None:
    async def test() -> None:
        async with host() as one, host(one) as other:
            web = await one.allocate("web")
            assert await one.allocate("web") == web
            others = [await other.allocate(f"db-{number}") for number in range(40)]
            assert len({web, *others}) == 41
            assert await one.release("web") == [web]
            assert await one.release("web") == []
            assert one.lookup("web") == ()

    run(test)


def test_allocations_survive_a_restart() -> None:
    async def test() -> None:
        state = MemoryState()
        async with host(state=state) as one:
            web = await one.allocate("web")
            await one.allocate("db")
            await one.release("db")
        async with host(state=state.next_life()) as one:
            assert one.lookup("web") == (web,)
            assert one.lookup("db") == ()
            assert await one.allocate("another") != web

    run(test)


def test_address_is_claimed_from_its_owner_unless_it_is_in_use() -> None:
    async def test() -> None:
        async with host() as one, host(one) as other:
            web = await one.allocate("web")
            with pytest.raises(
                AddressInUse,
                match=rf"^{web} is in use by web at {one.mesh.nicknames()[one.mesh.name]}$",
            ):
                await other.claim("mine", web)
            free = "10.32.0.78" if str(web) == "10.32.0.77" else "10.32.0.77"
            await other.claim("mine", free)
            assert [str(address) for address in other.lookup("mine")] == [free]
            with pytest.raises(AddressInUse, match="in use by mine"):
                await one.claim("yours", free)
            # This address is outside the mesh's range.
            await other.claim("far", "192.0.2.1")

    run(test)


def test_newer_allocation_loses_a_conflict_when_partitions_merge() -> None:
    async def test() -> None:
        async with host() as one, host() as other:
            await one.adopt("old", "10.32.0.7", age_s=60.0)
            await other.claim("young", "10.32.0.7")
            kept = await other.allocate("kept")
            lost = other.lost()
            other.mesh.connect(one.mesh.address)
            loss = await anext(lost)
            assert (loss.use.id, str(loss.use.address), loss.holder) == (
                "young",
                "10.32.0.7",
                "old",
            )
            assert str(one.lookup("old")[0]) == "10.32.0.7"
            assert other.lookup("kept") == (kept,)
            assert await other.allocate("young") not in {kept, *one.lookup("old")}

    run(test)


def test_host_that_lost_its_state_adopts_its_containers_addresses() -> None:
    async def test() -> None:
        async with host() as one:
            async with host(one) as other:
                web, gone = await other.allocate("web"), other.mesh.name
            async with host(one) as again:
                await again.adopt("web", web, age_s=60.0)
                one.mesh.remove_peer(gone)
                allocated = {await one.allocate(f"{number}") for number in range(100)}
                assert web not in allocated
                assert again.lookup("web") == (web,)

    run(test)


@pytest.mark.parametrize("departure", ["leave", "removal"])
def test_addresses_of_a_permanently_departed_host_are_reclaimed(departure: str) -> None:
    async def test() -> None:
        # Both need a state: a stateless host hands over its ranges whenever it stops.
        async with host(state=MemoryState()) as one, host(one, state=MemoryState()) as other:
            await other.allocate("db")
            gone = one.mesh.name
            if departure == "leave":
                one.mesh.leave()
                await one.mesh.steps_done()
            else:
                await one.mesh.stop()
                await until(lambda: gone not in other.mesh.connected_peers())
                with pytest.raises(
                    TimeoutError, match=r"no free address .*; [12]\d\d .*unreachable"
                ):
                    await fill(other)
                other.mesh.remove_peer(gone)
                await other.mesh.steps_done()
            for number in range(200):
                await other.allocate(f"more {number}")

    run(test)


def test_full_disk_fails_new_allocations_and_keeps_existing_ones() -> None:
    async def test() -> None:
        state = MemoryState()
        async with host(state=state) as one:
            web = await one.allocate("web")
            journal = state.journal_of("ipam")
            journal.disk_full = True
            for _ in range(2):
                with pytest.raises(StateError, match="No space left"):
                    await one.allocate("db")
            assert one.lookup("db") == ()
            assert one.lookup("web") == (web,)
            journal.disk_full = False
            db = await one.allocate("db")
        async with host(state=state.next_life()) as one:
            assert (one.lookup("web"), one.lookup("db")) == ((web,), (db,))

    run(test)


@pytest.mark.slow
def test_hosts_that_start_concurrently_agree_on_one_range() -> None:
    async def test() -> None:
        async with AsyncExitStack() as stack:
            first = await stack.enter_async_context(host())
            hosts = await asyncio.gather(
                *(stack.enter_async_context(host(first, range_=f"10.{n}.0.0/24")) for n in range(9))
            )
            found = await asyncio.gather(*(each.allocate("web") for each in hosts))
            assert len(set(found)) == 9
            assert {str(each.range) for each in hosts} == {"10.32.0.0/24"}

    run(test)


def test_addresses_of_a_dead_host_are_reclaimed_when_its_lease_expires() -> None:
    async def test() -> None:
        async with host(state=MemoryState()) as one, host(one) as other:
            await other.allocate("db")
            await one.mesh.stop()
            membership = other.mesh._engine.membership
            later = clock.now() + 2 * other.mesh.config.peer_lease_s
            await until(lambda: membership.leases.list_expired(later))
            membership.expire_leases(later)
            await until(lambda: other.report()["owners"] == {str(other.mesh.name): 256})

    run(test)


@pytest.mark.slow
def test_refused_host_initialises_no_range_until_it_forgets_the_peer(monkeypatch) -> None:
    monkeypatch.setattr(allocator, "STANDALONE_TIMEOUT_S", 0.0)

    async def test() -> None:
        async with local_mesh(psk=b"a" * 32) as one, local_mesh(one, psk=b"b" * 32) as mesh:
            await until(lambda: mesh.targets()[0]["state"] == "failed")
            async with Addresses(mesh) as refused:
                with pytest.raises(TimeoutError):
                    await refused.known_range(timeout_s=0.7)
                mesh.forget(one.address)
                await refused.allocate("web", timeout_s=30)

    run(test)


def test_host_requests_more_space_before_it_runs_out() -> None:
    async def test() -> None:
        async with host() as one, host(one) as other:
            await one.known_range()
            for number in range(14):
                await other.allocate(f"{number}")
            await until(lambda: other.report()["free"] > 16)

    run(test)


def test_static_addresses_of_a_host_without_ipam_are_allocated_last() -> None:
    async def test() -> None:
        static = [ip_address(f"10.32.0.{number}") for number in range(1, 12)]
        async with local_mesh(port=MemoryPort()) as mesh:
            config = MeshConfig(listen="127.0.0.1:0", peers=[mesh.address])
            async with Addresses(mesh, "10.32.0.0/28") as one, Mesh(config, MemoryPort()) as old:
                old.set_own_addresses(bytes.fromhex("020000000001"), static)
                await until(lambda: all(map(mesh.is_used_elsewhere, static)))
                allocated = {await one.allocate(f"{number}") for number in range(3)}
                assert allocated.isdisjoint(static)

    run(test)
