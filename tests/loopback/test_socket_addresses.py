"""Conversion between endpoints and socket addresses, which preserves link-local zones."""

import socket

import pytest

from meshnet.aio.net.sockaddr import SocketAddress, from_sockaddr, to_sockaddr
from meshnet.ids import Endpoint

LOOPBACK = socket.if_nametoindex("lo")
UNUSED = 2**31 - 1


@pytest.mark.parametrize(
    ("endpoint", "address"),
    [
        (Endpoint("192.0.2.1", 7), ("192.0.2.1", 7)),
        (Endpoint("fe80::1%lo", 7), ("fe80::1", 7, 0, LOOPBACK)),
        (Endpoint(f"fe80::1%{UNUSED}", 7), ("fe80::1", 7, 0, UNUSED)),
    ],
)
def test_conversion_round_trips(endpoint: Endpoint, address: SocketAddress) -> None:
    assert to_sockaddr(endpoint) == address
    assert from_sockaddr(address) == endpoint


def test_ipv4_endpoint_is_mapped_for_a_dual_stack_socket() -> None:
    endpoint = Endpoint("192.0.2.1", 7)
    address = to_sockaddr(endpoint, mapped=True)
    assert address == ("::ffff:192.0.2.1", 7)
    assert from_sockaddr((*address, 0, 0)) == endpoint


def test_unknown_interface_is_named_in_the_error() -> None:
    with pytest.raises(OSError, match="nothing"):
        to_sockaddr(Endpoint("fe80::1%nothing", 7))
