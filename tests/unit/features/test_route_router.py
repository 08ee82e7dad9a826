"""A node's router after restarts and failures, with a mocked mesh and kernel."""

import asyncio
import errno
from ipaddress import ip_address, ip_interface, ip_network
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from meshnet.aio import clock
from meshnet.errors import MeshError
from meshnet.features.endpoints import Entry
from meshnet.features.firewall import ACCEPT_ROUTES, FORWARD_ROUTES
from meshnet.features.routes import STATE_FILE, client, router
from meshnet.features.routes.filter_detector import derive_probes
from meshnet.features.routes.gateway import OwnPath
from meshnet.features.routes.model import build_route
from meshnet.features.routes.own_networks import OwnNetworks
from meshnet.ids import COMMANDED_SERVICES, SERVICES, PeerName
from meshnet.linux.firewall.trace import Probe
from meshnet.linux.routing.routes import RTN_THROW, RTN_UNREACHABLE, Route
from meshnet.settings.core import ADDRESS, STATE_DIR

OWN, ONE, TWO = (PeerName(bytes([n]) * 16) for n in (9, 1, 2))
NEXT_HOPS = {ONE: ip_address("10.32.0.1"), TWO: ip_address("10.32.0.2")}
OWN_HOP = ip_address("10.32.0.9")
OFFICE, BRANCH, ROUTER = map(ip_network, ("10.1.0.0/24", "10.2.0.0/24", "10.1.0.53"))
EMFILE = OSError(errno.EMFILE, "Too many open files")


class MockHost:
    """A client host whose routes have the gateways `ONE` and `TWO`."""

    def __init__(self, monkeypatch, directory):
        self.now, self.prefixes, self.own = 0, [OFFICE], OwnNetworks(routed={ROUTER})
        self.mesh = Mock(interface="meshbr0", is_locked=False, underlay_hosts=set())
        self.mesh.name = OWN
        self.mesh.connections.return_value = []
        self.mesh.nicknames.return_value = {OWN: "own", ONE: "one", TWO: "two"}
        self.mesh.connected_peers.return_value = [ONE, TWO]
        offers = self.mesh.channel.return_value = Mock(wait_consistent=AsyncMock())
        offers.value.get = lambda peer, key: Entry(key, addresses=(NEXT_HOPS.get(peer, OWN_HOP),))
        self.firewall = Mock(apply=AsyncMock())
        shared = Mock(start=AsyncMock(return_value=self.firewall))
        shared.running.addresses.ranges = [ip_network("10.32.0.0/12")]
        shared.running.addresses.twins.network = ip_network("fd00::/64")
        settings = {STATE_DIR: directory, ADDRESS: (), FORWARD_ROUTES: ()}
        settings[ACCEPT_ROUTES] = [ip_network("10.0.0.0/8")]
        (directory / STATE_FILE).parent.mkdir()
        self.node = SimpleNamespace(mesh=self.mesh, settings=settings, shared=lambda _: shared)
        self.interfaces = Mock(addresses=[ip_interface("10.32.0.9/24")])
        self.write = Mock(return_value=[])
        monkeypatch.setattr(clock, "now", lambda: self.now)
        monkeypatch.setattr(router, "Routes", lambda *_: Mock(list_routes=self.list_routes))
        monkeypatch.setattr(router, "read_interfaces", lambda *_: self.interfaces)
        monkeypatch.setattr(router, "publish_offers", AsyncMock())
        monkeypatch.setattr(router, "delete_unanswered_flows", Mock())
        monkeypatch.setattr(client, "write_subnet_routes", self.write)
        monkeypatch.setattr(client, "read_own_networks", lambda *_: self.own)
        self.restart()

    def list_routes(self):
        return [build_route(each, ["one", "two"], masquerade=True) for each in self.prefixes]

    def restart(self):
        self.router = router.Router(self.node)

    def reconcile(self):
        """Run one pass, and return the next hops that the router has written in it, if any."""
        self.write.reset_mock()
        asyncio.run(self.router.reconcile())
        return self.write.call_args.args[1] if self.write.called else None

    def list_troubles(self):
        return [each.id for each in self.router._find_troubles()]


@pytest.fixture
def host(monkeypatch, tmp_path):
    return MockHost(monkeypatch, tmp_path)


def test_restarted_client_waits_5_s_for_its_gateway(host):
    host.reconcile()
    host.mesh.connected_peers.return_value = [TWO]
    host.restart()
    for host.now, gateway in (0, ONE), (4.9, ONE), (5.1, TWO):
        assert host.reconcile() == {OFFICE: NEXT_HOPS[gateway]}


def test_client_writes_the_last_exclusions_if_it_cannot_read_them(host, monkeypatch):
    host.reconcile()
    monkeypatch.setattr(client, "read_own_networks", Mock(side_effect=EMFILE))
    host.prefixes.append(BRANCH)
    assert host.reconcile() == dict.fromkeys((OFFICE, BRANCH), NEXT_HOPS[ONE])
    assert host.write.call_args.args[2] == {ROUTER}


def test_client_without_state_keeps_the_rules_for_the_routes_in_the_kernel(host, monkeypatch):
    table = [Route(OFFICE, RTN_UNREACHABLE), Route(ROUTER, RTN_THROW)]
    monkeypatch.setattr(router, "list_subnet_routes", lambda _: table)
    host.prefixes = []
    host.mesh.has_synced = host.mesh.has_channel.return_value = False
    assert host.reconcile() is None
    _, build_ruleset = host.firewall.declare.call_args.args
    assert build_ruleset(Mock(list_networks=lambda _: []), None).via_gateways == (OFFICE,)


@pytest.mark.parametrize("is_locked", [False, True])
@pytest.mark.parametrize("channel", [SERVICES, COMMANDED_SERVICES], ids=lambda each: each.name)
def test_client_that_has_not_synced_trusts_only_the_channel_of_the_routes(host, is_locked, channel):
    host.mesh.configure_mock(is_locked=is_locked, has_synced=False)
    host.mesh.has_channel = lambda *id_: id_ == channel
    has_written = host.reconcile() is not None
    assert has_written == (is_locked == (channel == COMMANDED_SERVICES))


def test_client_refuses_a_route_within_the_ipam_range(host):
    host.prefixes = [ip_network("10.40.0.0/24")]
    assert host.reconcile() == {}
    assert host.list_troubles() == ["route-unavailable"]


def test_listing_and_client_agree_that_an_off_link_gateway_is_unusable(host):
    host.interfaces.addresses = [ip_interface("10.32.5.9/24")]
    assert host.reconcile() == {OFFICE: None}
    [candidates] = host.router.list_candidates(host.list_routes())
    assert [bool(each.error) for each in candidates] == [True, True]


@pytest.mark.parametrize(
    ("step", "error"),
    [("read_interfaces", EMFILE), ("write_state", EMFILE), ("publish_offers", MeshError("full"))],
)
def test_router_reports_a_failed_pass_until_one_succeeds(host, monkeypatch, step, error):
    with monkeypatch.context() as patch:
        patch.setattr(router, step, Mock(side_effect=error))
        host.reconcile()
    assert host.list_troubles() == ["route-unavailable"]
    host.reconcile()
    assert not host.list_troubles()


@pytest.fixture
def gateway(host, monkeypatch):
    """Make the host the gateway `one`, which has a path to every prefix and accepts no route."""
    host.mesh.nicknames.return_value = {OWN: "One", TWO: "two"}
    host.node.settings.update({ACCEPT_ROUTES: (), FORWARD_ROUTES: [OFFICE]})
    host.firewall.outcome.table_errors = {}
    monkeypatch.setattr(router, "read_paths", lambda known, _: dict.fromkeys(known, OwnPath()))
    monkeypatch.setattr(router, "delete_withdrawn_flows", Mock())
    host.filters = Mock(dropping_rules={})
    monkeypatch.setattr(router, "FilterDetector", lambda *_: host.filters)
    monkeypatch.setattr(router.forwarding, "find_disabled", lambda _: [])
    return host


def list_forwarded(host):
    """Run one pass, and return the prefixes that the firewall then forwards."""
    host.reconcile()
    _, build_ruleset = host.firewall.declare.call_args.args
    return list(build_ruleset(Mock(list_networks=lambda _: []), None).forwarded)


CONSENTS = [("10.1.0.0/16", True), ("10.1.0.0/24", True), ("10.1.0.0/25", False), (BRANCH, False)]


@pytest.mark.parametrize(("consent", "is_covered"), CONSENTS)
def test_client_installs_only_a_route_within_accept_routes(host, consent, is_covered):
    host.node.settings[ACCEPT_ROUTES] = [ip_network(consent)]
    assert host.reconcile() == ({OFFICE: NEXT_HOPS[ONE]} if is_covered else {})


@pytest.mark.parametrize(("consent", "is_covered"), CONSENTS)
def test_gateway_forwards_only_a_route_within_forward_routes(gateway, consent, is_covered):
    gateway.node.settings[FORWARD_ROUTES] = [ip_network(consent)]
    assert list_forwarded(gateway) == ([OFFICE] if is_covered else [])
    assert (OFFICE in router.publish_offers.call_args.args[1]) == is_covered
    assert gateway.list_troubles() == ([] if is_covered else ["gateway-unusable"])


def test_host_forwards_no_route_that_names_only_other_gateways(gateway):
    gateway.mesh.nicknames.return_value[OWN] = "own"
    assert not list_forwarded(gateway)


def test_gateway_forwards_no_route_into_the_overlay(gateway):
    gateway.prefixes = gateway.node.settings[FORWARD_ROUTES] = [ip_network("10.40.0.0/24")]
    assert not list_forwarded(gateway)


def test_gateway_is_no_client_of_its_own_route(gateway):
    gateway.node.settings[ACCEPT_ROUTES] = [OFFICE]
    assert gateway.reconcile() == {}


def test_withdrawn_consent_ends_the_forwarding_and_the_connections(gateway):
    assert list_forwarded(gateway)
    gateway.node.settings[FORWARD_ROUTES] = ()
    outcome, gateway.firewall.outcome = gateway.firewall.outcome, None
    gateway.reconcile()
    assert not router.delete_withdrawn_flows.called, "the old rules could still create flows"
    gateway.firewall.outcome = outcome
    assert not list_forwarded(gateway)
    assert router.delete_withdrawn_flows.call_args.args[1] == {OFFICE}


@pytest.mark.parametrize("labels", [None, (("error", "has no route"),)], ids=["none", "error"])
def test_client_uses_no_gateway_without_a_usable_offer(host, labels):
    offer = labels and Entry(str(OFFICE), addresses=(NEXT_HOPS[ONE],), labels=labels)
    host.mesh.channel.return_value.value.get = lambda *_: offer
    assert host.reconcile() == {OFFICE: None}


def test_route_returns_once_the_host_has_left_a_lan_with_its_prefix(host):
    host.own = OwnNetworks(on_link={OFFICE})
    assert host.reconcile() == {}
    host.own = OwnNetworks()
    assert host.reconcile() == {OFFICE: NEXT_HOPS[ONE]}


@pytest.mark.parametrize(("subnet", "state"), [("0/20", "unavailable"), ("128/25", "active")])
def test_trouble_names_a_container_bridge_for_as_long_as_it_shadows_a_route(host, subnet, state):
    network = ip_network(f"10.1.0.{subnet}")
    host.own = OwnNetworks(on_link={network}, bridges={network: "br-compose"})
    host.reconcile()
    [trouble] = host.router._find_troubles()
    assert (trouble.id, "br-compose" in trouble.text) == ("route-shadowed", True)
    assert host.router.get_status(OFFICE).state == state
    host.own = OwnNetworks()
    assert host.reconcile() == {OFFICE: NEXT_HOPS[ONE]}
    assert not host.list_troubles()


@pytest.mark.parametrize(
    ("address", "path", "later_lan", "is_at_site"),
    [
        ("10.1.0.200", "direct", "10.1.0.0/28", True),
        ("10.1.0.200", "fastpath", "10.1.0.0/28", True),
        ("10.1.0.200", "direct", "10.1.0.16/28", False),
        ("10.1.0.200", "relay", "10.1.0.0/28", False),
        ("203.0.113.7", "direct", "10.1.0.0/28", False),
    ],
)
def test_only_a_host_at_the_gateways_site_falls_back_to_its_own_routes(
    host, address, path, later_lan, is_at_site
):
    host.own = OwnNetworks(on_link={ip_network("10.1.0.0/28")})
    row = {"peer": str(ONE), "address": f"{address}:6783", "path": path}
    host.mesh.connections.return_value = [row]
    host.reconcile()
    host.mesh.connections.return_value = host.mesh.connected_peers.return_value = []
    host.restart()
    host.now = 60
    for host.own in OwnNetworks(), OwnNetworks(on_link={ip_network(later_lan)}):  # Before DHCP.
        assert host.reconcile() == {OFFICE: None}
    assert (OFFICE in host.write.call_args.args[3]) == is_at_site
    assert host.list_troubles() == ([] if is_at_site else ["route-unavailable"])


def test_trouble_reports_a_failover_until_the_first_gateway_returns(host):
    host.mesh.connected_peers.return_value = [TWO]
    host.restart()
    for host.now in 60, 120:
        host.reconcile()
    assert host.list_troubles() == ["route-failover"]
    host.mesh.connected_peers.return_value = [ONE, TWO]
    host.restart()
    assert host.reconcile() == {OFFICE: NEXT_HOPS[TWO]}
    assert not host.list_troubles()


def test_client_deletes_unanswered_flows_only_when_a_route_becomes_active(host):
    host.reconcile()
    host.reconcile()
    host.prefixes.append(BRANCH)
    host.reconcile()
    calls = router.delete_unanswered_flows.call_args_list
    assert [each.args[0] for each in calls] == [{OFFICE}, {BRANCH}]


@pytest.mark.parametrize("path", [OwnPath("has no route"), OwnPath(note="has only its default")])
def test_gateway_that_loses_its_lan_becomes_a_client_of_another_gateway(gateway, monkeypatch, path):
    gateway.node.settings[ACCEPT_ROUTES] = [OFFICE]
    monkeypatch.setattr(router, "read_paths", lambda *_: {OFFICE: path})
    assert gateway.reconcile() == {OFFICE: NEXT_HOPS[TWO]}


@pytest.mark.parametrize("doubt", ["default route", "firewall"])
@pytest.mark.parametrize("standby", ["usable", "down", "error", "note"])
def test_doubtful_gateway_yields_only_to_one_without_a_fault(gateway, monkeypatch, doubt, standby):
    if doubt == "firewall":
        gateway.filters.dropping_rules[OFFICE] = doubt
    else:
        monkeypatch.setattr(router, "read_paths", lambda *_: {OFFICE: OwnPath(note=doubt)})
    offer = Entry(str(OFFICE), addresses=(NEXT_HOPS[TWO],), labels=((standby, "text"),))
    gateway.mesh.channel.return_value.value.get = lambda *_: offer
    gateway.mesh.connected_peers.return_value = [] if standby == "down" else [TWO]
    gateway.restart()
    assert list_forwarded(gateway) == [OFFICE]
    path = router.publish_offers.call_args.args[1][OFFICE]
    assert (doubt in path.error, doubt in path.note) == (standby == "usable", standby != "usable")
    is_reported = standby == "usable" or doubt == "firewall"
    assert gateway.list_troubles() == ["gateway-unusable"] * is_reported


@pytest.mark.parametrize(
    ("rule", "expected"),
    [
        ("udp dport { 53, 123 } accept", "10.32.0.0 10.1.0.128 udp 53"),
        ("ip saddr 10.32.0.0/12 ip daddr 10.1.0.5 accept", "10.32.0.0 10.1.0.5 tcp 443"),
        (
            "-A FORWARD -s 10.32.0.7/32 -p tcp --dports 22,80 -j ACCEPT",
            "10.32.0.7 10.1.0.128 tcp 22",
        ),
        ("ip6 daddr fd00::1 tcp dport 8000-9000 accept", "10.32.0.0 10.1.0.128 tcp 8000"),
    ],
)
def test_gateway_probes_what_each_accepting_rule_names(rule, expected):
    overlay = ip_network("10.32.0.0/12")
    base = Probe(overlay[0], OFFICE[128], "tcp", 443)
    [probe] = derive_probes(f"tcp dport 25 drop\n{rule}", base, OFFICE, [overlay])
    assert " ".join(map(str, probe[:4])) == expected
