"""Which records answer a shared name: scopes, health, hosts, host names and qualified names."""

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
from meshnet.features.dns.server.messages import Query
from meshnet.features.dns.server.zone import Deferred
from support.names import build_entry, build_zone

GWBRIDGE = "172.18.0.2"
FORWARDED = "forwarded"


def container(names, number, **fields):
    return build_entry(names, f"10.32.0.{number}", **fields)


def stopped(names, **fields):
    return build_entry(names, kind="stopped", must_be_held=False, **fields)


def query(zone, name, client, type_="A", is_final=False):
    source = f"10.32.0.{client}" if isinstance(client, int) else client
    return zone.answer(dns.message.make_query(name, type_).to_wire(), False, source, is_final)


def resolve(zone, name, client=""):
    return resolve_without_domain(zone, f"{name}.mesh.internal", client)


def resolve_without_domain(zone, name, client):
    """Return the last octets of the addresses of a name, None for NXDOMAIN, or `FORWARDED`."""
    if isinstance(result := query(zone, name, client), Query):
        return FORWARDED
    response = dns.message.from_wire(result)
    if response.rcode() == dns.rcode.NXDOMAIN:
        return None
    return sorted(ip_address(r.address).packed[-1] for each in response.answer for r in each)


def apply(zone, index, *change):
    index.apply(parse_change(*change))
    zone.clear_cache()


@pytest.mark.parametrize("other_scopes", [0, 20])
def test_name_resolves_in_the_narrowest_scope_that_has_it(other_scopes):
    others = range(200, 200 + other_scopes)
    zone, index = build_zone(
        container("db", 1, project="shop", network="test"),
        container("db", 2, project="shop", network="live"),
        container("db", 3, project="blog", network="test"),
        container("db", 4),
        container("app", 9, project="shop", network="test"),
        *(container("db", n, project=f"p{n}", network=f"n{n}") for n in others),
    )
    for key, expected in enumerate([[1], None, [3], [4]]):
        assert resolve(zone, "db", 9) == resolve(zone, "DB", 9) == expected
        apply(zone, index, "listed", ["one", {str(key): None}])


def test_bare_name_never_yields_a_container_of_another_network():
    zone, index = build_zone(
        container("db", 1, project="shop", network="live", hostname="pg"),
        container("sql", 1, project="shop", network="live", kind="alias"),
        container("app", 2, network="live"),
        container("app", 3, network="test"),
        container("node", 4, kind="host"),
        container("printer", 5, kind="added"),
        container("attached", 6),
    )
    names = "db", "pg", "sql", "tasks.db", "all.tasks.db"
    for _ in range(2):  # The second round hits the caches.
        for client, expected in ((2, [1]), (3, None), (4, [1]), (6, [1])):
            assert [resolve(zone, name, client) for name in names] == [expected] * len(names)
        assert isinstance(query(zone, "db", 3), Query)
    shared = "db.live", "node", "printer", "attached"
    assert [resolve(zone, name, 3) for name in shared] == [[1], [4], [5], [6]]
    apply(zone, index, "policy", [True, False])
    assert resolve(zone, "db", 3) == [1]


@pytest.mark.parametrize("is_local", [False, True])
def test_other_project_is_resolved_but_does_not_stand_in_for_the_own_container(is_local):
    local = [ip_address(GWBRIDGE).packed.hex()] * is_local
    zone, index = build_zone(
        container("db", 1, project="shop", network="back"),
        container("db", 2, project="blog", network="mesh", local_addresses=local),
        container("app", 3, project="shop", network="mesh"),
        container("proxy", 4, project="edge", network="mesh"),
    )
    # After NXDOMAIN, Docker's embedded resolver would answer with the local container.
    expected = [255] if is_local else None
    assert (resolve(zone, "db", 3), resolve(zone, "db", 4)) == (expected, [2])
    apply(zone, index, "listed", ["one", {"0": stopped("db", project="shop", network="back")}])
    assert (resolve(zone, "db", 3), resolve(zone, "tasks.db", 3)) == (expected, None)


@pytest.mark.parametrize("is_attached", [False, True])
def test_client_whose_record_has_no_network_is_confined_to_its_private_networks(is_attached):
    zone, index = build_zone(container("db", 1, network="live"), container("node", 2))
    client = 9 if is_attached else "172.19.0.2"
    if is_attached:
        local = [ip_address("172.19.0.2").packed.hex()]
        apply(zone, index, "listed", ["one", {"2": container("app", 9, local_addresses=local)}])
    endpoints = [["test", [ip_address("172.19.0.2").packed.hex()], ["app"], []]]
    apply(zone, index, "private", {"app": endpoints})
    assert [resolve(zone, name, client) for name in ("db", "db.live", "node")] == [None, [1], [2]]


def test_identical_queries_from_different_scopes_get_their_own_answers():
    zone, index = build_zone(
        container("db", 1, network="live"),
        container("db", 2, network="test"),
        container("", 3, network="live", local_addresses=[ip_address(GWBRIDGE).packed.hex()]),
        build_entry("app", "10.32.0.4", "fd00::4", network="test"),
    )
    clients = 3, GWBRIDGE, 4, "fd00::4", "192.0.2.1", "127.0.0.1"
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
    assert {name: resolve(zone, name) for name in expected} == expected
    assert {name: resolve(zone, name, 4) for name in expected} == expected | {"cache": [4]}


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
        container("node", 2, kind="host"),
        container("", 3, is_scope_pending=True),
    )
    for client in (3, GWBRIDGE):
        for name in ("db", "db.mesh.internal", "tasks.db.mesh.internal", "db.live"):
            assert not query(zone, name, client, is_final=True).is_optional
        assert (resolve(zone, "node", client), resolve(zone, "db.live", client)) == ([2], [1])
        assert resolve_without_domain(zone, "node.host", client) == [2]
        assert resolve_without_domain(zone, "outlook.live", client) == FORWARDED
    assert resolve(zone, "db", 1) == resolve(zone, "db", "127.0.0.1") == [1]


def test_query_waits_for_the_clients_second_network():
    zone, index = build_zone(
        container("db", 1, network="back"),
        container("app", 2, network="front", hostname="a1"),
        container("", 3, is_scope_pending=True),
    )
    assert query(zone, "db.mesh.internal", 2).is_optional
    assert query(zone, "db.back", 2).is_optional
    apply(zone, index, "listed", ["one", {"2": container("app", 3, network="back", hostname="a1")}])
    assert resolve(zone, "db", 2) == resolve_without_domain(zone, "db.back", 2) == [1]


def test_query_waits_for_the_clients_record_but_only_once():
    zone, index = build_zone(container("db", 1, network="live"))
    assert query(zone, "db.mesh.internal", 8).is_optional
    assert dns.message.from_wire(query(zone, "db.mesh.internal", 8, is_final=True)).answer
    for name in ("db.mesh.internal", "db.live"):
        assert query(zone, name, 9).is_optional
    apply(zone, index, "listed", ["one", {"new": container("app", 9, network="test")}])
    assert (resolve(zone, "db", 8), resolve(zone, "db", 9)) == ([1], None)


def test_final_answer_for_one_new_container_is_not_cached_for_another():
    zone, index = build_zone(
        container("db", 1, project="blog", network="mesh"),
        *(container("app", number, network="mesh") for number in (2, 3)),
    )
    apply(zone, index, "undescribed", [ip_address(f"10.32.0.{n}").packed.hex() for n in (2, 3)])
    assert isinstance(query(zone, "db.mesh.internal", 2, is_final=True), bytes)
    assert isinstance(query(zone, "db.mesh.internal", 3), Deferred)


@pytest.mark.parametrize("is_unscoped", [False, True])
def test_own_qualified_names_need_no_domain_and_others_are_forwarded(is_unscoped):
    zone, index = build_zone(
        container("db", 1, project="shop", network="live"),
        container("web", 2, project="app", network="my.net"),
        container("node", 3, kind="host"),
        container("login", 4, network="host"),
        stopped("cache", project="shop", network="live"),
    )
    apply(zone, index, "policy", [is_unscoped, False])
    own = ["db.live", "DB.shop", "db.shop.live", "tasks.db", "all.tasks.db", "tasks.db.live"]
    public = ["outlook.live", "www.db.live", "tasks.com", "other.host", "login.host", "web.app"]
    expected = {name: [1] for name in own} | dict.fromkeys([*public, "web.my.net"], FORWARDED)
    expected |= {"node.host": [3], "cache.live": None}
    for _ in range(2):
        assert {name: resolve_without_domain(zone, name, 1) for name in expected} == expected
        assert resolve_without_domain(zone, "db.live", 2) == FORWARDED
        assert resolve_without_domain(zone, "web.my.net", 2) == [2]
    for type_ in ("AAAA", "HTTPS"):
        response = dns.message.from_wire(query(zone, "db.live", 1, type_))
        assert (response.rcode(), response.answer) == (dns.rcode.NOERROR, [])
        assert str(response.authority[0].name) == "db.live."


def test_incomplete_index_neither_denies_a_name_nor_falls_through():
    zone, index = build_zone(container("db", 1, network="live"), container("", 2, network="test"))
    index.apply(SyncStatus(True))
    unused = dns.reversename.from_address("10.32.0.9")
    for question in (("web.mesh.internal", ""), ("web", ""), (unused, "", "PTR"), ("db", 2)):
        assert isinstance(query(zone, *question), Deferred)
    for name in ("web.test", "tasks.web", "node.host"):
        assert isinstance(query(zone, name, 2), Deferred)
    assert resolve(zone, "db") == [1]
    assert not isinstance(query(zone, "example.com", 2), Deferred)
