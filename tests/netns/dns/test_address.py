"""The DNS address that is the same on every host, and look-ups while the local node is down."""

import contextlib
import signal
import socket
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import dns.message
import pytest

from meshnet.cli.lab.hosts import Underlay
from meshnet.features.dns.rules import build_dns_table_id
from netns.fixtures.attaching import AUTO, Site
from netns.fixtures.firewalls import attach_with_published_port, connects, resolves
from netns.fixtures.naming import RESOLV_CONF, Container, build_with_musl, find_skip_reason
from netns.fixtures.plugin_networks import cni, netavark
from netns.fixtures.tools import Capture, tcp_connection, udp_socket, wait_until
from support.view_failures import read_failed_lookups

pytestmark = pytest.mark.skipif(bool(find_skip_reason()), reason=find_skip_reason())

ADDRESS = "169.254.32.53"
TRANSPORTS = ("+notcp", "+tcp")
_ARP = b"\x08\x06"


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    with Site(tmp_path_factory.mktemp("d")) as site:
        yield site, *site.pair()


def wait_until_served(client, server=ADDRESS, name="host-1.mesh.internal"):
    for transport in TRANSPORTS:
        wait_until(lambda t=transport: resolves(client, server, name, t), 30, f"{name} {transport}")


def is_served(client):
    return resolves(client, ADDRESS, "host-1") or connects(client, ADDRESS, 53)


def add_bridge_with_container(site, host, bridge, prefix):
    """Create a bridge as a container runtime does, and return a container on it."""
    box = site.box()
    host.namespace.ip(
        f"link add {bridge} up type bridge",
        f"addr add {prefix}.1/24 dev {bridge}",
        f"link add v{bridge} up master {bridge} type veth peer name eth0 netns {box.pid}",
    )
    box.ip(
        f"addr add {prefix}.2/24 dev eth0", "link set eth0 up", f"route add default via {prefix}.1"
    )
    return box


def test_each_host_serves_itself_and_its_containers_and_never_announces_the_address(pair):
    site, one, other = pair
    other.address()
    with Capture(one.namespace) as capture:
        clients = [
            one.attach(site.box()),
            other.attach(site.box()),
            attach_with_published_port(one, site.box(), 8080, 80),
            add_bridge_with_container(site, one, "docker0", "172.17.0"),
        ]
        one.namespace.ip("neigh flush all")
        for client in (*clients, one.namespace, other.namespace):
            wait_until_served(client)
        one.namespace.run("ping", "-c1", "-W0.2", ADDRESS)
        frames = capture.frames()
    packed = socket.inet_aton(ADDRESS)
    assert any(packed in frame for frame in frames)
    assert [frame for frame in frames if frame[12:14] == _ARP and packed in frame] == []
    assert one.report()["dns"]["well_known_address"] == ADDRESS


def test_routed_container_is_served(pair):
    """The container is connected as by CNI's `ptp` plugin."""
    site, one, _ = pair
    wait_until_served(one.attach(site.box()))
    box = site.box()
    one.namespace.ip(
        f"link add ptp up type veth peer name eth0 netns {box.pid}",
        "addr add 172.29.0.1/32 dev ptp",
        "route add 172.29.0.2 dev ptp scope host",
    )
    box.ip(
        "addr add 172.29.0.2/24 dev eth0", "link set eth0 up", "route add default via 172.29.0.1"
    )
    wait_until_served(box)


def test_containers_of_cni_and_netavark_resolve_in_their_scope(pair):
    site, one, other = pair

    def dig(client, server, name):
        return client.run("dig", "+short", f"@{server}", f"{name}.mesh.internal").stdout.split()

    def run_with_cni(host, network, project, *aliases):
        labels = [{"key": "com.docker.compose.project", "value": project}]
        config = {"runtimeConfig": {"aliases": aliases}, "args": {"cni": {"labels": labels}}}
        cni(host, box := site.box(), name=network, **config)
        return box

    long_aliases = [f"{number:063}" for number in range(64)]
    live, test = site.box(), run_with_cni(other, "test", "shop", "db", *long_aliases)
    netavark(other, live, {"name": "live"}, ["db"])
    blog = run_with_cni(other, "test", "blog", "db")
    wait_until(lambda: len(dig(one.namespace, ADDRESS, "db")) == 3, 30, "all three databases")
    # The first query of each client must have its scope.
    netavark(one, podman := site.box(), {"name": "live"})
    assert dig(podman, one.address(), "db") == dig(podman, ADDRESS, "db") == [live.address]
    client = run_with_cni(one, "test", "shop")
    assert dig(client, ADDRESS, "db") == dig(client, one.address(), "db") == [test.address]
    assert dig(client, ADDRESS, "db.blog") == [blog.address]
    wait_until(lambda: dig(client, ADDRESS, long_aliases[-1]) == [test.address], 30, "the alias")
    cni(other, test, "DEL", name="test")
    wait_until(lambda: len(dig(one.namespace, ADDRESS, "db")) == 2, 30, "the withdrawal")
    assert dig(client, ADDRESS, "db") == dig(podman, ADDRESS, "bd") == []
    for box, name in ((client, "db"), (podman, "bd")):
        failed = partial(read_failed_lookups, one.api, box.address)
        assert wait_until(failed, 30, name) == {(f"{name}.mesh.internal", "NXDOMAIN"): 1}


def test_address_is_not_served_to_the_lan_or_across_the_overlay(pair):
    site, one, other = pair
    neighbour, remote = site.underlay.hosts[2], other.attach(site.box())
    wait_until_served(one.attach(site.box()))
    wait_until_served(remote, one.address())
    # Without this, the remote container's own host could translate the bridged query.
    other.namespace.run("sysctl", "-w", "net.bridge.bridge-nf-call-iptables=0")
    routes = [
        (neighbour, f"via {Underlay.ipv4(1)}"),
        (neighbour, "dev eth0"),
        (remote, f"via {one.address()}"),
        (remote, "dev ethmesh"),
    ]
    for client, route in routes:
        client.ip(f"route replace {ADDRESS} {route}")
        assert not is_served(client), route
        assert "lladdr" not in client.run("ip", "neigh", "show", ADDRESS).stdout


def test_server_runs_before_the_first_container_and_reset_removes_the_address(site):
    host = site.host(1, *AUTO, "--dns-upstream", ADDRESS)
    host.address()
    assert host.report()["dns"]["pid"] == 0
    box = host.attach(site.box())
    assert host.report()["dns"]["pid"]
    wait_until_served(box)
    wait_until(lambda: host.report()["dns"]["questions"], 30, "the server's report")
    assert host.report()["dns"]["upstreams"] == []
    host.kill()
    host.start()
    wait_until(lambda: host.report()["dns"]["pid"], 30, "the server, without a query")
    assert host.run_cli("reset", "--force").returncode == 0
    state = "nft list ruleset; ip addr; ip route show table all"
    wait_until(lambda: ADDRESS not in host.namespace.run("sh", "-c", state).stdout, 30, "removal")


def test_address_leads_to_a_server_on_another_port(site):
    host = site.host(1, *AUTO, "--dns-listen", ":5353")
    wait_until_served(host.attach(site.box()))


def test_socket_that_queried_the_address_before_it_was_translated_recovers(site):
    def is_answered():
        udp.sendto(dns.message.make_query("host-1", "A").to_wire(), (ADDRESS, 53))
        with contextlib.suppress(TimeoutError):
            return udp.recv(512)
        return False

    host = site.host(1, *AUTO)
    host.namespace.ip(f"route add default via {Underlay.ipv4(3)}")
    box = host.attach(site.box())
    wait_until_served(box)
    table = build_dns_table_id("ip", "meshbr0").name
    with udp_socket(box, "0.0.0.0") as udp:
        udp.settimeout(0.3)
        host.process.send_signal(signal.SIGSTOP)  # The node would restore the table at once.
        assert host.namespace.run("nft", "delete", "table", "ip", table).returncode == 0
        assert not is_answered()
        host.process.send_signal(signal.SIGCONT)
        wait_until(is_answered, 30, "a response")


def is_rejected(client, server):
    """Return True if the kernel rejects a DNS datagram or connection to ``server``."""
    with udp_socket(client, "::" if ":" in server else "0.0.0.0") as udp:
        udp.settimeout(0.3)
        udp.connect((server, 53))
        udp.send(b"?")
        try:
            with contextlib.suppress(TimeoutError):
                udp.recv(1)
            with contextlib.suppress(TimeoutError):
                tcp_connection(client, server, 53, 0.3).close()
        except ConnectionRefusedError:
            return True
    return False


@pytest.mark.parametrize("stop", ["stop", "kill"])
def test_look_ups_are_delayed_and_not_denied_while_the_node_restarts(site, stop):
    host, musl = site.host(1, *AUTO), build_with_musl(site.directory)
    # musl retransmits `attempts` times within the timeout, and glibc after each timeout.
    patient = Container(site, RESOLV_CONF + "options timeout:30 attempts:10\n").attach(host, "web")
    quick = Container(site, RESOLV_CONF + "options timeout:3 attempts:5\n").attach(host)
    quick.file.write_text(quick.file.read_text().replace(host.address(), ADDRESS))
    servers = [ADDRESS, *(a for a in host.report()["overlay_addresses"] if a[:5] != "fe80:")]
    for server in servers:
        wait_until_served(patient.box, server)
    getattr(host, stop)()
    with ThreadPoolExecutor() as pool:
        look_ups = [
            pool.submit(patient.run, musl, "web"),
            pool.submit(quick.run, "getent", "ahostsv4", "web"),
            pool.submit(quick.run, "dig", "+tcp", "+time=30", "+tries=1", "web"),
        ]
        assert not any(pool.map(lambda server: is_rejected(patient.box, server), servers))
        # The host's own resolver fails over to its next server without a delay.
        assert is_rejected(host.namespace, servers[1])
        host.start()
        for look_up in look_ups:
            assert patient.address in look_up.result().stdout
