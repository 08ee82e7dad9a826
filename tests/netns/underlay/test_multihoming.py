"""Hosts with multiple underlay addresses, and link-local addresses with zones."""

import contextlib
import socket
from pathlib import Path

import pytest

from meshnet.aio.net.sockets import listen
from meshnet.aio.net.udp import UdpSocket
from meshnet.cli.lab.hosts import Namespace
from meshnet.ids import Endpoint
from netns.fixtures.attaching import AUTO, Site
from netns.fixtures.floating import FloatingMesh, check_floating_address
from netns.fixtures.takeover import NumberedStream
from netns.fixtures.tools import Node, in_namespace, pings, wait_until, wait_until_equal
from support.matrix import deep_only

FIRST = {4: "192.0.2.1", 6: "2001:db8::1"}
SECOND = {4: "192.0.2.100", 6: "2001:db8::100"}
CLIENT = {4: "192.0.2.50", 6: "2001:db8::50"}
# A fallback follows 0.5 s without heartbeats. The rest is for a busy machine.
MAX_PAUSE_S = 5.0


@pytest.mark.parametrize(("host", "version"), [("0.0.0.0", 4), ("::", 4), ("::", 6)])
def test_reply_source_follows_a_floating_address(host: str, version: int) -> None:
    """Replies come from the address that received the request, or from another once it is gone.

    keepalived moves virtual addresses in this way.
    """
    device = f"{FIRST[version]}/64 dev eth0 nodad" if version == 6 else "192.0.2.1/24 dev eth0"
    virtual = f"{SECOND[version]}/{128 if version == 6 else 32} dev eth0"

    def test(server: UdpSocket, client: socket.socket) -> None:
        port = server._socket.getsockname()[1]

        def send_request(destination: str) -> Endpoint:
            # Even with `nodad`, an IPv6 address gets its route asynchronously (addrconf_dad_work).
            wait_until(
                lambda: "local" in local.run("ip", "route", "get", destination).stdout,
                5,
                destination,
            )
            client.sendto(b"call", (destination, port))
            *_, source = wait_until(server.receive, 5, "a request")
            return source

        def send_replies(source: Endpoint) -> str:
            assert server.send([(bytes(700), source)] * 2) == 0
            assert server.send([(b"answer", source)]) == 0
            hosts = {client.recvfrom(65536)[1][0] for _ in range(3)}
            assert len(hosts) == 1
            return hosts.pop()

        source = send_request(SECOND[version])
        assert send_replies(source) == SECOND[version]
        local.ip(f"addr del {virtual}")
        assert send_replies(source) == FIRST[version]
        assert send_replies(send_request(FIRST[version])) == FIRST[version]
        local.ip(f"addr add {virtual}{' nodad' if version == 6 else ''}")
        assert send_replies(send_request(SECOND[version])) == SECOND[version]
        assert server.fallbacks == 0

    with contextlib.ExitStack() as stack:
        local, remote = Namespace(), Namespace()
        stack.callback(local.close)
        stack.callback(remote.close)
        local.ip(
            f"link add eth0 type veth peer name eth0 netns {remote.pid}",
            "link set eth0 up",
            f"addr add {device}",
            f"addr add {virtual}{' nodad' if version == 6 else ''}",
        )
        bits = "64 dev eth0 nodad" if version == 6 else "24 dev eth0"
        remote.ip("link set eth0 up", f"addr add {CLIENT[version]}/{bits}")
        family = socket.AF_INET6 if version == 6 else socket.AF_INET
        client = in_namespace(remote, lambda: socket.socket(family, socket.SOCK_DGRAM))
        stack.enter_context(client)
        client.settimeout(5)

        def run() -> None:
            tcp, server = listen(host, 0)
            with tcp, contextlib.closing(server):
                test(server, client)

        in_namespace(local, run)


def test_peers_with_the_same_link_local_address_on_two_interfaces(tmp_path: Path) -> None:
    """The zone alone selects the right peer, for both TCP and UDP."""
    with contextlib.ExitStack() as stack:
        middle, *others = hosts = [Namespace() for _ in range(3)]
        for host in hosts:
            stack.callback(host.close)
        for number, host in enumerate(others, 1):
            middle.ip(
                f"link add eth{number} type veth peer name eth0 netns {host.pid}",
                f"link set eth{number} addrgenmode none",
                f"link set eth{number} up",
                f"addr add fe80::9/64 dev eth{number} nodad",
            )
            host.ip(
                "link set eth0 addrgenmode none",
                "link set eth0 up",
                "addr add fe80::1/64 dev eth0 nodad",
            )
        for number, host in enumerate(others, 1):
            address = f"10.32.0.{number}/24"
            stack.enter_context(Node(host, tmp_path / f"{number}", "--address", address))
        peers = ("fe80::1%eth1", "[fe80::1%eth2]:6783")
        node = Node(middle, tmp_path / "middle", "--address", "10.32.0.9/24", *peers)
        stack.enter_context(node)
        for number in (1, 2):
            wait_until(lambda: pings(middle, f"10.32.0.{number}"), 15, "a path to each peer")  # noqa: B023
        rows = {row["address"]: row["path"] for row in node.report()["connections"]}
        assert rows == {f"[fe80::1%eth{number}]:6783": "direct" for number in (1, 2)}


@pytest.mark.parametrize("version", [4, pytest.param(6, marks=deep_only)])
def test_fast_path_follows_a_floating_address(version: int) -> None:
    check_floating_address("vxlan", version, sealed=False)


def test_fast_path_sends_from_the_listening_address() -> None:
    with FloatingMesh("vxlan", 4, sealed=False, is_bound=True) as mesh:
        mesh.check_fast_path(mesh.floating)


@deep_only
def test_peer_at_a_second_address_falls_back_while_another_uses_the_first(tmp_path: Path) -> None:
    """A VXLAN device has one source address."""
    options = *AUTO, "--fastpath", "vxlan", "--trusted-subnets", "192.0.2.0/24"
    options += "--listen", "0.0.0.0:6783"

    def wait_for_path(host, path):
        def get_path():
            rows = host.report()["connections"]
            return [row["path"] for row in rows if row["nickname"] == "host-1"]

        wait_until_equal(get_path, [path], 30, "the path to host-1")

    with Site(tmp_path) as site:
        site.underlay.hosts[0].ip(f"addr add {SECOND[4]} dev eth0")
        site.underlay.hosts[1].ip(f"route add blackhole {FIRST[4]}")
        one, two = site.host(1, *options), site.host(2, *options, SECOND[4])
        wait_for_path(two, "fastpath")
        with (
            NumberedStream(one.namespace, two.namespace, two.address(), 0.02) as outbound,
            NumberedStream(two.namespace, one.namespace, one.address(), 0.02) as inbound,
        ):
            site.underlay.hosts[2].ip(f"route add blackhole {SECOND[4]}")
            three = site.host(3, *options, target=1)
            wait_for_path(three, "fastpath")
            wait_for_path(two, "direct")
            assert max(outbound.measure_pause_s(), inbound.measure_pause_s()) < MAX_PAUSE_S
            assert three.stop() == 0
            wait_for_path(two, "fastpath")
