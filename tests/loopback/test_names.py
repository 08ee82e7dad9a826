"""`Names`: adding names, and resolving those of hosts, endpoints and other applications."""

import asyncio
from contextlib import asynccontextmanager
from ipaddress import ip_address, ip_interface

import pytest

from meshnet import Addresses, Names
from meshnet.errors import ConfigError
from meshnet.features.endpoints import Entry, reachability
from meshnet.features.endpoints.endpoints import Endpoints
from meshnet.ids import mac_of
from meshnet.testing import MemoryPort, MemoryState
from support.local_mesh import local_mesh
from support.polling import until

FIRST, SECOND = ip_address("192.168.1.5"), ip_address("fd00::5")


@asynccontextmanager
async def host(*peers, state=None, port=None, **options):
    mesh = local_mesh(*(p.mesh for p in peers), port=port, state=state or MemoryState(), **options)
    async with mesh, Names(mesh) as names:
        yield names


def test_name_resolves_to_addresses_from_all_hosts_and_each_removes_its_own():
    async def test():
        async with host() as one, host(one) as other:
            await one.add("Web.mesh.internal.", FIRST)
            assert (one.lookup("WEB"), one.names_of(FIRST)) == ([FIRST], ["Web"])
            assert await other.wait_for("web.mesh.internal") == [FIRST]
            await other.add("web", "fd00::5", FIRST)
            await until(lambda: one.lookup("web") == [FIRST, SECOND])
            assert await one.remove("wEB") == [FIRST]
            assert await other.remove("web", FIRST, "192.168.9.9") == [FIRST]
            assert other.names_of(SECOND) == ["web"]
            await until(lambda: one.lookup("web") == other.lookup("web") == [SECOND])
            with pytest.raises(TimeoutError, match="'db'"):
                await one.wait_for("db", timeout_s=0.01)

    asyncio.run(test())


@pytest.mark.parametrize(
    ("name", "addresses", "expected"),
    [
        ("a b", [FIRST], "invalid name"),
        ("", [FIRST], "invalid name"),
        ("x" * 64, [FIRST], "invalid name"),
        ("x." * 121, [FIRST], "invalid name"),
        ("web", ["web"], "'web'"),
        ("web", ["0.0.0.0"], "0.0.0.0"),
        ("web", [], "1 to 200 addresses"),
        ("web", [SECOND + number for number in range(201)], "1 to 200 addresses"),
    ],
)
def test_invalid_name_or_addresses_are_rejected(name, addresses, expected):
    async def test():
        async with host() as one:
            with pytest.raises((ValueError, ConfigError), match=expected):
                await one.add(name, *addresses)
            await one.add("x." * 119 + "x", *(SECOND + number for number in range(200)))

    asyncio.run(test())


def test_names_of_an_unreachable_host_are_retained_but_not_served(monkeypatch):
    monkeypatch.setattr(reachability, "PROGRAM_GRACE_S", 0.1)

    async def test():
        state = MemoryState()
        async with host() as one:
            async with host(one, state=state) as other:
                await other.add("web", FIRST)
                await one.wait_for("web")
            await until(lambda: not one.lookup("web"))
            async with host(one, state=state.next_life()) as other:
                assert other.lookup("web") == await one.wait_for("web") == [FIRST]
                name = other.mesh.name
            await until(lambda: not one.lookup("web"))
            one.mesh.remove_peer(name)
            await until(lambda: len(one._index) == 0)

    asyncio.run(test())


def test_name_removed_during_a_partition_is_not_resurrected():
    async def test():
        state = MemoryState()
        async with host() as stale:
            async with host(stale, state=state) as writer:
                await writer.add("old", FIRST)
                await stale.wait_for("old")
            async with (
                host(state=state.next_life(), discovery=False) as writer,
                host(writer, discovery=False) as third,
            ):
                await writer.remove("old")
                await writer.add("new", FIRST)
                await third.wait_for("new")
                stale.mesh.connect(third.mesh.address)
                await stale.wait_for("new")
                assert [each.names_of(FIRST) for each in (stale, third, writer)] == [["new"]] * 3

    asyncio.run(test())


def test_endpoint_names_resolve_only_to_addresses_that_its_host_owns():
    async def test():
        async with (
            host() as one,
            Addresses(one.mesh) as ours,
            host(one) as other,
            Addresses(other.mesh) as theirs,
            Endpoints(theirs) as endpoints,
        ):
            foreign, own = await ours.allocate("a"), await theirs.allocate("b")
            paired_ipv6 = ours.twin_of(foreign).ip
            await endpoints.put(
                Entry("b", addresses=(foreign, paired_ipv6, own), names=("web", "a b"))
            )
            await until(lambda: one.lookup("web") == [own])
            assert one.names_of(own) == ["web"]
            await ours.release("a")
            await theirs.claim("b", foreign)
            await until(lambda: one.lookup("web") == [foreign, paired_ipv6, own])
            await endpoints.remove("b")
            await until(lambda: not one.lookup("web"))

    asyncio.run(test())


def test_host_resolves_by_nickname_until_it_publishes_its_own_entry():
    async def test():
        async with (
            host(port=MemoryPort()) as one,
            host(one, port=MemoryPort(), nickname="old.example.com") as old,
        ):
            own = [ip_interface("192.168.1.5/24"), ip_interface("fe80::5/64")]
            old.mesh.set_own_addresses(mac_of(old.mesh.name), own)
            assert await one.wait_for("old") == one.lookup("old.example.com") == [FIRST]
            async with Addresses(old.mesh) as addresses, Endpoints(addresses) as endpoints:
                await endpoints.put(Entry("host", "host", addresses=(SECOND,), names=("old",)))
                await until(lambda: one.lookup("old") == [SECOND])

    asyncio.run(test())


@pytest.mark.parametrize("field", ["names", "hostname"])
def test_name_that_a_runtime_supplies_in_full_resolves_without_the_domain(field):
    async def test():
        async with (
            local_mesh(state=MemoryState()) as mesh,
            Addresses(mesh) as addresses,
            Endpoints(addresses) as endpoints,
            Names(mesh, domain="weave.local") as names,
        ):
            address, name = await addresses.allocate("db"), "db.Weave.Local"
            supplied = {field: (name,) if field == "names" else name}
            await endpoints.put(Entry("db", "container", b"", (address,), **supplied))
            assert await names.wait_for("db", timeout_s=5) == [address]

    asyncio.run(test())
