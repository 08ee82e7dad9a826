"""Tests for the diagnostics about conflicts between the overlay and the host's networks."""

import ipaddress
import re

import pytest

from meshnet.ids import Network
from meshnet.linux.routing.routes import RTN_UNREACHABLE, Route
from meshnet.node.host import network_state
from meshnet.node.host.network_state import build_bypass_notes, build_overlap_notes

ETH0 = 1
NAMES = {ETH0: "eth0"}
OVERLAY = ipaddress.ip_network("10.32.0.0/12")


def routes(*networks: str) -> list[Route]:
    return [Route(ipaddress.ip_network(each), devices=(ETH0,)) for each in networks]


@pytest.mark.parametrize(
    ("under", "named"),
    [
        (["10.0.0.0/8"], ["10.0.0.0/8 (eth0)"]),
        (["10.34.0.0/24", "192.168.1.0/24"], ["10.34.0.0/24 (eth0)"]),
        (
            ["10.34.0.0/24", "10.35.0.0/24", "10.36.0.0/24"],
            ["10.34.0.0/24 (eth0)", "10.35.0.0/24 (eth0)", "1 more"],
        ),
    ],
)
def test_overlap_note_names_both_networks(under: list[str], named: list[str]) -> None:
    [note] = build_overlap_notes([OVERLAY], routes(*under), NAMES)
    assert note["is_wrong"]
    assert re.findall(r"[\d.]+/\d+(?: \(\w+\))?|\d+ more", note["text"]) == [str(OVERLAY), *named]


def test_default_route_is_not_an_overlap() -> None:
    [note] = build_overlap_notes(
        [OVERLAY], routes("0.0.0.0/0", "192.168.1.0/24", "fd00::/8"), NAMES
    )
    assert not note["is_wrong"]


def get_notes(network: Network, *, kind: int | None = None) -> list[tuple[str, bool]]:
    [route] = routes(str(network))
    if kind is not None:
        route = Route(network, kind)
    return [(each["text"], each["is_wrong"]) for each in build_bypass_notes([], [], [route], NAMES)]


def test_overlay_only_route_is_a_problem_only_for_the_default_route() -> None:
    everything, site = map(ipaddress.ip_network, ("0.0.0.0/0", "192.168.1.0/24"))
    [(text, is_wrong)] = get_notes(everything, kind=RTN_UNREACHABLE)
    assert "metric" in text
    assert is_wrong
    [(text, is_wrong)] = get_notes(site, kind=RTN_UNREACHABLE)
    assert not is_wrong


def test_strict_rp_filter_note_names_the_device_and_the_remedy(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    site = ipaddress.ip_network("192.168.1.0/24")
    monkeypatch.setattr(network_state, "has_strict_rp_filter", lambda device: device == "eth0")
    [(text, is_wrong)] = get_notes(site)
    assert text.endswith("sysctl net.ipv4.conf.eth0.rp_filter=2")
    assert is_wrong
    monkeypatch.setattr(network_state, "has_strict_rp_filter", lambda _: False)
    assert get_notes(site) == []
