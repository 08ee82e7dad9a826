"""The overlay forwards any Ethernet traffic, over IPv4, IPv6 and low-MTU underlays."""

import concurrent.futures
import hashlib
import json
import os
import re
import socket
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from meshnet.cli.lab.hosts import Namespace, Underlay
from meshnet.cli.lab.mesh import LabHost, LabMesh
from netns.fixtures.tools import (
    PASSWORD,
    Capture,
    Node,
    get_mtu,
    get_report,
    mac_address,
    pings,
    raw_socket,
    running_mesh,
    tcp_connection,
    tcp_listener,
    udp_socket,
    wait_until,
)
from support.matrix import deep_only
from support.prerequisites import require

OVERLAY_MTU = 1376
FULL_IPV4 = OVERLAY_MTU - 20 - 8
FULL_IPV6 = OVERLAY_MTU - 40 - 8
TRANSFER_TIMEOUT_S = 60
UDP_DATAGRAMS = 4000
# A burst must fit the default socket buffers, so that a busy machine cannot cause loss.
UDP_BURST = 40
# Full-size frames must exceed these underlays, whereas a new mesh would choose an MTU that fits.
OVERSIZED = ("--mtu", "1376")
UNDERLAYS: dict[str, dict[str, Any]] = {
    "ipv4": {},
    "ipv6": {"ipv6_underlay": True},
    "ipv4-1400": {"underlay_mtu": 1400, "options": OVERSIZED},
    "ipv6-1400": {"ipv6_underlay": True, "underlay_mtu": 1400, "options": OVERSIZED},
}


@pytest.fixture(scope="module", params=UNDERLAYS.values(), ids=list(UNDERLAYS))
def any_mesh(request: pytest.FixtureRequest) -> Iterator[LabMesh]:
    """Run a mesh of three hosts on each kind of underlay."""
    with running_mesh(**request.param) as running:
        yield running


def pairs(mesh: LabMesh) -> list[tuple[LabHost, LabHost]]:
    return [(one, other) for one in mesh.hosts for other in mesh.hosts if one is not other]


# The whole tier depends on this test: if hosts could ping without the mesh, it would prove nothing.
def test_hosts_ping_each_other_only_while_the_mesh_is_up(tmp_path: Path) -> None:
    address = ("--address", "10.32.0.{}/24", "--address", "fd32::{}/64", "--password", PASSWORD)
    with Underlay(2) as underlay:
        one, two = underlay.hosts
        first = Node(one, tmp_path / "1", *(text.format(1) for text in address))
        second = Node(two, tmp_path / "2", *(text.format(2) for text in address))
        with first, second:
            assert not pings(one, "10.32.0.2")
            assert not pings(one, "fd32::2")
        reconfigured = Node(two, tmp_path / "2", *second_options(address, Underlay.ipv4(1)))
        with first, reconfigured:
            reconfigured.connection(lambda row: row["state"] == "established")
            assert pings(one, "10.32.0.2")
            assert pings(one, "fd32::2")
        assert not pings(one, "10.32.0.2")


def second_options(address: tuple[str, ...], peer: str) -> list[str]:
    return [*(text.format(2) for text in address), peer]


def test_tcp_stream_arrives_intact(mesh: LabMesh) -> None:
    sender, receiver = mesh.hosts[1:]
    assert_tcp_transfer(sender, receiver, receiver.overlay_ipv4)


def test_udp_bursts_arrive_intact_and_without_loss(mesh: LabMesh) -> None:
    client, server = mesh.hosts[1:]
    # Resolve the address first: the kernel queues only a few packets during ARP.
    wait_until(lambda: pings(client.namespace, server.overlay_ipv4), 20, "a ping reply")
    with (
        udp_socket(server.namespace, server.overlay_ipv4) as receiver,
        udp_socket(client.namespace) as sender,
    ):
        receiver.settimeout(TRANSFER_TIMEOUT_S)
        for _ in range(UDP_DATAGRAMS // UDP_BURST):
            sent = [os.urandom(1200) for _ in range(UDP_BURST)]
            for datagram in sent:
                sender.sendto(datagram, receiver.getsockname())
            assert sorted(receiver.recv(2000) for _ in sent) == sorted(sent)


# The node coalesces consecutive datagrams if they are IPv6 or have DF set.
@pytest.mark.parametrize(
    "outer", [("df", "unset"), ("df", "set", "udpcsum"), ("ipv6",)], ids=" ".join
)
def test_vxlan_tunnel_nested_in_the_overlay_works(mesh: LabMesh, outer: tuple[str, ...]) -> None:
    """Since Linux 6.17, the kernel offloads the inner checksum of such a tunnel to the node."""
    left, right = mesh.hosts[1:]
    for one, other, address in ((left, right, "10.99.0.1/24"), (right, left, "10.99.0.2/24")):
        endpoints = ("local", one.overlay_ipv4, "remote", other.overlay_ipv4, *outer)
        if outer == ("ipv6",):
            endpoints = ("local", one.overlay_ipv6, "remote", other.overlay_ipv6)
        for command in (
            ("link", "add", "inner", "type", "vxlan", "id", "5", "dstport", "4789", *endpoints),
            ("link", "set", "inner", "mtu", str(OVERLAY_MTU - 70), "up"),
            ("addr", "add", address, "dev", "inner"),
        ):
            assert one.namespace.run("ip", *command).returncode == 0
    try:
        assert pings(left.namespace, "10.99.0.2")
        with (
            udp_socket(right.namespace, "10.99.0.2", 9) as receiver,
            udp_socket(left.namespace) as sender,
        ):
            receiver.settimeout(5)
            sent = [bytes((number,)) * 1200 for number in range(100)]
            for datagram in sent:
                sender.sendto(datagram, ("10.99.0.2", 9))
            assert [receiver.recv(2000) for _ in sent] == sent
    finally:
        for host in (left, right):
            host.namespace.run("ip", "link", "del", "inner")


def test_only_the_owner_of_an_address_replies_to_arping(mesh: LabMesh) -> None:
    sender, *others = mesh.hosts
    for other in others:
        result = sender.namespace.run(
            *("arping", "-c", "3", "-w", "5", "-I", "mesh0", other.overlay_ipv4)
        )
        assert result.returncode == 0, result.stdout
        replies = re.findall(r"reply from \S+ \[([0-9A-F:]+)\]", result.stdout)
        assert len(replies) == 3
        assert set(replies) == {mac_address(other.namespace, "mesh0").hex(":").upper()}


@pytest.mark.parametrize("target", [("ff02::1%mesh0",), ("-I", "mesh0", "ff02::1")], ids=" ".join)
def test_both_other_hosts_reply_to_a_multicast_ping(mesh: LabMesh, target: tuple[str, ...]) -> None:
    sender, *others = mesh.hosts
    # Also wait for the sender's own link-local address.
    _, *expected = [link_local(host.namespace) for host in (sender, *others)]
    result = sender.namespace.run("ping", "-6", "-n", "-c", "3", "-i", "0.3", *target)
    responders = set(re.findall(r"bytes from (fe80::[0-9a-f:]+)%mesh0", result.stdout))
    assert set(expected) <= responders, result.stdout


def link_local(namespace: Namespace) -> str:
    """Return the link-local address of mesh0, once duplicate address detection has finished."""

    def usable() -> str | None:
        show = ("ip", "-json", "-6", "addr", "show", "dev", "mesh0", "scope", "link")
        rows = json.loads(namespace.run(*show, "-tentative").stdout)
        found = (entry.get("local") for row in rows for entry in row["addr_info"])
        return next(filter(None, found), None)

    found = wait_until(usable, 10, "a link-local address")
    assert found is not None
    return found


@deep_only(cases=["ipv6", "ipv4-1400"])
def test_mtu_sized_packets_pass_and_one_byte_more_is_rejected(any_mesh: LabMesh) -> None:
    for one, other in pairs(any_mesh):
        for version, address, full in (
            ("-4", other.overlay_ipv4, FULL_IPV4),
            ("-6", other.overlay_ipv6, FULL_IPV6),
        ):
            assert pings(one.namespace, address, version, "-M", "do", "-s", str(full))
            result = one.namespace.run(
                *("ping", version, "-c", "1", "-W", "0.2", "-M", "do", "-s", str(full + 1), address)
            )
            assert result.returncode == 1
            assert "message too long" in result.stderr.lower()
            # Newer versions of ping omit the MTU; check the device's MTU instead.
            reported = re.search(r"mtu[:=] ?(\d+)", result.stderr)
            assert (
                int(reported[1]) if reported else get_mtu(one.namespace, "mesh0")
            ) == OVERLAY_MTU


def test_full_size_frame_with_a_vlan_tag_passes_unchanged(any_mesh: LabMesh) -> None:
    for one, other in pairs(any_mesh):
        payload = os.urandom(OVERLAY_MTU)
        addresses = mac_address(other.namespace, "mesh0") + mac_address(one.namespace, "mesh0")
        # IEEE 802.1Q with priority 5 and VLAN 7, then the IEEE 802 experimental EtherType 0x88b5.
        frame = addresses + struct.pack(">HHH", 0x8100, 5 << 13 | 7, 0x88B5) + payload
        assert len(frame) == 14 + 4 + OVERLAY_MTU
        with (
            Capture(other.namespace, "mesh0") as capture,
            raw_socket(one.namespace, "mesh0") as raw,
        ):
            raw.send(frame)
            wait_until(lambda: frame in capture.frames(), 5, "the tagged frame")  # noqa: B023


def test_vlan_interfaces_on_the_overlay_pass_full_size_pings(any_mesh: LabMesh) -> None:
    probe = "ip link add probe type veth && ip link add link probe type vlan id 7"
    require("VLAN interfaces", "unshare", "--net", "sh", "-c", probe)
    for host in any_mesh.hosts:
        host.namespace.ip(
            "link add link mesh0 name mesh0.7 type vlan id 7",
            "link set mesh0.7 mtu 1376 up",
            f"addr add 10.77.0.{host.number}/24 dev mesh0.7",
            f"addr add fd77::{host.number}/64 dev mesh0.7 nodad",
        )
    for one, other in pairs(any_mesh):
        for version, address, full in (
            ("-4", f"10.77.0.{other.number}", FULL_IPV4),
            ("-6", f"fd77::{other.number}", FULL_IPV6),
        ):
            assert pings(one.namespace, address, version, "-M", "do", "-s", str(full))


@pytest.mark.parametrize("version", ["ipv4", "ipv6"])
def test_large_transfer_arrives_intact(any_mesh: LabMesh, version: str) -> None:
    _, sender, receiver = any_mesh.hosts
    address = receiver.overlay_ipv4 if version == "ipv4" else receiver.overlay_ipv6
    assert_tcp_transfer(sender, receiver, address)


def assert_tcp_transfer(sender: LabHost, receiver: LabHost, address: str) -> None:
    """Send 5 MB over TCP to the receiver's ``address``, and assert that it arrives intact."""
    sent = os.urandom(5_000_000)
    with (
        tcp_listener(receiver.namespace, address, 0) as listener,
        concurrent.futures.ThreadPoolExecutor(1) as pool,
    ):
        port = listener.getsockname()[1]
        received = pool.submit(receive_all, listener)
        with tcp_connection(sender.namespace, address, port) as connection:
            connection.settimeout(TRANSFER_TIMEOUT_S)
            connection.sendall(sent)
        digest = received.result(TRANSFER_TIMEOUT_S)
    assert digest == hashlib.sha256(sent).hexdigest()


def receive_all(listener: socket.socket) -> str:
    """Accept one connection, read it until EOF, and return the data's SHA-256 digest."""
    connection, _ = listener.accept()
    digest = hashlib.sha256()
    with connection:
        connection.settimeout(20)
        while data := connection.recv(65536):
            digest.update(data)
    return digest.hexdigest()


def test_every_pair_is_reported_as_direct_and_encrypted(any_mesh: LabMesh) -> None:
    for host in any_mesh.hosts:
        rows = get_report(host)["connections"]
        assert len(rows) == 2
        for row in rows:
            assert (row["state"], row["path"], row["encrypted"]) == ("established", "direct", True)
            assert row["cipher"]


def test_each_underlay_has_the_configured_family_and_mtu(
    any_mesh: LabMesh, request: pytest.FixtureRequest
) -> None:
    settings = UNDERLAYS[request.node.callspec.id]
    one, other = any_mesh.hosts[:2]
    if settings.get("ipv6_underlay"):
        for host in any_mesh.hosts:
            assert all("2001:db8:1::" in row["address"] for row in get_report(host)["connections"])
    mtu: int = settings.get("underlay_mtu", 1500)
    address, sizes = Underlay.ipv4(other.number), (str(mtu - 28), str(mtu - 27))
    passes = [pings(one.namespace, address, "-M", "do", "-s", size) for size in sizes]
    assert passes == [True, False]
