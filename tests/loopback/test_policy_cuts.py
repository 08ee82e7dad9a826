"""A change of the policies lists the open connections that it cuts, and the commands ask first."""

import asyncio
import json
import os
import sys
from ipaddress import ip_address
from typing import Literal

import pytest
from loopback.test_policies import DB, make_container, start_site, stop_host

from meshnet.aio.json_codec import load_message, read_message
from meshnet.cli.policy_cuts import describe_cuts
from meshnet.features.endpoints import Entry
from meshnet.features.endpoints.table import EndpointTable
from meshnet.features.policy import responder
from meshnet.features.policy.native import cuts, rpc
from meshnet.values import Value
from support.kubernetes_hosts import wait_until
from support.matrix import deep_only

API, DB_1, DB_2, POD, H2 = "10.0.0.1", "10.0.0.2", "10.0.0.3", "10.0.0.4", "10.0.0.22"
POOL = API, DB_1, "tcp", 5432, 8
TYPO = DB.replace("5432", "5342")
DENY_ALL = '[all]\nselect = "kind=container"\naccept = []\nconnect = []\n'


@pytest.fixture
def with_site(tmp_path, monkeypatch):
    """Run a test on a site whose hosts report the rows in ``site.open``."""
    rows = {}

    async def list_connections(mesh):
        own = rows.get(mesh.nicknames()[mesh.name], ())
        return rpc.ConnectionsResponse(
            tuple(rpc.ConnectionRow(*each) for each in own), ("172.17.0.1",)
        )

    async def main(test):
        async with asyncio.timeout(60), start_site(tmp_path / "api") as site:
            site.open = rows
            await test(site)

    monkeypatch.setattr(responder, "list_connections", list_connections)
    return lambda test: asyncio.run(main(test))


async def publish(site, host, entry):
    await host.mesh.channel("endpoints", EndpointTable).update(EndpointTable.put, entry)
    for other in (site.h1, site.library):
        table = other.mesh.channel("endpoints", EndpointTable)
        await wait_until(lambda t=table: entry.id in t.value.ids(host.mesh.name))


def summarise(report):
    return {
        (c["source_name"] or c["source"], c["destination_name"] or c["destination"], c["port"])
        for c in report["cuts"]
    }


async def preview(site, text, **options):
    return summarise(await site.policies.apply(text, dry_run=True, **options))


def test_only_connections_that_become_forbidden_are_listed_and_each_once(with_site):
    async def test(site):
        site.open |= {"h1": [POOL], "h2": [POOL, (POD, DB_1, "tcp", 22, 1)]}
        assert await preview(site, DB + "audit = true") == set()
        await site.policies.apply(DB + "audit = true")
        assert summarise(await site.policies.apply(DB)) == {("shop/pod", "db-1", 22)}
        assert await preview(site, DB.replace("5432", '"5000-6000"')) == set()
        assert await preview(site, DB.replace("5432", '"5432/udp"')) == {("api-1", "db-1", 5432)}
        audited = DB.replace("[db]", "[audited]") + "audit = true"
        [cut] = (await site.policies.apply(TYPO + audited))["cuts"]
        assert (cut["source"], cut["connections"], cut["policies"]) == (API, 8, ["db"])

    with_site(test)


def test_a_removal_cuts_only_what_another_policy_isolates(with_site):
    async def test(site):
        site.open["h2"] = [POOL]
        await site.policies.apply(DB + DENY_ALL.replace("connect = []", ""))
        assert summarise(await site.policies.remove("all", dry_run=True)) == set()
        assert summarise(await site.policies.remove("db")) == {("api-1", "db-1", 5432)}

    with_site(test)


def test_hosts_outside_addresses_and_exemptions_are_judged_as_the_rules_do(with_site):
    async def test(site):
        await publish(site, site.h2, Entry("host", "host", b"", (ip_address(H2),), ("h2",)))
        web = make_container("web", "10.0.0.8 fd00::8")
        await publish(site, site.h2, web.replaced(local_addresses=(ip_address("172.17.0.2"),)))
        site.open["h2"] = [
            (H2, DB_1, "tcp", 1, 1),  # A health check.
            ("172.17.0.1", "172.17.0.2", "tcp", 2, 1),
            (DB_1, DB_1, "tcp", 3, 1),
            (DB_1, H2, "udp", 53, 1),
            (DB_1, "172.17.0.1", "tcp", 4, 1),
            (H2, DB_2, "tcp", 5, 1),
            ("172.17.0.2", "192.0.2.9", "tcp", 6, 1),
            ("fd00::9", "fd00::8", "udp", 7, 1),
            ("0.0.0.0", DB_2, "tcp", 8, 1),
            (API, H2, "tcp", 22, 1),
        ]
        # On another host, the same secondary address is not that container's.
        site.open["h3"] = [("172.17.0.2", "192.0.2.9", "tcp", 9, 1)]

        async def list_ports(text):
            return {port for *_, port in await preview(site, text)}

        assert await list_ports(DENY_ALL) == {4, 5, 6, 7, 8, 22}
        hosts = DENY_ALL.replace("accept = []", 'accept = [{ from = "kind=host" }]')
        hosts = hosts.replace("connect = []", 'connect = [{ to = "kind=host" }]')
        assert await list_ports(hosts) == {4, 6, 7, 8}
        blocks = '[all]\nselect = "kind=container"\naccept = [{ from = "0.0.0.0/%d" }]'
        assert (await list_ports(blocks % 0), await list_ports(blocks % 1)) == ({7}, {7, 8})
        assert await list_ports('[hosts]\nselect = "kind=host"\naccept = []') == {4, 22}

    with_site(test)


def test_hosts_that_cannot_be_checked_are_named_and_block_nothing(with_site, monkeypatch):
    class FormerCall(Value):
        method: Literal["backends", "confirm", "judge", "refusals", "subjects"]

    async def test(site):
        serve = responder.serve_request

        async def serve_as_former(node, payload):
            if node is site.h2:
                read_message(FormerCall, load_message(payload))
            return await serve(node, payload)

        monkeypatch.setattr(responder, "serve_request", serve_as_former)
        await stop_host(site, site.h3)
        site.open["h1"] = [POOL]
        report = await site.policies.apply(TYPO)
        assert (report["is_in_force"], len(report["cuts"])) == (True, 1)
        former, stopped = report["unchecked_hosts"]
        assert (former["host"], "older release" in former["detail"]) == ("h2", True)
        assert (stopped["host"], stopped["state"]) == ("h3", "unreachable")
        assert (await site.policies.apply(TYPO))["unchecked_hosts"] == []

        site.open["h1"] = [("no address", *POOL[1:])]
        assert len((await site.policies.apply(DB, dry_run=True))["unchecked_hosts"]) == 3
        monkeypatch.setattr(cuts, "_TIMEOUT_S", 0.05)
        monkeypatch.setattr(responder, "list_connections", lambda _: asyncio.sleep(60))
        assert (await site.policies.apply(DB))["unchecked_hosts"][0]["state"] == "pending"

    with_site(test)


def test_thousands_of_connections_give_few_warnings(with_site, monkeypatch):
    async def test(site):
        outside = [f"198.18.{n >> 8}.{n & 255}" for n in range(1000)]
        site.open["h2"] = [
            *((DB_1, each, "tcp", 443, 9) for each in outside),
            *((each, DB_1, "tcp", 5432, 1) for each in outside),
            POOL,
        ]
        result = await site.run("apply", "-", "--dry-run", stdin=DENY_ALL)
        assert len(result.stderr) < 3000
        [line] = [each for each in result.stderr.splitlines() if "5432/tcp" in each]
        assert all(each in line for each in ("1008", "api-1", "db-1"))
        monkeypatch.setattr(cuts, "MAX_REPORTED_CUTS", 10)
        report = await site.policies.apply(DENY_ALL, dry_run=True)
        assert (len(report["cuts"]), report["unchecked_hosts"][0]["host"]) == (10, "h2")

    with_site(test)


def test_the_operators_own_session_gets_a_warning_of_its_own(monkeypatch):
    cut = {"source": API, "source_name": "", "destination": H2, "destination_name": "h2"}
    cut |= {"protocol": "tcp", "port": 22, "connections": 1, "policies": ["hosts"]}
    for client, count in ((API, 2), (POD, 1)):
        monkeypatch.setenv("SSH_CONNECTION", f"{client} 40000 {H2} 22")
        assert len(describe_cuts({"cuts": [cut]})) == count


@pytest.mark.slow
@pytest.mark.parametrize("command", ["policy apply FILE", "policy rm db", "apply DIRECTORY"])
@deep_only(cases=["policy rm db", "apply DIRECTORY"])
def test_at_a_terminal_only_an_explicit_yes_proceeds(with_site, tmp_path, command):
    (path := tmp_path / "policies.toml").write_text(TYPO)
    words = [{"FILE": path, "DIRECTORY": tmp_path}.get(each, each) for each in command.split()]

    async def run(site, *options, typed=None):
        """Return whether the command has changed the policies, and its warnings and question."""
        await site.policies.apply(DB + DENY_ALL.replace("connect = []", ""))
        before = dict(site.h1.store.records)
        controller, terminal = os.openpty()
        os.write(controller, typed or b"")
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "meshnet", *words, *options, "--api", tmp_path / "api"),
            stdin=asyncio.subprocess.DEVNULL if typed is None else terminal,
            stdout=asyncio.subprocess.PIPE,
            stderr=terminal,
        )
        output, _ = await process.communicate()
        os.write(terminal, b"\n")
        shown = os.read(controller, 4096).decode()
        os.close(terminal)
        os.close(controller)
        is_changed = site.h1.store.records != before
        assert (process.returncode == 0) == (is_changed or "--dry-run" in options)
        if "--json" in options:
            assert json.loads(output)
        return is_changed, shown.count("port 5432/tcp"), "[y/N]" in shown

    async def test(site):
        site.open["h2"] = [POOL]
        assert await run(site, typed=b"\n") == (False, 1, True)
        assert await run(site, "--json", typed=b"y\n") == (True, 1, True)
        assert await run(site, "--yes", typed=b"") == (True, 1, False)
        assert await run(site, "--dry-run", typed=b"") == (False, 1, False)
        assert await run(site) == (True, 1, False)
        site.open.clear()
        assert await run(site, typed=b"") == (True, 0, False)

    with_site(test)
