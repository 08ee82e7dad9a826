"""Pods with an IPv6 range: their addresses, egress NAT, host ports and Services."""

import contextlib
from ipaddress import ip_address, ip_network

import pytest

from meshnet.cli.lab.hosts import Underlay
from netns.fixtures.pods import PodPlugin, start_node
from netns.fixtures.routing import call, delivers
from netns.fixtures.tools import set_sysctls, wait_until
from support.matrix import deep_only

pytestmark = pytest.mark.usefixtures("podman_socket")

RANGE = "2001:db8:42::/56"
NODE, OUTSIDE = Underlay.ipv6(1), Underlay.ipv6(3)
FORWARDING = "net.ipv6.conf.all.forwarding=1"
PROXY = """
table ip6 kube-proxy {{
  chain prerouting {{
    type nat hook prerouting priority -100;
    ip6 daddr fd96::1 tcp dport 80 dnat to {local}
    ip6 daddr {node} tcp dport 30002 dnat to [{remote}]:80
  }}
}}
"""
DROP_EGRESS = """
table ip6 operator {
  chain forward { type filter hook forward priority filter; oifname "eth0" drop; }
}
"""


@pytest.fixture(scope="module")
def plugin(tmp_path_factory):
    return PodPlugin(tmp_path_factory.mktemp("p"))


def get_ipv6(pod):
    [address] = (each.partition("/")[0] for each in pod.addresses if ":" in each)
    assert ip_address(address) in ip_network(RANGE)
    return address


@pytest.mark.parametrize("range_", ["10.244.0.0/16", RANGE], ids=["dual-stack", "ipv6-only"])
def test_egress_host_ports_and_services_work_over_ipv6(site, plugin, range_):
    first, second, outside = site.underlay.hosts
    for namespace in (first, second):
        set_sysctls(namespace, FORWARDING, "net.bridge.bridge-nf-call-ip6tables=0")
    option = f"--ipalloc-ipv6-range={RANGE}"
    one = start_node(site, 1, option, range_=range_)
    other = start_node(site, 2, option, range_=range_, target=1)
    local, client = plugin.add(one, site.box(), 8080), plugin.add(one, site.box())
    remote = plugin.add(other, site.box())
    routes = [route["dst"] for route in local.result["routes"]]
    assert routes == (["::/0"] if range_ == RANGE else ["0.0.0.0/0", "::/0"])
    assert len(local.addresses) == len(routes)
    gateway = local.result["ips"][-1]["gateway"]
    first.nft(PROXY.format(node=NODE, local=get_ipv6(local), remote=get_ipv6(remote)))

    assert call(local, remote, get_ipv6(remote)) == get_ipv6(local)
    assert call(local, outside, OUTSIDE) == NODE
    for source, via, backend, seen in (
        (outside, (NODE, 8080), local, OUTSIDE),
        (client, (NODE, 8080), local, get_ipv6(client)),
        (local, (NODE, 8080), local, gateway),
        (first, (NODE, 8080), local, NODE),
        (client, ("fd96::1", 80), local, get_ipv6(client)),
        (local, ("fd96::1", 80), local, gateway),
        (outside, (NODE, 30002), remote, gateway),
    ):
        assert call(source, backend, "::", 80, via=via) == seen, via
    outside.ip(f"route add {RANGE} via {NODE}")
    assert not delivers(outside, local, get_ipv6(local))

    second_interface = plugin.run(one, "ADD", client, variables={"CNI_IFNAME": "net1"})
    assert second_interface["routes"] == []
    assert " dev eth0 " in client.run("ip", "-6", "route", "show", "default").stdout

    one.stop()
    one.start()
    assert call(outside, local, "::", 80, via=(NODE, 8080)) == OUTSIDE
    assert plugin.run(one, "CHECK", local, prevResult=local.result) is None
    assert "container-cut-off" not in one.troubles()


def test_the_node_reports_disabled_forwarding_and_protects_ipv6_listeners(site, plugin):
    host = start_node(site, 1, f"--ipalloc-ipv6-range={RANGE}", f"--metrics=[{NODE}]:6782")
    outside = site.underlay.hosts[2]
    wait_until(lambda: "no-way-out" in host.troubles(), 30, "the trouble")
    set_sysctls(host.namespace, FORWARDING)
    wait_until(lambda: "no-way-out" not in host.troubles(), 30, "the end of the trouble")
    assert call(plugin.add(host, site.box()), outside, OUTSIDE) == NODE

    def publish(address, port):
        mapping = {"HostPort": port, "ContainerPort": 80, "HostIP": address}
        box = site.box()
        return box, plugin.run(host, "ADD", box, runtimeConfig={"portMappings": [mapping]})

    assert "code" in publish("", 6782)[1]
    (ipv4, _), (ipv6, _) = publish("0.0.0.0", 8080), publish(NODE, 8080)
    assert call(outside, ipv4, "0.0.0.0", 80, via=(Underlay.ipv4(1), 8080)) == Underlay.ipv4(3)
    assert call(outside, ipv6, "::", 80, via=(NODE, 8080)) == OUTSIDE


@deep_only
def test_a_node_with_ipv6_disabled_reports_that_its_pods_get_only_ipv4(site, plugin):
    set_sysctls(site.underlay.hosts[0], FORWARDING, "net.ipv6.conf.default.disable_ipv6=1")
    host = start_node(site, 1, f"--ipalloc-ipv6-range={RANGE}")
    assert len(plugin.add(host, site.box()).addresses) == 1
    assert host.namespace.run("sh", "-c", host.trouble("ipv6-disabled")["command"]).returncode == 0
    host.stop()
    host.start()
    assert get_ipv6(plugin.add(host, site.box()))
    assert "ipv6-disabled" not in host.troubles()


@deep_only
def test_the_printed_command_opens_another_firewall_for_ipv6_egress(site, plugin):
    first, _, outside = site.underlay.hosts
    set_sysctls(first, FORWARDING)
    host = start_node(site, 1, f"--ipalloc-ipv6-range={RANGE}", range_=RANGE)
    pod = plugin.add(host, site.box())
    first.nft(DROP_EGRESS)

    def find_trouble():
        with contextlib.suppress(OSError):
            call(pod, outside, OUTSIDE, timeout_s=0.3)
        return host.troubles().get("host-firewall")

    assert (
        first.run("sh", "-c", wait_until(find_trouble, 30, "the trouble")["command"]).stderr == ""
    )
    assert call(pod, outside, OUTSIDE) == NODE
