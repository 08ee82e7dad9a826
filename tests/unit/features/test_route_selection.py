"""The choice of a subnet route's gateway, and of the networks that a route spares."""

from ipaddress import ip_address, ip_network

import pytest

from meshnet.features.routes.own_networks import OwnNetworks
from meshnet.features.routes.selection import HOLD_S, Candidate, GatewaySelector
from meshnet.ids import PeerName

ONE, TWO, THREE = (Candidate(str(n), PeerName(bytes([n]) * 16), ip_address(n)) for n in (1, 2, 3))


def make_unreachable(candidate):
    return candidate._replace(next_hop=None, error="is unreachable", is_pending=True)


def test_gateway_in_use_stays_until_it_fails_and_the_first_usable_follows_at_once():
    selector = GatewaySelector(TWO.peer)
    assert selector.propose([ONE, TWO, THREE], 0) == TWO
    assert selector.propose([ONE, make_unreachable(TWO), THREE], 0.1) == ONE


def test_preferred_gateway_gets_time_to_appear():
    selector, candidates = GatewaySelector(), [make_unreachable(ONE), TWO]
    assert selector.propose(candidates, 0) is None
    assert selector.propose(candidates, HOLD_S) == TWO
    assert GatewaySelector().propose([ONE._replace(next_hop=None), TWO], 0) == TWO


def test_former_gateway_gets_time_to_appear_after_an_outage():
    selector = GatewaySelector(TWO.peer)
    assert selector.propose([ONE, TWO], 0) == TWO
    assert selector.propose([make_unreachable(ONE), make_unreachable(TWO)], 10) is None
    assert selector.propose([ONE, make_unreachable(TWO)], 20) is None


def test_restarting_gateway_keeps_its_clients_but_gets_no_new_ones():
    restarting = ONE._replace(is_held=True)
    assert GatewaySelector(ONE.peer).propose([restarting, TWO], 0) == restarting
    assert GatewaySelector().propose([restarting, TWO], 0) == TWO


def test_route_without_masquerade_follows_the_list_but_holds_its_gateway():
    selector, held = GatewaySelector(TWO.peer), ONE._replace(is_held=True)
    assert selector.propose([held, TWO], 0, masquerade=False) == TWO
    assert selector.propose([ONE, TWO], 1, masquerade=False) == ONE
    selector.peer = ONE.peer
    assert selector.propose([held, TWO], 2, masquerade=False) == held


@pytest.mark.parametrize(
    ("on_link", "routed", "expected"),
    [
        ("10.0.0.0/8", "", "10.1.0.0/16"),
        ("", "10.1.0.0/16", "10.1.0.0/16"),
        ("fd00::/8", "10.0.0.0/8 0.0.0.0/0", ""),
        ("10.1.2.0/24", "10.1.0.53 10.2.0.53", "10.1.2.0/24 10.1.0.53"),
    ],
)
def test_route_spares_own_networks_but_overrides_wider_routes(on_link, routed, expected):
    *given, spared = ({*map(ip_network, each.split())} for each in (on_link, routed, expected))
    assert OwnNetworks(*given).find_exclusions(ip_network("10.1.0.0/16")) == spared
