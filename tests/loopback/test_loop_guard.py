"""`LoopGuard` detects routes via the overlay without sending a packet."""

import socket

import pytest

from meshnet.aio.net.route_lookup import LoopGuard
from meshnet.ids import Endpoint
from support.prerequisites import require_ipv6_loopback


@pytest.mark.parametrize("host", ["127.0.0.9", "::1"])
def test_route_is_via_the_overlay_if_its_source_is_an_overlay_address(host: str) -> None:
    if host == "::1":
        require_ipv6_loopback()
    with socket.socket() as template:
        guard, to = LoopGuard(template), Endpoint(host, 6783)
        assert not guard.routes_via_overlay(to)
        guard.overlay_addresses = {"127.0.0.1", "::1"}
        assert guard.routes_via_overlay(to)
        assert guard.is_overlay_address(to)
        guard.overlay_addresses = {"10.32.0.1"}
        assert not guard.routes_via_overlay(to)
        assert not guard.is_overlay_address(to)


def test_unroutable_endpoint_is_not_via_the_overlay() -> None:
    with socket.socket() as template:
        guard = LoopGuard(template)
        guard.overlay_addresses = {"127.0.0.1"}
        assert not guard.routes_via_overlay(Endpoint("fe80::1%nothing", 6783))
