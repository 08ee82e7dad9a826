"""Scopes, health and restarts in the library, the local API and the DNS listener."""

import asyncio
import socket
import time
from contextlib import asynccontextmanager
from functools import partial
from ipaddress import ip_address
from types import SimpleNamespace

import dns.asyncquery
import dns.message
import dns.rcode
import pytest

from meshnet import Addresses, Names
from meshnet.features.dns import FEATURE, MERGE_HOSTS, UNSCOPED, change_feed
from meshnet.features.dns.changes import (
    HostRecords,
    UndescribedAddresses,
)
from meshnet.features.dns.records import MESH_WIDE, build_scope
from meshnet.features.dns.server import listener
from meshnet.features.dns.server.forwarder import Forwarder
from meshnet.features.dns.server.lookups import LookupTracker
from meshnet.features.endpoints import Entry, reachability
from meshnet.features.endpoints.endpoints import Endpoints
from meshnet.features.endpoints.listing import list_endpoint_reports
from meshnet.features.ipam import DOCKER_PREFIX, PLUGIN_PREFIXES
from meshnet.http.messages import Request
from meshnet.http.routing import respond
from meshnet.settings.setting import Settings
from meshnet.testing import MemoryState
from support import polling
from support.local_mesh import local_mesh
from support.local_node import run_features
from support.names import build_entry, build_zone, free_port

LIVE, TEST, OTHER = (ip_address(f"192.168.1.{number}") for number in (1, 2, 3))


@pytest.fixture(autouse=True)
def _shorten_provisional_tombstones(monkeypatch):
    monkeypatch.setattr(change_feed, "_PROVISIONAL_S", 0.0)


@asynccontextmanager
async def host(*peers, state=None):
    async with (
        local_mesh(*(peer.mesh for peer in peers), state=state or MemoryState()) as mesh,
        Addresses(mesh) as addresses,
        Endpoints(addresses) as endpoints,
        Names(mesh) as names,
    ):

        async def run(id_, name, address, kind="container", **fields):
            await endpoints.put(Entry(id_, kind, b"", (address,), (name,), **fields))

        yield SimpleNamespace(mesh=mesh, endpoints=endpoints, names=names, run=run)


@asynccontextmanager
async def serve_api(mesh):
    async with run_features(mesh, [FEATURE]) as features:

        async def look_up(name, **scope):
            request = Request(
                "GET", "/v1/dns/lookup", {k: [v] for k, v in dict(scope, name=name).items()}
            )
            rows = await features.routes["GET", request.path](request)
            return {row["address"]: row["state"] for row in rows}

        yield features, look_up


until = partial(polling.until, timeout_s=30)


def test_stopped_name_stays_reserved_on_a_new_host_and_after_a_restart_until_it_is_removed():
    async def test():
        state = MemoryState()
        async with host(state=state) as one:
            await one.run("a", "db", LIVE, project="Live")
            await one.run("b", "db", TEST, project="test")
            assert await one.names.wait_for("db.test") == [TEST]
            assert one.names.lookup("db", project="LIVE") == [LIVE]
            await one.endpoints.remove("b")
        async with host(state=state.next_life()) as one, host(one) as other:
            assert await other.names.wait_for("db") == [LIVE]
            assert one.names.lookup("db", project="test") == []
            await until(lambda: not other.names.lookup("db", project="test"))
            async with serve_api(one.mesh) as (features, look_up):
                assert await look_up("db", project="test") == {"": "stopped"}
                await respond(features.routes, Request("POST", "/v1/dns/remove", {"name": ["DB"]}))
            assert await other.names.wait_for("db", project="test", timeout_s=30) == [LIVE]

    asyncio.run(test())


def test_name_does_not_fall_through_before_its_tombstone_arrives(monkeypatch):
    monkeypatch.setattr(change_feed, "_PROVISIONAL_S", 60.0)
    monkeypatch.setattr("meshnet.features.endpoints.endpoints.build_tombstones", lambda *_: [])

    async def test():
        async with host() as one:
            await one.run("a", "db", LIVE, project="blog")
            await one.run("b", "db", TEST, labels=(("com.docker.compose.project", "shop"),))
            await until(lambda: one.names.lookup("db.shop") == [TEST])
            await one.endpoints.remove("b")
            await until(lambda: one.names.lookup("db") == [LIVE])
            assert one.names.lookup("db", project="shop") == []

    asyncio.run(test())


def test_64_aliases_of_the_maximum_length_follow_their_containers_scope_health_and_lifetime():
    aliases = tuple(f"{number:047}" + f".{'x' * 63}" * 3 for number in range(64))
    entry = Entry("a", "container", b"", (LIVE,), ("web", *aliases), network="live")

    async def test():
        async with host() as one, host(one) as other:
            lookup, last = other.names.lookup, aliases[-1]
            await one.endpoints.put(entry)
            await one.run("b", last, TEST, network="test")
            assert one.endpoints.get("a") == entry
            await until(lambda: len(other.names.names_of(LIVE)) == 65 and len(lookup(last)) == 2)
            assert all(lookup(each, network="live") == [LIVE] for each in aliases)
            assert other.names.names_of(LIVE)[0] == "web"
            await one.endpoints.put(entry.replaced(health="unhealthy"))
            await until(lambda: lookup(last) == [TEST])
            await one.endpoints.put(entry.replaced(names=("web",)))
            await until(lambda: other.names.names_of(LIVE) == ["web"])
            await one.endpoints.put(entry)
            await until(lambda: len(lookup(last)) == 2)
            await one.endpoints.remove("a")
            await until(lambda: not other.names.names_of(LIVE) and not lookup(last, network="live"))

    asyncio.run(test())


def test_name_of_a_container_that_has_not_started_yet_does_not_fall_through():
    async def test():
        async with host() as one:
            await one.run("a", "db", LIVE, project="blog", network="mesh")
            await one.endpoints.reserve([Entry("", names=("db",), project="shop", network="mesh")])
            lookup = partial(one.names.lookup, "db", project="shop", network="mesh")
            await until(lambda: one.names.lookup("db") and not lookup())
            await one.run("b", "db", TEST, project="shop", network="mesh")
            await until(lambda: lookup() == [TEST])

    asyncio.run(test())


def test_lookup_and_ps_show_health_and_scope_and_obey_the_settings():
    async def test():
        async with host() as one, serve_api(one.mesh) as (features, look_up):
            await one.run("a", "web", LIVE, network="live", hostname="Kafka-1")
            await one.run("b", "web", TEST, network="test", project="shop", health="unhealthy")
            await one.run("host", "web.example.com", OTHER, kind="host")
            live, test, other = map(str, (LIVE, TEST, OTHER))
            assert await look_up("web") == {live: "ok", test: "omitted", other: "omitted"}
            assert await look_up("web", project="shop") == {test: "ok"}
            assert await look_up("web.shop.test") == {test: "ok"}
            assert await look_up("kafka-1") == await look_up(live) == {live: "ok"}
            assert await look_up("web.host") == {other: "ok"}
            features.settings = Settings({UNSCOPED.name: True, MERGE_HOSTS.name: True})
            assert await look_up("web", project="shop") == {
                live: "ok",
                test: "omitted",
                other: "ok",
            }
            row = (await list_endpoint_reports(one.mesh, one.endpoints))[-1]
            assert (row["health"], row["project"], row["network"]) == ("unhealthy", "shop", "test")

    asyncio.run(test())


def test_lookup_finds_a_name_that_a_runtime_has_supplied_in_full():
    async def test():
        async with host() as one, serve_api(one.mesh) as (_, look_up):
            await one.run("a", "web", LIVE, hostname="db.mesh.internal")
            assert await look_up("db") == {str(LIVE): "ok"}

    asyncio.run(test())


def test_lookup_decodes_only_the_records_that_can_match(monkeypatch):
    async def test():
        async with host() as one, serve_api(one.mesh) as (_, look_up):
            await asyncio.gather(*(one.run(f"c{n}", f"web-{n}", LIVE) for n in range(200)))
            await until(lambda: len(one.names.names_of(LIVE)) == 200)
            decoded, decode = [], change_feed.decode_slot
            monkeypatch.setattr(
                change_feed, "decode_slot", lambda s: decoded.append(s) or decode(s)
            )
            assert await look_up("WEB-1") == {str(LIVE): "ok"}
            assert len(list(filter(None, decoded))) == 1

    asyncio.run(test())


def test_scope_of_a_local_docker_container_is_unknown_until_it_is_described():
    async def test():
        async with host() as one, host(one) as other:
            find_scope, id_ = one.names._index.find_scope, DOCKER_PREFIX + "a"
            await one.run(id_, "app", LIVE)
            await until(lambda: find_scope(LIVE.packed) is find_scope(OTHER.packed) is None)
            await one.run(id_, "app", LIVE, image="app", network="live", local_addresses=(OTHER,))
            await other.names.wait_for("app.live", timeout_s=30)
            await until(lambda: find_scope(OTHER.packed) == build_scope("", "live"))
            # The addresses of docker_gwbridge repeat on every host.
            assert other.names._index.find_scope(OTHER.packed) == MESH_WIDE

    asyncio.run(test())


@pytest.mark.parametrize("prefix", PLUGIN_PREFIXES)
def test_plugins_container_without_a_host_name_has_all_its_networks(prefix):
    async def test():
        async with host() as one:
            await one.run(f"{prefix}live/a/eth0", "app", LIVE, network="live")
            await one.run(f"{prefix}test/a/eth1", "app", TEST, network="test")
            await one.run(f"{prefix}other/b/eth0", "app", OTHER, network="other")
            await one.names.wait_for("app.other")
            scopes = [one.names._index.find_scope(each.packed) for each in (LIVE, TEST, OTHER)]
            assert scopes == [*[build_scope("", "live", "test")] * 2, build_scope("", "other")]

    asyncio.run(test())


@pytest.mark.parametrize("prefix", [DOCKER_PREFIX, *PLUGIN_PREFIXES])
def test_project_of_a_new_container_is_pending_until_it_is_described_or_old(prefix, monkeypatch):
    async def test():
        async with host() as one:
            is_pending, now = one.names._index.is_project_pending, int(time.time())
            await one.run(prefix + "a", "app", LIVE, network="mesh", since=now)
            await one.run(prefix + "b", "web", TEST, network="mesh", since=now)
            await until(lambda: is_pending(LIVE.packed) and is_pending(TEST.packed))
            await one.run(prefix + "a", "app", LIVE, network="mesh", since=now, image="app")
            await until(lambda: not is_pending(LIVE.packed))
            monkeypatch.setattr(change_feed, "_DESCRIPTION_TIMEOUT_S", 0)
            await one.run("c", "db", OTHER)
            await until(lambda: not is_pending(TEST.packed))

    monkeypatch.setattr(change_feed, "_DESCRIPTION_TIMEOUT_S", 600)
    asyncio.run(test())


def test_localhost_is_never_a_mesh_name():
    async def test():
        async with host() as one:
            await one.run("host", "localhost.localdomain", OTHER, kind="host")
            await one.run("a", "LocalHost", LIVE, hostname="localhost")
            await one.run("b", "web", TEST, network="localhost")
            await one.names.wait_for("web")
            for name in ("localhost", "localhost.localdomain", "web.localhost"):
                assert one.names.lookup(name) == []
                with pytest.raises(ValueError, match=name):
                    await one.names.add(name, LIVE)

    asyncio.run(test())


def test_names_outlast_a_shutdown_of_either_host_by_the_grace_period(monkeypatch):
    monkeypatch.setattr(reachability, "RESTART_GRACE_S", 600.0)
    monkeypatch.setattr(reachability, "_FAILURE_GRACE_S", 0.0)

    async def test():
        state = MemoryState()
        async with host(state=state) as one:
            async with host(one) as other:
                await other.run("a", "db", LIVE)
                await other.run("b", "web", TEST)
                await one.run("c", "web", OTHER)
                await until(lambda: len(one.names.lookup("web")) == 2)
            await until(lambda: one.names.lookup("web") == [OTHER])
            assert one.names.lookup("db") == [LIVE]
        async with host(state=state.next_life()) as one:
            assert one.names.lookup("db") == [LIVE]
            monkeypatch.setattr(reachability, "RESTART_GRACE_S", 0.0)
            await until(lambda: not one.names.lookup("db"))

    asyncio.run(test())


def test_index_of_a_restarted_host_is_incomplete_until_a_peer_has_reconnected(monkeypatch):
    monkeypatch.setattr(reachability, "_RECONNECT_TIMEOUT_S", 600.0)

    async def test():
        ours, theirs = MemoryState(), MemoryState()
        async with host(state=theirs) as other, host(other, state=ours) as one:
            await other.run("a", "db", LIVE)
            await one.names.wait_for("db", timeout_s=30)
        async with host(state=ours.next_life()) as one:
            assert one.names._index.is_syncing
            async with host(one, state=theirs.next_life()):
                await until(lambda: not one.names._index.is_syncing)

    asyncio.run(test())


@pytest.mark.parametrize("send", [dns.asyncquery.udp, dns.asyncquery.tcp])
def test_query_of_an_undescribed_container_waits_for_its_scope_within_a_limit(send, monkeypatch):
    def describe(**fields):
        index.apply(HostRecords("one", {"client": build_entry("", "127.0.0.1", **fields)}))
        zone.clear_cache()

    async def test():
        server, port = listener.Listener(zone, Forwarder(), LookupTracker()), free_port()
        server.allow(["127.0.0.0/8"])
        with (
            socket.socket(type=socket.SOCK_DGRAM) as udp,
            socket.create_server(("127.0.0.1", port)) as tcp,
        ):
            udp.bind(("127.0.0.1", port))
            serving = asyncio.create_task(server.serve([udp, tcp]))
            question = dns.message.make_query("db.mesh.internal", "A"), "127.0.0.1", 30, port
            describe(is_scope_pending=True)
            monkeypatch.setattr(listener, "MAX_DEFERRAL_S", 0.05)
            assert (await send(*question)).rcode() == dns.rcode.SERVFAIL
            monkeypatch.setattr(listener, "MAX_DEFERRAL_S", 30.0)
            await until(lambda: not server._tasks)
            asking = asyncio.create_task(send(*question))
            await until(lambda: server._tasks)
            describe(network="test")
            assert [str(each) for each in (await asking).answer[0]] == ["10.32.0.2"]
            # Only another project has `cache`, so it resolves if the description never arrives.
            question = dns.message.make_query("cache", "A"), *question[1:]
            index.apply(UndescribedAddresses([ip_address("127.0.0.1").packed.hex()]))
            describe(network="mesh")
            await until(lambda: not server._tasks)
            asking = asyncio.create_task(send(*question))
            await until(lambda: server._tasks)
            own = build_entry("cache", "10.32.0.4", project="shop")
            index.apply(HostRecords("one", {"own": own}))
            index.apply(UndescribedAddresses([]))
            describe(project="shop")
            assert [str(each) for each in (await asking).answer[0]] == ["10.32.0.4"]
            index.apply(HostRecords("one", {"own": None}))
            index.apply(UndescribedAddresses([ip_address("127.0.0.1").packed.hex()]))
            describe(is_scope_pending=True)
            monkeypatch.setattr(listener, "MAX_DEFERRAL_S", 0.05)
            assert [str(each) for each in (await send(*question)).answer[0]] == ["10.32.0.3"]
            serving.cancel()
            await asyncio.gather(serving, return_exceptions=True)

    zone, index = build_zone(
        build_entry("db", "10.32.0.1", network="live"),
        build_entry("db", "10.32.0.2", network="test"),
        build_entry("cache", "10.32.0.3", project="blog"),
    )
    asyncio.run(test())
