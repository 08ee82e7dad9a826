"""An office's names resolve through a subnet route, for containers, programs and hosts."""

import pytest

from meshnet.cli.lab.hosts import Underlay, terminate
from netns.fixtures import programs
from netns.fixtures.bare_host import COMMAND
from netns.fixtures.naming import (
    find_skip_reason,
    has_resolved,
    parse_dig,
    start_resolved,
    start_upstream,
)
from netns.fixtures.office import (
    ACCEPT,
    PREFIXES,
    SERVER,
    TIMEOUT_S,
    Lan,
    add_routes,
    start_gateway,
)
from netns.fixtures.programs import SECRET
from netns.fixtures.tools import assert_succeeds, set_sysctls, wait_until, wait_until_equal
from support.matrix import deep_only

pytestmark = pytest.mark.skipif(bool(find_skip_reason()), reason=find_skip_reason())

# The public server has another address for this name, which reveals a leak.
NAME, PUBLIC_ADDRESS = "wiki.corp.example", "198.51.100.8"
ZONES = "corp.example", "100.51.198.in-addr.arpa"
DNSMASQ = "dnsmasq", "--no-daemon", "--conf-file=/dev/null", "--no-resolv", "--no-hosts"


def start_office(site, version):
    """Return the gateway, and the process of the office's DNS server."""
    lan = Lan(site)
    process = lan.server.start(*DNSMASQ, "--local=/#/", f"--host-record={NAME},{SERVER[4]}")
    site.callback(terminate, [process])
    add_routes(gateway := start_gateway(site, lan, 1), 1)
    for zone in ZONES:
        assert_succeeds(gateway.run_cli("dns", "forward", zone, SERVER[version]))
    return gateway, process


@pytest.mark.skipif(not has_resolved(), reason="not on this machine: systemd-resolved")
@deep_only(cases=["6"])
@pytest.mark.parametrize("version", PREFIXES)
def test_containers_follow_a_domain_and_the_host_only_with_its_consent(site, version):
    start_upstream(site)
    gateway, office_dns = start_office(site, version)
    host = site.bare_host(2)
    set_sysctls(host.network, "net.ipv6.conf.all.forwarding=1")
    start_resolved(site, host)
    host.check_output(f"umask 077; echo {SECRET[1]} >/root/password")
    options = " ".join(("--password-file /root/password", *ACCEPT, Underlay.ipv4(1)))
    host.check_output(f"{COMMAND} install {options} && ip netns add web && meshnet attach web")

    def dig(words):
        return parse_dig(host.run(f"ip netns exec web dig {words}").stdout)

    def resolve_on_host():
        return host.run(f"resolvectl flush-caches; getent ahostsv4 {NAME}").stdout.partition(" ")[0]

    wait_until_equal(lambda: dig(NAME).answers, [SERVER[4]], TIMEOUT_S, "the office's name")
    assert dig(f"+tcp -x {SERVER[4]}").answers == [f"{NAME}."]
    assert dig("www.example.com").answers == ["198.51.100.7"]
    assert resolve_on_host() == PUBLIC_ADDRESS

    host.check_output(f"meshnet install --accept-domains {ZONES[0]}")
    wait_until_equal(resolve_on_host, SERVER[4], TIMEOUT_S, "the name on the host")
    assert f"--accept-domains={ZONES[0]}" in host.check_output("meshnet join-command")

    host.check_output("kill $(cut -d ' ' -f 1 /run/meshnet.pid)")
    wait_until(lambda: host.run("meshnet report").returncode, TIMEOUT_S, "the node's exit")
    assert f"~{ZONES[0]}" in host.check_output("sleep 1; resolvectl domain")
    host.check_output("meshnet install")

    terminate([office_dns])
    assert (dig(NAME).status, resolve_on_host()) == ("SERVFAIL", "")
    assert_succeeds(gateway.run_cli("dns", "unforward", ZONES[0]))
    wait_until_equal(resolve_on_host, PUBLIC_ADDRESS, TIMEOUT_S, "the public server")
    assert dig(NAME).answers == [PUBLIC_ADDRESS]


@deep_only
def test_node_queries_another_port_only_within_its_routes(site):
    gateway, _ = start_office(site, 4)
    unrouted = site.underlay.hosts[2]
    for namespace, address in (unrouted, Underlay.ipv4(3)), (gateway.namespace, "198.51.100.1"):
        options = "--port=5353", f"--address=/#/{address}"
        site.callback(terminate, [namespace.start(*DNSMASQ, *options)])
        assert_succeeds(gateway.run_cli("dns", "forward", f"{address}.test", f"{address}:5353"))

    def dig(address):
        return parse_dig(
            gateway.namespace.run("dig", f"@{gateway.address()}", f"{address}.test").stdout
        )

    wait_until_equal(lambda: dig("198.51.100.1").answers, ["198.51.100.1"], TIMEOUT_S, "an answer")
    assert dig(Underlay.ipv4(3)).status == "SERVFAIL"
    rows = gateway.run_json("dns", "forwards")["domains"]
    hinted = [row["domain"] for row in rows if "--accept-routes" in row["detail"]]
    assert hinted == [f"{Underlay.ipv4(3)}.test"]


@deep_only
def test_program_resolves_the_name_through_its_own_route(site):
    programs.skip_unless_user_can_run()
    start_office(site, 4)
    command = *programs.RUN, *ACCEPT, "getent", "ahostsv4", NAME
    assert SERVER[4] in programs.run_as_user(site.underlay.hosts[1], *command).stdout
