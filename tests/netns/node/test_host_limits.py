"""A host's limits: ports that its processes listen on, and the number of bridge ports."""

import contextlib
import json
import shutil
import socket
import subprocess
import sys

import pytest

from meshnet.cli.lab.hosts import Underlay, terminate
from meshnet.linux.links import list_links
from meshnet.linux.monitor import ChangeSocket, LinkCache
from netns.fixtures.attaching import AUTO, Site
from netns.fixtures.plugins import BIN, cni, get_error_code, get_netns_path, netavark
from netns.fixtures.tools import devices, environment, get_error_line, in_namespace, meshnet
from support.matrix import deep_only

# Binds a port, and runs the plugin through a program called netavark, as podman 5.3 does.
RUNTIME = """import socket, subprocess, sys
with socket.create_server(("", 7100)), socket.socket(type=socket.SOCK_DGRAM) as udp:
    udp.bind(("", 7100))
    sys.exit(subprocess.call([sys.argv[1], "-c", '"$@"; exit $?', "sh", *sys.argv[2:]]))
"""


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with Site(tmp_path_factory.mktemp("h"), hosts=3) as site:
        site.one = site.host(1, *AUTO)
        site.one.address()
        yield site


@contextlib.contextmanager
def listening(site, protocol, address, port, *, v6_only=False, command=("sleep", "60")):
    """Yield the pid of a process on the host that holds a listening socket."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    kind = socket.SOCK_STREAM if protocol == "tcp" else socket.SOCK_DGRAM
    with in_namespace(site.one.namespace, lambda: socket.socket(family, kind)) as listener:
        if family == socket.AF_INET6:
            listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, v6_only)
        listener.bind((address, port))
        if protocol == "tcp":
            listener.listen()
        holder = subprocess.Popen(command, stdin=subprocess.PIPE, pass_fds=[listener.fileno()])
    with holder:
        try:
            yield holder.pid
        finally:
            terminate([holder])


def publish(host, box, port, protocol="tcp", host_ip="", **config):
    mapping = {"hostPort": port, "containerPort": 80, "protocol": protocol, "hostIP": host_ip}
    return cni(host, "ADD", box, runtimeConfig={"portMappings": [mapping]}, **config)


@pytest.mark.parametrize(
    ("protocol", "address", "host_ip"),
    [
        ("tcp", "0.0.0.0", Underlay.ipv4(1)),
        ("tcp", "::", ""),
        ("tcp", "::ffff:127.0.0.1", "127.0.0.1"),
        ("udp", "127.0.0.53", ""),
    ],
)
def test_port_of_a_host_process_is_refused_naming_the_process(site, protocol, address, host_ip):
    box = site.box()
    with listening(site, protocol, address, 7000) as pid:
        result = publish(site.one, box, 7000, protocol, host_ip)
    assert (get_error_code(result), devices(box)) == (7, {"lo"})
    assert all(word in result[1]["msg"] for word in ("7000", "sleep", str(pid)))


def test_listeners_that_the_mapping_leaves_alone_are_no_conflict(site):
    with (
        listening(site, "udp", "0.0.0.0", 7001),
        listening(site, "tcp", "127.0.0.1", 7001),
        listening(site, "tcp", "::", 7001, v6_only=True),
        listening(site, "tcp", "0.0.0.0", 7002),
    ):
        assert publish(site.one, site.box(), 7001, "tcp", Underlay.ipv4(1))[0] == 0


def test_every_port_of_a_netavark_range_is_checked(site):
    ports = [{"host_port": 7010, "container_port": 80, "protocol": "tcp,udp", "range": 30}]
    with listening(site, "udp", "::", 7039):
        status, response = netavark(site.one, "setup", site.box(), port_mappings=ports)
    assert (status, "7039" in response["error"]) == (1, True)
    assert netavark(site.one, "setup", site.box(), port_mappings=ports)[0] == 0
    assert get_error_code(publish(site.one, site.box(), 7039, "udp")) == 7


def test_ports_of_the_node_are_refused_even_before_its_dns_server_listens(site):
    without_address = site.host(2, "--bridge", "meshbr0")
    for host in (site.one, without_address):
        assert "DNS" in publish(host, site.box(), 53, "udp")[1]["msg"]
    chained = publish(site.host(3, "--bridge", "meshbr0"), site.box(), 53, publishPorts=False)
    assert "53" in chained[1]["msg"]
    assert "meshnet" in publish(site.one, site.box(), 6783)[1]["msg"]


def test_reservation_of_the_calling_runtime_is_accepted(site, tmp_path):
    (wrapper := tmp_path / "netavark").symlink_to(shutil.which("sh"))
    request = {
        "container_id": "ab" * 32,
        "container_name": "web",
        "network": {"name": "mesh", "options": {"api": str(site.one.api)}},
        "network_options": {"interface_name": "eth0"},
        "port_mappings": [{"host_port": 7100, "container_port": 80, "protocol": "tcp,udp"}],
    }
    plugin = (str(BIN / "meshnet-netavark"), "setup", get_netns_path(site.box()))
    command = site.one.namespace.command(sys.executable, "-c", RUNTIME, str(wrapper), *plugin)
    done = subprocess.run(
        command, input=json.dumps(request).encode(), env=environment(), check=False
    )
    assert done.returncode == 0


def test_only_the_containers_own_conmon_may_hold_its_port(site, tmp_path):
    (conmon := tmp_path / "conmon").symlink_to(shutil.which("sh"))
    box = site.box()
    with listening(site, "tcp", "0.0.0.0", 7200, command=(conmon, "-c", "read x", f"c{box.pid}")):
        assert "conmon" in publish(site.one, site.box(), 7200)[1]["msg"]
        assert publish(site.one, box, 7200)[0] == 0


def test_ports_are_checked_but_not_published_if_portmap_is_chained(site, tmp_path):
    portmap = tmp_path / "portmap"
    portmap.write_text("""#!/bin/sh\necho '{"supportedVersions": ["1.0.0"]}'""")
    portmap.chmod(0o755)
    places = ("--bin-dir", tmp_path, "--conf-dir", tmp_path, "--api", site.one.api)
    assert meshnet("cni", "install", *places).returncode == 0
    ours, _ = json.loads((tmp_path / "10-meshnet.conflist").read_text())["plugins"]
    assert ours["capabilities"]["portMappings"]
    with listening(site, "tcp", "0.0.0.0", 7300):
        assert get_error_code(publish(site.one, site.box(), 7300, **ours)) == 7
    assert publish(site.one, site.box(), 7300, **ours)[0] == 0
    assert publish(site.one, site.box(), 7300)[0] == 0  # The node has not taken the port.


def test_new_port_does_not_make_subscribers_dump_all_devices(site):
    box = site.box()
    box.ip("link add br0 address 02:00:00:00:00:01 type bridge")

    def may_stack_after(command):
        box.ip(command)
        return any([changes.read().may_stack for _ in range(3)])  # noqa: C419 (drains the socket)

    with contextlib.closing(in_namespace(box, ChangeSocket)) as changes:
        may_stack_after("link add v1 master br0 type veth")
        assert not may_stack_after("link add v2 master br0 type veth")
        assert not may_stack_after("link del v2")
        assert may_stack_after("link set br0 name br1")
        assert may_stack_after("link del br1")


def test_link_cache_follows_changes_and_survives_lost_notifications(site):
    box = site.box()
    with contextlib.closing(LinkCache()) as cache:
        for commands in (
            ["link add br0 type bridge"],
            ["link add v1 master br0 up type veth", "link add v2 type veth"],
            ["link set v1 type bridge_slave isolated on", "link set v2 name v3"],
            ["link del v3"],
            [*(f"link set v1 mtu {1300 + n % 2}" for n in range(2000)), "link del br0"],
        ):
            box.ip(*commands)
            assert set(in_namespace(box, cache.get)) == set(in_namespace(box, list_links))


@deep_only
def test_full_bridge_is_named_and_accepts_a_container_once_a_port_is_free(site):
    host, box = site.one, site.box()
    used = host.namespace.run("ip", "-o", "link", "show", "master", "meshbr0").stdout.count("\n")
    host.namespace.ip(*(f"link add x{n} master meshbr0 type veth" for n in range(1023 - used)))
    allocations = host.get_allocations()
    for message in (
        get_error_line(host.run_cli("attach", box.pid), 1, 2),
        cni(host, "ADD", box)[1]["msg"],
    ):
        assert "meshbr0" in message
        assert "1,023" in message
    assert (devices(box), host.get_allocations()) == ({"lo"}, allocations)
    host.namespace.ip("link del x0")
    assert host.attach(box).reaches(host.address())
