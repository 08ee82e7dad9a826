"""Data sent through the overlay never appears in plaintext on the underlay."""

import os
import socket
import struct
from collections.abc import Callable, Iterator

import pytest

from meshnet.cli.lab.hosts import Namespace, Underlay
from meshnet.cli.lab.mesh import LabMesh
from netns.fixtures.tools import (
    MARKER_BYTES,
    Capture,
    kill_node,
    mac_address,
    marker_stream,
    raw_socket,
    stop_node,
    tcp_connection,
    tcp_listener,
    udp_socket,
    wait_until,
)

Sender = Callable[[Namespace, Namespace, str, str, str, bytes], None]
"""A function that sends a marker.

Its arguments are the source and destination namespaces, the source interface, the source and
destination addresses, and the marker.
"""


def send_tcp(
    one: Namespace,
    other: Namespace,
    interface: str,
    source_ip: str,
    destination_ip: str,
    marker: bytes,
) -> None:
    with tcp_listener(other, destination_ip, 0) as listener:
        with tcp_connection(one, destination_ip, listener.getsockname()[1]) as connection:
            connection.sendall(marker)
            accepted, _ = listener.accept()
        with accepted:
            accepted.settimeout(10)
            assert accepted.recv(MARKER_BYTES, socket.MSG_WAITALL) == marker


def send_udp(
    one: Namespace,
    other: Namespace,
    interface: str,
    source_ip: str,
    destination_ip: str,
    marker: bytes,
) -> None:
    send_datagram(one, other, destination_ip, 5000, marker)


def send_dns_query(
    one: Namespace,
    other: Namespace,
    interface: str,
    source_ip: str,
    destination_ip: str,
    marker: bytes,
) -> None:
    # RFC 1035 section 4.1: id, flags, counts; a name of two labels, type A, class IN.
    name = bytes((MARKER_BYTES,)) + marker + b"\x04mesh\x00"
    query = struct.pack(">6H", 1, 0x0100, 1, 0, 0, 0) + name + struct.pack(">2H", 1, 1)
    send_datagram(one, other, destination_ip, 53, query)


def send_arp_padding(
    one: Namespace,
    other: Namespace,
    interface: str,
    source_ip: str,
    destination_ip: str,
    marker: bytes,
) -> None:
    mac = mac_address(one, interface)
    # RFC 826: hardware and protocol types, their sizes, opcode, sender, target; then padding.
    arp = (
        struct.pack(">HHBBH", 1, 0x0800, 6, 4, 1)
        + (mac + socket.inet_aton(source_ip))
        + (bytes(6) + socket.inet_aton(destination_ip))
    )
    with raw_socket(one, interface) as raw:
        raw.send(b"\xff" * 6 + mac + b"\x08\x06" + arp + marker)


SENDERS: dict[str, Sender] = {
    "tcp": send_tcp,
    "udp": send_udp,
    "dns": send_dns_query,
    "arp": send_arp_padding,
}


def send_datagram(
    one: Namespace, other: Namespace, address: str, port: int, payload: bytes
) -> None:
    with udp_socket(other, address, port) as receiver, udp_socket(one) as sender:
        receiver.settimeout(10)
        sender.sendto(payload, (address, port))
        assert receiver.recv(2048) == payload


@pytest.fixture
def wires(mesh: LabMesh) -> Iterator[Capture]:
    """Capture all underlay traffic on the hub's bridge and on each host's port."""
    with Capture(mesh.underlay.hub) as capture:
        yield capture


@pytest.mark.parametrize("send", SENDERS.values(), ids=SENDERS)
def test_marker_sent_through_the_overlay_is_not_visible_on_the_underlay(
    mesh: LabMesh, wires: Capture, send: Sender
) -> None:
    one, other = mesh.hosts[1:]
    marker = os.urandom(MARKER_BYTES)
    with Capture(other.namespace, "mesh0") as overlay:
        send(
            *(one.namespace, other.namespace, "mesh0"),
            *(one.overlay_ipv4, other.overlay_ipv4, marker),
        )
        wait_until(lambda: overlay.has(marker), 10, "the marker at the other end of the overlay")
    assert len(wires.frames()) > 0
    assert not wires.has(marker)
    assert not wires.has(marker.hex().encode())


@pytest.mark.parametrize("send", SENDERS.values(), ids=SENDERS)
def test_capture_finds_a_marker_sent_directly_on_the_underlay(
    mesh: LabMesh, wires: Capture, send: Sender
) -> None:
    one, other = mesh.hosts[1:]
    marker = os.urandom(MARKER_BYTES)
    send(
        *(one.namespace, other.namespace, "eth0"),
        *(Underlay.ipv4(one.number), Underlay.ipv4(other.number), marker),
    )
    wait_until(lambda: wires.has(marker), 10, "the marker on the underlay")


def test_no_plaintext_leaks_while_nodes_start_stop_and_crash(mesh: LabMesh, wires: Capture) -> None:
    one, other = mesh.hosts[1:]
    marker = os.urandom(MARKER_BYTES)
    with Capture(other.namespace, "mesh0") as overlay, marker_stream(one, other, marker):
        wait_until(lambda: overlay.has(marker), 10, "the marker at the other end of the overlay")
        for host in (other, one):
            stop_node(host)
            mesh.start_node(host)
            mesh.wait_full_mesh(20)
            kill_node(host)
            mesh.start_node(host)
            mesh.wait_full_mesh(20)
    with Capture(other.namespace, "mesh0") as overlay, marker_stream(one, other, marker):
        wait_until(lambda: overlay.has(marker), 10, "the marker after all restarts")
    assert not wires.has(marker)
