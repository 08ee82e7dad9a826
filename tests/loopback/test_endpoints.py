"""Hosts publish their local endpoints and proxy ARP/ND for remote ones whose host owns the
address."""

import asyncio
import re
import shutil
from contextlib import asynccontextmanager
from ipaddress import ip_address, ip_interface
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from meshnet import Addresses, FileState, Services
from meshnet.features.attach.store import MAX_RECORDS, AttachmentStore, AttachRequest
from meshnet.features.endpoints import Entry, table
from meshnet.features.endpoints.endpoints import Endpoints
from meshnet.features.services.listing import explain_selection
from meshnet.linux.attachments import Attachment, parse_alias
from meshnet.linux.firewall.port_mappings import PortMapping
from meshnet.testing import MemoryState
from support.local_mesh import local_mesh
from support.polling import until

MAC = bytes.fromhex("020000000007")


@asynccontextmanager
async def host(nickname, *peers, state=None):
    mesh = local_mesh(
        *(peer.mesh for peer in peers), nickname=nickname, state=state or MemoryState()
    )
    async with mesh, Addresses(mesh) as addresses:
        components = SimpleNamespace(mesh=mesh, addresses=addresses)
        async with Endpoints(addresses) as components.endpoints:
            yield components


def get_proxy_table(host):
    """Return the host's ARP/ND proxy table."""
    listed = (address for _, entry in host.endpoints.listed() for address in entry.addresses)
    return {address: mac for address in listed if (mac := host.endpoints.mac_of(address))}


async def put_web(host):
    address = await host.addresses.allocate("web")
    entry = Entry("web", "container", MAC, (address, host.addresses.twin_of(address).ip))
    await host.endpoints.put(entry)
    return entry


@pytest.mark.parametrize(
    ("selector", "count"),
    [
        ([], 1),
        (["name=WEB"], 1),
        (["tier=Frönt"], 2),
        (["tier=frönt"], 0),
        (["host=one"], 3),
        (["kind=container", "pod=no"], 3),
        (["host=one", "tier=Frönt"], 2),
    ],
)
def test_service_selects_by_values_that_its_records_spell_differently_or_omit(selector, count):
    # A label of 200 bytes has a length byte that is not valid UTF-8.
    labels = (("note", "x" * 200), ("tier", "Frönt"))
    containers = {"Web": labels, "api": labels, "db": ()}

    async def test():
        async with host("one") as one, Services(one.endpoints) as services:
            for name, own in containers.items():
                address = await one.addresses.allocate(name)
                await one.endpoints.put(Entry(name, "container", b"", (address,), (name,), own))
            service = await services.create("web", ["80"], select=selector)
            assert (await explain_selection(one.endpoints, service))[0] == count

    asyncio.run(test())


def test_endpoints_of_an_unreachable_host_are_retained_but_not_served():
    async def test():
        state = MemoryState()
        async with host("one") as one:
            async with host("other", one, state=state) as other:
                web, name = await put_web(other), other.mesh.name
                await until(lambda: get_proxy_table(one) == dict.fromkeys(web.addresses, MAC))
                assert get_proxy_table(other) == {}
            await until(lambda: get_proxy_table(one) == {})
            assert list(one.endpoints.listed()) == [(name, web)]
            async with host("other", one, state=state.next_life()) as other:
                assert other.endpoints.get("web") == web
                await until(lambda: get_proxy_table(one))
            await until(lambda: get_proxy_table(one) == {})
            one.mesh.remove_peer(name)
            await until(lambda: one.endpoints.report() == {"here": 0, "elsewhere": 0})

    asyncio.run(test())


def test_address_owned_by_another_host_is_not_served_and_is_reported():
    async def test():
        async with host("one") as one, host("two", one) as two, host("three", one) as three:
            web = await put_web(one)
            own = await two.addresses.allocate("own")
            conflicting = Entry("wrong", "process", b"\2" * 6, (web.addresses[0], own))
            await two.endpoints.put(conflicting)
            await until(lambda: len(get_proxy_table(three)) == 3)
            assert get_proxy_table(three)[web.addresses[0]] == MAC
            three.mesh.mac_pins.update({MAC: one.mesh.name})  # The bindings then pick the holder.
            assert get_proxy_table(three).keys() == {web.addresses[1], own}
            [trouble] = three.endpoints.troubles()
            assert re.fullmatch(rf"two .*{web.addresses[0]} .*wrong\b.* one", trouble.text)
            assert trouble.about == f"{two.mesh.name} {one.mesh.name}"

            await one.endpoints.remove("web")
            await one.addresses.release("web")
            await two.addresses.claim("wrong", web.addresses[0])
            await until(
                lambda: (
                    get_proxy_table(three) == dict.fromkeys(conflicting.addresses, conflicting.mac)
                )
            )
            assert list(three.endpoints.troubles()) == []

    asyncio.run(test())


def test_transfer_rechecks_only_the_hosts_that_may_list_the_address():
    async def test():
        async with host("one") as one, host("two", one) as two, host("three", one) as three:
            await put_web(three)
            for owner, mac in ((one, b"\2" * 6), (two, b"")):
                address = await owner.addresses.allocate("stale")
                await owner.endpoints.put(Entry("stale", "process", mac, (address,)))
            await until(lambda: one.endpoints.report() == {"here": 1, "elsewhere": 2})
            await one.endpoints.put(Entry("barrier", "process", b"", ()))
            await until(lambda: one.endpoints.report()["here"] == 2)
            one.endpoints._find_unowned = check = Mock(wraps=one.endpoints._find_unowned)
            for count, owner in enumerate((one, two), 1):
                await owner.addresses.release("stale")
                await three.addresses.claim("new", owner.endpoints.get("stale").addresses[0])
                await until(lambda n=count: len(list(one.endpoints.troubles())) == n)
            # The transfer of the third host's own share may still have been pending.
            assert [call.args[0] for call in check.call_args_list].count(three.mesh.name) <= 1

    asyncio.run(test())


@pytest.mark.parametrize(("bystanders", "mac"), [(25, MAC), (100, MAC), (25, b"")])
def test_cost_of_a_transfer_is_independent_of_other_hosts_endpoints(bystanders, mac):
    async def test():
        async with host("one") as one, host("two", one) as two:
            web = await put_web(one)
            address = await two.addresses.allocate("shared")
            await until(lambda: one.addresses.owner_of(address) == two.mesh.name)
            entries = [Entry(str(n), "process", mac, (address,)) for n in range(bystanders)]
            await asyncio.gather(*map(two.endpoints.put, entries))
            await until(lambda: one.endpoints.report() == {"here": 1, "elsewhere": bystanders})
            one.endpoints._find_unowned = check = Mock(wraps=one.endpoints._find_unowned)
            await one.addresses.release("web")
            await two.addresses.claim("new", web.addresses[0])
            await until(lambda: list(one.endpoints.troubles()))
            await one.endpoints.put(Entry("barrier", "process"))
            await until(lambda: one.endpoints.report()["here"] == 2)
            assert check.call_count <= 10

    asyncio.run(test())


def test_state_written_by_commit_982a707_loads_completely(tmp_path):
    both = ip_address("10.32.0.7"), ip_address("fd00::7")

    async def test(state):
        async with host("host-1", state=state) as one:
            assert [(use.id, use.address) for use in one.addresses.uses] == [
                ("web", a) for a in both
            ]
            assert one.addresses.report()["owners"] == {str(one.mesh.name): 256}
            web = Entry(
                "web", "container", b"\2" * 6, both, ("www",), (("tier", "front"),), "nginx", 7
            )
            assert list(one.endpoints.listed()) == [(one.mesh.name, web)]

    directory = shutil.copytree(
        Path(__file__).with_name("state_with_addresses"), tmp_path / "state"
    )
    (directory / "identity").chmod(0o600)  # git does not preserve this mode.
    with FileState(directory) as state:
        asyncio.run(test(state))
    alias = 'meshnet ["web","4711","020000000007",7,["10.32.0.7/24"],"10.32.0.1"]'
    addresses, gateway = (ip_interface("10.32.0.7/24"),), ip_address("10.32.0.1")
    assert parse_alias(alias) == Attachment("web", "4711", MAC, 7, addresses, gateway)


def test_stored_attachment_records_remain_readable():
    state = MemoryState()
    records = [b'["web", ["10.32.0.7/24"], ["www"], true]', b'["db", [], [], true]', b'["db"]']
    state.journal_of("attach").append(
        [*records, b'["own", [], [], true, true, [["tcp", "", 8080, 80, 1]]]']
    )
    asyncio.run(AttachmentStore(state).put("cache", AttachRequest(from_runtime=True)))
    assert AttachmentStore(state.next_life()).build_reattach_commands(attached=()) == {
        "web": "meshnet attach web 10.32.0.7/24 --name=www",
        "own": "meshnet attach own --no-dns",
        "cache": "meshnet attach cache",
    }
    assert AttachmentStore(state.next_life()).get("own").published == (
        PortMapping("tcp", "", 8080, 80),
    )
    alias = 'meshnet ["web","web","020000000007",7,[],null,"10.32.0.1"]'
    assert parse_alias(alias).name_server == ip_address("10.32.0.1")


def test_eviction_spares_attached_containers_and_static_addresses():
    async def test(store):
        await store.put("db", AttachRequest(("10.32.0.7",), from_runtime=True))
        await store.put("web", AttachRequest(from_runtime=True))
        for number in range(MAX_RECORDS):
            await store.put(f"job-{number}", AttachRequest(from_runtime=True), attached={"web"})

    state = MemoryState()
    asyncio.run(test(AttachmentStore(state)))
    commands = AttachmentStore(state.next_life()).build_reattach_commands(attached=())
    assert (list(commands)[:3], len(commands)) == (["db", "web", "job-2"], MAX_RECORDS)


def test_address_stays_static_while_any_record_has_it():
    async def test(store):
        for id_ in ("old", "new"):
            await store.put(id_, AttachRequest(("10.32.0.7",)))
        for id_ in ("old", "new"):
            assert ip_address("10.32.0.7") in store.static_addresses
            await store.put(id_, AttachRequest())
        assert ip_address("10.32.0.7") not in store.static_addresses

    asyncio.run(test(AttachmentStore(None)))


def test_duplicate_mac_is_reported_while_both_endpoints_are_reachable():
    def list_texts(host):
        return [each.text for each in host.endpoints.troubles() if each.id == "mac-conflict"]

    async def test():
        async with host("one") as one:
            await one.endpoints.put(Entry("port/a", "container", MAC, names=("web",)))
            await one.endpoints.put(Entry("application", "process", MAC))
            async with host("other", one) as other:
                copy = Entry("port/b", "container", MAC, names=("copy",))
                await other.endpoints.put(copy)
                await until(lambda: list_texts(one))
                [text] = list_texts(one)
                assert all(word in text for word in (MAC.hex(":"), "web", "copy", "other"))
                assert "application" not in text
                await other.endpoints.put(copy.replaced(mac=bytes.fromhex("020000000099")))
                await until(lambda: not list_texts(one))
                await other.endpoints.put(copy)
                await until(lambda: list_texts(one))
            await until(lambda: not list_texts(one))

    asyncio.run(test())


def test_change_of_one_endpoint_does_not_decode_the_others(monkeypatch):
    async def test():
        async with host("one") as one:
            for number in range(50):
                await one.endpoints.put(Entry(f"port/{number}", "container"))
            await until(lambda: one.endpoints.report()["here"] == 50)
            parse = Mock(wraps=table.parse_entry)
            monkeypatch.setattr(table, "parse_entry", parse)
            parse_header = Mock(wraps=table.parse_header)
            monkeypatch.setattr(table, "parse_header", parse_header)
            await one.endpoints.put(Entry("port/new", "container"))
            await until(lambda: one.endpoints.report()["here"] == 51)
            assert 0 < parse.call_count + parse_header.call_count < 10

    asyncio.run(test())
