"""A node reports a real overflow of the neighbour table, which would disrupt a whole machine."""

import socket
import subprocess
from collections.abc import Iterator
from contextlib import closing, suppress
from ipaddress import ip_network
from itertools import islice

import pytest

from meshnet.cli.lab.hosts import Namespace, Underlay
from meshnet.linux.routing.neighbours import read_neighbour_table
from netns.fixtures.tools import Node, in_namespace, wait_until
from support.matrix import deep_only

pytestmark = deep_only

SUBNETS = {4: ip_network("198.18.0.0/16"), 6: ip_network("fd77::/64")}
# The kernel's default limit is 1,024.
NEIGHBOURS = 1500


@pytest.fixture(scope="module")
def node(kernel: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    """A node outside the initial network namespace, where /proc hides the table."""
    directory = tmp_path_factory.mktemp("node")
    with Underlay(1) as underlay, Node(underlay.hosts[0], directory / "1") as node:
        yield node


def contact_neighbours(version: int) -> None:
    """From a new container, send a datagram to each of many addresses on its link."""
    subnet = SUBNETS[version]

    def send() -> None:
        family = socket.AF_INET if version == 4 else socket.AF_INET6
        for address in islice(subnet.hosts(), 1, NEIGHBOURS):
            # Datagrams that await resolution would fill the send buffer of a single socket.
            with socket.socket(family, socket.SOCK_DGRAM) as s, suppress(OSError):
                s.sendto(b"", (str(address), 9))

    with closing(Namespace()) as container:
        address = f"{subnet[1]}/{subnet.prefixlen} dev eth0{' nodad' if version == 6 else ''}"
        container.ip("link add eth0 type veth peer name port", f"address add {address}")
        container.ip("link set port up", "link set eth0 up")
        in_namespace(container, send)


@pytest.mark.parametrize("version", SUBNETS)
def test_overflow_is_reported_with_a_command_that_ends_it(node: Node, version: int) -> None:
    def list_troubles() -> list[dict[str, str]]:
        return node.list_troubles("neighbour-table-full")

    assert list_troubles() == []
    contact_neighbours(version)
    [trouble] = wait_until(list_troubles, 60, "the trouble")
    assert trouble["about"] == f"IPv{version}"

    subprocess.run(trouble["command"].split(), check=True)
    wait_until(lambda: not list_troubles(), 30, "the trouble to clear")
    overflows = read_neighbour_table(version).overflows
    contact_neighbours(version)
    assert read_neighbour_table(version).overflows == overflows
