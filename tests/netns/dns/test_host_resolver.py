"""Mesh DNS and the host's resolver: resolv.conf files, and a real systemd-resolved."""

from ipaddress import ip_interface

import pytest

from meshnet.cli.lab.hosts import terminate
from netns.fixtures.bare_host import COMMAND
from netns.fixtures.naming import (
    UPSTREAM,
    find_skip_reason,
    has_resolved,
    parse_dig,
    start_resolved,
    start_upstream,
)
from netns.fixtures.tools import wait_until
from support.matrix import deep_only

pytestmark = pytest.mark.skipif(bool(find_skip_reason()), reason=find_skip_reason())


@pytest.fixture
def host(site):
    start_upstream(site)
    return site.bare_host(1)


def get_dns_report(host):
    return host.report()["dns"]


@deep_only
def test_named_namespace_uses_the_hosts_current_upstream_servers(host):
    host.check_output("rm -f /etc/resolv.conf; echo 'search corp.example' > /etc/resolv.conf")
    host.check_output(f"{COMMAND} install --nickname one && ip netns add web && meshnet attach web")
    host.check_output("ip netns exec web ping -c 1 -w 5 one")

    def query_external_name():
        return parse_dig(
            host.check_output("ip netns exec web dig +search wiki.corp.example.")
        ).status

    assert query_external_name() == "SERVFAIL"
    own = get_dns_report(host)["listen"][0].removesuffix(":53")
    host.check_output(f"printf 'nameserver %s\\n' {own} 192.0.2.77 {UPSTREAM} > /etc/resolv.conf")
    wait_until(
        lambda: query_external_name() == "NOERROR", 10, "a response via the new upstream servers"
    )
    assert "198.51.100.8" in host.check_output("ip netns exec web getent hosts wiki")
    wait_until(
        lambda: get_dns_report(host)["upstreams"] == ["192.0.2.77:53", f"{UPSTREAM}:53"],
        5,
        "the upstreams",
    )

    host.check_output(
        "ip netns add db && meshnet attach db && ip netns del web && meshnet reset --force"
    )
    assert host.run("test -e /etc/netns").returncode == 1


@pytest.mark.skipif(not has_resolved(), reason="not on this machine: systemd-resolved")
def test_host_resolves_via_systemd_resolved_and_uninstall_restores_it(site, host):
    def resolve(name):
        return host.run(f"getent ahostsv4 {name}").stdout.partition(" ")[0]

    restart_resolved = start_resolved(site, host)
    host.check_output("ip link add theirs up type bridge")
    before = host.check_output("resolvectl dns; resolvectl domain")
    host.check_output(f"{COMMAND} install --nickname one --bridge theirs && ip netns add web")
    address = host.check_output("meshnet attach web").partition("/")[0]
    wait_until(lambda: resolve("web") == address, 10, "the name")
    assert "web.mesh.internal" in host.check_output(f"getent hosts {address}")
    assert "used by this host too" in host.check_output("meshnet status -v")
    assert resolve("www.example.com") == "198.51.100.7"
    assert "198.51.100.7" in host.check_output("ip netns exec web getent ahostsv4 www.example.com")
    assert "nameserver 127.0.0.53" not in host.check_output(
        "ip netns exec web cat /etc/resolv.conf"
    )
    upstreams = ["127.0.0.53:53", f"{UPSTREAM}:53"]
    wait_until(lambda: get_dns_report(host)["upstreams"] == upstreams, 5, "the upstreams")

    restart_resolved()
    wait_until(lambda: resolve("web") == address, 10, "the name after resolved restarts")

    host.check_output("kill -9 $(cut -d ' ' -f 1 /run/meshnet.pid); resolvectl flush-caches")
    assert resolve("www.example.com") == "198.51.100.7"
    host.check_output("meshnet install")
    wait_until(
        lambda: get_dns_report(host)["is_on_host"], 10, "adoption of the existing DNS setting"
    )
    host.check_output("meshnet uninstall --yes")
    assert host.check_output("resolvectl dns; resolvectl domain") == before


@pytest.mark.skipif(not has_resolved(), reason="not on this machine: systemd-resolved")
def test_container_resolves_the_domain_that_systemd_resolved_routes_to_a_vpn(site, host):
    host.check_output("rm -f /etc/hosts; echo 127.0.1.1 wiki.corp.example > /etc/hosts")
    start_resolved(site, host)
    vpn = site.box()
    host.network.ip(
        f"link add tun0 up type veth peer name eth0 netns {vpn.pid}",
        "addr add 172.30.0.1/24 dev tun0",
    )
    vpn.ip("addr add 172.30.0.53/24 dev eth0", "link set eth0 up")
    options = ("--no-daemon", "--conf-file=/dev/null", "--no-resolv", "--no-hosts", "--local=/#/")
    site.callback(
        terminate, [vpn.start("dnsmasq", *options, "--host-record=git.vpn.test,10.9.9.9")]
    )
    host.check_output("resolvectl domain tun0 '~vpn.test' && resolvectl dns tun0 172.30.0.53")
    host.check_output(f"{COMMAND} install && ip netns add web && meshnet attach web")

    def dig(*args):
        return parse_dig(host.check_output(f"ip netns exec web dig {' '.join(args)}"))

    wait_until(lambda: dig("git.vpn.test").answers == ["10.9.9.9"], 30, "the VPN's name")
    assert dig("www.example.com").answers == ["198.51.100.7"]
    assert dig("wiki.corp.example").answers == ["198.51.100.8"]
    assert dig("nobody").status == "NXDOMAIN"
    # No host owns this overlay address, so the node forwards the query.
    wait_until(lambda: get_dns_report(host)["is_on_host"], 30, "split DNS on the bridge")
    prefix = ip_interface(f"{get_dns_report(host)['listen'][1][1:-4]}/64").network
    assert dig("-x", str(prefix[-2])).status == "NXDOMAIN"


@pytest.mark.skipif(not has_resolved(), reason="not on this machine: systemd-resolved")
def test_dns_servers_of_an_external_bridge_are_preserved(site, host):
    start_resolved(site, host)
    host.check_output("ip link add theirs up type bridge && resolvectl dns theirs 192.0.2.77")
    host.check_output(f"{COMMAND} install --bridge theirs")

    def find_trouble():
        troubles = host.report()["troubles"]
        return next((row for row in troubles if row["id"] == "dns-not-on-host"), None)

    text = wait_until(find_trouble, 10, "the trouble dns-not-on-host")["text"]
    assert "theirs" in text
    assert "192.0.2.77" in text
    host.check_output("meshnet uninstall --yes")
    assert host.check_output("resolvectl dns theirs").endswith(": 192.0.2.77\n")
