"""Egress NAT and published ports, and the upkeep of their rules, sysctls and conntrack entries."""

import contextlib
import socket
import time

import pytest

from meshnet.cli.lab.hosts import Underlay
from meshnet.linux.firewall import nftables
from meshnet.linux.firewall.incremental.writer import GenerationDetector, ModelWriter
from meshnet.linux.firewall.nftables import TableId
from meshnet.linux.firewall.tables import Table
from netns.fixtures.attaching import AUTO, Host
from netns.fixtures.policies import apply_policy
from netns.fixtures.probes import Probe, Prober
from netns.fixtures.routing import (
    BRIDGE_FILTERING,
    FORWARDING,
    PUBLISHED,
    add_network,
    call,
    delivers,
    get_ruleset,
    publish,
    receive_all,
    unpublish,
    wait_for_rules,
)
from netns.fixtures.tools import (
    in_namespace,
    set_sysctls,
    tcp_connection,
    tcp_listener,
    udp_socket,
    wait_for_stable_addresses,
    wait_until,
)
from support.matrix import deep_only

pytestmark = pytest.mark.usefixtures("podman_socket")

HOST, OUTSIDE = Underlay.ipv4(1), Underlay.ipv4(3)


def test_mss_is_clamped_to_the_uplinks_mtu_in_both_directions(site):
    namespace, outside = site.underlay.hosts[0], site.underlay.hosts[2]
    host = site.host(1, *AUTO)
    web = publish(site, host)
    namespace.ip("link set eth0 mtu 1280")
    with tcp_listener(outside, OUTSIDE, 80) as listener, tcp_connection(web, OUTSIDE, 80) as inner:
        outer = site.enter_context(listener.accept()[0])
        sizes = [each.getsockopt(socket.SOL_TCP, socket.TCP_MAXSEG) for each in (inner, outer)]
    with tcp_listener(web, "0.0.0.0", 80), tcp_connection(outside, *PUBLISHED) as outer:
        sizes.append(outer.getsockopt(socket.SOL_TCP, socket.TCP_MAXSEG))
    assert max(sizes) <= 1240


def test_running_udp_sender_follows_a_published_port_and_keeps_its_entry_over_a_restart(site):
    host, outside = site.host(1, *AUTO), site.underlay.hosts[2]
    host.attach(site.box())  # This keeps conntrack active between the other containers.
    sender = site.enter_context(udp_socket(outside))

    def reaches(receiver, port):
        with udp_socket(receiver, port=port) as inbox:
            sender.sendto(b"log line", PUBLISHED)
            return bool(receive_all(inbox, 2, limit=1))

    assert reaches(host.namespace, 8080)
    for _ in range(2):
        box = publish(site, host)
        assert reaches(box, 80)
        unpublish(host, box)
    assert reaches(host.namespace, 8080)

    box = publish(site, host)
    with udp_socket(box, port=80) as server:
        sender.sendto(b"request", PUBLISHED)
        server.settimeout(10)
        _, client = server.recvfrom(100)
        host.stop()
        host.start()
        host.attach(site.box())
        server.sendto(b"late reply", client)
        sender.settimeout(10)
        assert sender.recvfrom(100) == (b"late reply", PUBLISHED)


def test_new_holder_of_an_address_receives_no_replies_for_the_previous_one(site):
    host, outside = site.host(1, *AUTO), site.underlay.hosts[2]
    host.attach(site.box())
    first = host.attach(site.box(), "10.32.9.9")
    with udp_socket(outside, OUTSIDE, 7000) as server, udp_socket(first, port=7001) as client:
        client.sendto(b"request", (OUTSIDE, 7000))
        server.settimeout(10)
        _, translated = server.recvfrom(100)
        host.run_cli("detach", first.pid)
        with udp_socket(host.attach(site.box(), "10.32.9.9"), port=7001) as successor:
            server.sendto(b"private reply", translated)
            assert receive_all(successor, 0.5) == []


@deep_only(cases=["promiscuous-0", "plain-1"])
@pytest.mark.parametrize("bridge_filtering", [0, 1])
@pytest.mark.parametrize("mode", ["on", "off"], ids=["promiscuous", "plain"])
def test_published_port_is_reached_from_the_bridge_exactly_once(site, bridge_filtering, mode):
    set_sysctls(site.underlay.hosts[0], f"{BRIDGE_FILTERING}={bridge_filtering}")
    one, other = site.pair()
    web, neighbour = publish(site, one), one.attach(site.box())
    for host in one, other:
        host.namespace.ip(f"link set meshbr0 promisc {mode}")
    with udp_socket(web, port=80) as inbox:
        for client, address in ((web, HOST), (neighbour, HOST), (other.namespace, one.address())):
            assert call(client, web, "0.0.0.0", 80, via=(address, 8080))
            with udp_socket(client) as sender:
                for number in range(20):
                    sender.sendto(b"%d" % number, (address, 8080))
            assert len(receive_all(inbox, 0.3)) == 20

    # Hairpin mode does not return a container's own multicast to it.
    with udp_socket(web, "::", 7000) as own, udp_socket(neighbour, "::", 7000) as others:
        own.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_LOOP, 0)
        wait_for_stable_addresses(web)
        own.sendto(b"announcement", ("ff02::1", 7000))
        assert (receive_all(others, 5, limit=1), receive_all(own, 0.3)) == ([b"announcement"], [])


def test_published_port_is_reached_through_a_local_route_without_br_netfilter(site):
    set_sysctls(site.underlay.hosts[0], f"{BRIDGE_FILTERING}=0")
    host = site.host(1, *AUTO)
    host.namespace.ip("route add local 203.0.113.0/24 dev lo")
    web, neighbour = publish(site, host), host.attach(site.box())
    assert call(neighbour, web, "0.0.0.0", 80, via=("203.0.113.7", 8080)) == host.address()


def test_forwarding_disabled_on_the_uplink_is_reported_with_a_working_command(site):
    host = site.host(1, *AUTO)
    web = host.attach(site.box())
    set_sysctls(host.namespace, "net.ipv4.conf.eth0.forwarding=0")
    assert host.namespace.run("sh", "-c", host.trouble("no-way-out")["command"]).returncode == 0
    assert web.reaches(OUTSIDE)
    wait_until(lambda: not host.troubles(), 15, "the trouble to clear")


def test_forwarding_that_is_enabled_for_single_interfaces_is_preserved(site):
    namespace = site.underlay.hosts[0]
    set_sysctls(namespace, f"{FORWARDING}=0")
    left, right = (
        add_network(site, namespace, f"n{n}", f"172.30.{n}", is_bridge=False) for n in (1, 2)
    )
    set_sysctls(namespace, "net.ipv4.conf.n1.forwarding=1", "net.ipv4.conf.n2.forwarding=1")
    before = namespace.run("sysctl", "-a", "-r", r"^net.ipv[46].(conf|ip_forward)").stdout
    host = site.host(1, *AUTO)
    assert host.attach(site.box()).reaches(OUTSIDE)
    assert delivers(left, right, right.address, timeout_s=5)
    host.run_cli("reset", "--force")
    host.process.wait(20)
    assert namespace.run("sysctl", "-a", "-r", r"^net.ipv[46].(conf|ip_forward)").stdout == before
    assert get_ruleset(host) == ""


@pytest.mark.parametrize("has_container", [True, False])
def test_operators_dnat_leads_to_any_hosts_container_but_not_past_a_policy(site, has_container):
    one, other = site.pair()
    outside, far = site.underlay.hosts[2], other.attach(site.box(), names=["far"])
    targets = {8001: far} | ({8002: one.attach(site.box())} if has_container else {})
    rules = "".join(f"tcp dport {port} dnat to {box.address}:80;" for port, box in targets.items())
    chain = f"type nat hook prerouting priority dstnat; {rules}"
    set_sysctls(one.namespace, "net.ipv4.ip_forward=1")
    one.namespace.run("nft", f"table ip own {{ chain in {{ {chain} }}; }}")
    probe = Probe(outside, far, far.address, via=(HOST, 8001))
    with Prober() as prober:
        prober.expect([probe])
        apply_policy(one, '[far]\nselect = "name=far"\naccept = [{ from = "kind=host" }]')
        prober.expect([Probe(one.namespace, far, far.address)], [probe])
    if has_container:
        with tcp_listener(targets[8002], "0.0.0.0", 80) as listener:
            site.enter_context(tcp_connection(outside, HOST, 8002))
            assert site.enter_context(listener.accept()[0]).getpeername()[0] == OUTSIDE


def test_loopback_is_closed_again_with_the_last_container(site):
    host = site.host(1, *AUTO, "--expose-to", "198.51.100.0/24")
    unpublish(host, publish(site, host))
    assert (
        host.namespace.run("sysctl", "-n", "net.ipv4.conf.meshbr0.route_localnet").stdout == "0\n"
    )


def test_two_nodes_share_forwarding_and_keep_an_operators_table(site):
    namespace = site.underlay.hosts[0]
    set_sysctls(namespace, f"{FORWARDING}=0")
    namespace.nft("add table ip meshnet_allow_lan\n")
    first = site.host(1, *AUTO)
    options = ("--bridge", "meshbr1", "--tap", "mesh1", "--ipalloc-range", "10.200.0.0/16")
    second = site.enter_context(
        Host(namespace, site.directory / "b", *AUTO, *options, "--listen", ":7783")
    )
    web, db = first.attach(site.box()), second.attach(site.box())
    assert web.reaches(OUTSIDE)
    assert db.reaches(OUTSIDE)
    first.run_cli("detach", web.pid)
    assert db.reaches(OUTSIDE, within_s=1)
    assert "meshnet_allow_lan" in get_ruleset(first)


def test_rules_are_restored_after_any_kind_of_damage(site):
    set_sysctls(site.underlay.hosts[0], f"{FORWARDING}=0")
    host = site.host(1, *AUTO, "--expose-to", "198.51.100.0/24", "--fastpath", "off")
    first = publish(site, host)
    saved = get_ruleset(host)
    unpublish(host, first)
    web = publish(site, host)
    for damage in (
        f"flush ruleset\n{saved}",  # An operator has saved the ruleset, and reloads it later.
        "flush chain ip meshnet_out_meshbr0 egress",
        "flush set ip meshnet_out_meshbr0 masqueraded",
        "add table ip meshnet_out_meshbr0 { flags dormant; }",
    ):
        host.namespace.nft(damage + "\n")
        assert web.reaches(OUTSIDE), damage
        assert call(site.underlay.hosts[2], web, "0.0.0.0", 80, via=PUBLISHED) == OUTSIDE


def test_flush_right_after_a_write_is_detected_and_intact_tables_are_left_alone(site, monkeypatch):
    namespace, load = site.underlay.hosts[0], nftables.load
    writer = ModelWriter(generations=GenerationDetector())
    chains = (
        "chain a {\n  accept\n}\nchain b {\n  type filter hook input priority 0;\n  jump a\n}\n"
    )
    table = Table(TableId("ip", "ours"), chains)

    def write():
        writer.check()
        return writer.write_tables([table])

    with monkeypatch.context() as patch:
        patch.setattr(
            nftables, "load", lambda script: (load(script), load("flush chain ip ours a"))
        )
        assert in_namespace(namespace, write) == {table.id}
    assert in_namespace(namespace, write) == {table.id}
    namespace.nft("add table ip theirs\n")
    assert in_namespace(namespace, write) == set()


def test_unrelated_change_rewrites_none_of_the_nodes_tables(site):
    set_sysctls(site.underlay.hosts[0], f"{FORWARDING}=0")
    site.underlay.hosts[0].nft("add table ip theirs\n")
    host = site.host(1, *AUTO, "--expose-to", "198.51.100.0/24", "--fastpath", "vxlan")
    publish(site, host)

    def list_handles():
        tables = host.namespace.run("nft", "-a", "list", "ruleset").stdout.splitlines()
        return sorted(line for line in tables if line.startswith("table") and "meshnet" in line)

    def is_stable():
        before = list_handles()
        host.namespace.nft("add table ip other\ndelete table ip other\n")
        time.sleep(1)
        return list_handles() == before

    wait_for_rules(host, "meshnet_probe")
    wait_until(is_stable, 20, "a change that causes no rewrite")


def test_flow_that_began_while_the_rules_were_missing_is_translated_afterwards(site):
    namespace, outside = site.underlay.hosts[0], site.underlay.hosts[2]
    host = site.host(1, *AUTO)
    web = host.attach(site.box())
    host.kill()
    tracking = "table ip own { chain c { type filter hook forward priority 0; ct state new; }; }"
    namespace.nft(f"flush ruleset\n{tracking}\n")
    with udp_socket(outside, OUTSIDE, 7000) as server, udp_socket(web) as client:
        server.settimeout(0.5)

        def find_source():
            client.sendto(b"metric", (OUTSIDE, 7000))
            with contextlib.suppress(TimeoutError):
                return server.recvfrom(100)[1][0]
            return None

        wait_until(lambda: find_source() == web.address, 10, "an untranslated datagram")
        host.start()
        wait_for_rules(host, "masquerade")
        wait_until(lambda: find_source() == HOST, 10, "a masqueraded datagram")
