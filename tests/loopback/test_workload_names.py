"""The commands agree on the workloads that a text names."""

import json
from ipaddress import ip_address

from meshnet.features.diagnose.model import Destination
from meshnet.features.diagnose.resolver import Resolver
from meshnet.features.endpoints import Entry, endpoints_of
from meshnet.features.policy.native.directory import Directory
from meshnet.features.policy.native.refusals import build_end_filter
from meshnet.ids import PeerName
from support.service_site import run_with_site

SELECTED = {
    "redis": {"one", "two"},
    "redis@H1": {"one"},
    "redis.shop@h2": {"two"},
    "redis.live@h2": {"two"},
    "redis.shop.live.mesh.internal": {"one", "two"},
    "tier=Data@h2": {"two"},
    "owner=root@h2": {"one"},
    "owner=root@h2@h1": {"one"},
    "cache@h2": {"two"},
    "ns1": {"client"},
    "ns1@h1": {"client"},
}


def test_commands_select_the_same_workloads(tmp_path):
    async def test(site):
        async def list_tested(end, *ends):
            result = await site.run("policy test --json", *ends, "80")
            assert result.stdout, (ends, result.exception)
            return {flow[end]["name"] for flow in json.loads(result.stdout)["flows"]}

        scope, tier = {"project": "shop", "network": "live"}, {"tier": "Data"}
        await site.add("h1", "one", "redis", labels=tier | {"owner": "root@h2"}, **scope)
        await site.add("h2", "two", "redis", labels=tier, **scope)
        registry = site.nodes["h1"].shared(endpoints_of).running
        await registry.put(site.build_entry("client").replaced(id="port/ns1"))
        await site.read("service create cache --port 80 --select tier=Data")
        await site.wait_ready("cache", 2)
        await (resolver := Resolver(site.nodes["h1"])).load()
        for text, expected in SELECTED.items():
            assert await list_tested("source", text, "client") == expected, text
            assert await list_tested("destination", "client", text) == expected, text
            assert {each.name for each in await resolver.find_sources(text)} == expected, text
            targets = (await resolver.resolve([], Destination(text))).targets
            assert {each.workload.name for each in targets} == expected, text
        for text in ("one@h2", "redis@nowhere", "redis.blog", "@h1", "tier=none"):
            await site.refuse("policy test", text, "client:80")
            await site.refuse("diagnose", text, "client:80")
        for command in ("service drain", "dns add alias"):
            await site.refuse(command, "client@h2")
            await site.read(command, "client@h1")
            await site.read(command, str(registry.get("port/ns1").addresses[0]))

    run_with_site(tmp_path, test)


def test_refusals_of_a_namesake_are_filtered_out():
    directory = Directory()
    for n, project in enumerate(("shop", "blog"), 1):
        entry = Entry(
            "db", "container", b"", (ip_address(f"10.32.0.{n}"),), ("db",), project=project
        )
        directory.add(PeerName(bytes([n] * 16)), f"h{n}", entry)
    for text in ("db@h1", "db.shop"):
        admits = build_end_filter(directory, text)
        assert [admits(f"10.32.0.{n}", "db", "service=db") for n in (1, 2)] == [True, False]


def test_qualified_name_finds_a_service_label_in_any_case():
    directory = Directory()
    scope = {"labels": (("service", "db"),), "project": "shop", "network": "Back"}
    entry = Entry("c1", "container", b"", (ip_address("10.32.0.1"),), ("one",), **scope)
    directory.add(PeerName(bytes(16)), "h1", entry)
    for text in ("db.shop", "one.Back", "db.shop.back"):
        assert [each.name for each in directory.resolve(text)] == ["one"], text
    assert not directory.resolve("db.blog")


def test_qualified_name_finds_the_refusals_of_a_removed_container():
    admits = build_end_filter(Directory(), "db.shop")
    assert admits("10.32.0.9", "one", "service=db,project=shop")
    assert not admits("10.32.0.9", "one", "service=db,project=blog")
