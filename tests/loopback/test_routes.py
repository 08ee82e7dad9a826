"""The replication, validation and backup of subnet routes, without devices."""

import asyncio
import shutil
from contextlib import AsyncExitStack
from ipaddress import ip_network
from pathlib import Path

import pytest
from loopback.test_adoption_orders import read, write
from loopback.test_backup import apply, assert_refused, export, run_with_node
from loopback.test_locked_mesh import PSK, until, with_site
from loopback.test_member_commands import Site as MemberSite

from meshnet import FileState, Routes
from meshnet.errors import MembershipError, MeshError
from meshnet.features.ipam import RANGE
from meshnet.features.routes import STATE_FILE
from meshnet.features.routes.router import read_state
from meshnet.ids import SERVICES
from meshnet.types import SubnetRoute
from support.local_mesh import local_mesh

OFFICE = "192.168.1.0/24"
SAVED = f'[[routes]]\nprefix = "{OFFICE}"\nvia = ["b", "a"]\nno_masquerade = true\n'


def list_routes(routes):
    return {str(each.prefix): each.via for each in routes.list_routes()}


@with_site
async def test_invalid_routes_are_refused(site):
    async with Routes(await site.start("a")) as routes:
        defaults = "0.0.0.0/0", "128.0.0.0/1", "::/0", "2000::/3"
        reserved = "169.254.1.0/24", "169.0.0.0/8", "fe80::/64", "127.0.0.1", "224.0.0.0/24"
        for prefix in (*defaults, *reserved, "192.168.1.1/24", "office"):
            with pytest.raises(ValueError, match=prefix):
                await routes.add(prefix, ["a"])
        for via in ([], "a", [""], ["a\n"], list("abcdefghi")):
            with pytest.raises(ValueError, match="gateway"):
                await routes.add(OFFICE, via)
        with pytest.raises(ValueError, match=OFFICE):
            await routes.remove(OFFICE)
        assert not routes.list_routes()


@with_site
async def test_route_survives_the_removal_of_its_author(site):
    reader = await site.start("reader")
    author = await site.start("author", reader)
    async with Routes(author) as routes:
        await routes.add(OFFICE, ["a"])
    await author.wait_replicated()
    name = author.name
    await author.stop()
    await until(lambda: not reader.is_alive(name))
    reader.remove_peer(name, data=True)
    await reader.steps_done()
    async with Routes(reader) as routes:
        assert list_routes(routes) == {OFFICE: ("a",)}


@with_site
async def test_lock_keeps_the_routes_and_readers_then_ignore_members(site):
    admin = await site.start("admin", psk=PSK)
    async with Routes(admin) as routes:
        await routes.add(OFFICE, ["a"])
        await admin.lock()
        member = await site.join("member", admin)
        async with Routes(member) as theirs:
            await until(lambda: list_routes(theirs) == {OFFICE: ("a",)})
            for change in (theirs.add(OFFICE, ["member"]), theirs.remove(OFFICE)):
                with pytest.raises(MembershipError):
                    await change
            record, declared = b'{"via":["member"],"masquerade":true%b}', b',"declared":true'
            for prefix, more in (OFFICE, b""), ("10.1.0.0/16", b""), ("10.2.0.0/16", declared):
                await write(member, record % more, SERVICES, f"route:{prefix}")
            await member.wait_replicated()
            assert "route:10.2.0.0/16" in await read(admin, SERVICES)
            assert list_routes(routes) == {OFFICE: ("a",)}
            await routes.remove(OFFICE)
            await until(lambda: not theirs.list_routes())


def test_commands_and_backup(tmp_path):
    async def test(site):
        add = "route", "add", OFFICE, "--via", "b", "--via", "a", "--no-masquerade"
        assert isinstance((await site.run(*add)).exception, MeshError)
        await site.read(*add, "--force")
        assert (await export(site))["routes"] == SAVED
        await site.read("route", "rm", OFFICE)
        await apply(site, "--dry-run", routes=SAVED)
        assert not (await site.read("route", "ls"))["routes"]
        await apply(site, routes=SAVED)
        assert OFFICE in (await site.run("route", "ls")).output
        assert (await export(site))["routes"] == SAVED
        for text in (SAVED * 2, SAVED.replace(OFFICE, "0.0.0.0/0"), SAVED + "metric = 1"):
            await assert_refused(site, routes=text)

    run_with_node(tmp_path, test)


def test_apply_and_its_dry_run_warn_of_a_gateway_that_no_host_is_called(tmp_path):
    async def test(site):
        for options in ["--dry-run"], []:
            report = await apply(site, *options, routes=SAVED.replace('"b", "a"', '"H1", "a, b"'))
            [warning] = report["routes"]["warnings"]
            assert "a, b" in warning

    run_with_node(tmp_path, test)


def test_locked_mesh_without_a_service_lists_and_exports_its_routes(tmp_path):
    async def test(site):
        mesh = site.nodes["h1"].mesh
        await mesh.lock()
        async with Routes(mesh) as routes:
            await routes.add(OFFICE, ["b", "a"], masquerade=False)
        assert not mesh.has_channel(*SERVICES)
        assert OFFICE in (await site.run("route", "ls")).output
        assert (await export(site))["routes"] == SAVED

    run_with_node(tmp_path, test)


def test_export_refuses_to_omit_a_route_of_a_later_release(tmp_path):
    async def test(site):
        await apply(site, routes=SAVED)
        mesh, key = site.nodes["h1"].mesh, "route:10.1.0.0/16"
        await write(mesh, b'{"via_tag":"gateway"}', SERVICES, key)
        result = await site.run("export", str(tmp_path / "out"))
        assert "10.1.0.0/16" in str(result.exception)
        assert (await export(site, "--force"))["routes"] == SAVED
        await site.read("route", "rm", "10.1.0.0/16")
        assert (await export(site))["routes"] == SAVED
        # Every member of a locked mesh may write this record, so it must not prevent a backup.
        await write(mesh, b'{"declared":true}', SERVICES, key)
        assert (await export(site))["routes"] == SAVED

    run_with_node(tmp_path, test)


def test_host_without_ipam_exports_routes_but_not_beside_a_service(tmp_path):
    async def test(site):
        await apply(site, routes=SAVED)
        assert (await export(site))["routes"] == SAVED
        await write(site.nodes["h1"].mesh, b"{}", SERVICES, "web")
        assert isinstance((await site.run("export", str(tmp_path / "out"))).exception, MeshError)

    run_with_node(tmp_path, test, {RANGE.name: None})


def test_invitation_passes_on_the_accepted_routes_only(tmp_path):
    async def test():
        async with AsyncExitStack() as stack:
            site = MemberSite(tmp_path, stack)
            settings = dict.fromkeys(("accept-routes", "forward-routes"), (ip_network(OFFICE),))
            await (await site.add("a", settings)).lock()
            words = (await site.run("a", "invite")).stdout.split()
            assert [each for each in words if OFFICE in each] == [f"--accept-routes={OFFICE}"]

    asyncio.run(test())


def test_state_of_commit_6d8b41d9_stays_readable(tmp_path):
    directory = shutil.copytree(Path(__file__).parent / "state_with_routes", tmp_path / "state")
    (directory / "identity").chmod(0o600)  # git does not preserve the original mode.
    lan, own, lan6 = map(ip_network, ("198.51.100.0/24", "203.0.113.0/24", "2001:db8:5::/64"))

    async def test(state):
        async with local_mesh(state=state, discovery=False) as mesh, Routes(mesh) as routes:
            assert not mesh.targets()
            assert routes.list_routes() == [
                SubnetRoute(lan, ("host-1",)),
                SubnetRoute(own, ("host-2", "host-1"), masquerade=False),
                SubnetRoute(lan6, ("host-1",)),
            ]
            [peer] = mesh.find_peers("host-1")
            stored = read_state(directory / STATE_FILE)
            assert stored == ({lan: peer, lan6: peer}, {own}, {})

    with FileState(directory) as state:
        asyncio.run(test(state))
