"""Subnet routes in ordinary networks: a VPC, a second site, firewalls, bridges and a busy line.

The variant `docker` runs the client's container in Docker, and the mesh on the kernel's fast path.
"""

import contextlib
import errno
import socket
import threading
import time
from functools import partial
from ipaddress import ip_address

import pytest

from meshnet.cli.lab.hosts import Underlay
from netns.fixtures.attaching import AUTO
from netns.fixtures.engines import RuntimeHost, find_skip_reason
from netns.fixtures.locked_deployment import run_docker_container
from netns.fixtures.office import (
    ACCEPT,
    FILTER,
    FORWARD,
    IPV6_FORWARDING,
    PORT,
    PREFIXES,
    SERVER,
    TIMEOUT_S,
    Lan,
    add_default_route,
    add_routes,
    assert_echo,
    get_lan_address,
    open_stream,
    query,
    run_server,
    start_gateway,
    start_host,
    wait_for_answer,
    wait_for_gateway,
    wait_for_states,
)
from netns.fixtures.programs import SECRET
from netns.fixtures.tools import (
    assert_succeeds,
    set_sysctls,
    tcp_connection,
    udp_socket,
    wait_until,
)
from support.matrix import deep_only
from support.view_client import ViewClient

pytestmark = [pytest.mark.usefixtures("podman_socket"), pytest.mark.timeout(600)]

KERNEL_PATH = ("--fastpath", "vxlan", "--trusted-subnets", "192.0.2.0/24,2001:db8:1::/64")
VPC = {4: "192.0.0.0/16", 6: "2001:db8::/32"}
VPC_SERVER = {4: "192.0.9.9", 6: "2001:db8:9::9"}
BRANCH = {4: "198.18.0.0/24", 6: "2001:db8:6::/64"}
BRANCH_CLIENT = {4: "198.18.0.5", 6: "2001:db8:6::5"}
PUBLISHED_PORT = 8631
BRIDGE_NAT = f"""table ip operator {{
  chain a {{ type nat hook prerouting priority -100; tcp dport {PUBLISHED_PORT} dnat to 172.30.0.2:{PORT}; }}
  chain b {{ type nat hook postrouting priority 100; ip saddr 172.30.0.2 masquerade; }}
}}"""  # noqa: E501
DROP_BY_DEFAULT = "policy drop; ct state established,related accept"
SELECTIVE_FIREWALLS = {
    "allow": f"{DROP_BY_DEFAULT}; ip daddr {SERVER[4]} tcp dport {PORT} accept",
    "named-set": f"{DROP_BY_DEFAULT}; tcp dport @s accept",
    "deny": "tcp dport 22 drop",
}
# A gateway judges its firewall within two polls.
VERDICT_S = 13

needs_docker = pytest.mark.skipif(bool(find_skip_reason()), reason=find_skip_reason())
each_variant = pytest.mark.parametrize(
    "is_docker",
    [pytest.param(False, id="plain"), pytest.param(True, id="docker", marks=needs_docker)],
)


def start_client(site, number, *options, is_docker):
    """Return a node, and its container that publishes `PORT` on a runtime's bridge."""
    if is_docker:
        set_sysctls(site.underlay.hosts[number - 1], IPV6_FORWARDING)
        docker = site.bare_host(number, RuntimeHost)
        options = *AUTO, *SECRET, *KERNEL_PATH, *options, "--docker"
        node = site.host(number, *options, target=1, release=tuple(docker.nsenter_prefix()))
        docker.start("dockerd")
        docker.import_docker_image()
        node.connection(lambda row: row["path"] == "fastpath")
        return node, run_docker_container(site, docker, node, f"-p {PUBLISHED_PORT}:{PORT}")
    box = site.box()
    host = add_bridge(site.underlay.hosts[number - 1], "172.30.0.1/24", box)
    box.ip("addr add 172.30.0.2/24 dev eth0", "route add default via 172.30.0.1")
    host.nft(BRIDGE_NAT)
    set_sysctls(host, "net.ipv4.ip_forward=1")
    return start_host(site, number, *options), box


def add_bridge(host, address, box):
    host.ip(
        "link add br-local up type bridge",
        f"addr add {address} dev br-local",
        f"link add veth0 master br-local up type veth peer name eth0 netns {box.pid}",
    )
    box.ip("link set eth0 up")
    return host


def add_subnet(router, box, network4, network6, number):
    """Connect ``box`` to the router's new interface, and make the router its default gateway."""
    router.ip(f"link add sub0 type veth peer name sub0 netns {box.pid}")
    for namespace, each in (router, 1), (box, number):
        set_sysctls(namespace, "net.ipv6.conf.sub0.accept_dad=0")
        namespace.ip(
            f"addr add {network4}.{each}/24 dev sub0",
            f"addr add {network6}::{each}/64 dev sub0 nodad",
            "link set sub0 up",
        )
    box.ip(f"route add default via {network4}.1", f"route add default via {network6}::1")
    return box


def list_rows(client):
    """Return each gateway's row for the IPv4 route."""
    return client.call_api("GET", "routes")["routes"][0]["via"]


@deep_only(cases=["docker"])
@each_variant
def test_host_inside_the_prefix_keeps_its_connections_and_its_site(site, is_docker):
    *hosts, router = site.underlay.hosts
    set_sysctls(router, "net.ipv4.ip_forward=1", IPV6_FORWARDING)
    server = add_subnet(router, site.box(), "192.0.9", "2001:db8:9", 9)
    for each in hosts:
        each.ip(*(f"route add default via {a}" for a in (Underlay.ipv4(3), Underlay.ipv6(3))))
    networks = ",".join(VPC.values())
    gateway = start_host(site, 1, FORWARD[0], networks, *KERNEL_PATH * is_docker)
    client, box = start_client(site, 2, ACCEPT[0], networks, is_docker=is_docker)
    for each in server, client.namespace, box:
        site.enter_context(run_server(each))
    outbound = [(client.namespace, VPC_SERVER[v], PORT) for v in VPC] + [(box, VPC_SERVER[4], PORT)]
    inbound = [(server, a, PORT) for a in (Underlay.ipv4(2), Underlay.ipv6(2))]
    inbound.append((server, Underlay.ipv4(2), PUBLISHED_PORT))

    def connect(ends):
        streams = [site.enter_context(tcp_connection(*each, TIMEOUT_S)) for each in ends]
        assert all(each.recv(100) for each in streams)
        return streams

    def wait_for_source(number):
        for end, address, _ in outbound:
            expected = Underlay.ipv6(number) if ":" in address else Underlay.ipv4(number)
            wait_for_answer(end, expected, address)

    def assert_udp_replies():
        for address in Underlay.ipv4(2), Underlay.ipv6(2):
            everywhere = "::" if ":" in address else "0.0.0.0"
            with (
                udp_socket(client.namespace, everywhere) as unbound,
                udp_socket(server, everywhere) as caller,
            ):
                unbound.settimeout(TIMEOUT_S)
                caller.settimeout(TIMEOUT_S)
                caller.connect((address, unbound.getsockname()[1]))
                caller.send(b"query")
                unbound.sendto(*unbound.recvfrom(9))
                assert caller.recv(9) == b"query"

    streams = connect(outbound + inbound)
    add_routes(client, 1, prefixes=VPC.values())
    wait_for_source(1)
    for stream in streams + connect(inbound):
        assert_echo(stream)
    assert_udp_replies()

    gateway.kill()
    client.switch_release(client.release)
    wait_for_states(client, "local", "local")
    wait_for_source(2)
    for stream in streams + connect(inbound):
        assert_echo(stream)


@deep_only
def test_replies_to_containers_and_policy_routed_sources_keep_their_tables(site):
    gateway = start_gateway(site, Lan(site), 1)
    host = site.underlay.hosts[1]
    add_default_route(site, host)
    # A VPN's full tunnel, and the source routing of a second uplink.
    host.ip("route add default via 100.64.0.1 table 9", "rule add pref 100 lookup 9")
    host.ip("route add 192.0.2.0/24 dev eth0 table 9", "route add default dev eth0 table 8")
    host.ip(f"rule add pref 99 from {Underlay.ipv4(2)} to 203.0.113.0/24 lookup 8")
    client = start_host(site, 2, *ACCEPT)
    add_routes(client, 1)
    wait_for_gateway(host, 1)
    source, bridge = Underlay.ipv4(2), "dev meshbr0"
    for address, device in (gateway.address(), bridge), ("203.0.113.1", "dev eth0"):
        assert device in host.run("ip", "route", "get", address, "from", source).stdout
    host.ip("rule delete pref 100")
    wait_until(lambda: "unresolved" not in host.run("ip", "rule").stdout, TIMEOUT_S, "new rules")
    assert bridge not in host.run("ip", "route", "get", SERVER[4], "from", source).stdout


@deep_only(cases=["docker"])
@each_variant
def test_exposed_network_uses_the_routes_of_its_host(site, is_docker):
    lan, (_, two, neighbour) = Lan(site), site.underlay.hosts
    machine = add_subnet(two, site.box(), "198.18.0", "2001:db8:6", 5)
    site.enter_context(run_server(machine))
    office, branch = ",".join(PREFIXES.values()), ",".join(BRANCH.values())
    options = ACCEPT[0], branch, "--expose-to", office, *KERNEL_PATH * is_docker
    gateway = start_gateway(site, lan, 1, *options)
    options = FORWARD[0], branch, *ACCEPT, "--expose-to", branch
    if is_docker:
        client, _ = start_client(site, 2, *options, is_docker=True)
    else:  # Only the node enables forwarding.
        client = start_host(site, 2, *options)
    lan.server.ip(*(f"route add default via {get_lan_address(1, v)}" for v in PREFIXES))
    add_routes(client, 1)
    add_routes(client, 2, prefixes=BRANCH.values())
    wait_for_gateway(machine, 1)
    wait_for_answer(lan.server, "198.18.0.1", BRANCH_CLIENT[4])
    wait_for_answer(lan.server, "2001:db8:6::1", BRANCH_CLIENT[6])
    neighbour.ip(f"route add {PREFIXES[4]} via {Underlay.ipv4(2)}")
    assert query(neighbour) is None

    add_routes(client, 1, no_masquerade=True)
    add_routes(client, 2, prefixes=BRANCH.values(), no_masquerade=True)
    for version in PREFIXES:
        ends = (machine, client, SERVER), (lan.server, gateway, BRANCH_CLIENT)
        for end, host, servers in ends:
            addresses = map(ip_address, host.report()["overlay_addresses"])
            [own] = (str(a) for a in addresses if a.version == version and not a.is_link_local)
            wait_for_answer(end, own, servers[version])
        with open_stream(machine, version) as stream:
            assert_echo(stream, 1_000_000)


@deep_only(cases=["docker"])
@each_variant
def test_socket_that_precedes_the_route_gets_answers(site, is_docker):
    lan = Lan(site)
    start_gateway(site, lan, 1, *KERNEL_PATH * is_docker)
    client, box = start_client(site, 2, *ACCEPT, is_docker=is_docker)
    client.namespace.ip(*(f"route add default via {a(3)}" for a in (Underlay.ipv4, Underlay.ipv6)))
    set_sysctls(client.namespace, "net.ipv4.conf.all.rp_filter=1")
    pairs = []
    for port, (end, version) in enumerate([(client.namespace, 4), (client.namespace, 6), (box, 4)]):
        server = site.enter_context(udp_socket(lan.server, SERVER[version], 514 + port))
        early = site.enter_context(udp_socket(end, "::" if version == 6 else "0.0.0.0"))
        early.connect(server.getsockname())
        early.send(b"lost")
        pairs.append((early, server))

    def is_answered(early, server):
        early.settimeout(1)
        server.settimeout(1)
        with contextlib.suppress(OSError):
            early.send(b"log")
            server.sendto(*server.recvfrom(9))
            return early.recv(9)
        return False

    add_routes(client, 1)
    for pair in pairs:
        wait_until(lambda pair=pair: is_answered(*pair), TIMEOUT_S, "an answer")
        assert [is_answered(*pair) for _ in range(5)] == [b"log"] * 5


@deep_only(cases=["docker"])
@each_variant
def test_gateway_yields_only_while_its_firewall_drops_all_new_connections(site, is_docker):
    lan = Lan(site)
    first, _ = (start_gateway(site, lan, n, *KERNEL_PATH * is_docker) for n in (1, 2))
    add_default_route(site, first.namespace)
    client, box = start_client(site, 3, *ACCEPT, is_docker=is_docker)
    add_routes(client, 1, 2)
    wait_for_gateway(client.namespace, 1)
    first.namespace.nft(FILTER.format("forward", DROP_BY_DEFAULT))
    wait_for_gateway(box, 2, [4])
    wait_for_gateway(client.namespace, 2)
    assert "chain inet operator c" in list_rows(client)[0]["error"]
    first.trouble("gateway-unusable")
    assert "host-firewall" not in first.troubles() | client.troubles()

    first.namespace.nft(f"add rule inet operator c tcp dport {PORT} accept")
    wait_until(lambda: not list_rows(client)[0]["error"], TIMEOUT_S, "the offer")


@deep_only
@pytest.mark.parametrize("name", SELECTIVE_FIREWALLS)
def test_gateway_whose_firewall_denies_some_ports_stays_in_use(site, name):
    lan = Lan(site)
    first, _ = (start_gateway(site, lan, number) for number in (1, 2))
    client = start_host(site, 3, *ACCEPT)
    add_routes(client, 1, 2)
    wait_for_states(client, "host-1", "host-1")
    if name == "named-set":  # Only a connection reveals what the set allows.
        wait_for_gateway(client.namespace, 1)
    first.namespace.nft(
        f"table inet operator {{ set s {{ type inet_service; elements = {{ {PORT} }}; }}; }}"
    )
    first.namespace.nft(FILTER.format("forward", SELECTIVE_FIREWALLS[name]))
    for _ in range(VERDICT_S):
        with pytest.raises(TimeoutError):
            tcp_connection(client.namespace, SERVER[4], 22, 1)
    assert list_rows(client)[0] == {"host": "host-1", "error": "", "note": ""}
    wait_for_gateway(client.namespace, 1, [4])


@deep_only
def test_connection_that_arrives_through_the_gateway_is_answered_through_it(site):
    lan, options = Lan(site), ("--expose-to", PREFIXES[4], "--no-masquerade-to", PREFIXES[4])
    start_gateway(site, lan, 1, *options)
    client, box = start_client(site, 2, *ACCEPT, *options, is_docker=False)
    add_default_route(site, client.namespace)
    site.enter_context(run_server(box))
    lan.server.ip(f"route add default via {get_lan_address(1)}")
    add_routes(client, 1)
    wait_for_states(client, "host-1", "host-1")
    with tcp_connection(lan.server, client.address(), PUBLISHED_PORT) as stream:
        assert stream.recv(100).decode() == SERVER[4]
        assert_echo(stream)


@deep_only
@needs_docker
def test_accepted_route_does_not_blame_dockers_forward_policy(site):
    start_gateway(site, Lan(site), 1, *KERNEL_PATH)
    add_default_route(site, site.underlay.hosts[1])
    client, box = start_client(site, 2, *ACCEPT, is_docker=True)
    assert_succeeds(client.namespace.run(*client.release, "iptables", "-P", "FORWARD", "DROP"))
    add_routes(client, 1)
    wait_for_gateway(box, 1)
    for _ in range(20):  # The trouble waits for the firewall to settle.
        assert "host-firewall" not in client.troubles()
        time.sleep(1)


@deep_only
@needs_docker
def test_view_names_a_docker_client_and_its_server_and_reports_a_failover(site):
    lan = Lan(site)
    first = start_gateway(site, lan, 1, *KERNEL_PATH)
    second = start_gateway(site, lan, 2, *KERNEL_PATH, "--view", "127.0.0.1:4040")
    client, box = start_client(site, 3, *ACCEPT, is_docker=True)
    add_routes(client, 1, 2)
    wait_for_gateway(box, 1)
    url = wait_until(lambda: second.call_api("GET", "view")["address"], TIMEOUT_S, "the view")
    view = ViewClient(url, partial(tcp_connection, second.namespace))

    def has_flows(page):
        for version in SERVER:
            with open_stream(box, version) as stream:
                assert_echo(stream)
        found = {key[:2] for key in page.flows() if key[3] == PORT}
        return found == {("job", each) for each in SERVER.values()}

    def has_failed_over(page):
        is_reported = "route-failover" in (t.get("kind") for t in page.items["troubles"].values())
        return is_reported and PREFIXES[4] in page.named("hosts")["host-2"].get("gateway_of", ())

    view.wait_for(has_flows, "the routed flows", 2 * TIMEOUT_S)
    assert "host-firewall" not in client.troubles()
    first.kill()
    view.wait_for(has_failed_over, "the failover", TIMEOUT_S)


@deep_only
def test_route_works_again_once_a_bridge_with_its_prefix_is_removed(site):
    start_gateway(site, Lan(site), 1)
    client = start_host(site, 2, *ACCEPT)
    add_routes(client, 1)
    add_bridge(client.namespace, "198.51.96.1/20", site.box())
    client.namespace.ip("addr add 2001:db8:5::1:1/48 dev br-local nodad")
    wait_for_states(client, "unavailable", "unavailable")
    assert "br-local" in client.trouble("route-shadowed")["text"]
    client.namespace.ip("link delete br-local")
    wait_for_gateway(client.namespace, 1)
    assert "route-shadowed" not in client.troubles()


@deep_only
def test_home_within_the_prefix_leaks_nothing_to_its_provider(site):
    wide = "198.51.0.0/16"
    gateway = start_gateway(site, Lan(site), 1, FORWARD[0], wide)
    add_default_route(site, home := site.underlay.hosts[1])
    home.ip("addr add 198.51.7.2/24 dev wan0")
    add_routes(start_host(site, 2, ACCEPT[0], wide), 1, prefixes=[wide])
    wait_for_gateway(home, 1, [4])
    gateway.kill()
    wait_for_answer(home, errno.EHOSTUNREACH)


@deep_only
def test_route_without_masquerade_returns_to_the_first_gateway(site):
    lan = Lan(site)
    first, _ = (start_gateway(site, lan, number) for number in (1, 2))
    client = start_host(site, 3, *ACCEPT)
    add_routes(client, 1, 2, no_masquerade=True)
    wait_for_states(client, "host-1", "host-1")
    assert first.stop() == 0
    wait_for_states(client, "host-2", "host-2")
    first.start()
    lan.server.ip(*(f"route add default via {get_lan_address(1, v)}" for v in PREFIXES))
    wait_for_answer(client.namespace, client.address())
    wait_for_states(client, "host-1", "host-1")


@deep_only
def test_client_keeps_its_gateway_on_a_saturated_line(site):
    lan = Lan(site)
    gateways = [start_gateway(site, lan, number) for number in (1, 2)]
    client = start_host(site, 3, *ACCEPT)
    add_routes(client, 1, 2)
    wait_for_gateway(client.namespace, 1)
    shaper = "tc qdisc add dev eth0 root tbf rate 2mbit burst 4kb latency 1500ms"
    for each in gateways:
        assert not each.namespace.run(*shaper.split()).returncode

    def download(stream):
        with contextlib.suppress(OSError):
            while stream.recv(1 << 16):
                pass

    def upload(stream):
        with contextlib.suppress(OSError):
            while True:
                stream.sendall(bytes(1 << 14))

    idle, *busy = (site.enter_context(open_stream(client.namespace)) for _ in range(5))
    threads = [threading.Thread(target=f, args=[s]) for s in busy for f in (download, upload)]
    for thread in threads:
        thread.start()
    try:
        for _ in range(60):
            time.sleep(0.5)
            assert client.report()["subnet_routes"]["routes"][0]["gateway"] == "host-1"
        idle.sendall(b"x")
        assert idle.recv(1) == b"x"
    finally:
        for stream in busy:
            with contextlib.suppress(OSError):
                stream.shutdown(socket.SHUT_RDWR)
        for thread in threads:
            thread.join()
