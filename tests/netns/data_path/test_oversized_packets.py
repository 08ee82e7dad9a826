"""Packets from containers with the default MTU of 1500 cross the overlay, whose MTU is lower.

One container is attached to a bridge that the node created, the other to an existing bridge.
"""

import contextlib
import errno
import os
import socket
import struct
from collections.abc import Iterator
from pathlib import Path
from threading import Thread

import pytest

from meshnet.cli.lab.hosts import Namespace, Underlay
from meshnet.ids import PeerName
from meshnet.linux.fastpath.tunnels import Tunnels
from meshnet.linux.fastpath.vxlan import VxlanTunnels
from meshnet.wire.offload.segmentation import read_nested_layout
from meshnet.wire.offload.virtio import build_virtio_header
from netns.fixtures.containers import BRIDGE, OVERLAY_MTU, Container, container
from netns.fixtures.fast_path import VNI, VXLAN_PORT, KernelHost
from netns.fixtures.multicast import open_sender, subscribe, wait_for_delivery
from netns.fixtures.tools import (
    PASSWORD,
    Capture,
    Node,
    get_mtu,
    in_namespace,
    mac_address,
    pings,
    raw_socket,
    tcp_connection,
    tcp_listener,
    udp_socket,
    wait_until,
)
from support.inner_frames import super_frame

# linux/if_packet.h
SOL_PACKET, PACKET_VNET_HDR = 263, 15
GROUP, GROUP6 = "239.1.2.3", "ff05::1:3"
PORT = 5000
# An MTU of 1500 minus the IP and UDP headers.
MAX_UDP_PAYLOAD, MAX_UDP_PAYLOAD6 = 1472, 1452


@pytest.fixture(scope="module")
def hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Namespace]]:
    """Run two hosts with one node each."""
    directory: Path = tmp_path_factory.mktemp("nodes")
    with contextlib.ExitStack() as stack:
        one, two = stack.enter_context(Underlay(2)).hosts
        two.ip(f"link add {BRIDGE} type bridge", f"link set {BRIDGE} up")
        options = ("--bridge", BRIDGE, "--password", PASSWORD)
        stack.enter_context(Node(one, directory / "1", *options))
        second = Node(two, directory / "2", *options, Underlay.ipv4(1))
        stack.enter_context(second)
        second.connection(lambda row: row["state"] == "established")
        yield [one, two]


@pytest.fixture(scope="module")
def pair(hosts: list[Namespace]) -> Iterator[tuple[Container, Container]]:
    with contextlib.ExitStack() as stack:
        containers = [
            stack.enter_context(container(host, 111 + index)) for index, host in enumerate(hosts)
        ]
        for host, guest in zip(hosts, containers, strict=True):
            guest.namespace.ip("link set eth0 mtu 1500", f"route add {GROUP} dev eth0")
            host.ip(f"link set {guest.port} mtu 1500")
        first, other = containers
        wait_until(lambda: pings(first.namespace, other.ipv4), 10, "a mesh")
        yield first, other


@pytest.fixture(params=[False, True], ids=["from the node's bridge", "from an existing bridge"])
def ends(
    request: pytest.FixtureRequest, pair: tuple[Container, Container]
) -> tuple[Container, ...]:
    """Return the sending and the receiving container, once for each direction."""
    return pair[::-1] if request.param else pair


def test_single_and_bulk_tcp_segments_arrive(ends: tuple[Container, Container]) -> None:
    sender, receiver = ends
    for number, address in enumerate((receiver.ipv4, receiver.ipv6)):
        with (
            tcp_listener(receiver.namespace, address, PORT + number) as listener,
            tcp_connection(sender.namespace, address, PORT + number) as out,
        ):
            incoming, _ = listener.accept()
            with incoming, incoming.makefile("rb") as stream:
                for size in (1400, 1440, 300_000):
                    data = os.urandom(size)
                    # Send concurrently: after a loss, the send buffer cannot hold all the data.
                    sending = Thread(target=out.sendall, args=(data,))
                    sending.start()
                    incoming.settimeout(10)
                    assert stream.read(size) == data
                    sending.join()


@pytest.mark.parametrize("size", [OVERLAY_MTU - 27, MAX_UDP_PAYLOAD, 3000, 60_000])
@pytest.mark.parametrize("ipv6", [False, True], ids=["v4", "v6"])
def test_oversized_udp_datagram_arrives(
    ends: tuple[Container, Container], size: int, ipv6: bool
) -> None:
    sender, receiver = ends
    address = receiver.ipv6 if ipv6 else receiver.ipv4
    assert_udp_arrives(sender, receiver, address, address, os.urandom(size))


@pytest.mark.parametrize("size", [OVERLAY_MTU - 27, MAX_UDP_PAYLOAD, 3000])
@pytest.mark.parametrize("to", ["10.32.0.255", GROUP])
def test_oversized_broadcast_and_multicast_arrive(
    ends: tuple[Container, Container], size: int, to: str
) -> None:
    """The first attempt must arrive: the sender gets no ICMP error, and few senders retransmit."""
    sender, receiver = ends
    assert_udp_arrives(sender, receiver, to, "0.0.0.0", os.urandom(size), tries=1)


def test_oversized_ipv6_multicast_arrives(ends: tuple[Container, Container]) -> None:
    sender, receiver = ends
    assert_udp_arrives(sender, receiver, GROUP6, "::", os.urandom(MAX_UDP_PAYLOAD6))


def assert_udp_arrives(
    sender: Container, receiver: Container, to: str, bound: str, data: bytes, tries: int = 5
) -> None:
    """Assert that a UDP datagram sent with default socket options arrives within ``tries``
    attempts.

    By default, Linux sets DF on packets that fit the path MTU that it knows.
    """
    with (
        udp_socket(receiver.namespace, bound, PORT) as incoming,
        udp_socket(sender.namespace, "::" if ":" in to else "0.0.0.0") as out,
    ):
        out.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
        index = in_namespace(receiver.namespace, lambda: socket.if_nametoindex("eth0"))
        if to == GROUP:
            membership = struct.pack("=4s4si", socket.inet_aton(to), bytes(4), index)
            incoming.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, membership)
            # The join must reach the sender's host before the only attempt.
            with (
                subscribe(receiver.namespace, "eth0", to) as member,
                open_sender(sender.namespace, "eth0", to) as probe,
            ):
                wait_for_delivery(probe, member)
        elif to == GROUP6:
            membership = struct.pack("=16si", socket.inet_pton(socket.AF_INET6, to), index)
            incoming.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, membership)
            own = in_namespace(sender.namespace, lambda: socket.if_nametoindex("eth0"))
            out.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_IF, own)
        incoming.settimeout(10 / tries)
        for _ in range(tries):
            out.sendto(data, (to, PORT))
            with contextlib.suppress(TimeoutError):
                assert incoming.recv(65536) == data
                return
    pytest.fail(f"{len(data)} bytes to {to} did not arrive")


def test_jumbo_sender_added_to_an_existing_bridge_gets_an_icmp_error(
    hosts: list[Namespace], pair: tuple[Container, Container]
) -> None:
    host, (far, near) = hosts[1], pair
    with container(host, 113) as jumbo:
        jumbo.namespace.ip("link set eth0 mtu 9000")
        host.ip(f"link set {jumbo.port} mtu 9000")
        ping = ("ping", "-c", "1", "-W", "1", "-M", "do", "-s", "8000", far.ipv4)
        wait_until(lambda: "mtu" in jumbo.namespace.run(*ping).stdout, 5, "an ICMP error")
        assert get_mtu(host, BRIDGE) == get_mtu(host, near.port), "the bridge keeps the lowest MTU"
    wait_until(lambda: get_mtu(host, "mesh0") == 1500, 5, "the TAP device's MTU drops again")


def vxlan_tunnels(_host: Namespace, peer: PeerName, _stack: contextlib.ExitStack) -> Tunnels:
    return VxlanTunnels("mesh0", peer, vni=VNI, port=VXLAN_PORT)


def test_fast_path_reports_a_kernel_without_the_oversize_filter(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def fail(*_: object, **__: object) -> None:
        raise OSError(errno.ENOENT, os.strerror(errno.ENOENT))  # As if the modules were missing.

    monkeypatch.setattr("meshnet.linux.fastpath.kernel_path.add_oversize_filter", fail)
    with Underlay(1) as underlay, contextlib.ExitStack() as stack:
        kernel_host = KernelHost(underlay.hosts[0], 1, vxlan_tunnels, stack, ipv6=False)
        assert "cls_bpf" in kernel_host.path.oversize_error
        kernel_host.path.close()
        kernel_host.close()


SERVICE_TAG, TAG = b"\x88\xa8\x00\x05", b"\x81\x00\x00\x06"


# The kernel may lack 802.1ad devices, so the test builds the tagged frame itself.
@pytest.mark.parametrize("tags", [SERVICE_TAG, SERVICE_TAG + TAG], ids=["802.1ad", "both"])
def test_super_frame_with_service_tags_arrives(
    ends: tuple[Container, Container], tags: bytes
) -> None:
    sender, receiver = ends
    to, source = (mac_address(guest.namespace, "eth0") for guest in (receiver, sender))
    payload = os.urandom(4000)
    headers = super_frame(payload, to=to, source=source, sequence=0)
    headers = headers[:12] + tags + headers[12:]
    layout = read_nested_layout(headers)
    assert layout is not None
    sequence = slice(layout.transport_offset + 4, layout.transport_offset + 8)
    with (
        Capture(receiver.namespace, "eth0") as capture,
        raw_socket(sender.namespace, "eth0") as raw,
    ):
        raw.setsockopt(SOL_PACKET, PACKET_VNET_HDR, 1)
        raw.send(build_virtio_header(headers, layout, len(payload), 1400) + headers + payload)

        def has_arrived() -> bool:
            found = {
                frame[sequence]: frame[len(headers) :]
                for frame in capture.frames()
                if frame.startswith(headers[: layout.ip_offset])
            }
            return b"".join(found[offset] for offset in sorted(found)) == payload

        wait_until(has_arrived, 5, "the whole payload")
