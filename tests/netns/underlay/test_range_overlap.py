"""The overlay's range does not cut a host off from its DNS servers, gateway or connected hosts.

The hosts are in 192.0.2.0/24. The third is a router, which holds the addresses in the range.
"""

import contextlib
import subprocess
import sys
from ipaddress import ip_address, ip_network

import pytest

from meshnet.cli.lab.hosts import Namespace, Underlay, terminate
from meshnet.errors import ApiError
from netns.fixtures.attaching import AUTO, Host
from netns.fixtures.bare_host import COMMAND
from netns.fixtures.naming import has_resolved, start_resolved
from netns.fixtures.tools import assert_succeeds, pings, wait_until
from netns.fixtures.vpn import TIMEOUT_S, add_tunnel, configure, dump_routing, get_route
from support.matrix import deep_only

ROUTER, OTHER_ROUTER = Underlay.ipv4(3), "192.0.2.254"
RESOLVER, CLIENT, GATEWAY = "10.40.0.53", "10.41.0.9", "10.42.0.1"
RESOLVER_IPV6 = "fd32::53"
# A dual-stack socket, as some SSH servers use, sees an IPv4 client as an IPv4-mapped address.
_SERVER = """import socket, time
server = socket.create_server(("", 2222), family=socket.AF_INET6, dualstack_ipv6=True)
print(flush=True)
connection = server.accept()
print(flush=True)
time.sleep(600)"""
_CLIENT = f"""import socket, sys, time
connection = socket.create_connection((sys.argv[1], 2222), source_address=("{CLIENT}", 0))
time.sleep(600)"""


class ResolverView(Namespace):
    """An existing network namespace whose processes see ``file`` as /etc/resolv.conf."""

    def __init__(self, namespace, file):
        self._holder, self.file = namespace._holder, file

    def command(self, *arguments):
        script = f'mount --bind {self.file} /etc/resolv.conf && exec "$@"'
        return super().command("unshare", "--mount", "sh", "-c", script, "sh", *arguments)

    def set_resolvers(self, *servers):
        self.file.write_text("".join(f"nameserver {server}\n" for server in servers))


@pytest.fixture
def namespace(site):
    """Return the second host's namespace, with a default route via the router."""
    view = ResolverView(site.underlay.hosts[1], site.directory / "resolv.conf")
    view.set_resolvers()
    view.ip(f"route add default via {ROUTER}")
    addresses = (RESOLVER, CLIENT, GATEWAY, OTHER_ROUTER)
    site.underlay.hosts[2].ip(*(f"addr add {address}/32 dev lo" for address in addresses))
    return view


@contextlib.contextmanager
def connected_client(site, namespace):
    server = namespace.start(sys.executable, "-c", _SERVER, stdout=subprocess.PIPE)
    with server.stdout:
        server.stdout.readline()
        client = site.underlay.hosts[2].start(sys.executable, "-c", _CLIENT, Underlay.ipv4(2))
        server.stdout.readline()
    try:
        yield
    finally:
        terminate([client, server])


def wait_for_route(namespace, address, expected):
    wait_until(
        lambda: expected in get_route(namespace, address), TIMEOUT_S, f"{address}: {expected}"
    )


@pytest.mark.parametrize("dependency", ["resolver", "gateway", "connection"])
def test_first_host_avoids_the_range_of_a_dependency(site, namespace, dependency):
    if dependency == "resolver":
        namespace.set_resolvers(RESOLVER)
    elif dependency == "gateway":
        namespace.ip(f"route replace default via {GATEWAY} dev eth0 onlink")
    else:
        site.enter_context(connected_client(site, namespace))
    host = site.start_node(2, *AUTO, namespace=namespace)
    assert ip_address(host.address()) in ip_network("10.160.0.0/12")
    assert not host.troubles()


@deep_only
@pytest.mark.skipif(not has_resolved(), reason="not on this machine: systemd-resolved")
def test_servers_behind_systemd_resolved_count_even_for_single_domains(site, namespace):
    host = site.bare_host(2)
    start_resolved(site, host)
    add_tunnel(namespace)
    host.check_output(f"resolvectl dns eth0 {RESOLVER}")
    host.check_output("resolvectl domain vpn0 '~corp.example'")
    host.check_output("resolvectl dns vpn0 10.170.0.53:5353#dns.corp.example")
    before = dump_routing(namespace)
    host.check_output(f"{COMMAND} install")
    assert host.report()["ipam"]["range"] == "198.18.0.0/15"
    host.check_output("resolvectl dns vpn0 198.18.0.53")
    wait_for_route(namespace, "198.18.0.53", f"via {ROUTER}")
    host.check_output("meshnet uninstall")
    assert dump_routing(namespace) == before


@deep_only
def test_joining_host_keeps_its_routes_until_reset(site, namespace):
    first = site.host(1, *AUTO)
    namespace.set_resolvers(RESOLVER)
    before = dump_routing(namespace)
    with connected_client(site, namespace):
        host = site.start_node(2, *AUTO, Underlay.ipv4(1), namespace=namespace)
        host.address()
    assert pings(namespace, first.address())
    for address in (RESOLVER, CLIENT):
        assert pings(namespace, address)
        assert address in host.trouble("range-overlap")["text"]
        with pytest.raises(ApiError):
            first.attach(site.box(), address)

    # Without containers, the bridge goes with the node, as at a reboot.
    host.stop()
    assert dump_routing(namespace) == before
    host.start()
    host.address()
    assert pings(namespace, RESOLVER)
    assert pings(namespace, CLIENT)

    for gateway in (OTHER_ROUTER, GATEWAY):
        namespace.ip(f"route replace default via {gateway} dev eth0 onlink")
        wait_for_route(namespace, CLIENT, f"via {gateway}")
        assert pings(namespace, RESOLVER)
    wait_for_route(namespace, GATEWAY, "dev eth0")

    namespace.ip(
        f"route replace default nexthop via {OTHER_ROUTER} dev eth0 "
        "nexthop via 10.42.0.2 dev eth0 onlink"
    )
    wait_for_route(namespace, "10.42.0.2", "dev eth0")
    namespace.ip(f"route replace default via {ROUTER}")
    wait_for_route(namespace, CLIENT, f"via {ROUTER}")

    # Neither the rules for containers nor strict rp_filter stop the client from connecting again.
    host.attach(site.box())
    namespace.run("sysctl", "-w", "net.ipv4.conf.all.rp_filter=1")
    assert pings(site.underlay.hosts[2], Underlay.ipv4(2), "-I", CLIENT)
    assert pings(namespace, RESOLVER)
    host.stop()
    assert pings(namespace, CLIENT)
    assert_succeeds(host.run_cli("reset", "--force", "--state-dir", host.directory / "state"))
    assert dump_routing(namespace) == before
    assert not (host.directory / "state").exists()


def test_host_route_to_the_gateway_does_not_keep_a_host_from_joining(site, namespace):
    first = site.host(1, *AUTO)
    namespace.ip(f"route add {GATEWAY} dev eth0", f"route replace default via {GATEWAY}")
    host = site.start_node(2, *AUTO, Underlay.ipv4(1), namespace=namespace)
    assert pings(first.namespace, host.address())
    assert pings(namespace, GATEWAY)
    assert GATEWAY in host.trouble("wrong-routes")["text"]


def test_pinned_resolver_follows_a_vpn_in_both_families(site, namespace):
    router = site.underlay.hosts[2]
    router.ip(f"addr add {RESOLVER_IPV6}/128 dev lo", "addr add fe80::1/64 dev eth0 nodad")
    namespace.ip("route add default via fe80::1 dev eth0")
    namespace.set_resolvers(RESOLVER, RESOLVER_IPV6)
    site.start_node(2, "--address", "10.32.0.2/12", "--address", "fd32::2/64", namespace=namespace)
    for address in (RESOLVER, RESOLVER_IPV6):
        assert "dev eth0" in get_route(namespace, address)
    add_tunnel(namespace)
    wg_quick = (
        "route add default dev vpn0 table 51820",
        "rule add not fwmark 51820 table 51820",
        "rule add table main suppress_prefixlength 0",
    )
    configure(namespace, wg_quick)
    wait_until(lambda: str(dump_routing(namespace)).count("lookup 6784") == 2, TIMEOUT_S, "rules")
    for address in (RESOLVER, RESOLVER_IPV6):
        wait_for_route(namespace, address, "dev vpn0")
    for address in ("10.32.0.9", "fd32::9"):
        wait_for_route(namespace, address, "dev mesh0")


def test_pin_never_shadows_an_overlay_endpoint_silently(site, namespace):
    first = site.host(1, *AUTO)
    first.attach(site.box(), RESOLVER)
    namespace.set_resolvers(RESOLVER)
    host = site.start_node(2, *AUTO, Underlay.ipv4(1), namespace=namespace)
    trouble = host.trouble("endpoint-shadowed")
    assert "dev eth0" in get_route(namespace, RESOLVER)
    assert namespace.run("sh", "-c", trouble["command"]).returncode == 0
    wait_until(lambda: not host.troubles(), TIMEOUT_S, "the troubles to clear")
    assert "dev meshbr0" in get_route(namespace, RESOLVER)

    # A container that the host is told to use as its DNS server is no conflict.
    server = first.attach(site.box()).address
    namespace.set_resolvers(RESOLVER, server)
    host.stop()
    host.start()
    host.address()
    for address in (RESOLVER, server):
        wait_for_route(namespace, address, "dev meshbr0")
    assert pings(namespace, server)
    wait_until(lambda: not host.troubles(), TIMEOUT_S, "no troubles")


def test_existing_mesh_keeps_the_former_default_range_and_its_ipv6_addresses(site):
    site.underlay.hosts[0].ip("route add 10.0.0.0/8 dev eth0")
    host = site.host(1, *AUTO, "--ipalloc-range", "100.96.0.0/12")
    host.attach(site.box())
    for stop in (Host.stop, Host.lose_state):
        stop(host)
        host = site.host(1, *AUTO)
        ipv4, _ipv6 = host.attach(site.box()).addresses
        assert ip_network(ipv4, strict=False) == ip_network("100.96.0.0/12")
