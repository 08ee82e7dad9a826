"""The node detects what another firewall drops, and the command that it prints ends that."""

import contextlib
import shutil
import time

import pytest

from meshnet.cli.lab.hosts import Underlay
from meshnet.linux.firewall.survey import survey_firewall
from netns.fixtures.attaching import AUTO, Site
from netns.fixtures.containers import container
from netns.fixtures.docker import Docker
from netns.fixtures.firewalls import (
    EchoServer,
    FirewallHost,
    attach_with_published_port,
    connects,
    find_firewall_troubles,
    find_skip_reason,
    resolves,
    set_br_netfilter,
)
from netns.fixtures.tools import (
    Capture,
    assert_succeeds,
    in_namespace,
    pings,
    set_sysctls,
    wait_until,
)
from support.matrix import deep_only

HOST, GATEWAY, PORT = Underlay.ipv4(1), Underlay.ipv4(3), 9000
PROBE_PORT = (61783).to_bytes(2, "big")


def run(host, line):
    if "iptables" in line and not shutil.which("iptables"):
        pytest.skip("no iptables; `make test-system` fetches it")
    if "-legacy" in line and host.run("sh", "-c", "iptables-legacy -S").returncode:
        pytest.skip("not on this machine: iptables-legacy, or its tables in the kernel")
    return assert_succeeds(host.run("sh", "-ec", line))


def wait_for_no_trouble(node):
    wait_until(lambda: not find_firewall_troubles(node), 20, "the end of the troubles")


def assert_no_trouble_arises(node):
    deadline = time.monotonic() + 2
    while time.monotonic() < deadline:
        assert find_firewall_troubles(node) == {}
        time.sleep(0.1)


class Setup:
    """A host with two containers, one with a published port, and the host's default gateway."""

    def __init__(self, site: Site, rules: str, *, is_bridge_filtered: bool = True):
        self.network, _, self.gateway = site.underlay.hosts
        self.network.ip(f"route add default via {GATEWAY}")
        set_br_netfilter(self.network, is_bridge_filtered)
        run(self.network, rules)
        self.node = site.host(1, *AUTO)
        self.web = attach_with_published_port(self.node, site.box(), 8080, PORT)
        self.client = self.node.attach(site.box())
        for server in (self.web, self.gateway):
            site.enter_context(EchoServer(server, PORT))

    def assert_everything_works(self):
        server = self.node.address()
        wait_until(lambda: resolves(self.client, server, "web.mesh.internal"), 20, "DNS")
        assert resolves(self.client, server, "web.mesh.internal", "+tcp")
        assert connects(self.client, self.web.address, PORT, 10)
        assert connects(self.client, GATEWAY, PORT, 10)
        assert connects(self.gateway, HOST, 8080, 10)


def build_nft_rules(hook, rules, policy="accept"):
    chain = f"chain own_{hook} {{ type filter hook {hook} priority 0; policy {policy}; {rules} }}"
    return f"nft 'table inet own {{ {chain}; }}'"


DEFAULT_DROP = "iptables -P INPUT DROP; iptables -P FORWARD DROP; iptables -A INPUT -i lo -j ACCEPT"
BLOCKING = {
    "iptables": DEFAULT_DROP,
    "iptables-legacy": DEFAULT_DROP.replace("iptables", "iptables-legacy"),
    "nftables": "; ".join(
        (
            build_nft_rules("input", 'iifname "meshbr0" reject;'),
            build_nft_rules("forward", "icmp type echo-request accept; reject;"),
        )
    ),
}


@deep_only(cases=["iptables-legacy"])
@pytest.mark.parametrize("name", BLOCKING)
def test_drops_are_found_without_traffic_and_the_command_ends_them(site, name):
    setup = Setup(site, BLOCKING[name])
    wait_until(lambda: len(find_firewall_troubles(setup.node)) == 2, 20, "both troubles")
    command = setup.node.trouble("host-firewall")["command"]
    assert command in setup.node.run_cli("attach", site.box().pid).stderr
    run(setup.network, command)
    wait_for_no_trouble(setup.node)
    setup.assert_everything_works()


def test_trouble_outlasts_a_partial_fix_and_pings(site):
    rules = "iptables -P FORWARD DROP; iptables -A FORWARD -p icmp -j ACCEPT"
    setup = Setup(site, rules)
    setup.node.trouble("bridge-filtered")
    run(setup.network, "iptables -I FORWARD -i meshbr0 -o meshbr0 -j ACCEPT")
    wait_until(lambda: "bridge-filtered" not in setup.node.troubles(), 20, "bridged traffic")
    assert pings(setup.client, GATEWAY)
    assert set(find_firewall_troubles(setup.node)) == {"host-firewall"}


@pytest.mark.parametrize("dropped", ["replies", "published ports"])
def test_drops_towards_containers_are_reported_until_a_packet_passes(site, dropped):
    status = "snat" if dropped == "replies" else "dnat"
    rules = build_nft_rules("forward", f'oifname "meshbr0" ct status {status} drop;')
    setup = Setup(site, rules, is_bridge_filtered=False)
    flow = (setup.client, GATEWAY, PORT) if dropped == "replies" else (setup.gateway, HOST, 8080)
    wait_until(lambda: connects(*flow) or find_firewall_troubles(setup.node), 20, "the trouble")
    run(setup.network, "nft add table ip unrelated")
    time.sleep(0.5)
    run(setup.network, find_firewall_troubles(setup.node)["host-firewall"]["command"])
    setup.assert_everything_works()
    wait_for_no_trouble(setup.node)


def test_firewall_that_passes_real_traffic_is_not_reported_after_later_changes(site):
    rules = build_nft_rules("forward", f"meta nfproto ipv4 ct state new tcp dport != {PORT} drop;")
    setup = Setup(site, rules)
    setup.node.trouble("host-firewall")
    setup.assert_everything_works()
    wait_for_no_trouble(setup.node)
    run(setup.network, "nft add table ip unrelated")
    assert_no_trouble_arises(setup.node)


@deep_only(cases=["accept"])
@pytest.mark.parametrize("verdict", ["accept", "reject"])
def test_probes_are_few_and_stay_within_the_host(site, verdict):
    setup = Setup(site, "true")
    for _ in range(8):
        setup.node.attach(site.box())
    assert "meshnet_probe" not in run(setup.network, "nft list tables")
    captures = [site.enter_context(Capture(each)) for each in (setup.web, setup.gateway)]
    log = f"th sport 61783 counter name logged {verdict};"
    rules = "; ".join(build_nft_rules(hook, log) for hook in ("input", "forward"))
    run(setup.network, f"nft 'table inet own {{ counter logged {{ }}; }}'; {rules}")

    def count_logged():
        setup.node.report()
        return int(run(setup.network, "nft list counter inet own logged").split()[-5])

    wait_until(count_logged, 20, "the probes")
    time.sleep(1.5)
    logged = count_logged()
    assert [count_logged() for _ in range(10)] == [logged] * 10
    assert bool(find_firewall_troubles(setup.node)) == (verdict == "reject")
    for frame in (frame for capture in captures for frame in capture.frames()):
        assert PROBE_PORT not in (frame[34:36], frame[54:56])
    assert "10.32.0.0" not in run(setup.network, "ip neigh")


def test_docker_rules_are_detected_and_the_fix_survives_a_docker_restart(site, scratch):
    if not Docker.is_available():
        pytest.skip("no dockerd; `make test-system` fetches it")
    network = site.underlay.hosts[0]
    set_br_netfilter(network, True)
    set_sysctls(network, "net.ipv4.ip_forward=0")
    near = site.host(1, "--bridge", "meshbr0")
    far = site.host(2, "--address", "10.32.0.2/24", target=1)
    with Docker(network, scratch):
        assert_no_trouble_arises(near)
        inside = site.enter_context(container(network, 10))
        command = near.trouble("bridge-filtered")["command"]
        assert not pings(far.namespace, inside.ipv4)
        run(network, command)
        wait_until(lambda: pings(far.namespace, inside.ipv4), 20, "the container")
    with Docker(network, scratch):
        assert pings(far.namespace, inside.ipv4)
        wait_for_no_trouble(near)


def test_ipv6_bridged_traffic_is_probed_separately(site):
    setup = Setup(site, "ip6tables -P FORWARD DROP")
    address = setup.web.addresses[1].partition("/")[0]
    run(setup.network, setup.node.trouble("bridge-filtered")["command"])
    wait_for_no_trouble(setup.node)
    assert setup.client.reaches(address)


@pytest.fixture
def ufw_host(site):
    if reason := find_skip_reason():
        pytest.skip(reason)
    with contextlib.closing(FirewallHost(site.underlay.hosts[0], site.directory / "root")) as host:
        yield host


@deep_only
def test_joining_host_is_told_its_own_ports_for_ufw_that_allows_forwarding(site, ufw_host):
    ufw_host.check_output("ufw default allow routed")
    ufw_host.enable("ufw")
    site.host(2, *AUTO)
    options = ("--listen", ":7000", "--workers", "2", "--fastpath-port", "7100")
    command = site.host(1, *AUTO, *options, target=2).trouble("host-firewall")["command"]
    assert {"7000/tcp", "7000:7001/udp", "7100/udp"} <= set(command.split())
    ufw_host.check_output("ufw disable; iptables -P FORWARD DROP")
    assert in_namespace(ufw_host.network, survey_firewall).manager == ""


def test_blocked_peer_is_reported_on_a_host_without_a_bridge(site, ufw_host):
    ufw_host.enable("ufw")
    one, peer = site.host(1, "--address", "10.32.0.1/24"), site.underlay.hosts[1]
    wait_until(lambda: connects(peer, HOST, 6783) or find_firewall_troubles(one), 20, "a trouble")
    ufw_host.check_output(one.trouble("host-firewall")["command"])
    assert connects(peer, HOST, 6783, 10)
    wait_for_no_trouble(one)
