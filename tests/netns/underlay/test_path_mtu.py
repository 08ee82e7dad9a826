"""Path MTU discovery works without ICMP, and tracks changes of the path MTU.

The hosts' devices have an MTU of 9000. The tests set the path MTU on the hub's ports, which drop
larger packets silently, as a switch or a broken tunnel does.
"""

import os
import threading
import time
from collections.abc import Callable, Iterator

import pytest

from meshnet.cli.lab.mesh import LabHost, LabMesh
from meshnet.cli.lab.partitions import port_name
from netns.fixtures.tools import pings, set_sysctls, tcp_connection, tcp_listener, wait_until
from support.matrix import IS_DEEP, deep_only

# In descending order: a decrease is detected immediately, an increase only by periodic probes.
IPV4_SIZES = range(9000, 999, -50) if IS_DEEP else (9000, 4999, 1450, 1280, 1000)
IPV6_SIZES = (*range(9000, 1299, -50), 1280) if IS_DEEP else (9000, 1500, 1399, 1280)
SIZE_TIMEOUT_S = 40
TOLERANCE_BYTES = 16
PORT = 7000
SIZE_BYTES = 4_000_000
# A bridge forwards GSO packets of any size, so disable UDP GSO and send datagrams individually.
WITHOUT_GSO = ("--offload", "tso,uso,gro")


def create_mesh(*, ipv6: bool, options: tuple[str, ...] = ()) -> LabMesh:
    return LabMesh(
        2,
        ipv6_underlay=ipv6,
        underlay_mtu=9000,
        options=(*WITHOUT_GSO, *options),
    )


@pytest.fixture(scope="module")
def mesh() -> Iterator[LabMesh]:
    with create_mesh(ipv6=False) as lab:
        lab.wait_full_mesh(30)
        use_reno(lab)
        yield lab


def use_reno(mesh: LabMesh) -> None:
    """Switch the hosts to TCP Reno, because BBR needs ten seconds to recover from a slow period."""
    for host in mesh.hosts:
        set_sysctls(host.namespace, "net.ipv4.tcp_congestion_control=reno")


def set_path_mtu(mesh: LabMesh, mtu: int) -> None:
    mesh.underlay.hub.ip(*(f"link set {port_name(host.number)} mtu {mtu}" for host in mesh.hosts))


def path_mtu(host: LabHost) -> int:
    report = host.report()
    assert report is not None
    [row] = report["connections"]
    return row["path_mtu"] or 0


def transfer(mesh: LabMesh, mid_transfer: Callable[[], None] = lambda: None) -> float:
    """Send `SIZE_BYTES` to the second host, verify the data, and return the longest stall in
    seconds."""
    client, server = mesh.hosts
    data, received, longest_s, was_called = os.urandom(SIZE_BYTES), bytearray(), 0.0, False
    with tcp_listener(server.namespace, server.overlay_ipv4, PORT) as listener:
        sender = tcp_connection(client.namespace, server.overlay_ipv4, PORT)
        with sender, listener.accept()[0] as receiver:
            thread = threading.Thread(target=sender.sendall, args=(data,))
            thread.start()
            receiver.settimeout(20.0)
            last = time.monotonic()
            while len(received) < SIZE_BYTES:
                received += receiver.recv(1 << 14)
                now = time.monotonic()
                longest_s, last = max(longest_s, now - last), now
                if len(received) > SIZE_BYTES // 4 and not was_called:
                    was_called = True
                    mid_transfer()
            thread.join()
    assert received == data
    return longest_s


@deep_only(cases=["IPv6"])
@pytest.mark.timeout(SIZE_TIMEOUT_S * len(IPV4_SIZES))
@pytest.mark.parametrize("ipv6", [False, True], ids=["IPv4", "IPv6"])
def test_path_mtu_is_discovered_and_data_arrives_intact(ipv6: bool) -> None:
    with create_mesh(ipv6=ipv6) as mesh:
        mesh.wait_full_mesh(30)
        use_reno(mesh)
        for size in IPV6_SIZES if ipv6 else IPV4_SIZES:
            set_path_mtu(mesh, size)
            transfer(mesh)

            def is_discovered(size: int = size) -> bool:
                pings(mesh.hosts[0].namespace, mesh.hosts[1].overlay_ipv4, "-s", "1300")
                return size - TOLERANCE_BYTES <= path_mtu(mesh.hosts[0]) <= size

            wait_until(is_discovered, 15, f"path MTU {size}, currently {path_mtu(mesh.hosts[0])}")


def test_path_mtu_decrease_stalls_a_transfer_only_briefly(mesh: LabMesh) -> None:
    set_path_mtu(mesh, 9000)
    transfer(mesh)
    assert transfer(mesh, lambda: set_path_mtu(mesh, 1200)) <= 3.0


def test_jumbo_overlay_packets_cross_a_1500_byte_underlay() -> None:
    with LabMesh(2, options=("--mtu", "9000")) as mesh:
        mesh.wait_full_mesh(30)
        one, other = mesh.hosts
        for size in ("8900", "8972"):
            assert pings(one.namespace, other.overlay_ipv4, "-M", "do", "-s", size)
        transfer(mesh)
