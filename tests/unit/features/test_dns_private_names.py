"""The precedence of the names on a client's private networks over those of the mesh."""

from collections import Counter
from ipaddress import ip_address, ip_interface

import dns.message
import pytest

from meshnet.features.dns.changes import (
    FollowedRuntimes,
    HostRecords,
    PrivateEndpoints,
)
from meshnet.features.dns.server.zone import Zone
from support.names import build_entry, build_zone

APP, WORKER, DB, OTHER_DB = "172.19.0.2", "172.19.0.3", "172.19.0.4", "10.32.0.9"
APP_ON_MESH, APP_ON_GATEWAY = "10.32.0.2", "172.18.0.2"


def pack(*addresses):
    return [ip_address(each).packed.hex() for each in addresses]


def endpoint(network, name, *addresses, links=()):
    return [network, pack(*addresses), [name], links]


@pytest.fixture
def index():
    _, index = build_zone(
        build_entry("app", APP_ON_MESH, project="blog", local_addresses=pack(APP_ON_GATEWAY, APP)),
        build_entry("app", "10.32.0.3", project="blog"),
        build_entry("db", OTHER_DB, project="shop"),
    )
    containers = {
        "app": [endpoint("back", "app", APP), endpoint("mesh", "app", APP_ON_MESH)],
        "worker": [endpoint("back", "worker", WORKER, links=[["sql", "db"]])],
        "db": [endpoint("back", "db", DB)],
        "mail": [endpoint("other", "mail", "172.20.0.2")],
    }
    index.apply(PrivateEndpoints(containers))
    index.apply(FollowedRuntimes(["docker"]))
    return index


def resolve(index, name, *clients, is_final=False, domain="mesh.internal"):
    """Return the addresses that each client gets from one zone, or None for a deferred query."""
    zone = Zone(index, "mesh.internal", 1, Counter(), [ip_interface("172.19.0.1/16")])
    query = dns.message.make_query(f"{name}.{domain}", "A").to_wire()
    return [
        " ".join(sorted(str(r) for rrset in dns.message.from_wire(each).answer for r in rrset))
        if isinstance(each, bytes)
        else None
        for each in (zone.answer(query, False, client, is_final) for client in clients)
    ]


def test_private_name_wins_only_for_the_members_of_its_network(index):
    members, others = (APP, APP_ON_MESH, APP_ON_GATEWAY, WORKER), ("10.32.0.3", "172.20.0.2")
    assert resolve(index, "DB", *members, *others) == [DB] * 4 + [OTHER_DB] * 2
    assert resolve(index, "db.shop", APP) == [OTHER_DB]
    assert resolve(index, "tasks.db", APP) == resolve(index, "all.tasks.db", APP) == [DB]
    assert resolve(index, "mail", APP) == [""]


def test_tasks_of_a_private_name_need_no_domain(index):
    assert resolve(index, "tasks", APP, WORKER, domain="db") == [DB, DB]


def test_name_on_both_networks_lists_all_replicas_for_a_client_on_the_mesh(index):
    assert resolve(index, "app", APP, WORKER) == ["10.32.0.2 10.32.0.3", APP]


def test_link_resolves_only_for_its_client_and_while_its_target_runs(index):
    assert resolve(index, "sql", WORKER, APP) == [DB, ""]
    index.apply(PrivateEndpoints({"db": [endpoint("back", "db")]}))
    assert resolve(index, "sql", WORKER) == [""]


def test_stopped_container_yields_its_name_only_to_its_own_project(index):
    index.apply(PrivateEndpoints({"db": [endpoint("back", "db")]}))
    assert resolve(index, "db", APP, WORKER) == ["", ""]
    index.apply(HostRecords("one", {"moved": build_entry("db", "10.32.0.8", project="blog")}))
    assert resolve(index, "db", APP) == ["10.32.0.8"]


def test_undescribed_container_never_gets_a_projects_short_name(index):
    index.apply(PrivateEndpoints({"app": None, "worker": None}))
    assert resolve(index, "db", APP_ON_GATEWAY, WORKER, is_final=True) == [None, None]
    assert resolve(index, "db", "172.19.0.1", "172.17.0.2") == [OTHER_DB] * 2
    assert resolve(index, "db.shop", WORKER) == [OTHER_DB]
    index.apply(FollowedRuntimes([]))
    assert resolve(index, "db", WORKER) == [OTHER_DB]


def test_undescribed_container_resolves_its_own_project_immediately(index):
    index.apply(PrivateEndpoints({"app": None}))
    assert resolve(index, "app", APP_ON_GATEWAY) == ["10.32.0.2 10.32.0.3"]


def test_uninspected_neighbour_defers_only_the_queries_from_its_network(index):
    index.apply(PrivateEndpoints({"db": [["back", [], [], []]]}))
    assert resolve(index, "db", APP, WORKER, "172.20.0.2") == [None, None, OTHER_DB]


def test_stopped_container_is_unreachable_if_docker_would_resolve_a_namesake(index):
    containers = {"db": [endpoint("back", "db")], "other": [endpoint("mesh", "db", OTHER_DB)]}
    index.apply(PrivateEndpoints(containers))
    assert resolve(index, "db", APP, WORKER) == ["255.255.255.255", ""]
    assert resolve(index, "tasks.db", APP) == [""]
    index.apply(HostRecords("one", {"moved": build_entry("db", "10.32.0.8", project="blog")}))
    assert resolve(index, "db", APP) == ["10.32.0.8"]


def test_private_name_resolves_in_podmans_domain_for_the_members_of_its_network(index):
    assert resolve(index, "db", APP_ON_MESH, "10.32.0.3", domain="dns.podman") == [DB, None]
