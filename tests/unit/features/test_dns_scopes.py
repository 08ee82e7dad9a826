"""Which records answer a shared name: scopes, health, hosts, host names and qualified names."""

from __future__ import annotations

from ipaddress import ip_address

import dns.message
import dns.rcode
import dns.reversename
import pytest

from meshnet.features.dns.changes import (
    HostRecords,
    RestartingHosts,
    ServedHosts,
    SyncStatus,
    parse_change,
)
from meshnet.features.dns.server.zone import Deferred
from support.names import build_entry, build_zone

GWBRIDGE = "172.18.0.2"


def container(names, number, **fields):
    return build_entry(names, f"10.32.0.{number}", **fields)


def stopped(names, **fields):
    return build_entry(names, kind="stopped", must_be_held=False, **fields)


def query(zone, name, client, type_="A"):
    source = f"10.32.0.{client}" if isinstance(client, int) else client
    return zone.answer(dns.message.make_query(name, type_).to_wire(), False, source)


def resolve(zone, name, client=""):
    """Return the last octets of the addresses of a mesh name, or None for NXDOMAIN."""
    response = dns.message.from_wire(query(zone, f"{name}.mesh.internal", client))
    if response.rcode() == dns.rcode.NXDOMAIN:
        return None
    return sorted(ip_address(r.address).packed[-1] for each in response.answer for r in each)


def apply(zone, index, *change):
    index.apply(parse_change(*change))
    zone.clear_cache()


@pytest.mark.parametrize("other_scopes", [0, 20])
def test_name_resolves_in_the_narrowest_scope_that_has_it(other_scopes):
    others = list(range(200, 200 + other_scopes))
    zone, index = build_zone(
        container("db", 1, project="shop", network="test"),
        container("db", 2, project="shop", network="live"),
        container("db", 3, project="blog", network="test"),
        container("db", 4),
        container("app", 9, project="shop", network="test"),
        *(container("db", n, project=f"p{n}", network=f"n{n}") for n in others),
    )
    for key, expected in enumerate([[1], [2], [3], [4, *others]]):
        assert resolve(zone, "db", 9) == resolve(zone, "DB", 9) == expected
        apply(zone, index, "listed", ["one", {str(key): None}])


def test_identical_queries_from_different_scopes_get_their_own_answers():
    zone, index = build_zone(
        container("db", 1, network="live"),
        container("db", 2, network="test"),
        container("", 3, network="live", local_addresses=[ip_address(GWBRIDGE).packed.hex()]),
        build_entry("app", "10.32.0.4", "fd00::4", network="test"),
    )
    clients = 3, GWBRIDGE, 4, "fd00::4", 99, "127.0.0.1"
    for _ in range(2):
        found = [resolve(zone, "db", client) for client in clients]
        assert found == [[1], [1], [2], [2], [1, 2], [1, 2]]
    assert str(dns.message.from_wire(query(zone, "db", 4)).answer[0][0]) == "10.32.0.2"
    apply(zone, index, "policy", [True, False])
    assert (resolve(zone, "db", 3), resolve(zone, "db.test", 3)) == ([1, 2], [2])


def test_container_on_two_networks_has_both_scopes_from_either_address():
    zone, _ = build_zone(
        container("app", 1, network="front", hostname="a1"),
        container("app", 2, network="back", hostname="a1"),
        container("proxy", 3, network="other", hostname="a1"),
        container("db", 4, network="back"),
        container("db", 5, network="other"),
    )
    assert [resolve(zone, "db", client) for client in (1, 2, 3)] == [[4], [4], [5]]


def test_replica_without_a_network_belongs_to_its_project():
    zone, _ = build_zone(
        container("web", 1, project="shop", network="mesh"),
        container("web", 2, project="shop"),
        container("web", 3, project="blog"),
    )
    assert resolve(zone, "web", 1) == resolve(zone, "web", 2) == [1, 2]


def test_name_of_an_unreachable_or_stopped_container_does_not_fall_through():
    zone, index = build_zone(
        container("app", 9, network="test"),
        container("db", 1, network="live", since=200),
        container("db", 2, since=50),
        container("db", 3, kind="host", since=200),
    )
    apply(zone, index, "listed", ["two", {"db": build_entry("db", "10.32.1.7", network="test")}])
    assert resolve(zone, "db", 9) is resolve(zone, "db.test") is None
    apply(zone, index, "listed", ["two", {"db": stopped("db", network="test", since=100)}])
    assert resolve(zone, "db", 9) is resolve(zone, "db.test") is None
    assert resolve(zone, "db") == [1, 2]
    apply(zone, index, "listed", ["one", {"new": container("db", 4, kind="added", since=101)}])
    assert resolve(zone, "db", 9) == [4]


def test_qualified_names_resolve_for_every_client():
    zone, _ = build_zone(
        container("db a.b", 1, project="shop", network="live"),
        container("db", 2, project="shop", network="my.net", hostname="pg"),
        container("db", 3, project="blog", network="live"),
    )
    expected = {"db.shop": [1, 2], "db.live": [1, 3], "db.shop.live": [1], "db.my.net": [2]}
    expected |= {"a.b.live": [1], "pg.shop": [2], "db.test": None, "db.blog.my.net": None}
    for client in ("", 3):
        assert {name: resolve(zone, name, client) for name in expected} == expected


def test_derived_names_neither_join_nor_shadow_registered_names():
    zone, _ = build_zone(
        container("db.live", 1),
        container("node", 2, kind="host"),
        container("db", 3, network="live", hostname="node"),
        container("app", 4, network="live", hostname="cache"),
        container("cache", 5, network="test"),
        container("node.host", 6),
    )
    # NODATA for `test` would end musl's search before the other search domains.
    expected = {"db.live": [1], "node": [2], "cache": [5], "node.host": [6], "test": None}
    for client in ("", 4):
        assert {name: resolve(zone, name, client) for name in expected} == expected


def test_host_name_resolves_everywhere_and_in_the_own_scope_first():
    zone, _ = build_zone(
        container("a", 1, project="shop", hostname="kafka"),
        container("b", 2, project="blog", hostname="kafka"),
        container("c", 3, hostname="0123456789ab"),
    )
    assert [resolve(zone, "kafka", client) for client in (1, 2, 3)] == [[1], [2], [1, 2]]
    assert resolve(zone, "0123456789ab", 1) == [3]


@pytest.mark.parametrize(
    ("healths", "expected"),
    [
        (["healthy", "", "starting", "unhealthy"], [0, 1]),
        (["unhealthy", "starting", "starting"], [1, 2]),
        (["unhealthy", "unhealthy"], [0, 1]),
    ],
)
def test_only_the_healthiest_replicas_of_the_scope_are_served(healths, expected):
    replicas = (container("web", n, health=h, project="shop") for n, h in enumerate(healths))
    zone, _ = build_zone(*replicas, container("web", 9, health="healthy", project="blog"))
    assert resolve(zone, "web", 0) == resolve(zone, "web.shop") == expected


def test_replica_on_a_restarting_host_is_served_only_as_the_last_one():
    zone, index = build_zone(container("web db", 1))
    index.apply(ServedHosts(["one", "two"]))
    index.apply(RestartingHosts(["one"]))
    index.apply(HostRecords("two", {"web": build_entry("web", "10.32.1.2")}))
    assert (resolve(zone, "web"), resolve(zone, "db")) == ([2], [1])


def test_container_wins_over_a_host_which_keeps_a_qualified_name():
    zone, index = build_zone(container("db", 1, kind="host"), container("db", 2))
    assert (resolve(zone, "db"), resolve(zone, "db.host")) == ([2], [1])
    reverse = query(zone, dns.reversename.from_address("10.32.0.1"), "", "PTR")
    assert str(dns.message.from_wire(reverse).answer[0][0]) == "db.host.mesh.internal."
    apply(zone, index, "policy", [False, True])
    assert resolve(zone, "db") == [1, 2]
    apply(zone, index, "policy", [False, False])
    apply(zone, index, "listed", ["one", {"1": container("db", 3, kind="added")}])
    assert resolve(zone, "db") == [1, 3]


def test_undescribed_container_waits_only_for_names_that_depend_on_its_scope():
    zone, _ = build_zone(
        container("db", 1, network="live"),
        container("db cache", 2, network="test"),
        container("", 3, is_scope_pending=True),
    )
    for client in (3, GWBRIDGE):
        assert isinstance(query(zone, "db", client), Deferred)
        assert (resolve(zone, "cache", client), resolve(zone, "db.live", client)) == ([2], [1])
    assert resolve(zone, "db", 1) == [1]
    assert resolve(zone, "db", 99) == resolve(zone, "db", "127.0.0.1") == [1, 2]


def test_incomplete_index_neither_denies_a_name_nor_falls_through():
    zone, index = build_zone(container("db", 1, network="live"), container("", 2, network="test"))
    index.apply(SyncStatus(True))
    unused = dns.reversename.from_address("10.32.0.9")
    for question in (("web.mesh.internal", ""), ("web", ""), (unused, "", "PTR"), ("db", 2)):
        assert isinstance(query(zone, *question), Deferred)
    assert resolve(zone, "db") == [1]
    assert not isinstance(query(zone, "example.com", 2), Deferred)
