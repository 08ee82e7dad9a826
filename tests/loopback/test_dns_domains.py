"""Forwarded domains: the choice of servers, the commands, the backup and the lock."""

import asyncio

import pytest
from dns.rcode import NOERROR, SERVFAIL
from loopback.test_adoption_orders import write
from loopback.test_backup import apply, assert_refused, export, run_with_node, write_backup
from loopback.test_dns_forwarding import drop_query, respond_with, send_query, server
from loopback.test_locked_mesh import PSK, until, with_site

from meshnet.crdt.record_map import RecordMap
from meshnet.errors import MembershipError, MeshError
from meshnet.features.dns.domains import DomainStore, parse_servers
from meshnet.features.dns.server import forwarder
from meshnet.ids import SERVICES
from support.names import Upstream, free_port

SAVED = '[[domains]]\ndomain = "office.example"\nservers = ["192.168.1.53", "[fd00::53]:5353"]\n'
RECORD = b'{"servers":["192.168.1.53"]%b}'


def test_longest_suffix_selects_the_servers_and_mesh_names_win():
    async def test():
        async with (
            Upstream() as public,
            Upstream() as office,
            Upstream() as lab,
            server(public) as s,
        ):
            zones = "office.example", "1.168.192.in-addr.arpa", "internal"
            servers = {"lab.office.example": [lab.address]}
            s.forwarder.set_domains(servers | {each: [office.address] for each in zones})
            expected = {
                public: ["backoffice.example.", "example."],
                office: ["NAS.Office.example.", "office.example.", "5.1.168.192.in-addr.arpa."],
                lab: ["a.b.lab.office.example."],
            }
            for name in sum(expected.values(), ["web.mesh.internal.", "none.mesh.internal."]):
                await send_query(s, name)
            assert {each: each.queried for each in expected} == expected
            s.forwarder.set_domains({})
            await send_query(s, "office.example")
            assert public.queried[-1] == "office.example."

    asyncio.run(test())


@pytest.mark.parametrize("fault", ["silent", "failing", "closed", "own", "none"])
def test_names_of_a_domain_never_reach_the_public_server(monkeypatch, fault):
    monkeypatch.setattr(forwarder, "TIMEOUT_S", 0.1)

    async def test():
        respond = drop_query if fault == "silent" else respond_with(SERVFAIL)
        async with Upstream() as public, Upstream(respond) as office, server(public) as s:
            servers = {"closed": [("127.0.0.1", free_port())], "own": [s.address], "none": []}
            s.forwarder.set_domains({"office.example": servers.get(fault, [office.address])})
            for _ in range(3):
                assert (await send_query(s, "nas.office.example")).rcode() == SERVFAIL
            monkeypatch.setattr(forwarder, "TIMEOUT_S", 10)
            assert (await send_query(s, "example.com")).rcode() == NOERROR
            assert public.queried == ["example.com."]
            troubles = [(each.id, each.about) for each in s.forwarder.troubles()]
            assert troubles == [("dns-no-upstream", "office.example")] * (fault != "failing")

    asyncio.run(test())


def test_two_nodes_that_forward_a_domain_to_each_other_detect_the_loop():
    async def test():
        async with server() as one, server() as other:
            one.forwarder.set_domains({"office.example": [other.address]})
            other.forwarder.set_domains({"office.example": [one.address]})
            assert (await send_query(one, "nas.office.example")).rcode() == SERVFAIL
            assert [each.id for each in one.forwarder.troubles()] == ["dns-loop"]
            assert one.counts.total() < 20

    asyncio.run(test())


def test_commands_and_backup(tmp_path):
    async def test(site):
        await site.read("dns", "forward", "Office.example.", "192.168.1.53:53", "[fd00::53]:5353")
        assert (await export(site))["domains"] == SAVED
        assert "[fd00::53]:5353" in (await site.run("dns", "forwards")).output
        assert not await site.read("service", "ls")
        await site.read("dns", "unforward", "office.example")
        assert isinstance(
            (await site.run("dns", "unforward", "office.example")).exception, MeshError
        )
        await apply(site, "--dry-run", domains=SAVED)
        assert not (await site.read("dns", "forwards"))["domains"]
        await apply(site, domains=SAVED)
        assert (await export(site))["domains"] == SAVED
        domains = ".", "a b", "192.168.1.0/24", "localhost", "a.mesh.internal", "a." * 101
        servers = "dns.example", "127.0.0.53", "169.254.169.254", "::ffff:127.0.0.1", "10.0.0.1:0"
        texts = [SAVED.replace("office.example", each) for each in domains]
        texts += [SAVED.replace("192.168.1.53", each) for each in servers]
        for text in (*texts, SAVED * 2, SAVED.partition('["')[0] + "[]"):
            await assert_refused(site, domains=text)

    run_with_node(tmp_path, test)


def test_backup_without_domains_is_complete_beside_another_file(tmp_path):
    async def test(site):
        texts = dict.fromkeys(("policies", "services", "routes", "names", "meshnet"), "")
        assert (await site.run("apply", write_backup(tmp_path / "old", **texts))).exit_code == 0

    run_with_node(tmp_path, test)


def test_domain_of_a_later_release_has_no_servers_and_stops_an_export(tmp_path):
    async def test(site):
        await write(site.nodes["h1"].mesh, b'{"urls":[]}', SERVICES, "domain:later.example")
        [row] = (await site.read("dns", "forwards"))["domains"]
        assert (row["domain"], row["servers"]) == ("later.example", [])
        assert "later.example" in str((await site.run("export", str(tmp_path / "out"))).exception)

    run_with_node(tmp_path, test)


@with_site
async def test_lock_keeps_the_domains_and_only_admins_change_them(site):
    admin = await site.start("admin", psk=PSK)
    table, last = DomainStore(admin), [("last.example", parse_servers(["192.168.1.53"]))]
    following = asyncio.create_task(table.follow())
    await write(admin, RECORD % b"", SERVICES, "domain:office.example")
    await admin.lock()
    member = await site.join("member", admin)
    async with DomainStore(member) as store:
        with pytest.raises(MembershipError):
            await store.apply(last)
    for domain, more in ("one.example", b""), ("two.example", b',"declared":true'):
        await write(member, RECORD % more, SERVICES, f"domain:{domain}")
    await member.wait_replicated()
    async with DomainStore(admin) as store:
        await store.apply(last)
    await until(lambda: "last.example" in table.list_names())
    assert set(table.list_names()) == {"office.example", "last.example"}
    following.cancel()


@with_site
async def test_store_whose_channel_cannot_be_opened_keeps_no_reader_waiting(site):
    class OtherMap(RecordMap):
        pass

    reader = await site.start("reader", psk=PSK)
    writer = await site.start("writer", reader, psk=PSK)
    reader.channel(SERVICES.name, OtherMap)
    await write(writer, RECORD % b"", SERVICES, "domain:office.example")
    await reader.wait_for_channel(*SERVICES)

    store = DomainStore(reader)
    assert store.is_behind
    following = asyncio.create_task(store.follow())
    await store.is_loaded.wait()
    assert not store.is_behind
    following.cancel()
