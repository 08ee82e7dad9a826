"""The boundary between the overlay and a host's other networks."""

import os
import shutil
import socket
import sys

import pytest

from meshnet.cli.lab.hosts import Underlay
from meshnet.linux.firewall import conntrack
from meshnet.linux.firewall.host_firewall import has_isolation
from netns.fixtures import tools
from netns.fixtures.attaching import AUTO
from netns.fixtures.forged_frames import ACK, FIN, INTERFACE, build_tcp
from netns.fixtures.policies import start_hosts
from netns.fixtures.routing import (
    BRIDGE_FILTERING,
    FORWARDING,
    add_network,
    call,
    delivers,
    get_ruleset,
    receive_all,
    wait_for_rules,
)
from netns.fixtures.tools import (
    Capture,
    get_error_line,
    in_namespace,
    mac_address,
    set_sysctls,
    udp_socket,
    wait_until,
)
from support.matrix import deep_only

HOST, OUTSIDE = Underlay.ipv4(1), Underlay.ipv4(3)
VXLAN_PORT = 6784
# The rules of Docker 20.10 for a Compose network without published ports.
DOCKER_RULES = """
-P FORWARD DROP
-N DOCKER-USER
-A FORWARD -j DOCKER-USER
-A FORWARD -o br-shop -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A FORWARD -i br-shop -j ACCEPT
"""


def route_in(site):
    """Return a LAN machine that routes the overlay's networks through the first host."""
    outside = site.underlay.hosts[2]
    outside.ip(f"route add 10.32.0.0/12 via {HOST}", f"route add fc00::/7 via {Underlay.ipv6(1)}")
    return outside


def add_docker_rules(namespace):
    """Imitate Docker's firewall on a host."""
    set_sysctls(namespace, f"{FORWARDING}=1")
    for line in DOCKER_RULES.strip().splitlines():
        assert namespace.run("iptables", *line.split()).returncode == 0


def get_ipv6(box):
    return box.addresses[1].partition("/")[0]


@pytest.mark.parametrize("options", [(), ("--bridge", "meshbr0")], ids=["tap", "bridge"])
def test_lan_neighbour_cannot_reach_the_hosts_overlay_addresses(site, options):
    addresses = ("10.32.0.1", "fd32::1")
    host = site.host(1, "--address", "10.32.0.1/12", "--address", "fd32::1/64", *options)
    outside = route_in(site)
    wait_for_rules(host, "fd32::1")
    for address in (HOST, Underlay.ipv6(1), *addresses):
        assert delivers(outside, host.namespace, address) == (address not in addresses)
    for address in addresses:
        assert delivers(host.namespace, host.namespace, address)
    assert host.report()["firewall"]["dropped"]["inbound"] == 2
    host.stop()
    assert get_ruleset(host) == ""


def test_forwarding_host_admits_only_replies_and_local_dns_queries(site):
    namespace = site.underlay.hosts[0]
    set_sysctls(namespace, f"{FORWARDING}=1", "net.ipv6.conf.all.forwarding=1")
    one, other = site.pair("--no-dns")
    web, outside = one.attach(site.box()), route_in(site)
    local = add_network(site, namespace, "podman0", "10.88.0", is_bridge=True)
    for sender in (outside, local):
        assert not delivers(sender, web, web.address)
        assert not delivers(sender, namespace, one.address())
    assert not delivers(outside, web, get_ipv6(web))
    assert delivers(local, namespace, one.address(), 53)
    assert not delivers(outside, namespace, one.address(), 53)
    # The operator's own routing out of the overlay needs no NAT.
    lan = add_network(site, namespace, "lan", "172.31.0", is_bridge=False)
    other.namespace.ip(f"route add 172.31.0.0/24 via {one.address()}")
    assert call(other.namespace, lan, lan.address) == other.address()

    # A forged source does not make a packet part of a connection within the overlay.
    with udp_socket(web, web.address, 7001) as inner:
        inner.sendto(b"opens the flow", (one.address(), 7000))
    outside.ip(f"addr add {web.address}/32 dev lo")
    with udp_socket(namespace, one.address(), 7000) as server:
        server.sendto(b"reply", (web.address, 7001))
        with udp_socket(outside, web.address, 7001) as forged:
            forged.sendto(b"forged", (one.address(), 7000))
        server.settimeout(0.5)
        with pytest.raises(TimeoutError):
            server.recv(100)


def test_forwarding_host_closes_its_container_bridges_until_they_are_exposed(site):
    namespace, settings = site.underlay.hosts[0], site.directory / "settings.toml"
    set_sysctls(namespace, f"{FORWARDING}=1", "net.ipv6.conf.all.forwarding=1")
    guest = add_network(site, namespace, "podman0", "10.88.0", is_bridge=True)
    namespace.ip("addr add fd88::1/64 dev podman0 nodad", "route add 10.89.0.0/24 via 10.88.0.2")
    guest.ip("addr add fd88::2/64 dev eth0 nodad", "route add default via fd88::1")
    guest.ip("addr add 10.89.0.2/32 dev eth0")  # The guest is the router of this network.
    settings.write_text("")
    one, other = site.host(1, *AUTO, "--config", str(settings)), site.host(2, *AUTO, target=1)
    web, client = one.attach(site.box(), names=["web"]), other.namespace
    ipv6 = next(each for each in one.report()["overlay_addresses"] if each.startswith("fd"))
    routers = {guest.address: one.address(), "10.89.0.2": one.address(), "fd88::2": ipv6}
    client.ip(*(f"route add {each} via {router}" for each, router in routers.items()))
    wait_until(lambda: all(tools.pings(client, each) for each in routers.values()), 30, "a path")

    def diagnose(source, address):
        port = f"[{address}]:7000" if ":" in address else f"{address}:7000"
        report = other.call_api("GET", "diagnose", source=source, destination=port, timeout_s=30)
        return next(row for row in report["checks"] if row["check"] == "firewall")

    for address in routers:
        assert not delivers(client, guest, address)
        finding = diagnose("host-2", address)
        assert (finding["status"], finding["cause"]) == ("failed", "bridge-isolated")
        assert f"--expose-to {address} " in finding["remedy"]
    assert not delivers(client, guest, guest.address, source=Underlay.ipv4(2))
    assert not delivers(web, guest, guest.address)
    assert one.report()["firewall"]["dropped"]["outbound"] == 5
    assert diagnose("web", guest.address)["cause"] == "bridge-isolated"
    assert call(namespace, guest, guest.address)
    assert diagnose("host-1", guest.address)["status"] == "ok"
    chain = "type nat hook prerouting priority dstnat; tcp dport 80 dnat to 10.88.0.2:7000"
    namespace.nft(f"table ip own {{ chain published {{ {chain}; }}; }}\n")
    assert call(client, guest, guest.address, via=(one.address(), 80))

    settings.write_text(f"expose-to = {list(routers)}\n")
    assert one.run_cli("reload").returncode == 0
    for address in routers:
        assert call(client, guest, address)
        assert diagnose("host-2", address)["status"] == "ok"


def test_no_isolation_admits_the_lan_but_opens_no_forwarding_for_it(site):
    set_sysctls(site.underlay.hosts[0], f"{FORWARDING}=0")
    host, outside = site.host(1, *AUTO, "--no-isolation"), route_in(site)
    web = host.attach(site.box())
    assert call(outside, host.namespace, host.address()) == OUTSIDE
    assert not delivers(outside, web, web.address)
    set_sysctls(host.namespace, f"{FORWARDING}=1")
    # The confinement consists of the chains `from_outside` and `to_outside`.
    wait_until(lambda: "_outside" not in get_ruleset(host), 15, "removal of the confinement")
    assert call(outside, web, web.address) == OUTSIDE


def test_guards_of_nat_and_dns_share_the_base_chains_of_isolation(site):
    host = site.host(1, *AUTO)
    host.attach(site.box())
    wait_until(lambda: "untranslated_dns" in get_ruleset(host), 15, "the DNS server's rules")
    listing = host.namespace.run("nft", "list ruleset ip").stdout
    assert all(name in listing for name in ("no_leak", "loopback_guard"))
    for hook in ("prerouting", "postrouting"):
        assert listing.count(f"type filter hook {hook} ") == 1


def test_part_of_the_range_that_is_routed_outside_is_unaffected(site):
    namespace = site.underlay.hosts[0]
    set_sysctls(namespace, f"{FORWARDING}=1")
    lan = add_network(site, namespace, "lan", "10.40.0", is_bridge=False)
    host = site.host(1, "--address", "10.32.0.1/12")
    wait_for_rules(host, "10.32.0.1")
    assert call(route_in(site), lan, lan.address) == OUTSIDE
    assert call(lan, namespace, "10.40.0.1") == lan.address


@deep_only(cases=["0"])
@pytest.mark.parametrize("bridge_filtering", [0, 1])
def test_exposed_network_reaches_containers_on_all_hosts(site, bridge_filtering):
    namespace, settings = site.underlay.hosts[0], site.directory / "settings.toml"
    for each in site.underlay.hosts[:2]:
        set_sysctls(each, f"{FORWARDING}=0", f"{BRIDGE_FILTERING}={bridge_filtering}")
    set_sysctls(namespace, "net.ipv6.conf.all.forwarding=1")
    settings.write_text(f'expose-to = ["{OUTSIDE}/32", "{Underlay.ipv6(3)}"]\n')
    one, other = site.host(1, *AUTO, "--config", str(settings)), site.host(2, *AUTO, target=1)
    far, outside = other.attach(site.box()), route_in(site)
    assert call(outside, far, far.address) == one.address()
    assert call(outside, far, get_ipv6(far))
    near = one.attach(site.box())
    assert call(outside, near, near.address) == OUTSIDE
    assert call(outside, namespace, one.address()) == OUTSIDE
    assert call(near, far, far.address) == near.address
    assert not delivers(
        add_network(site, namespace, "lan", "172.30.0", is_bridge=False), far, far.address
    )

    with udp_socket(far, port=7001) as server, udp_socket(outside) as client:
        client.sendto(b"request", (far.address, 7001))
        server.settimeout(10)
        server.sendto(b"reply", server.recvfrom(100)[1])
        assert receive_all(client, 10, limit=1)
        settings.write_text("")
        assert one.run_cli("reload").returncode == 0
        client.sendto(b"on the established flow", (far.address, 7001))
        assert receive_all(server, 0.5) == []
    assert not delivers(outside, far, far.address)


def test_unmasqueraded_network_sees_only_the_local_containers_own_addresses(site):
    namespace, settings = site.underlay.hosts[0], site.directory / "settings.toml"
    set_sysctls(namespace, f"{FORWARDING}=0")
    settings.write_text(f'no-masquerade-to = ["{OUTSIDE}/32"]\n')
    one, other = site.host(1, *AUTO, "--config", str(settings)), site.host(2, *AUTO, target=1)
    near, far, outside = one.attach(site.box()), other.attach(site.box()), route_in(site)
    private = add_network(site, namespace, "lan", "172.31.0", is_bridge=False)
    shop = add_network(site, namespace, "br-shop", "172.30.0", is_bridge=True)
    assert call(near, outside, OUTSIDE) == near.address
    assert call(near, private, private.address) == "172.31.0.1"

    with udp_socket(outside, port=7001) as server, udp_socket(near) as client:
        client.sendto(b"request", (OUTSIDE, 7001))
        server.settimeout(10)
        _, source = server.recvfrom(100)
        settings.write_text("no-masquerade = true\n")
        assert one.run_cli("reload").returncode == 0
        server.sendto(b"reply after the rules were rewritten", source)
        assert receive_all(client, 10, limit=1)
    assert call(near, private, private.address) == near.address
    far.ip(f"route add {OUTSIDE} via {one.address()}")
    for sender, receiver, address in (
        (far, outside, OUTSIDE),
        (outside, near, near.address),
        (near, shop, shop.address),
    ):
        assert not delivers(sender, receiver, address)

    settings.write_text("")
    assert one.run_cli("reload").returncode == 0
    assert call(near, outside, OUTSIDE) == HOST


@deep_only
@pytest.mark.parametrize("bridge_filtering", [0, 1])
def test_unmasqueraded_network_may_route_the_range_through_one_exposing_host(
    site, bridge_filtering
):
    for each in site.underlay.hosts[:2]:
        set_sysctls(each, f"{FORWARDING}=0", f"{BRIDGE_FILTERING}={bridge_filtering}")
    _, other = site.pair("--no-masquerade-to", OUTSIDE, "--expose-to", OUTSIDE)
    far, outside = other.attach(site.box()), route_in(site)
    assert call(far, outside, OUTSIDE) == far.address
    assert call(outside, far, far.address) == OUTSIDE


def test_only_an_exposure_that_names_a_container_bridge_opens_it(site):
    namespace = site.underlay.hosts[0]
    set_sysctls(namespace, f"{FORWARDING}=0")
    shop = add_network(site, namespace, "br-shop", "172.30.0", is_bridge=True)
    named = add_network(site, namespace, "br-named", "172.31.0", is_bridge=True)
    web = site.host(1, *AUTO, "--expose-to", "0.0.0.0/0,172.31.0.0/24").attach(site.box())
    assert delivers(web, named, named.address, timeout_s=10)
    assert not delivers(web, shop, shop.address)


@deep_only(cases=["iptables-legacy"])
@pytest.mark.parametrize("program", ["", "iptables", "iptables-legacy"])
def test_egress_opens_neither_other_bridges_nor_routing_for_other_hosts(
    site, program, tmp_path, monkeypatch
):
    namespace = site.underlay.hosts[0]
    set_sysctls(namespace, f"{FORWARDING}={int(bool(program))}")
    if program:
        if namespace.run("sh", "-c", f"{program} -S").returncode:
            pytest.skip(f"not on this machine: {program}, or its tables in the kernel")
        (tmp_path / "iptables").symlink_to(shutil.which(program))
        monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
        add_docker_rules(namespace)
    one, other = site.pair()
    web, remote = one.attach(site.box()), other.attach(site.box())
    database = add_network(site, namespace, "br-shop", "172.30.0", is_bridge=True)
    private = add_network(site, namespace, "lan", "172.31.0", is_bridge=False)
    remote.ip(f"route add 172.16.0.0/12 via {one.address()}")
    assert call(web, private, private.address) == "172.31.0.1"
    for sender, receiver in ((web, database), (remote, database), (remote, private)):
        assert not delivers(sender, receiver, receiver.address)
    assert one.report()["firewall"]["dropped"]["outbound"] == 3

    if program:
        namespace.run("iptables", "-F", "FORWARD")
        namespace.run("iptables", "-A", "FORWARD", "-j", "DOCKER-USER")
        assert web.reaches(private.address, within_s=15)
        one.run_cli("detach", web.pid)
        assert "meshnet" not in namespace.run("iptables", "-S").stdout


def test_overlay_on_the_uplink_bridge_leaves_other_forwarding_as_it_was(site):
    namespace = site.underlay.hosts[0]
    add_docker_rules(namespace)
    shop = add_network(site, namespace, "br-shop", "172.30.0", is_bridge=True)
    router = add_network(site, namespace, "br0", "172.31.0", is_bridge=True)
    private = add_network(site, namespace, "lan", "172.29.0", is_bridge=False)
    namespace.ip(f"route replace default via {router.address}")
    web = site.host(1, *AUTO, "--bridge", "br0").attach(site.box())
    assert call(shop, router, router.address) == shop.address
    assert call(web, private, private.address) == "172.29.0.1"
    for receiver in (shop, private):
        assert not delivers(router, receiver, receiver.address)


def test_no_isolation_leaves_inbound_traffic_to_dockers_firewall(site):
    namespace = site.underlay.hosts[0]
    add_docker_rules(namespace)
    shop = add_network(site, namespace, "br-shop", "172.30.0", is_bridge=True)
    web = site.host(1, *AUTO, "--no-isolation").attach(site.box())
    assert call(shop, web, web.address) == shop.address
    assert not delivers(route_in(site), web, web.address)
    assert not delivers(web, shop, shop.address)


@deep_only(cases=["no-isolation"])
@pytest.mark.parametrize("options", [(), ("--no-isolation",)], ids=["isolated", "no-isolation"])
def test_bridge_without_an_address_is_confined_behind_firewalld(site, options):
    namespace = site.underlay.hosts[0]
    set_sysctls(namespace, f"{FORWARDING}=1", "net.ipv4.conf.default.rp_filter=0")
    set_sysctls(namespace, "net.ipv4.conf.all.rp_filter=0")
    private = add_network(site, namespace, "lan", "172.31.0", is_bridge=False)
    one, other = site.host(1, "--bridge", "meshbr0", *options), site.host(2, *AUTO, target=1)
    remote, mac = other.attach(site.box()), mac_address(namespace, "meshbr0").hex(":")
    remote.ip(f"neigh add 10.32.0.77 lladdr {mac} dev ethmesh", "route add default via 10.32.0.77")
    wait_until(lambda: delivers(remote, private, private.address), 10, "routing by the host")
    namespace.nft("add table inet firewalld\n")
    wait_for_rules(one, "to_outside")
    assert not delivers(remote, private, private.address)


def test_confinement_outlasts_a_failure_of_iptables(site, tmp_path, monkeypatch):
    namespace, marker = site.underlay.hosts[0], tmp_path / "broken"
    if namespace.run("sh", "-c", "iptables-legacy -S").returncode:
        pytest.skip("not on this machine: iptables-legacy, or its tables in the kernel")
    wrapper, legacy = tmp_path / "iptables", shutil.which("iptables-legacy")
    wrapper.write_text(f'#!/bin/sh\n[ ! -e {marker} ] && exec {legacy} "$@"\n')
    wrapper.chmod(0o755)
    (tmp_path / "iptables-legacy").symlink_to(wrapper)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    add_docker_rules(namespace)
    shop = add_network(site, namespace, "br-shop", "172.30.0", is_bridge=True)
    host = site.host(1, *AUTO)
    host.attach(site.box())
    marker.touch()
    assert not delivers(host.attach(site.box()), shop, shop.address)


def test_reset_fails_and_can_be_repeated_if_rules_cannot_be_removed(site, tmp_path):
    host = site.host(1, *AUTO)
    host.attach(site.box())
    host.stop()
    (tmp_path / "nft").write_text("#!/bin/sh\nexit 1\n")
    (tmp_path / "nft").chmod(0o755)
    reset = (sys.executable, "-m", "meshnet.node.reset", "--api", str(host.api))
    reset += ("--state-dir", str(host.directory / "state"))
    failed = host.namespace.run("env", f"PATH={tmp_path}:{os.environ['PATH']}", *reset)
    assert "firewall" in get_error_line(failed, 1)
    assert host.namespace.run(*reset).returncode == 0
    assert "meshnet" not in get_ruleset(host)


def test_overlay_is_isolated_although_attach_cannot_start(site, monkeypatch):
    host = site.host(1, *AUTO)
    host.attach(site.box())
    host.stop()
    host.namespace.nft("flush ruleset\n")
    add_docker_rules(host.namespace)
    program = (
        "from unittest.mock import Mock; from meshnet import errors;"
        "from meshnet.features.attach import ports;"
        "ports.AttachmentStore = Mock(side_effect=errors.StateError('I/O error'));"
        "from meshnet.node.__main__ import main; main()"
    )
    monkeypatch.setattr(tools, "NODE", (sys.executable, "-c", program))
    host.start()
    host.trouble("feature-failed")
    wait_for_rules(host, "from_outside")
    accepts = ("iptables", "-S", "FORWARD")
    wait_until(lambda: "-o meshbr0" in host.namespace.run(*accepts).stdout, 30, "bridged traffic")


@deep_only(cases=["0"])
@pytest.mark.parametrize("bridge_filtering", [0, 1])
def test_container_on_a_subnet_may_reply_through_its_runtimes_bridge(site, bridge_filtering):
    namespace = site.underlay.hosts[0]
    set_sysctls(
        namespace, f"{BRIDGE_FILTERING}={bridge_filtering}", "net.ipv4.conf.all.rp_filter=2"
    )
    add_docker_rules(namespace)
    one, other = site.pair()
    web = add_network(site, namespace, "br-shop", "172.30.0", is_bridge=True)
    set_sysctls(web, "net.ipv4.conf.all.rp_filter=2")
    one.attach(web, "10.33.6.6/24")
    web.ip("route del 10.32.0.0/12")  # Release 3f6db9c did not add this route.
    for client in (one, other):
        assert call(client.namespace, web, web.address) == client.address()
    web.ip("addr add 10.33.6.7/32 dev lo")
    assert not delivers(web, namespace, one.address(), source="10.33.6.7")


def test_egress_works_when_the_uplink_is_a_bridge(site):
    namespace = site.underlay.hosts[0]
    set_sysctls(namespace, f"{FORWARDING}=0")
    web = site.host(1, *AUTO).attach(site.box())
    router = add_network(site, namespace, "vmbr0", "172.30.0", is_bridge=True)
    namespace.ip(f"route replace default via {router.address}")
    assert web.reaches(router.address)


def test_packets_that_nat_skips_do_not_leave_with_the_containers_address(site):
    host, outside = site.host(1, *AUTO), site.underlay.hosts[2]
    web = host.attach(site.box())
    with Capture(outside) as capture, open_raw_tcp_socket(web) as raw:
        # A FIN for which conntrack has no entry, as after the entry has expired.
        raw.sendto(bytes.fromhex("c000 0050 00000001 00000001 5011 1000 0000 0000"), (OUTSIDE, 0))
        assert web.reaches(OUTSIDE)
        assert not capture.has(socket.inet_aton(web.address) + socket.inet_aton(OUTSIDE))


def test_transit_traffic_that_the_host_did_not_forward_before_is_dropped_and_counted(site):
    namespace = site.underlay.hosts[0]
    set_sysctls(namespace, f"{FORWARDING}=0")
    lan = add_network(site, namespace, "lan", "10.40.0", is_bridge=False)
    host = site.host(1, *AUTO)
    host.attach(site.box())
    assert not delivers(lan, site.underlay.hosts[2], OUTSIDE)
    assert host.report()["firewall"]["discarded"]["transit"]


def test_drops_of_the_rules_for_nat_and_services_are_counted(site):
    # The confinement of a host that did not forward would drop the untranslated packet first.
    set_sysctls(site.underlay.hosts[0], f"{FORWARDING}=1")
    host = site.host(1, *AUTO)
    web = host.attach(site.box())
    host.call_api("POST", "services/create", name="shop", ports=["80:8080"], select=["role=shop"])
    vip = host.call_api("GET", "services/show", name="shop")["service"]["addresses"][0]
    wait_for_rules(host, "meshnet_services")
    header = mac_address(host.namespace, "meshbr0") + mac_address(web, INTERFACE)

    def is_counted(destination, reason):
        wire.send(header + build_tcp(web.address, destination, (40000, 80), FIN | ACK))
        return host.report()["firewall"]["discarded"][reason]

    with tools.raw_socket(web, INTERFACE) as wire:
        wait_until(lambda: is_counted(OUTSIDE, "untranslated"), 15, "the counter of egress NAT")
        wait_until(lambda: is_counted("127.0.0.1", "loopback"), 15, "the guard's counter")
        wait_until(lambda: is_counted(vip, "unbalanced"), 15, "the balancer's counter")
        wait_until(lambda: is_counted("169.254.32.53", "misdirected"), 15, "the DNS counter")


def open_raw_tcp_socket(box):
    return in_namespace(
        box, lambda: socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_TCP)
    )


@pytest.mark.parametrize("version", [4, 6])
def test_no_icmp_error_quotes_a_packet_to_the_tunnel_port(site, version):
    host = site.host(1, *AUTO, "--fastpath", "vxlan")
    outside, address = site.underlay.hosts[2], HOST if version == 4 else Underlay.ipv6(1)
    chain = "chain in { type filter hook input priority -50; udp dport 6784-6785 reject; }"
    rejection = f"table inet own {{ {chain}; }}"

    def is_quoted(port):
        with udp_socket(outside, "0.0.0.0" if version == 4 else "::") as sender:
            sender.connect((address, port))
            sender.send(b"decrypted frame")
            sender.settimeout(0.5)
            with pytest.raises((ConnectionRefusedError, TimeoutError)) as raised:
                sender.recv(100)
        return raised.type is ConnectionRefusedError

    host.namespace.nft(rejection + "\n")
    assert is_quoted(VXLAN_PORT + 1)
    assert not is_quoted(VXLAN_PORT)
    host.namespace.nft(f"flush ruleset\n{rejection}\n")
    wait_for_rules(host, "destination-unreachable")
    wait_until(lambda: not is_quoted(VXLAN_PORT), 10, "the restored filter")


@pytest.mark.parametrize("other", ["nftables", "legacy-nat"])
def test_tunnel_packets_are_tracked_only_beside_another_firewall(site, other):
    if other == "legacy-nat" and site.box().run("sh", "-c", "iptables-legacy -t nat -S").returncode:
        pytest.skip("not on this machine: iptables-legacy, or its tables in the kernel")
    one, two = start_hosts(site, "vxlan")

    def list_sources():
        entries = in_namespace(one.namespace, lambda: list(conntrack.iter_entries()))
        flows = (each.flow.original for each in entries)
        return {socket.inet_ntoa(f.source) for f in flows if f.destination_port == VXLAN_PORT}

    def list_tunnel_sources():
        tools.flush_conntrack(one.namespace)
        assert tools.pings(one.namespace, two.address())
        return list_sources()

    wait_until(lambda: not list_tunnel_sources(), 15, "untracked tunnel packets")
    with udp_socket(site.underlay.hosts[2]) as sender:  # This datagram lacks the mesh's VNI.
        sender.sendto(bytes(64), (HOST, VXLAN_PORT))
    wait_until(lambda: list_sources() == {OUTSIDE}, 5, "an entry for the other datagram")
    if other == "nftables":
        one.namespace.nft("table ip own { chain input { type filter hook input priority 0; }; }\n")
    else:
        command = "iptables-legacy -t nat -A POSTROUTING -o eth0 -j MASQUERADE"
        tools.assert_succeeds(one.namespace.run(*command.split()))
    wait_until(lambda: list_tunnel_sources() == {HOST, Underlay.ipv4(2)}, 15, "tracked packets")


def test_fragments_between_ports_with_a_larger_mtu_pass_without_isolation(site):
    host, boxes = site.host(1, *AUTO, "--no-isolation"), [site.box(), site.box()]
    set_sysctls(host.namespace, f"{BRIDGE_FILTERING}=1")
    for number, box in enumerate(boxes, 1):
        peer = f"peer name eth0 netns {box.pid}"
        host.namespace.ip(f"link add v{number} up master meshbr0 type veth {peer}")
        box.ip(f"addr add 10.32.9.{number}/12 dev eth0", "link set eth0 up")
    wait_for_rules(host, "169.254.32.53")
    assert boxes[0].run("ping", "-c1", "-w10", "-s3000", "10.32.9.2").returncode == 0


@pytest.mark.parametrize("options", [(), ("--no-isolation",)])
def test_isolation_is_told_from_other_rules_in_its_table(site, options):
    host = site.host(1, *AUTO, *options)
    wait_for_rules(host, "169.254.32.53" if options else "chain to_host")
    assert in_namespace(host.namespace, lambda: has_isolation("meshbr0")) == (not options)
