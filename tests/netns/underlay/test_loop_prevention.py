"""Underlay traffic never enters the overlay, whatever addresses and routes a host has.

The tests use two hosts behind a router, in subnets that the overlay's prefixes cover.
"""

import contextlib
import re
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from meshnet.cli.lab.hosts import Namespace
from meshnet.linux.monitor import Changes, ChangeSocket
from meshnet.linux.routing.rules import MARK, TABLE
from netns.fixtures.containers import BRIDGE, container
from netns.fixtures.tools import (
    MESHNET,
    Node,
    assert_succeeds,
    in_namespace,
    meshnet,
    pings,
    wait_until,
)
from support.matrix import deep_only

NEAR, FAR = "10.33.0.2", "10.34.0.2"
NEAR_IPV6, ELSEWHERE = "fd33:1::2", "198.51.100.9"
DOCKER = [f"172.{number}.0.1" for number in range(16, 33)]
# A route note also mentions overlay addresses, but only a failed dial has this reason.
OVERLAY_ADDRESS_REASON = "is an overlay address, reachable only"

# Dumping many routes can take 0.5 s on a busy core, and a node limits that work to 5 % of its time.
THROTTLE_TIMEOUT_S = 20.0


@contextlib.contextmanager
def two_sites() -> Iterator[tuple[Namespace, Namespace]]:
    with contextlib.ExitStack() as stack:
        router, *hosts = (stack.enter_context(contextlib.closing(Namespace())) for _ in range(3))
        for number, host in enumerate(hosts, 1):
            ipv4, ipv6 = f"10.{32 + number}.0", f"fd33:{number}:"
            router.ip(
                f"link add site{number} type veth peer name eth0 netns {host.pid}",
                f"link set site{number} up",
                f"addr add {ipv4}.1/24 dev site{number}",
                f"addr add {ipv6}:1/64 dev site{number} nodad",
            )
            host.ip(
                "link set eth0 up",
                f"addr add {ipv4}.2/24 dev eth0",
                f"addr add {ipv6}:2/64 dev eth0 nodad",
                f"route add default via {ipv4}.1",
                f"route add default via {ipv6}:1",
            )
        for sysctl in ("ipv4/ip_forward", "ipv6/conf/all/forwarding"):
            router.run("sh", "-c", f"echo 1 > /proc/sys/net/{sysctl}")
        near, far = hosts
        yield near, far


def get_route(host: Namespace, destination: str) -> str:
    """Return the route that the kernel selects for packets with the node's fwmark."""
    result = host.run("ip", "route", "get", destination, "mark", str(MARK))
    return result.stdout + result.stderr


def dump_bypass_routes(host: Namespace) -> str:
    """Return the policy rules and routes that nodes have added to the host."""
    shown = (("ip", "rule"), ("ip", "-6", "rule"), ("ip", "route", "show", "table", str(TABLE)))
    rules, rules_ipv6, table = (host.run(*command).stdout for command in shown)
    return "".join(line for line in (rules + rules_ipv6).splitlines() if str(TABLE) in line) + table


@pytest.fixture(scope="module")
def sites(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Node, Node]]:
    directory = tmp_path_factory.mktemp("sites")
    with two_sites() as (near, far):
        for number, address in enumerate(DOCKER):
            far.ip(f"link add br-{number} type bridge", f"addr add {address}/16 dev br-{number}")
            far.ip(f"link set br-{number} up")
        networks = [("--address", f"10.32.0.{n}/12", "--address", f"fd32::{n}/15") for n in (1, 2)]
        one = Node(near, directory / "1", *networks[0])
        with one, Node(far, directory / "2", *networks[1], NEAR) as other:
            yield one, other


def test_peers_inside_the_overlay_prefix_are_reachable(sites: tuple[Node, Node]) -> None:
    _, node = sites
    row = node.connection(lambda row: row["state"] == "established" and row["path"] == "direct")
    assert row["address"].startswith((NEAR, f"[{NEAR_IPV6}]"))
    assert pings(node.namespace, "10.32.0.1")
    assert pings(node.namespace, "fd32::1")
    for address in (NEAR, NEAR_IPV6):
        assert "dev eth0" in get_route(node.namespace, address)


def test_overlap_warning_names_both_networks(sites: tuple[Node, Node]) -> None:
    _, node = sites
    status = meshnet("status", "--api", node.api).stdout
    explained = meshnet("explain", NEAR, "--api", node.api).stdout
    for text in (node.log_text(), status, explained):
        assert re.search("10.32.0.0/12 .*10.34.0.0/24", text)
        assert "--address" in text


def test_host_addresses_are_advertised_before_container_bridges(
    sites: tuple[Node, Node],
) -> None:
    _, node = sites
    first = node.report()["addresses"][:2]
    assert first == [f"{FAR}:6783", "[fd33:2::2]:6783"]


def test_node_bypasses_a_default_route_via_the_overlay(sites: tuple[Node, Node]) -> None:
    _, node = sites
    host = node.namespace
    host.ip("route replace default via 10.32.0.1")
    assert "dev mesh0" in host.run("ip", "route", "get", ELSEWHERE).stdout
    wait_until(
        lambda: "via 10.34.0.1 dev eth0" in get_route(host, ELSEWHERE), 5, "the bypass route"
    )
    assert pings(host, "10.32.0.1")
    host.ip("route replace default via 10.34.0.1")


def assert_follows_default_route(host: Namespace, route: str, expected: str) -> None:
    """Install a default route, and assert that the node's packets follow it."""
    version, *route_args = route.split()
    far, original = ("fd33:9::9", "fd33:2::1") if version == "-6" else ("10.47.0.9", "10.34.0.1")
    host.run("ip", version, "route", "delete", "default")
    assert_succeeds(host.run("ip", version, "route", "add", "default", *route_args))
    try:
        wait_until(lambda: expected in get_route(host, far), THROTTLE_TIMEOUT_S, expected)
    finally:
        host.run("ip", version, "route", "delete", "default")
        host.run("ip", version, "route", "add", "default", "via", original)
        wait_until(
            lambda: f"via {original} dev eth0" in get_route(host, far),
            THROTTLE_TIMEOUT_S,
            "the original route",
        )


@pytest.mark.parametrize(
    ("route", "expected"),
    [
        ("-4 via 10.34.0.7 src 10.34.0.2 mtu 1400 advmss 1300", "via 10.34.0.7 dev eth0"),
        ("-4 dev eth0 scope link", "10.47.0.9 dev eth0"),
        ("-4 via 100.64.0.1 dev eth0 onlink", "via 100.64.0.1 dev eth0"),
        ("-4 via inet6 fe80::1 dev eth0", "via inet6 fe80::1 dev eth0"),
        ("-4 nexthop via 10.34.0.70 weight 2 nexthop via 10.34.0.71", "via 10.34.0.7"),
        ("-6 via fe80::1 dev eth0 mtu 1400", "via fe80::1 dev eth0"),
        ("-6 nexthop via fe80::7 dev eth0 nexthop via fe80::8 dev eth0", "via fe80::"),
    ],
)
def test_bypass_copies_every_kind_of_default_route(
    sites: tuple[Node, Node], route: str, expected: str
) -> None:
    assert_follows_default_route(sites[1].namespace, route, expected)


@pytest.mark.parametrize("compat_mode", ["1", "0"])
@pytest.mark.parametrize(("version", "gateway"), [("-4", "10.34.0.7"), ("-6", "fd33:2::7")])
def test_bypass_follows_nexthop_objects_with_and_without_compat_mode(
    sites: tuple[Node, Node], version: str, gateway: str, compat_mode: str
) -> None:
    host = sites[1].namespace
    sysctl = "/proc/sys/net/ipv4/nexthop_compat_mode"
    host.ip(f"nexthop add id 7 via {gateway} dev eth0")
    host.run("sh", "-c", f"echo {compat_mode} > {sysctl}")
    try:
        assert_follows_default_route(host, f"{version} nhid 7", f"via {gateway} dev eth0")
    finally:
        host.run("sh", "-c", f"echo 1 > {sysctl}")
        host.ip("nexthop delete id 7")


def test_foreign_policy_rule_does_not_route_the_node_into_the_overlay(
    sites: tuple[Node, Node],
) -> None:
    _, node = sites
    host = node.namespace
    host.ip("rule add lookup main suppress_prefixlength 0")  # As wg-quick adds it.
    wait_until(
        lambda: "dev eth0" in get_route(host, NEAR),
        THROTTLE_TIMEOUT_S,
        "the node's rule to take precedence",
    )
    host.ip("rule delete lookup main suppress_prefixlength 0")


def test_overlay_addresses_are_not_advertised_from_any_device(
    sites: tuple[Node, Node],
) -> None:
    _, node = sites
    host = node.namespace
    host.ip(
        "link add br7 type bridge",
        "addr add 203.0.113.7/24 dev br7",
        "link set br7 up",
        "link set mesh0 master br7",
        # A sentinel: once it is advertised, the node has seen the earlier changes.
        "addr add 203.0.113.99/32 dev eth0",
    )

    def advertised() -> str:
        return " ".join(node.report()["addresses"])

    wait_until(lambda: "203.0.113.99" in advertised(), 5, "a new address")
    assert "203.0.113.7" not in advertised()
    assert "10.32.0.2" not in advertised()


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
def test_policy_rules_are_removed_on_exit_or_at_the_next_start(
    tmp_path: Path, number: signal.Signals
) -> None:
    with two_sites() as (host, _):
        before = dump_bypass_routes(host)
        with Node(host, tmp_path / "node", "--address", "10.32.0.1/24") as node:
            assert dump_bypass_routes(host) != before
            node.stop(number)
        with Node(host, tmp_path / "node", "--no-tap"):
            assert dump_bypass_routes(host) == before
        assert dump_bypass_routes(host) == before


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
def test_restarted_node_reaches_peers_despite_an_overlay_default_route(
    tmp_path: Path, number: signal.Signals
) -> None:
    options = ("--bridge", BRIDGE, "--fastpath", "off", "--address")
    with two_sites() as (near, far), contextlib.ExitStack() as stack:
        stack.enter_context(Node(near, tmp_path / "1", "--address", "10.99.0.1/24"))
        node = stack.enter_context(Node(far, tmp_path / "2", *options, "10.99.0.2/24", NEAR))
        stack.enter_context(container(far, 101))
        wait_until(lambda: pings(far, "10.99.0.1"), 10, "the mesh")
        far.ip("route replace default via 10.99.0.1")
        wait_until(lambda: "dev eth0" in get_route(far, NEAR), 5, "the bypass route")
        node.stop(number)
        node.start()
        assert "dev eth0" in get_route(far, NEAR)
        wait_until(lambda: pings(far, "10.99.0.1"), 10, "the mesh again")
        far.ip("route replace default via 10.34.0.1")
        wait_until(
            lambda: "default" not in dump_bypass_routes(far),
            5,
            "removal of the default bypass route",
        )


def test_fast_path_tunnels_bypass_the_overlay(tmp_path: Path) -> None:
    options = ("--bridge", BRIDGE, "--fastpath", "vxlan", "--trusted-subnets", "10.32.0.0/12")
    with (
        two_sites() as (near, far),
        Node(near, tmp_path / "1", *options, "--address", "10.32.0.1/12"),
        Node(far, tmp_path / "2", *options, "--address", "10.32.0.2/12", NEAR) as node,
    ):
        node.connection(lambda row: row["path"] == "fastpath")


def test_dialling_an_overlay_address_is_diagnosed(sites: tuple[Node, Node]) -> None:
    _, node = sites
    # The default route leads to no host with this address.
    address, reason = "10.32.0.1", OVERLAY_ADDRESS_REASON
    meshnet("connect", address, "--api", node.api)
    wait_until(lambda: reason in meshnet("targets", "--api", node.api).stdout, 10, "the reason")
    for command in (("status",), ("explain", address)):
        assert reason in meshnet(*command, "--api", node.api).stdout
    meshnet("forget", address, "--api", node.api)


def test_deleted_rules_and_routes_are_restored(sites: tuple[Node, Node]) -> None:
    _, node = sites
    host = node.namespace

    def rules() -> int:
        return dump_bypass_routes(host).count(f"lookup {TABLE}")

    # systemd-networkd deletes foreign rules in this way.
    for family in ("-4", "-6"):
        result = host.run("ip", family, "rule", "delete", "fwmark", str(MARK), "lookup", str(TABLE))
        assert result.returncode == 0, result.stderr
    wait_until(lambda: rules() == 2, 5, "the rules of both families")
    before = dump_bypass_routes(host)
    host.ip(f"route flush table {TABLE}")
    wait_until(lambda: dump_bypass_routes(host) == before, 5, "the same routes")


@deep_only
def test_only_overlapping_routes_count_towards_the_route_limit(
    sites: tuple[Node, Node], tmp_path: Path
) -> None:
    _, node = sites
    host = node.namespace
    batch = tmp_path / "routes"
    many = (f"20.{n >> 8}.{n & 255}.0/24 via 10.34.0.1 proto bgp\n" for n in range(9000))
    batch.write_text("".join(f"route add {each}" for each in many))
    assert host.run("ip", "-batch", str(batch)).returncode == 0
    host.ip("route add 10.35.0.0/24 via 10.34.0.1")
    wait_until(
        lambda: "10.35.0.0/24" in dump_bypass_routes(host),
        THROTTLE_TIMEOUT_S,
        "the overlapping route",
    )

    def is_reported() -> bool:
        return "8192 routes" in meshnet("status", "--api", node.api).stdout

    assert not is_reported()
    host.ip("route add 20.0.0.0/8 dev mesh0")
    wait_until(is_reported, THROTTLE_TIMEOUT_S, "a warning")
    assert "8192 routes" in node.log_text()
    # Without bypass routes, the node itself refuses to dial into the overlay.
    meshnet("connect", "20.200.0.9", "--api", node.api)
    reason = OVERLAY_ADDRESS_REASON
    wait_until(lambda: reason in meshnet("targets", "--api", node.api).stdout, 5, "a dial failure")
    meshnet("forget", "20.200.0.9", "--api", node.api)
    host.ip("route flush proto bgp", "route delete 20.0.0.0/8 dev mesh0")
    wait_until(lambda: not is_reported(), THROTTLE_TIMEOUT_S, "no warning")
    wait_until(
        lambda: "10.35.0.0/24" in dump_bypass_routes(host),
        THROTTLE_TIMEOUT_S,
        "the restored bypass route",
    )


def test_notifications_lost_while_the_socket_drains_are_reported(tmp_path: Path) -> None:
    batch = tmp_path / "routes"
    batch.write_text("".join(f"route add 20.{n >> 8}.{n & 255}.0/24 dev lo\n" for n in range(9000)))
    with (
        contextlib.closing(Namespace()) as host,
        contextlib.closing(in_namespace(host, ChangeSocket)) as changes,
    ):
        host.ip("link set lo up")
        assert host.run("ip", "-batch", str(batch)).returncode == 0
        assert changes.read().missed
        # The reader has dumped the routes by now, and the kernel drops this notification.
        host.ip("route add 10.35.0.0/24 dev lo")
        later = list(iter(changes.read, Changes(False, (), False)))
        assert any(each.missed for each in later)
        host.ip("route add 10.36.0.0/24 dev lo")
        assert not changes.read().missed


def test_reset_removes_only_the_killed_nodes_routes(
    tmp_path: Path,
) -> None:
    with two_sites() as (host, _):
        before = dump_bypass_routes(host)
        options = ("--tap", "mesh7", "--address", "10.40.0.1/16", "--listen", ":6784")
        with Node(host, tmp_path / "other", *options) as other:
            alone = dump_bypass_routes(host)
            with Node(host, tmp_path / "node", "--address", "10.32.0.1/12") as node:
                wait_until(
                    lambda: "10.32.0.0/12" in dump_bypass_routes(host),
                    5,
                    "the routes of both nodes",
                )
                node.kill()
                reset = ("reset", "--force", "--api", str(node.api), "--state-dir")
                assert_succeeds(host.run(*MESHNET, *reset, str(node.directory / "state")))
            wait_until(lambda: dump_bypass_routes(host) == alone, 5, "only the other node's routes")
            other.kill()
            reset = ("reset", "--force", "--api", str(other.api), "--state-dir")
            host.run(*MESHNET, *reset, str(other.directory / "state"))
        assert dump_bypass_routes(host) == before


def test_overlay_address_is_diagnosed_on_a_bridge(tmp_path: Path) -> None:
    options = ("--address", "10.32.0.1/12", "--bridge", "meshbr0", "--fastpath", "off", "10.32.0.9")
    with two_sites() as (host, _), Node(host, tmp_path, *options) as node:
        reason = OVERLAY_ADDRESS_REASON
        wait_until(lambda: reason in meshnet("status", "--api", node.api).stdout, 10, "the reason")
