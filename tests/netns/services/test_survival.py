"""No host is special: a service survives restarts, a partition and the loss of its creator.

The tests share three hosts. Each has a client, and a backend named after the host's number.
"""

import contextlib
import signal
from types import SimpleNamespace

import pytest

from meshnet.client import Client
from meshnet.features.attach.operations import attach
from netns.fixtures.attaching import AUTO, Site
from netns.fixtures.docker_cluster import map_concurrently
from netns.fixtures.services import TIMEOUT_S, Backend, Reply, query_stream
from netns.fixtures.tools import tcp_connection, wait_until

pytestmark = pytest.mark.timeout(600)

BACKENDS = {"web-1", "web-2", "web-3"}


def attach_box(site, host, *addresses, names=()):
    box = site.box()
    box.addresses = attach(Client(host.api), str(box.pid), addresses, names, dns=False)["addresses"]
    return box


def create_service(host, name):
    """Create a service whose backends are the containers named `web`, and return its VIP."""
    body = {"name": name, "ports": ["80:8080"], "select": ["name=web"]}
    return host.call_api("POST", "services/create", **body)["service"]["addresses"][0]


def list_services(host):
    return {row["name"]: row for row in host.call_api("GET", "services")["services"]}


def wait_for_equal_services(hosts, ready):
    """Wait until the hosts list the same services, each with ``ready`` backends; return them."""

    def find_common():
        first, *others = map(list_services, hosts)
        is_ready = all(row["ready"] == ready for row in first.values())
        return is_ready and all(each == first for each in others) and first

    return wait_until(find_common, TIMEOUT_S, f"equal services with {ready} ready backends")


def connect(client, vip, timeout_s=TIMEOUT_S):
    return tcp_connection(client, vip, 80, timeout_s)


def wait_for_backends(clients, vip, names):
    """Wait until 30 consecutive connections of each client succeed and reach exactly ``names``."""

    def is_balanced(client):
        replies = set()
        with contextlib.suppress(OSError):
            for _ in range(30):
                with connect(client, vip, 0.9) as connection:
                    replies.add(query_stream(connection))
            return replies == {Reply(name, client.address) for name in names}
        return False

    map_concurrently(
        lambda client: wait_until(lambda: is_balanced(client), TIMEOUT_S, f"{names} at {vip}"),
        clients,
    )


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Site(tmp_path_factory.mktemp("s"), 4) as site:
        hosts = [site.host(1, *AUTO), *(site.host(each, *AUTO, target=1) for each in (2, 3))]
        for number, host in enumerate(hosts, 1):
            site.enter_context(Backend(attach_box(site, host, names=["web"]), f"web-{number}"))
        clients = [attach_box(site, host) for host in hosts]
        vip = create_service(hosts[0], "web")
        wait_for_backends(clients, vip, BACKENDS)
        yield SimpleNamespace(site=site, hosts=hosts, clients=clients, vip=vip)


@pytest.mark.parametrize("stop_signal", [signal.SIGTERM, signal.SIGKILL], ids=lambda s: s.name)
def test_restart_of_a_node_resets_no_connection(cluster, stop_signal):
    restarted, *others = cluster.hosts
    with contextlib.ExitStack() as stack:
        # One connection per client and backend: the node is at neither end, at one, or at both.
        connections = {}
        for client in cluster.clients:
            while len([each for each in connections if each.client == client.address]) < 3:
                connection = stack.enter_context(connect(client, cluster.vip))
                connections[query_stream(connection)] = connection
        restarted.stop(stop_signal)
        wait_for_equal_services(others, ready=2)
        for connection in connections.values():
            connection.sendall(b"\n")
        restarted.start()
        wait_for_backends(cluster.clients, cluster.vip, BACKENDS)
        for expected, connection in connections.items():
            assert Reply.parse(connection.recv(1024)) == expected
            assert query_stream(connection) == expected


def test_both_sides_of_a_partition_serve_and_keep_their_vips(cluster):
    hosts, clients = cluster.hosts, cluster.clients
    cluster.site.underlay.cut(1)
    try:
        wait_for_backends(clients[:1], cluster.vip, {"web-1"})
        wait_for_backends(clients[1:], cluster.vip, {"web-2", "web-3"})
        vips = {create_service(host, "split") for host in hosts[:2]}
    finally:
        cluster.site.underlay.heal()
    services = wait_for_equal_services(hosts, ready=3)
    assert len(vips) == 2
    assert vips <= set(services["split"]["addresses"])
    for vip in (cluster.vip, *vips):
        wait_for_backends(clients, vip, BACKENDS)


def test_service_survives_a_restart_of_all_nodes(cluster):
    creator, *others = cluster.hosts
    before = wait_for_equal_services(cluster.hosts, ready=3)
    for host in cluster.hosts:
        host.stop()
        host.namespace.nft("flush ruleset")  # As a reboot does.
    for host in others:
        host.start()
    wait_for_backends(cluster.clients[1:], cluster.vip, {"web-2", "web-3"})
    creator.start()
    wait_for_backends(cluster.clients, cluster.vip, BACKENDS)
    assert wait_for_equal_services(cluster.hosts, ready=3) == before


def test_service_survives_the_loss_and_the_removal_of_its_creator(cluster):
    site, hosts = cluster.site, cluster.hosts
    creator = site.host(4, *AUTO, target=1)
    creator.address()
    wait_for_equal_services([*hosts, creator], ready=3)
    vip = create_service(creator, "orphan")
    before = wait_for_equal_services([*hosts, creator], ready=3)
    site.underlay.cut(4)
    creator.lose_state()
    wait_for_backends(cluster.clients, vip, BACKENDS)

    def remove_creator():
        return hosts[1].run_cli("rmpeer", "--data", "host-4").returncode == 0

    wait_until(remove_creator, TIMEOUT_S, "the removal, once the creator is unreachable")
    wait_until(
        lambda: any(vip in host.get_allocations() for host in hosts),
        TIMEOUT_S,
        "the successor of the creator's address space reserves the VIP",
    )
    assert wait_for_equal_services(hosts, ready=3) == before
    wait_for_backends([*cluster.clients, attach_box(site, hosts[2])], vip, BACKENDS)
