"""Multicast and mesh traffic use the mesh interface, wherever the default route leads."""

import itertools
import json
import socket
import struct
from contextlib import closing
from ipaddress import ip_address

import pytest

from netns.fixtures.attaching import Site
from netns.fixtures.bare_host import COMMAND
from netns.fixtures.engines import IMAGE, RuntimeHost, find_skip_reason
from netns.fixtures.plugins import cni, cni_add, get_error_code, netavark
from netns.fixtures.tools import assert_succeeds, get_error_line, in_namespace, wait_until
from support.matrix import deep_only

GROUPS = ("239.1.2.3", "ff05::1234")
STRICT = "sysctl -w net.ipv4.conf.all.rp_filter=1"
_subnets = (f"10.33.{number}.0/24" for number in itertools.count(20))


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with Site(tmp_path_factory.mktemp("r")) as site:
        site.one, site.other = site.pair()
        yield site


def create_box(site):
    """Create a container that has a runtime's dual-stack interface, with the default route."""
    box = site.box()
    box.ip(
        "link add own0 type veth peer name own1",
        "link set own0 up",
        "link set own1 up",
        "addr add 172.17.0.2/16 dev own0",
        "addr add fd17::2/64 dev own0 nodad",
        "route add default via 172.17.0.1",
    )
    wait_until(lambda: get_device(box, GROUPS[1]), 10, "the kernel's IPv6 multicast route")
    return box


def get_device(box, address):
    return "".join(box.run("ip", "route", "get", address).stdout.partition(" dev ")[2].split()[:1])


def join(way, host, box, *, subnet="", multicast=True):
    if way == "attach":
        flags = [] if multicast else ["--no-multicast-route"]
        assert_succeeds(host.run_cli("attach", box.pid, *filter(None, [subnet]), *flags))
    elif way == "cni":
        cni_add(host, box, subnet=subnet, multicastRoute=multicast)
    else:
        options = {"api": str(host.api)} | ({} if multicast else {"multicast_route": "false"})
        network = {"name": "m", "subnets": [{"subnet": subnet}] * bool(subnet), "options": options}
        assert netavark(host, "setup", box, network=network)[0] == 0


def is_delivered(sender, receiver, group):
    """Return True if multicast passes between two programs that name no interface."""
    address = ip_address(group)
    family = socket.AF_INET if address.version == 4 else socket.AF_INET6
    membership = (socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP)
    if address.version == 6:
        membership = (socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP)
    with (
        in_namespace(sender, lambda: socket.socket(family, socket.SOCK_DGRAM)) as out,
        in_namespace(receiver, lambda: socket.socket(family, socket.SOCK_DGRAM)) as into,
    ):
        into.bind(("", 5400))
        into.setsockopt(*membership, address.packed + struct.pack("I", 0))
        into.settimeout(0.1)
        for _ in range(100):
            out.sendto(b"x", (group, 5400))
            try:
                return into.recv(1) == b"x"
            except TimeoutError:
                continue
    return False


@pytest.mark.parametrize("way", ["attach", "cni", "netavark"])
def test_multicast_crosses_hosts_unless_its_route_is_disabled(site, way):
    sender, receiver, without = (create_box(site) for _ in range(3))
    join(way, site.one, sender)
    join(way, site.other, receiver)
    join(way, site.one, without, multicast=False)
    for group in GROUPS:
        assert is_delivered(sender, receiver, group), group
        assert get_device(without, group).startswith("own")
    # Neighbour discovery on the container's other interfaces still works.
    neighbour = site.box()
    sender.ip(f"link set own1 netns {neighbour.pid}")
    neighbour.ip("addr add fd17::3/64 dev own1 nodad", "link set own1 up")
    assert neighbour.reaches("fd17::2", within_s=10)


def test_attach_remembers_the_multicast_choice_until_it_is_changed(site):
    box = site.one.attach(create_box(site))
    join("attach", site.one, box, multicast=False)
    site.one.attach(box, next(_subnets))
    assert [get_device(box, group)[:3] for group in GROUPS] == ["own", "own"]
    site.one.run_cli("attach", box.pid, "--multicast-route")
    assert [get_device(box, group) for group in GROUPS] == ["ethmesh", "ethmesh"]
    assert get_error_code(cni(site.one, "ADD", site.box(), multicastRoute="no")) == 7


@pytest.mark.parametrize("way", ["attach", "cni", "netavark"])
def test_container_on_a_subnet_is_reachable_with_strict_rp_filter(site, way):
    box, subnet = create_box(site), next(_subnets)
    box.run(*STRICT.split())
    join(way, site.one, box, subnet=subnet)
    [address] = [each for each in site.one.get_allocations() if each.startswith(subnet[:-4])]
    for host in (site.one, site.other):
        assert not host.namespace.run("ping", "-c1", "-i0.1", "-w10", address).returncode


def test_both_mesh_interfaces_are_reachable_and_each_keeps_its_routes(site):
    box, client, addresses = create_box(site), site.other.attach(site.box()), []
    box.run(*STRICT.split())
    for name in ("eth0", "eth1"):
        cni_add(site.one, box, name=name, subnet=next(_subnets), variables={"CNI_IFNAME": name})
        addresses.append(box.address)
    assert all(map(client.reaches, addresses))
    cni(site.one, "DEL", box, name="eth0")
    assert [get_device(box, each) for each in (client.address, GROUPS[0])] == ["eth1", "eth1"]


@pytest.fixture(scope="module")
def docker(site):
    if reason := find_skip_reason():
        pytest.skip(reason)
    with closing(RuntimeHost(site.underlay.hosts[2], site.directory / "d")) as host:
        host.check_output(f"{COMMAND} install --docker")
        host.start("dockerd")
        host.check_output(f"docker import /opt/root.tar {IMAGE}")
        yield host


def run_container(docker, name, network, *options):
    command = f"--name {name} --network {network} {' '.join(options)} {IMAGE} httpd -f -h /www"
    docker.check_output(f"docker run -d --stop-timeout 0 {command}")


def get_docker_device(docker, name, address):
    output = docker.check_output(f"docker exec {name} busybox ip route get {address}")
    return output.partition(" dev ")[2].split()[0]


def assert_served(docker, address, client="curl -sm 3"):
    line = f"{client} {address}"
    wait_until(lambda: docker.run(line).stdout == "hello\n", 20, line)


@deep_only
def test_docker_subnet_is_reachable_and_can_join_a_later_network(docker):
    docker.check_output("meshnet docker network shop --subnet 10.33.5.0/24")
    run_container(docker, "web", "shop", "--ip 10.33.5.5")
    assert get_docker_device(docker, "web", GROUPS[0]) == "ethmesh0"
    docker.check_output(STRICT)
    assert_served(docker, "10.33.5.5")
    docker.check_output("meshnet docker network first --subnet 10.32.0.0/24")
    docker.check_output("docker network connect first web && docker network disconnect first web")
    docker.check_output("docker network rm first")
    docker.check_output("meshnet docker network db --subnet 10.33.6.0/24 --no-multicast-route")
    docker.check_output("docker network connect db web")


@deep_only
def test_docker_routes_survive_a_node_restart_and_allow_a_second_network(docker):
    docker.check_output(f"{STRICT} && ip netns add far && meshnet attach far 10.40.0.9")
    run_container(docker, "db", "db", "--ip 10.33.6.6 --sysctl net.ipv4.conf.all.rp_filter=1")
    run_container(docker, "app", "shop")
    assert_served(docker, "10.33.6.6", "ip netns exec far curl -sm 3")
    assert_served(docker, "10.33.6.6", "docker exec app busybox timeout 3 wget -qO-")
    report = json.loads(docker.run("meshnet diagnose app 10.33.6.6:80 --json").stdout)
    assert [c["status"] for c in report["checks"] if c["check"] == "endpoint"] == ["ok"], report
    assert not get_docker_device(docker, "db", GROUPS[0]).startswith("ethmesh")
    docker.check_output(f"{COMMAND} install --docker --nickname restarted")
    docker.check_output("docker network connect shop db && docker network connect db app")
    assert get_docker_device(docker, "db", GROUPS[0]) == "ethmesh1"
    get_error_line(docker.run("meshnet docker network db --multicast-route"), 1, 2)
    create = "docker network create -d meshnet --ipam-driver meshnet --subnet 10.33.7.0/24"
    assert "multicast_route" in docker.run(f"{create} -o multicast_route=never x").stderr


def test_only_mesh_containers_enter_the_overlay_from_the_gateway_bridge(docker):
    docker.check_output("sysctl -w net.ipv4.conf.all.rp_filter=0")
    docker.check_output("meshnet docker network front --subnet 10.33.8.0/24")
    docker.check_output("meshnet docker network back --subnet 10.33.9.0/24")
    run_container(docker, "server", "back", "--ip 10.33.9.9")
    run_container(docker, "member", "front")
    run_container(docker, "stranger", "docker_gwbridge")
    assert_served(docker, "10.33.9.9", "docker exec member busybox timeout 3 wget -qO-")
    assert docker.run("docker exec stranger busybox timeout 2 wget -qO- 10.33.9.9").returncode


@deep_only
def test_gateway_bridge_keeps_strict_rp_filter_for_other_sources(docker):
    sysctl = "net.ipv4.conf.docker_gwbridge.rp_filter"

    def count_received(source):
        """Send pings from a forged source to the host, and count those that pass its filter."""
        counter = "nstat -az IcmpInEchos | awk '/Icmp/ {print $2}'"
        before = int(docker.check_output(counter))
        pid = "$(docker inspect -f '{{.State.Pid}}' forger)"
        gateway = "$(docker inspect -f '{{(index .IPAM.Config 0).Gateway}}' docker_gwbridge)"
        docker.check_output(f"nsenter -t {pid} -n ip address replace {source} dev lo")
        docker.run(f"nsenter -t {pid} -n ping -c3 -i0.1 -W0.1 -I {source} {gateway}")
        return int(docker.check_output(counter)) - before

    docker.check_output("sysctl -w net.ipv4.conf.all.rp_filter=0")
    docker.check_output("meshnet docker network strict --subnet 10.33.10.0/24")
    run_container(docker, "forger", "strict", "--ip 10.33.10.10")
    docker.check_output(f"sysctl -w {sysctl}=1")
    assert_served(docker, "10.33.10.10")
    assert (count_received("10.33.10.10") > 0, count_received("10.33.10.11")) == (True, 0)
    docker.check_output("docker rm -f $(docker ps -aq)")
    wait_until(lambda: docker.check_output(f"sysctl -n {sysctl}") == "1\n", 30, "the old value")
