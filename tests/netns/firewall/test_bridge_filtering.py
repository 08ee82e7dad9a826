"""`HostFirewall` enables br_netfilter for one bridge while needed, and leaves the rest as it is."""

import contextlib
import select
import shutil
from types import SimpleNamespace

import pytest

from meshnet.linux.firewall import host_firewall
from meshnet.linux.firewall.host_firewall import HostFirewall, list_own_kinds, remove_rules
from meshnet.linux.firewall.incremental import writer
from meshnet.linux.firewall.interfaces import read_interfaces, read_uplinks
from meshnet.linux.firewall.isolation_rules import Policy
from meshnet.linux.firewall.nftables import NotificationSocket
from meshnet.linux.firewall.tables import Ruleset
from meshnet.linux.links import find_link, set_group_fwd_mask
from netns.fixtures.firewalls import set_br_netfilter
from netns.fixtures.tools import assert_succeeds, in_namespace

BRIDGE = "br0"
FILTERING, SERVICES = Ruleset(filters_bridge=True), Ruleset(needs_br_netfilter=True)
POLICY_TABLES = [f"table {family} meshnet_policy_{BRIDGE}" for family in ("inet", "bridge")]


class BridgeHost:
    """A namespace with a bridge, on which br_netfilter is loaded but filters nothing."""

    def __init__(self, namespace):
        self.namespace = namespace
        set_br_netfilter(namespace, True)
        set_br_netfilter(namespace, False)
        namespace.ip(f"link add {BRIDGE} up type bridge")
        self.restart()

    def restart(self):
        self.firewall = HostFirewall()

    def apply(self, *rulesets, interface=BRIDGE):
        def apply():
            host = read_interfaces(interface, "", read_uplinks(), ())
            return self.firewall.apply(host, rulesets, Policy((), True))

        outcome = in_namespace(self.namespace, apply)
        assert (outcome.table_errors, outcome.error, outcome.br_netfilter_error) == ({}, "", "")

    def run(self, line):
        return assert_succeeds(self.namespace.run("sh", "-ec", line))

    def read_filtered_versions(self):
        details = self.run(f"ip -d link show {BRIDGE}")
        options = {4: "nf_call_iptables 1", 6: "nf_call_ip6tables 1"}
        return {version for version, option in options.items() if option in details}

    def add_policy_tables(self):
        self.run("; ".join(f"nft add {table}" for table in POLICY_TABLES))


@pytest.fixture
def host(site):
    return BridgeHost(site.underlay.hosts[0])


@pytest.mark.parametrize("is_restarted", [False, True])
@pytest.mark.parametrize(
    ("option", "others", "remaining"),
    [("", (), set()), ("nf_call_ip6tables 1", (), {6}), ("", (SERVICES,), {4})],
    ids=["alone", "administrator", "kubernetes"],
)
def test_options_return_to_what_others_need(host, option, others, remaining, is_restarted):
    host.run(f"ip link set {BRIDGE} type bridge {option}")
    host.apply(FILTERING, *others)
    assert host.read_filtered_versions() == {4, 6}
    if is_restarted:
        host.restart()
    host.apply(*others)
    assert host.read_filtered_versions() == remaining
    assert others or host.run("nft list ruleset") == ""


def test_options_outlast_a_restart_for_as_long_as_the_policy_tables_do(host):
    host.apply(FILTERING)
    host.add_policy_tables()
    host.restart()
    host.apply()
    assert host.read_filtered_versions() == {4, 6}
    assert set(POLICY_TABLES) <= set(host.run("nft list tables").splitlines())
    assert "policy" in in_namespace(host.namespace, lambda: list_own_kinds(BRIDGE))
    host.run("; ".join(f"nft delete {table}" for table in POLICY_TABLES))
    host.apply()
    assert host.read_filtered_versions() == set()


@pytest.mark.parametrize("is_running", [False, True])
def test_removal_deletes_the_policy_tables_and_restores_the_options(host, is_running):
    host.run(f"ip link set {BRIDGE} type bridge nf_call_iptables 1")
    host.apply(FILTERING)
    if is_running:
        host.run("nft flush ruleset")
    host.add_policy_tables()
    remove = host.firewall.remove if is_running else lambda name: remove_rules([name])
    in_namespace(host.namespace, lambda: remove(BRIDGE))
    assert (host.read_filtered_versions(), host.run("nft list ruleset")) == ({4}, "")


def test_interface_that_is_not_a_bridge_needs_no_br_netfilter(host):
    host.namespace.ip("tuntap add tap0 mode tap")
    host.apply(FILTERING, interface="tap0")
    assert host.run("nft list ruleset") == ""


@pytest.mark.parametrize("is_filtered_anyway", [False, True])
def test_only_traffic_that_the_node_diverts_bypasses_the_forward_chain(host, is_filtered_anyway):
    if not shutil.which("iptables"):
        pytest.skip("no iptables; `make test-system` fetches it")
    set_br_netfilter(host.namespace, is_filtered_anyway)
    host.run("iptables -A FORWARD -j REJECT; ip6tables -P FORWARD DROP")
    listings = ("iptables -S FORWARD", "ip6tables -S FORWARD")
    before = [host.run(listing) for listing in listings]
    host.apply(FILTERING)
    for listing in listings:
        first_rule = "".join(host.run(listing).splitlines()[1:2])
        assert (f"-i {BRIDGE} -o {BRIDGE}" in first_rule) != is_filtered_anyway
    host.apply()
    assert [host.run(listing) for listing in listings] == before


def test_group_forwarding_mask_of_a_port_is_set_and_read(host):
    host.namespace.ip(f"link add port0 master {BRIDGE} type veth peer name other0")

    def set_and_read():
        before = find_link("port0")
        set_group_fwd_mask(before.index, 0xFFFD)
        return before.group_fwd_mask, find_link("port0").group_fwd_mask

    assert in_namespace(host.namespace, set_and_read) == (0, 0xFFFD)
    assert "group_fwd_mask 0xfffd" in host.run("ip -d link show port0")


def test_policy_updates_cause_no_survey_even_if_their_notifications_are_late(host, monkeypatch):
    host.add_policy_tables()
    notifications = in_namespace(
        host.namespace, lambda: NotificationSocket(host.firewall.ignore_generation)
    )

    def update_policy(number):
        host.run(f"nft add chain inet meshnet_policy_{BRIDGE} group{number}")

    def drain():
        while select.select([notifications], [], [], 0)[0]:
            notifications.drain()

    with contextlib.closing(notifications):
        for number in range(2):
            update_policy(number)
            drain()
        host.apply(FILTERING)
        drain()
        revision = in_namespace(host.namespace, host.firewall.read_revision)
        surveys = []

        def survey(previous):
            surveys.append(previous)
            return previous

        monkeypatch.setattr(host_firewall, "survey_firewall", survey)
        # The event loop reads the notifications while the firewall's thread waits for them.
        sleeps = []
        clock = SimpleNamespace(monotonic=sleeps.__len__, sleep=lambda _: sleeps.append(drain()))
        monkeypatch.setattr(writer, "time", clock)
        update_policy(2)
        host.apply(FILTERING)
        assert surveys == []
        assert in_namespace(host.namespace, host.firewall.read_revision) == revision
        host.run("nft add table ip other")
        host.apply(FILTERING)
        assert surveys
