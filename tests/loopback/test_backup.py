"""`meshnet export` and `meshnet apply`, against nodes without a device."""

import asyncio
import errno
import os
import tomllib
from contextlib import AsyncExitStack
from ipaddress import ip_network
from unittest import mock

import pytest

from meshnet import Mesh, Names, Policies
from meshnet.aio.record_store import RecordStore
from meshnet.errors import MeshError
from meshnet.features import dns, ipam, services
from meshnet.ids import (
    ENFORCES_POLICY,
    EXTENDED_CHECKS,
    POLICIES,
    SERVICES,
    SUPPORTS_SERVICES,
    TRANSIENT,
)
from meshnet.settings.core import STATE_DIR
from support.local_mesh import local_mesh
from support.local_node import run_local_node
from support.polling import until
from support.service_site import FEATURES, Site, run_with_site

POLICY = """guards = true
unguarded = ["name=router"]

[db]
select = "service=db"
accept = [{ from = "service=api", ports = [5432, "53/udp"] }]
audit = true
"""
WEB = '[[services]]\nname = "web"\nports = ["80"]\n'
DB = WEB.replace("web", "db")
NAME = '[[names]]\nname = "printer"\naddresses = ["192.0.2.5"]\n'


def write_backup(directory, **texts):
    directory.mkdir(exist_ok=True)
    for key, text in texts.items():
        (directory / f"{key}.toml").write_text(text)
    return str(directory)


def read_backup(directory):
    return {path.stem: path.read_text() for path in directory.iterdir()}


async def export(site, *options):
    await site.read("export", str(site.directory / "out"), *options)
    return read_backup(site.directory / "out")


async def apply(site, *options, **texts):
    return await site.read("apply", write_backup(site.directory / "in", **texts), *options)


async def assert_refused(site, **texts):
    before = await export(site)
    result = await site.run("apply", write_backup(site.directory / "in", **texts))
    assert isinstance(result.exception, MeshError), (texts, result.exception)
    assert str(result.exception).isprintable()
    assert await export(site) == before, texts
    return result.exception


def list_actions(reports):
    return {change["action"] for report in reports.values() for change in report["changes"]}


def run_with_node(directory, test, settings=None):
    """Run the coroutine function ``test`` with a `Site` of one node that has ``settings``."""

    async def run():
        async with asyncio.timeout(60), AsyncExitStack() as stack:
            site = Site(directory, stack)
            mesh = await site.start_mesh(
                "h1", ENFORCES_POLICY | SUPPORTS_SERVICES | EXTENDED_CHECKS
            )
            options = {STATE_DIR.name: directory / "h1"} | (settings or {})
            node = run_local_node(mesh, directory / "h1.sock", FEATURES, options)
            site.nodes["h1"] = await stack.enter_async_context(node)
            await test(site)

    directory.mkdir(exist_ok=True)
    asyncio.run(run())


@pytest.mark.slow
def test_round_trip_is_exact_and_idempotent(tmp_path):
    saved, listed = {}, []

    async def back_up(site):
        await apply(site, policies=POLICY)
        for options in (
            "web --port 80:8080 --port 53/udp --publish 8000:80 --affinity --prefer-local",
            "web --port 81 --container-network shop --select kind=container",
            "web --port 82 --project shop --container-network a.b --select tier=é --select host=h",
            "db --port 1 --address 10.40.0.9 --check https://db:8443/up --check-timeout 300ms",
            "cache --port 2 --address net:10.33.5.0/24",
        ):
            await site.read(f"service create {options}")
        listed.extend(await site.read("service ls"))
        await site.add("h2", "declared", labels={"meshnet.service.ports": "80"})
        await site.wait_ready("declared", 1)
        await site.read("dns add printer 192.0.2.5")
        program = await site.start_mesh("program", TRANSIENT)
        async with Names(site.nodes["h2"].mesh) as names, Names(program) as transient:
            await names.add("Printer", "2001:db8::5")
            await transient.add("job", "192.0.2.6")
        await site.wait_for("dns ls", lambda rows: {"Printer", "job"} <= {r["name"] for r in rows})
        saved.update(await export(site))
        assert list_actions(await apply(site, **saved)) == {"unchanged"}

    async def restore(site):
        edited = {key: "\ufeff\r\n" + text.replace("\n", "\r\n") for key, text in saved.items()}
        assert list_actions(await apply(site, "--dry-run", **edited)) == {"added"}
        assert not any((await export(site)).values())
        for action in ("added", "unchanged"):
            assert list_actions(await apply(site)) == {action}
            assert await export(site) == saved
        assert await site.read("service ls") == listed

    run_with_site(tmp_path, back_up)
    assert tomllib.loads(saved["policies"]) == tomllib.loads(POLICY)
    assert tomllib.loads(saved["names"]) == {
        "names": [{"name": "printer", "addresses": ["192.0.2.5", "2001:db8::5"]}]
    }
    (tmp_path / "new").mkdir()
    run_with_site(tmp_path / "new", restore)


@pytest.mark.slow
def test_one_invalid_entry_prevents_all_changes(tmp_path):
    fixed, published = 'address = "10.32.0.9"\n', 'publish = ["8000:80"]\n'

    async def test(site):
        await site.read("ipam claim other 10.32.0.77")
        await site.read("service create old --port 80 --publish 9000:80")
        valid = {"policies": POLICY, "services": WEB + fixed + published, "names": NAME}
        for key, text in (
            ("policies", "typo = 1"),
            *(("services", each) for each in ("[", "[force]", WEB, "typo = 1", "check = 12:00:00")),
            *(("services", DB + each) for each in (fixed, published, 'preferred_vip = "x"')),
            *(("services", f'{DB}publish = ["{port}:80"]') for port in (53, 9000)),
            *(
                ("services", f'{DB}address = "{each}"')
                for each in ("10.32.0.77", "10.99.0.1", "net:10.99.0.0/24")
            ),
            ("names", NAME),
            ("names", NAME.replace("printer", "a b")),
            ("names", '[[names]]\nname = "x"\naddresses = ["0.0.0.0"]'),
        ):
            error = await assert_refused(site, **valid | {key: valid[key] + text})
            assert f"{key}.toml" in str(error)
        await site.read("ipam claim next 10.32.0.9")
        for path in ("", tmp_path, tmp_path / "missing", tmp_path / "in/names.toml"):
            assert isinstance((await site.run("apply", str(path))).exception, MeshError)

    run_with_node(tmp_path, test)


def test_a_misnamed_file_is_refused_and_utf_16_is_read(tmp_path):
    async def test(site):
        await assert_refused(site, policy=POLICY, services=WEB)
        (tmp_path / "in/policy.toml").unlink()
        (tmp_path / "in/policies.toml").write_text(POLICY, encoding="utf-16")
        assert (await apply(site, "--dry-run"))["policies"]["changes"]

    run_with_node(tmp_path, test)


@pytest.mark.parametrize(
    ("name", "text", "cause"),
    [
        ("routes.toml", "#\n" * (3 << 20), "MiB"),
        ("names.toml", "a" + ".a" * 100_000 + " = 1", "too deeply"),
        ("routes.toml", "[[routes]]\nprefix = 192.168.1.0/24", "quotes"),
        ("routes.toml.txt", "", "rename"),
    ],
    ids=["large", "deep", "unquoted", "misnamed"],
)
def test_a_malformed_file_is_refused_with_its_cause(tmp_path, name, text, cause):
    async def test(site):
        (tmp_path / "in").mkdir()
        (tmp_path / "in" / name).write_text(text)
        assert cause in str(await assert_refused(site, services=WEB))

    run_with_node(tmp_path, test)


def test_only_an_unavailable_vip_is_replaced(tmp_path):
    vips = {"outside": "10.32.0.1", "taken": "10.99.0.9", "one": "10.99.0.1", "two": "10.99.0.2"}
    range_ = ip_network("10.99.0.0/24")

    async def test(site):
        await site.read("ipam claim other 10.99.0.9")
        text = "".join(f'{WEB.replace("web", k)}preferred_vip = "{v}"\n' for k, v in vips.items())
        assert len((await apply(site, services=text))["services"]["warnings"]) == 2
        actual = {row["name"]: row["addresses"][0] for row in await site.read("service ls")}
        assert {name for name in vips if actual[name] == vips[name]} == {"one", "two"}
        assert list_actions(await apply(site)) == {"unchanged"}

    run_with_node(tmp_path, test, {ipam.RANGE.name: range_})


def test_failed_export_keeps_the_earlier_backup(tmp_path):
    async def test(site):
        directory = write_backup(tmp_path / "out", policies=POLICY, services=WEB, names=NAME)
        before = read_backup(tmp_path / "out")

        async def assert_kept():
            assert isinstance((await site.run("export", directory)).exception, MeshError)
            assert read_backup(tmp_path / "out") == before

        await assert_kept()  # The mesh is empty.
        async with Names(site.nodes["h1"].mesh) as names:
            await names.add("new", "192.0.2.6")
        with mock.patch.object(os, "fsync", side_effect=[None, OSError(errno.ENOSPC, "full")]):
            await assert_kept()
        with mock.patch.object(Mesh, "is_syncing", True), mock.patch.object(Mesh, "wait_synced"):
            await assert_kept()
        assert site.nodes["h1"].shared(services.provide_services).running is None
        async with RecordStore(site.nodes["h1"].mesh, POLICIES) as store:
            await store.write({"future": b"{}"})
        await assert_kept()
        assert "new" in (await export(site, "--force"))["names"]

    run_with_node(tmp_path, test)


def test_disabled_features_refuse_only_their_own_entries(tmp_path):
    async def test(site):
        await assert_refused(site, policies=POLICY, services=WEB, names="")
        await assert_refused(site, services="", names=NAME)
        assert list_actions(await apply(site, names="")) == {"added"}
        async with RecordStore(site.nodes["h1"].mesh, SERVICES) as store:
            await store.write({"//web": b'{"ports":[["tcp",80,80]]}'})
        await until(lambda: site.nodes["h1"].mesh.has_channel(*SERVICES))
        assert isinstance((await site.run("export", str(tmp_path / "out"))).exception, MeshError)
        assert (await export(site, "--force"))["policies"]

    run_with_node(tmp_path, test, {ipam.RANGE.name: None, dns.NO_DNS.name: True})


@pytest.mark.slow
def test_member_exports_everything_but_applies_nothing(tmp_path):
    async def test():
        async with asyncio.timeout(60), AsyncExitStack() as stack:
            admin = await stack.enter_async_context(local_mesh(nickname="admin"))
            await admin.lock()
            async with Policies(admin) as policies:
                await policies.apply(POLICY)
            mesh = local_mesh(admin, token=await admin.invite(), capabilities=ENFORCES_POLICY)
            await stack.enter_async_context(mesh)
            await mesh.wait_synced()
            node = run_local_node(mesh, tmp_path / "h1.sock", FEATURES, {STATE_DIR.name: tmp_path})
            await stack.enter_async_context(node)
            site = Site(tmp_path, stack)
            await site.wait_for("policy show", lambda report: report["policies"])
            assert tomllib.loads((await export(site))["policies"]) == tomllib.loads(POLICY)
            for texts in {"policies": POLICY}, {"policies": "", "services": WEB}, {"services": ""}:
                assert (await assert_refused(site, names=NAME, **texts)).code == "not_admin"

    asyncio.run(test())


@pytest.mark.slow
def test_names_of_an_unreachable_host_are_exported_and_move_to_this_host(tmp_path):
    async def test(site):
        ours = site.nodes["h1"].mesh
        async with local_mesh(ours, nickname="old") as other, Names(other) as names:
            await names.add("printer", "192.0.2.5")
            await site.wait_for("dns ls", bool)
        await until(lambda: not ours.connected_peers())
        assert list_actions(await apply(site, **await export(site))) == {"added"}
        await site.read("rmpeer old")
        assert (await site.read("dns lookup printer"))["addresses"] == ["192.0.2.5"]

    run_with_node(tmp_path, test)
