"""A real dockerd whose node is down, late or restarting, and slow containers and odd options.

The tests share one host, and each leaves it with a running node and no containers.
"""

import json
import subprocess
import sys
from contextlib import closing

import pytest

from meshnet.cli.lab.hosts import terminate
from netns.fixtures.attaching import Site
from netns.fixtures.bare_host import COMMAND
from netns.fixtures.engines import IMAGE, RuntimeHost, find_skip_reason
from netns.fixtures.tools import assert_no_traceback, wait_until
from support.former_release import unpack
from support.matrix import deep_only

pytestmark = [
    pytest.mark.skipif(bool(find_skip_reason()), reason=find_skip_reason()),
    pytest.mark.timeout(400),
]

# Runs a node that collects leases early and often, and tolerates a slow dockerd. The grace period
# must outlast the creation of an endpoint on a busy machine, or the node deletes its veth pair.
ACCEPTS_ANY_OPTION = "3f6db9c"
"""Release 0.1, whose networks Docker still stores after every upgrade."""
NODE = """from meshnet.features.docker import former_addresses, leases
former_addresses._TIMEOUT_S = 6.0
leases._ENDPOINT_GRACE_S, leases._POLL_INTERVAL_S = 10.0, 0.2
from meshnet.node.__main__ import main
main()
"""
# An OCI runtime that creates its container only once the file /run/proceed exists.
SLOW_RUNTIME = """#!/bin/sh
case " $* " in *" create "*) touch /run/waiting; until [ -e /run/proceed ]; do sleep 0.1; done; esac
exec runc "$@"
"""
CREATE = "docker network create -d meshnet --ipam-driver meshnet"
RUN = "docker run -d --stop-timeout 0"
MTU = "com.docker.network.driver.mtu"


class DockerHost(RuntimeHost):
    """A host with dockerd, and a node that is run by hand."""

    node = None

    def start_node(self, *program, directory="/"):
        command = [*self.nsenter_prefix(), "env", "-C", directory, "-u", "DOCKER_HOST"]
        command += [sys.executable, *(program or ("-c", NODE)), "--docker", "--address", "auto"]
        with (self.directory / "node.log").open("ab") as log:
            self.node = subprocess.Popen([*command, "--password", "a" * 20], stderr=log)
        report = "curl -sf --unix-socket /run/meshnet/meshnet.sock node/v1/report"
        wait_until(lambda: json.loads(self.run(report).stdout or "{}").get("ready"), 60, "the node")

    def kill_node(self):
        wait_until(self.list_standbys, 30, "the standby")
        self.node.kill()
        self.node.wait()

    def list_running(self):
        return set(self.check_output("docker ps --format '{{.Names}}'").split())

    def get_troubles(self, id_):
        return [each for each in self.call_api("report")["troubles"] if each["id"] == id_]

    def count_resources(self):
        """Return the numbers of Docker's leases and veth pairs."""
        leases = [id_ for id_ in self.get_allocation_ids() if "docker" in id_]
        return len(leases), self.check_output("ip -o link").count(": vethm")

    def read_log(self, name):
        return (self.directory / f"{name}.log").read_text(errors="replace")


@pytest.fixture(scope="module")
def shared_host(tmp_path_factory):
    """Yield a host whose network `old` was created, with ignored options, by release 0.1."""
    with Site(tmp_path_factory.mktemp("o"), 1) as site:
        host = DockerHost(site.underlay.hosts[0], site.directory / "h")
        site.callback(lambda: assert_no_traceback(host.read_log("node")))
        site.enter_context(closing(host))
        site.callback(lambda: terminate([host.node]))
        config = json.dumps({"runtimes": {"slow": {"path": "/opt/slow"}}})
        host.check_output(f"mkdir -p /etc/docker && echo '{config}' > /etc/docker/daemon.json")
        host.check_output(f"cat > /opt/slow <<'END'\n{SLOW_RUNTIME}END\nchmod +x /opt/slow")
        former = unpack(ACCEPTS_ANY_OPTION, site.directory / "former")
        host.start_node("-m", "meshnet.node", directory=str(former))
        host.start("dockerd")
        host.import_docker_image()
        options = f"--gateway 10.33.1.254 -o madeup=1 --ipam-opt other=1 -o {MTU}=1200"
        host.check_output(f"{CREATE} --subnet 10.33.1.0/24 {options} old")
        terminate([host.node], timeout_s=30)
        host.start_node()
        host.check_output(f"{CREATE} --subnet 10.33.2.0/24 mesh")
        yield host


@pytest.fixture
def host(shared_host):
    yield shared_host
    shared_host.check_output("docker ps -aq | xargs -r docker rm -f")


def read_mtu(host, network):
    command = f"docker run --rm --network {network} --entrypoint= {IMAGE} /bin/busybox"
    return int(host.check_output(f"{command} cat /sys/class/net/ethmesh0/mtu"))


@deep_only
def test_network_options_take_effect_or_are_refused_by_name(host):
    ipv6 = host.check_output(
        "curl -s --unix-socket /run/meshnet/meshnet.sock node/v1/docker/network -d {}"
    )
    ipv6 = json.loads(ipv6)["ipv6_subnet"]
    for options, named in (
        ("-o madeup=1", "madeup"),
        ("--ipam-opt madeup=1", "madeup"),
        ("--gateway 10.33.3.254", "--gateway"),
        (f"-o {MTU}=9000", MTU),
        (f"-o {MTU}=large", MTU),
        (f"--ipv6 --subnet {ipv6} -o {MTU}=1200", MTU),
        (f"--ipv6 --subnet {ipv6} --ip-range {ipv6.partition('/')[0]}/120", "--ip-range"),
    ):
        assert named in host.run(f"{CREATE} --subnet 10.33.3.0/24 {options} wrong").stderr
    host.check_output(f"{CREATE} --subnet 10.33.3.0/24 --ip-range 10.33.3.0/25 -o {MTU}=1300 small")
    assert read_mtu(host, "small") == 1300
    host.check_output("docker network rm small")


def test_options_in_use_are_reported_and_do_not_stop_containers(host):
    [trouble] = wait_until(lambda: host.get_troubles("docker-option-ignored"), 60, "the trouble")
    assert all(each in trouble["text"] for each in ("old", "--gateway", "madeup", "other"))
    assert MTU not in trouble["text"]
    assert read_mtu(host, "old") == 1200
    host.check_output(f"docker network rm old && {RUN} --name web --network mesh -p 80:80 {IMAGE}")
    assert host.get_troubles("docker-option-ignored") == []
    host.check_output("docker network disconnect mesh web")
    host.check_output("docker network connect --driver-opt madeup=1 mesh web")
    [trouble] = host.get_troubles("docker-option-ignored")
    assert "madeup" in trouble["text"]


def test_interface_name_takes_effect_or_is_reported(host):
    for requested, actual in (("eth0", "eth0"), ("net10", "net10"), ("data", "ethmesh0")):
        network = f"name=mesh,driver-opt=com.docker.network.endpoint.ifname={requested}"
        host.check_output(f"{RUN} --name {requested} --network {network} {IMAGE}")
        shown = host.check_output(f"docker exec {requested} /bin/busybox ip addr show {actual}")
        assert f"{get_address(host, requested)}/24" in shown
        is_reported = "ifname" in str(host.get_troubles("docker-option-ignored"))
        assert is_reported == (requested != actual)


def get_address(host, name):
    """Return a container's address, once the node has inspected the container."""
    return wait_until(lambda: host.get_endpoints(name), 60, name)[0]["addresses"][0]


def test_former_address_returns_only_to_its_own_container(host):
    former = {}
    for name in ("web", "db"):
        host.check_output(f"{RUN} --name {name} --network mesh --restart always {IMAGE}")
        former[name] = get_address(host, name)
    host.check_output(f"docker stop web db && {RUN} --name new --network mesh {IMAGE}")
    assert get_address(host, "new") not in former.values()
    for command, name in (("start", "db"), ("start", "web"), ("restart", "web")):
        host.check_output(f"docker {command} {name}")
        assert get_address(host, name) == former[name]
        host.check_output(f"docker exec new /bin/busybox timeout 20 wget -qO- {former[name]}")
    [crashed] = host.get_endpoints("db")
    host.check_output("kill -9 $(docker inspect -f '{{.State.Pid}}' db)")
    wait_until(lambda: crashed["id"] not in host.get_allocation_ids(), 60, "the exit")
    assert get_address(host, "db") == former["db"]
    host.check_output("docker restart web & docker restart db && wait $!")
    assert get_address(host, "web") != former["db"]
    assert get_address(host, "db") != former["web"]


def test_diagnose_names_a_stale_address_and_a_private_name(host):
    def list_causes(destination):
        output = host.run(f"{COMMAND} diagnose proxy {destination} --json").stdout
        return {each["cause"] for each in json.loads(output)["checks"]}

    def has_stale_address():
        host.run(f"docker exec proxy /bin/busybox timeout 3 wget -qO- {former}")
        return "stale-address" in list_causes("web:80")

    for name in ("proxy", "web"):
        host.check_output(f"{RUN} --name {name} --network mesh {IMAGE}")
        former = get_address(host, name)
    assert not has_stale_address()
    host.check_output(f"docker rm -f web && {RUN} --name web --network mesh {IMAGE}")
    wait_until(has_stale_address, 60, "the stale address")
    host.check_output("docker network create private && docker network connect private proxy")
    host.check_output(f"{RUN} --name db --network private --network-alias web {IMAGE}")
    wait_until(lambda: "private-name" in list_causes("web:80"), 60, "the private name")
    assert "private-name" in list_causes("db:80")
    assert "private-name" not in list_causes("proxy:80")
    host.check_output(f"{CREATE} --subnet 10.33.77.0/24 two && docker network connect two proxy")
    host.check_output(f"{RUN} --name api --network two {IMAGE}")
    get_address(host, "api")
    assert "private-name" not in list_causes("api:80")
    host.check_output("docker rm -f api proxy && docker network rm two")


def test_slow_container_keeps_its_address_and_its_veth(host):
    run = f"{RUN} --network mesh --ip 10.33.2.7"
    command = [*host.nsenter_prefix(), *f"env -u DOCKER_HOST {run} --runtime slow {IMAGE}".split()]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as starting:
        try:
            wait_until(lambda: not host.run("test -e /run/waiting").returncode, 60, "the runtime")
            # The collection of this younger lease proves that the other one was examined.
            request = """-d '{"PoolID": "10.33.2.0/24,10.33.2.0/24"}' x/IpamDriver.RequestAddress"""
            before = host.count_resources()
            host.check_output(f"curl -sf --unix-socket /run/docker/plugins/meshnet.sock {request}")
            wait_until(lambda: host.count_resources() == before, 30, "the collection")
            if before != (0, 0):  # Docker 28 requests the address only after the runtime's step.
                assert "in use" in host.run(f"{run} {IMAGE}").stderr
        finally:
            host.check_output("touch /run/proceed")
    assert starting.returncode == 0


def test_container_on_a_subnet_is_admitted_before_its_process_starts(host):
    # Docker 28 connects a container between the runtime's `create` and `start`.
    host.check_output("sed -i s/create/start/ /opt/slow && rm -f /run/waiting /run/proceed")
    command = f"env -u DOCKER_HOST {RUN} --network mesh --runtime slow {IMAGE}".split()
    with subprocess.Popen([*host.nsenter_prefix(), *command], stdout=subprocess.DEVNULL):
        try:
            wait_until(lambda: not host.run("test -e /run/waiting").returncode, 60, "the runtime")
            [gateway] = json.loads(host.check_output("docker network inspect docker_gwbridge"))
            [address] = [each["IPv4Address"] for each in gateway["Containers"].values()]
            element = f"ip meshnet_in_meshbr0 on_subnets {{ {address.partition('/')[0]} }}"
            wait_until(
                lambda: not host.run(f"nft get element {element}").returncode, 30, "the rule"
            )
        finally:
            host.check_output("touch /run/proceed; sed -i s/start/create/ /opt/slow")


def test_health_follows_a_pause_and_the_next_check(host):
    check = """"Healthcheck": {"Test": ["CMD", "/bin/busybox", "true"], "Interval": 200000000}"""
    body = f'{{"Image": "{IMAGE}", {check}, "HostConfig": {{"NetworkMode": "mesh"}}}}'
    api = "curl -sf --unix-socket /run/docker.sock -H content-type:application/json"
    host.check_output(f"{api} -d '{body}' x/containers/create?name=web")
    for action, health in (("start", "healthy"), ("pause", "unhealthy"), ("unpause", "healthy")):
        host.check_output(f"docker {action} web")
        wait_until(
            lambda health=health: [row["health"] for row in host.get_endpoints("web")] == [health],
            60,
            f"the health after {action}",
        )


def test_container_starts_during_a_restart_of_the_node(host):
    host.kill_node()
    command = f"env -u DOCKER_HOST {RUN} --network mesh {IMAGE}".split()
    with subprocess.Popen(
        [*host.nsenter_prefix(), *command], stdout=subprocess.DEVNULL
    ) as starting:
        host.start_node()
    assert starting.returncode == 0


def test_dockerd_works_without_the_node_and_its_containers_return_with_it(host):
    for name, options in {
        "always": "--restart always --ip 10.33.2.9 --network mesh",
        "sidecar": "--restart always --network container:always --entrypoint=",
        "unless": "--restart unless-stopped --network mesh",
        "stopped": "--restart unless-stopped --network mesh",
        "blocked": "--restart always --network mesh -p 8080:80",
        "once": "--network mesh",
        "removed": "--restart always --network mesh",
    }.items():
        command = "/bin/busybox sleep 999" * (name == "sidecar")
        host.check_output(f"{RUN} --name {name} {options} {IMAGE} {command}")
    host.check_output("docker stop stopped")
    host.kill_node()
    wait_until(lambda: host.list_standbys() and host.has_plugin(), 30, "the standby's socket")
    logged = len(host.read_log("dockerd"))
    host.check_output("docker rm -f removed")
    host.stop("dockerd")
    host.start("dockerd")
    assert host.list_running() == set()
    assert "meshnet status" in host.run("docker start once").stderr
    assert "retrying in" not in host.read_log("dockerd")[logged:]  # Docker's backoff for a plugin.

    host.check_output(f"{RUN} --name squatter -p 8080:80 {IMAGE}")
    host.start_node()
    expected = {"always", "sidecar", "unless", "squatter"}
    wait_until(lambda: host.list_running() == expected, 60, "the restarts")
    [trouble] = wait_until(lambda: host.get_troubles("container-not-started"), 60, "the trouble")
    assert trouble["about"] == "blocked"
    wait_until(lambda: host.count_resources() == (2, 2), 30, "the release of the other addresses")
    wait_until(lambda: len(host.list_standbys()) == 1, 30, "the exit of the former standby")
    host.check_output("docker rm blocked")
    wait_until(lambda: not host.get_troubles("container-not-started"), 60, "the trouble's end")
    assert host.list_running() == expected


def test_no_standby_remains_without_a_network(host):
    host.check_output("docker network prune -f")
    wait_until(lambda: not host.list_standbys(), 30, "the standby's exit")
    assert not host.get_troubles("docker-option-ignored")
