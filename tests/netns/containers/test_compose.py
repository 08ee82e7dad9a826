"""The Compose example on three Docker hosts, through the operations of docs/guides/compose.md.

The tests share one deployment, which the last release has started and the fixture has upgraded.
"""

import contextlib
import re
import time
from types import SimpleNamespace

import pytest

from netns.fixtures.attaching import Site
from netns.fixtures.bare_host import COMMAND
from netns.fixtures.compose import (
    ADDRESSES,
    REPLICAS,
    Visitor,
    deploy_shop,
    find_skip_reason,
    get_vip,
    list_replicas,
    read_guide_commands,
    try_visit,
    visit,
    wait_for_backends,
    wait_for_replicas,
    wait_until_serving,
)
from netns.fixtures.compose_faults import FAULTS, SteadyVisitor, diagnose, list_failures, open_view
from netns.fixtures.tools import tcp_connection, wait_until
from support.former_release import LAST_RELEASE
from support.graph_geometry import find_graph_defects
from support.limits import report_measurement
from support.matrix import deep_only, sample
from support.symptoms import expect_quiet, expect_symptom, set_options, watch_symptom

pytestmark = [
    pytest.mark.skipif(bool(find_skip_reason()), reason=find_skip_reason()),
    pytest.mark.timeout(600),
]


def connect_from(host, container, address):
    """Open a TCP connection from a container's network namespace."""
    pid = int(host.inspect(container, ".State.Pid"))
    return tcp_connection(SimpleNamespace(pid=pid), *address, 60)


def ping_redis(connection):
    connection.sendall(b"PING\r\n")
    return connection.recv(100) == b"+PONG\r\n"


def resolve(host, container, name):
    program = f"import socket; print(*socket.gethostbyname_ex('{name}')[2])"
    return host.check_output(f'docker exec {container} python3 -c "{program}"').split()


def list_databases(host):
    return [each for each in host.get_endpoints("db") if each["kind"] != "service"]


def list_troubles(host):
    return {each["id"] for each in host.call_api("report")["troubles"]}


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    with Site(tmp_path_factory.mktemp("c"), 4) as site:
        found = deploy_shop(site, " ".join(site.unpack_release(LAST_RELEASE)))
        hosts = found.hosts
        [db] = wait_until(lambda: list_databases(hosts[0]), 60, "the database's address")
        found.connections = [
            site.enter_context(
                connect_from(host, host.list_containers("web")[0], (db["addresses"][0], 6379))
            )
            for host in hosts
        ]
        for host in hosts:
            assert all(map(ping_redis, found.connections))
            host.check_output(f"{COMMAND} install")
        wait_until_serving(found)
        yield found


@contextlib.contextmanager
def assert_no_request_fails(shop):
    """Send requests to all proxies during the block; yield a function that awaits more of them."""
    visitors = [Visitor(shop.client, address) for address in ADDRESSES]

    def collect(count=2 * REPLICAS):
        starts = {each: len(each.responses) for each in visitors}
        wait_until(
            lambda: all(v.failures or len(v.responses) >= n + count for v, n in starts.items()),
            120,
            "more responses",
        )
        return {each["replica"] for v, start in starts.items() for each in v.responses[start:]}

    with contextlib.ExitStack() as stack:
        for visitor in visitors:
            visitor.start()
            stack.callback(visitor.close)
        collect()
        yield collect
        collect()
    for visitor in visitors:
        assert visitor.failures == []
        visits = [each["visits"] for each in visitor.responses]
        assert visits == sorted(set(visits)), "a request has reached another database"


@deep_only
def test_upgrade_resets_no_connection(shop):
    assert all(map(ping_redis, shop.connections))
    for host in shop.hosts:
        [db] = list_databases(host)
        assert (db["project"], db["network"]) == ("shop", "mesh")
        rows = host.call_api("services")["services"]
        assert [(row["project"], row["name"]) for row in rows] == [("shop", "db"), ("shop", "web")]


def test_every_proxy_balances_over_the_replicas_of_all_hosts(shop):
    replicas = list_replicas(shop)
    assert len(replicas) == REPLICAS
    with assert_no_request_fails(shop) as collect:
        wait_until(lambda: collect() == set(replicas), 60, "responses from all replicas")


def test_unhealthy_replica_receives_no_requests_until_it_recovers(shop):
    host = shop.hosts[1]
    replica = host.list_containers("web")[0]
    with assert_no_request_fails(shop) as collect:
        # The health check runs wget.
        host.check_output(f"docker exec {replica} ln -sf /usr/bin/false /box/wget")
        wait_for_backends(shop, set(list_replicas(shop)) - {replica})
        assert "unhealthy" in [row["health"] for row in shop.hosts[0].get_endpoints("web")]
        collect()
        assert replica not in collect(4 * REPLICAS)
        host.check_output(f"docker exec {replica} ln -sf busybox /box/wget")
        wait_until(lambda: replica in collect(), 60, "the recovered replica")


@deep_only
def test_second_project_with_the_same_names_stays_separate(shop):
    host = shop.hosts[1]
    with assert_no_request_fails(shop) as collect:
        host.compose("--profile data up -d", "blog", 8081)
        theirs = set(host.list_containers("web", "blog"))
        wait_until(lambda: try_visit(shop, ADDRESSES[1], 8081), 60, "the second project")
        visits = [visit(shop.client, ADDRESSES[1], 8081) for _ in range(10)]
        assert collect().isdisjoint(theirs)
        for project in ("shop", "blog"):
            client = host.list_containers("web", project)[0]
            assert resolve(host, client, "db.mesh.internal") == [get_vip(host, project, "db")]
            for name in ("web", "web.mesh.internal"):
                assert resolve(host, client, name) == [get_vip(host, project)]
        assert get_vip(host, "shop") != get_vip(host, "blog")
        wait_until(lambda: "docker-name-collision" in list_troubles(host), 30, "the trouble")
        host.compose("--profile data down", "blog")
        # The service would outlive its containers by ten minutes, and the live view would list it.
        for command in "meshnet service rm web.blog", "meshnet service rm db.blog":
            wait_until(lambda c=command: not host.run(c).returncode, 30, "removal")
    assert {each["replica"] for each in visits} <= theirs
    assert [each["visits"] - visits[0]["visits"] for each in visits] == list(range(10))


@deep_only
def test_no_request_fails_while_each_node_restarts(shop):
    with assert_no_request_fails(shop) as collect:
        for host in shop.hosts:
            before = host.check_output("cat /run/meshnet.pid")
            host.check_output(f"kill {before.split()[0]}")
            wait_until(lambda host=host: host.run("meshnet status").returncode, 30, "the exit")
            host.check_output("meshnet install")
            assert host.check_output("cat /run/meshnet.pid") != before
            collect()
    assert all(map(ping_redis, shop.connections))


@deep_only
def test_containers_return_after_a_reboot_with_a_late_node(shop):
    host, replicas = shop.hosts[2], list_replicas(shop)
    host.shut_down()
    booted_at = time.monotonic()
    host.start("dockerd")
    assert host.list_containers("web") == []
    time.sleep(max(0, booted_at + 60 - time.monotonic()))
    host.check_output("meshnet install")
    wait_for_replicas(shop, ADDRESSES[2], replicas)
    wait_for_backends(shop, replicas)


# The following tests replace the replicas whose connections the tests above use.


@pytest.fixture(scope="class")
def visitor(shop):
    with SteadyVisitor(shop) as running:
        yield running


@pytest.fixture(scope="class")
def page(shop, visitor):
    with open_view(shop) as opened:
        yield opened


class TestPlantedFaults:
    @pytest.mark.parametrize("name", sample(FAULTS, 1))
    def test_page_and_commands_name_the_fault(self, shop, visitor, page, name):
        fault = FAULTS[name]
        set_options(page, by=fault.symptom.by, window=15)
        visitor.wait_until_served()
        expect_quiet(page)
        get_shown_at = watch_symptom(page, fault.symptom)
        with fault.plant(shop) as planted_at:
            expect_symptom(page, fault.symptom)
            report_measurement("time to the page, in s", get_shown_at() - planted_at, 5.0)
            assert find_graph_defects(page) == []
            if fault.connection:
                assert diagnose(shop, fault.connection) == fault.cause
            if fault.failure:
                failures = list_failures(shop)
                assert any(re.match(fault.failure, each) for each in failures), failures
        visitor.wait_until_served()
        expect_quiet(page)


def test_rolling_deployment_of_the_guide_fails_no_request(shop):
    [commands] = read_guide_commands("Deploy a new version")
    previous, vip = list_replicas(shop), get_vip(shop.hosts[0], "shop")
    hosts = sample(shop.hosts, 1)
    with assert_no_request_fails(shop) as collect:
        for host in hosts:
            host.run_commands(commands)
            wait_for_backends(shop, list_replicas(shop))
        replicas = set(list_replicas(shop))
        wait_until(lambda: collect() == replicas, 60, "responses from all new replicas")
    assert len(replicas) == REPLICAS
    assert len(replicas - set(previous)) == REPLICAS * len(hosts) // len(shop.hosts)
    assert {get_vip(host, "shop") for host in shop.hosts} == {vip}


@deep_only
def test_scaling_commands_of_the_guide_fail_no_request(shop):
    scale_up, remove_one = read_guide_commands("Scale and drain")
    with assert_no_request_fails(shop):
        for commands, count in ((scale_up, REPLICAS + 2), (remove_one, REPLICAS + 1)):
            shop.hosts[1].run_commands(commands)
            replicas = list_replicas(shop)
            assert len(replicas) == count
            wait_for_backends(shop, replicas)
