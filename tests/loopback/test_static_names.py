"""The static records of `meshnet dns add`, and the names that release 0.5 stored instead."""

import asyncio
import json
import time
from contextlib import AsyncExitStack
from ipaddress import ip_address
from types import SimpleNamespace

import pytest
from loopback.test_adoption_orders import write
from loopback.test_former_locked_mesh import get, post

from meshnet import FileState, Names
from meshnet.aio import service_records
from meshnet.errors import ApiError, DeliveryError
from meshnet.features import dns
from meshnet.features.dns import registrar
from meshnet.features.dns.static import StaticStore
from meshnet.features.endpoints import EndpointTable, Entry
from meshnet.http.messages import Request, Stream
from meshnet.http.routing import respond
from meshnet.ids import ENFORCES_POLICY, SERVICES, SUPPORTS_SERVICES
from meshnet.testing import isolate
from support.configured_node import ConfiguredNode
from support.former_release import environment_of_release
from support.local_mesh import local_mesh, stop_without_leaving
from support.local_node import run_features
from support.matrix import deep_only
from support.polling import until

RELEASE_0_5 = "2f837db2"
ONE, TWO, THREE = "192.0.2.1", "192.0.2.2", "2001:db8::3"
UNMIGRATED = "dns-names-not-migrated"


class Host:
    """The successive runs of a node that has only the DNS feature, on one state directory."""

    def __init__(self, stack, directory):
        self._outer, self._directory = stack, directory

    async def start(self, *others, stored=None, **settings):
        """Start the node. ``stored`` are the addresses of `nas` in the form of release 0.5."""
        self._stack = stack = await self._outer.enter_async_context(AsyncExitStack())
        mesh = local_mesh(
            *(each.mesh for each in others),
            state=stack.enter_context(FileState(self._directory)),
            nickname=self._directory.name,
            capabilities=ENFORCES_POLICY | SUPPORTS_SERVICES,
            **settings,
        )
        self.mesh = await stack.enter_async_context(mesh)
        self.entries = mesh.channel(dns.ADDED_NAMES.name, EndpointTable)
        if stored:
            entry = Entry("nas", "added", b"", tuple(map(ip_address, stored)), ("NAS",))
            await self.entries.update(EndpointTable.put, entry)
        self._features = await stack.enter_async_context(AsyncExitStack())
        self.node = await self._features.enter_async_context(run_features(mesh, [dns.FEATURE]))
        for each in others:
            await mesh.wait_synced()
            await each.mesh.wait_synced()
        return self

    async def stop(self):
        await self._features.aclose()
        await stop_without_leaving(self.mesh)
        await self._stack.aclose()

    async def call(self, method, action, **fields):
        request = Request(method, f"/v1/dns{action}", {}, body=json.dumps(fields).encode())
        response = await respond(self.node.routes, request)
        if isinstance(response, Stream):
            return json.loads(b"".join([part async for part in response.parts]))
        if response.status != 200:
            raise ApiError(*json.loads(response.body).values())
        return json.loads(response.body)

    async def add(self, *targets):
        return await self.call("POST", "/add", name="nas", targets=targets)

    async def remove(self, *targets):
        return await self.call("POST", "/remove", name="nas", targets=targets)

    async def list_rows(self):
        """Return the address and host of each served row of `meshnet dns ls`."""
        rows = await self.call("GET", "")
        return sorted((row["address"], row["host"]) for row in rows if row["state"] == "ok")

    async def wait_for(self, *addresses, host=""):
        while await self.list_rows() != [(each, host) for each in addresses]:
            await asyncio.sleep(0.02)

    def list_entry(self):
        """Return the addresses that release 0.5 would serve for this host."""
        return [str(a) for each in self.entries.value.of(self.mesh.name) for a in each.addresses]

    def list_troubles(self):
        service = self.node.shared(dns.provide_dns_service).running
        return [each.id for each in service.troubles()] if service else []


@pytest.fixture
def run(tmp_path):
    """Return a function that runs a test with three stopped hosts."""

    async def run_async(test):
        async with asyncio.timeout(60), AsyncExitStack() as stack:
            await test(*(Host(stack, tmp_path / name) for name in "abc"))

    return lambda test: asyncio.run(run_async(test))


def test_address_outlives_its_author_and_any_host_removes_it(run):
    async def test(a, b, _):
        await b.start(await a.start())
        await b.add(ONE, TWO)
        await b.mesh.wait_replicated()
        author = b.mesh.name
        await b.stop()
        await until(lambda: not a.mesh.is_alive(author))
        assert await a.list_rows() == [(ONE, ""), (TWO, "")]
        a.mesh.remove_peer(author, data=True)
        await a.mesh.steps_done()
        async with Names(a.mesh) as names:
            assert sorted(map(str, names.lookup("nas"))) == [ONE, TWO]
            assert names.names_of(ONE) == ["nas"]
        saved = await a.call("GET", "/export")
        assert saved == {"names": [{"name": "nas", "addresses": [ONE, TWO]}], "omissions": []}
        assert (await a.remove(ONE))["addresses"] == [ONE]
        assert await a.list_rows() == [(TWO, "")]

    run(test)


def test_changes_of_one_name_on_both_sides_of_a_partition_all_take_effect(run):
    async def test(a, b, _):
        await b.start(await a.start())
        await b.add(ONE)
        await a.wait_for(ONE)
        with isolate(b.mesh):
            await a.remove()
            await a.add(TWO)
            await b.add(THREE)
        for host in a, b:
            await host.wait_for(TWO, THREE)
        await until(lambda: (a.list_entry(), b.list_entry()) == ([TWO], [THREE]))

    run(test)


def test_hosts_merge_their_stored_names_and_a_restart_resurrects_none(run):
    async def test(a, b, _):
        await a.start(stored=[ONE, TWO])
        await a.wait_for(ONE, TWO)
        await b.start(a, stored=[TWO, THREE])
        await a.wait_for(ONE, TWO, THREE)
        author = b.mesh.name
        await b.stop()
        await until(lambda: not a.mesh.is_alive(author))
        assert "warnings" not in await a.remove()
        await b.start(a)
        await until(lambda: not b.list_entry())
        await b.mesh.wait_replicated()
        assert await a.list_rows() == await b.list_rows() == []

    run(test)


def test_address_of_a_program_stays_with_its_peer(run):
    async def test(a, _b, _c):
        await a.start()
        async with Names(a.mesh) as names:
            await names.add("nas", ONE)
        await a.add(TWO)
        await a.stop()
        await a.start()
        await a.add(THREE)  # The registrar has finished its first pass.
        assert await a.list_rows() == [(ONE, "a"), (TWO, ""), (THREE, "")]
        async with Names(a.mesh) as names:
            assert await names.remove("nas") == [ip_address(ONE)]
        assert a.list_entry() == [TWO, THREE]

    run(test)


def test_members_stored_name_is_served_until_an_admin_makes_it_static(run):
    async def test(admin, member, _):
        await admin.start()
        await admin.add(THREE)
        await admin.mesh.lock()
        await member.start(admin, stored=[ONE], token=await admin.mesh.invite())
        await until(lambda: UNMIGRATED in member.list_troubles())
        for change in member.add(TWO), member.remove():
            with pytest.raises(ApiError) as refused:
                await change
            assert refused.value.code == "not_admin"
        for more in b"", b',"declared":true':
            record = b'{"name":"nas","since":1%b}' % more
            await write(member.mesh, record, SERVICES, f"domain:/nas/{TWO}")
            await member.mesh.wait_replicated()
            assert await admin.list_rows() == [(ONE, "b"), (THREE, "")]
        assert ONE in (await admin.remove())["warnings"][0]

        await admin.call("POST", "/apply", names=(await admin.call("GET", "/export"))["names"])
        await admin.wait_for(ONE)
        await until(lambda: UNMIGRATED not in member.list_troubles())
        await admin.remove()
        await until(lambda: not member.list_entry())

    run(test)


def test_unsynced_host_refuses_a_removal_instead_of_calling_the_name_unknown(run, monkeypatch):
    monkeypatch.setattr(service_records, "_SYNC_TIMEOUT_S", 0.05)

    async def test(a, b, _):
        await b.start(await a.start())
        await until(lambda: a.mesh.name in b.mesh.nicknames())
        await b.stop()
        await a.add(ONE)
        await a.stop()
        await b.start()
        for targets in (), (ONE,):
            with pytest.raises(ApiError) as raised:
                await b.remove(*targets)
            assert raised.value.code == DeliveryError.NOT_SYNCED
        assert (await b.call("POST", "/remove", name="nas", force=True))["addresses"] == []

    run(test)


def test_addition_finds_the_records_of_its_name_without_a_scan(run, monkeypatch):
    async def test(a, *_):
        await a.start()
        await a.add(ONE)
        with monkeypatch.context() as patch:
            patch.setattr(StaticStore, "list_names", None)
            await a.add(TWO)
        assert (await a.remove(ONE))["addresses"] == [ONE]
        assert (await a.remove())["addresses"] == [TWO]

    run(test)


def test_longest_name_is_added_migrated_and_removed(run):
    name = ".".join(["N" * 56] * 4)

    async def test(a, b, _):
        await a.start()
        entry = Entry(name.lower(), "added", b"", (ip_address(ONE),), (name,))
        await a.entries.update(EndpointTable.put, entry)
        await a.stop()
        await a.start()
        await b.start(a)
        await b.call("POST", "/add", name=name, targets=[THREE])
        await b.wait_for(ONE, THREE)
        assert len((await b.call("POST", "/remove", name=name.lower()))["addresses"]) == 2
        await until(lambda: not a.list_entry())

    run(test)


@pytest.mark.parametrize("is_added_again", [False, True])
def test_removal_during_a_rollback_spares_a_later_record(run, monkeypatch, is_added_again):
    async def test(a, b, _):
        await b.start(await a.start())
        await b.add(ONE)
        await a.wait_for(ONE)
        await b._features.aclose()
        await b.entries.update(EndpointTable.remove, "nas")
        await b.stop()
        if is_added_again:
            with monkeypatch.context() as patch:
                patch.setattr(registrar, "time", SimpleNamespace(time=lambda: time.time() + 60))
                await a.add(ONE)
        await b.start(a)
        marks = b.node.shared(registrar.provide_registrar)
        channels = (await marks.start()).channels
        await until(lambda: not channels.get_copied(b.mesh.name, "nas"))
        await b.mesh.wait_replicated()
        await a.wait_for(*[ONE] * is_added_again)

    run(test)


def test_leaving_author_deletes_only_its_copy(run):
    async def test(a, b, _):
        await b.start(await a.start())
        await b.add(ONE)
        await until(lambda: list(a.entries.value.of(b.mesh.name)))
        b.mesh.leave()
        await b.mesh.steps_done()
        assert not b.list_entry()
        assert await a.list_rows() == await b.list_rows() == [(ONE, "")]

    run(test)


def test_record_of_a_later_release_is_an_omission_of_the_backup(run):
    async def test(a, _b, _c):
        await a.start()
        await write(a.mesh, b'{"alias":"other"}', SERVICES, "domain:/nas/cname")
        assert len((await a.call("GET", "/export"))["omissions"]) == 1
        assert await a.list_rows() == []

    run(test)


def list_rows(node):
    return sorted((row["name"], row["address"], row["host"]) for row in get(node, "dns"))


async def restart(node, environment=None):
    node.stop()
    await node.start(environment)


@pytest.mark.slow
def test_names_in_the_files_of_0_5_are_migrated_and_survive_a_rollback(tmp_path_factory):
    former = environment_of_release(RELEASE_0_5)

    async def test(node):
        node.configure(nickname="node")
        await node.start(former)
        await post(node, "dns/add", name="NAS", targets=[ONE, THREE])
        await post(node, "dns/add", name="old", targets=[ONE])
        await restart(node)
        expected = [("NAS", ONE), ("NAS", THREE), ("old", ONE)]
        await until(lambda: list_rows(node) == [(*each, "") for each in expected], timeout_s=30)
        await post(node, "dns/add", name="new", targets=[TWO])
        await post(node, "dns/remove", name="nas", targets=[THREE])

        await restart(node, former)
        expected = [("NAS", ONE), ("new", TWO), ("old", ONE)]
        assert list_rows(node) == [(*each, "node") for each in expected]
        assert get(node, "services/export")["omissions"] == []
        assert get(node, "dns/domains/export") == {"domains": [], "omissions": []}
        await post(node, "dns/add", name="nas", targets=[TWO])
        await post(node, "dns/remove", name="old")

        await restart(node)
        expected = [("NAS", ONE), ("NAS", TWO), ("new", TWO)]
        await until(lambda: list_rows(node) == [(*each, "") for each in expected], timeout_s=30)

    with ConfiguredNode(tmp_path_factory.mktemp("n")) as node:
        asyncio.run(test(node))


@deep_only
def test_host_of_0_5_resolves_new_names_and_resurrects_none(tmp_path_factory):
    former = environment_of_release(RELEASE_0_5)

    async def wait_for_rows(node, *rows):
        await until(lambda: list_rows(node) == list(rows), timeout_s=30)

    async def test(new, old):
        new.configure(nickname="new")
        await new.start()
        old.configure(nickname="old", peers=[get(new, "report")["listen"]])
        await old.start(former)
        await post(old, "dns/add", name="theirs", targets=[ONE])
        await wait_for_rows(new, ("theirs", ONE, "old"))
        await post(new, "dns/add", name="ours", targets=[TWO])
        await wait_for_rows(old, ("ours", TWO, "new"), ("theirs", ONE, "old"))
        await post(new, "dns/remove", name="ours")
        await wait_for_rows(old, ("theirs", ONE, "old"))
        await restart(old)
        await wait_for_rows(new, ("theirs", ONE, ""))

        await restart(old, former)
        await post(new, "dns/remove", name="theirs")
        assert list_rows(new) == []
        await restart(old)
        await old.wait_for(lambda report: report["connections"])
        await post(old, "dns/add", name="last", targets=[TWO])
        await wait_for_rows(new, ("last", TWO, ""))

    with (
        ConfiguredNode(tmp_path_factory.mktemp("n")) as new,
        ConfiguredNode(tmp_path_factory.mktemp("n")) as old,
    ):
        asyncio.run(test(new, old))
