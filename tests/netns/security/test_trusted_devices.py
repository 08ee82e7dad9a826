"""Plaintext leaves only by the device by which a trusted address was first reached."""

import os

import pytest

from meshnet.cli.lab.hosts import Underlay
from meshnet.wire.datagram import DatagramType
from netns.fixtures.attaching import CURRENT_RELEASE
from netns.fixtures.cabled_pair import (
    PREFIXES,
    TIMEOUT_S,
    UNDERLAY_ADDRESS,
    CabledPair,
    check_killed_nodes,
    get_private_address,
)
from netns.fixtures.deployment import take_over
from netns.fixtures.tools import MARKER_BYTES, Capture, udp_socket, wait_until
from support.matrix import deep_only

PINS_COMMIT = "e6569286"
"""The commit that defines the format of the stored pins."""

REROUTE = """
table ip theirs {
  chain output {
    type route hook output priority mangle;
    ip daddr 203.0.113.2 meta mark set 7
  }
}
"""


@deep_only(cases=["off-6", "vxlan-4"])
@pytest.mark.parametrize("version", [4, 6])
@pytest.mark.parametrize("driver", ["off", "vxlan"])
def test_traffic_is_encrypted_while_the_trusted_link_is_down(site, driver, version):
    with CabledPair(site, version) as pair:
        pair.start(driver)
        with pair.capture_provider() as provider:
            pair.namespaces[0].ip("link delete eth1")
            pair.wait_for_encryption()
            pair.add_cable("eth1")
            pair.add_addresses("eth1")
            pair.wait_for_plaintext()
            assert not provider.has(pair.marker)
        assert pair.one.stop() == 0
        assert "plaintext" not in pair.namespaces[0].run("nft", "list tables").stdout


@deep_only(cases=["off-4", "off-6", "vxlan-6"])
@pytest.mark.parametrize("version", [4, 6])
@pytest.mark.parametrize("driver", ["off", "vxlan"])
def test_diverted_address_is_encrypted_also_after_a_restart(site, driver, version):
    with CabledPair(site, version) as pair, pair.capture_provider() as provider:
        pair.start(driver)
        pair.divert()
        pair.wait_for_encryption()
        take_over(pair.one)
        take_over(pair.other)
        pair.wait_for_encryption()
        # Without the overlay, the sender's own packets would follow the default route.
        pair.namespaces[0].ip(f"route del default via {UNDERLAY_ADDRESS[version](3)}")
        for host in (pair.one, pair.other):
            assert host.stop() == 0
        for host in (pair.one, pair.other):
            host.start()
        pair.wait_for_encryption()
        pair.divert("del")
        pair.wait_for_plaintext()
        assert not provider.has(pair.marker)


@pytest.mark.parametrize("writer", [None, pytest.param(PINS_COMMIT, marks=deep_only)])
def test_pins_survive_a_reboot_during_which_the_route_is_diverted(site, writer):
    with CabledPair(site) as pair, pair.capture_provider() as provider:
        pair.start("off", release=site.unpack_release(writer) if writer else CURRENT_RELEASE)
        # Without the overlay, the sender's own packets would follow the default route.
        pair.namespaces[0].ip(f"route del default via {UNDERLAY_ADDRESS[4](3)}")
        for host in (pair.one, pair.other):
            assert host.stop() == 0
            host.namespace.nft("flush ruleset\n")
            host.release = CURRENT_RELEASE
        pair.divert()
        for host in (pair.one, pair.other):
            host.start()
        pair.wait_for_encryption()
        assert not provider.has(pair.marker)


def test_tunnels_of_a_killed_node_send_no_plaintext_by_another_device(site):
    check_killed_nodes(site, "vxlan")


@deep_only
def test_rules_return_after_a_flush(site):
    with CabledPair(site) as pair:
        pair.start("off")

        def list_rules():
            return pair.namespaces[0].run("nft", "list ruleset").stdout

        pair.namespaces[0].nft("flush ruleset")
        wait_until(lambda: '203.0.113.2 . "eth1"' in list_rules(), TIMEOUT_S, "the pin")


@deep_only
@pytest.mark.parametrize("driver", ["off", "vxlan"])
def test_plaintext_takes_every_next_hop_of_a_multipath_route(site, driver):
    """The hosts have their addresses on the loopback device, as in a BGP fabric."""
    with CabledPair(site) as pair:
        pair.add_cable("eth2")
        for namespace, own, peer in zip(pair.namespaces, (1, 2), (2, 1), strict=True):
            hops = f"nexthop via 203.0.113.{peer} nexthop via 198.51.100.{peer}"
            namespace.ip(
                f"addr add 198.51.100.{own}/24 dev eth2",
                f"addr add 100.64.0.{own} dev lo",
                f"route add 100.64.0.{peer} src 100.64.0.{own} {hops}",
            )
        pair.start(driver, target="100.64.0.1", trust=("--trusted-subnets", "100.64.0.0/24"))
        for device in ("eth1", "eth2"):
            pair.namespaces[0].ip(f"route replace 100.64.0.2 src 100.64.0.1 dev {device}")
            with Capture(pair.namespaces[0], device) as cable:
                wait_until(lambda: cable.has(pair.marker), TIMEOUT_S, f"plaintext on {device}")


@deep_only
@pytest.mark.parametrize("driver", ["off", "vxlan"])
def test_plaintext_follows_a_rule_for_its_source_address(site, driver):
    """Only a policy rule leads to the cable, as for a secondary interface in a cloud."""
    with CabledPair(site) as pair:
        pair.namespaces[0].ip(
            f"route del {PREFIXES[4]}",
            f"route add {PREFIXES[4]} dev eth1 table 7",
            "rule add from 203.0.113.1 lookup 7",
        )
        with pair.capture_provider() as provider:
            pair.start(driver)
            assert not provider.has(pair.marker)


@deep_only
@pytest.mark.parametrize("driver", ["off", "vxlan"])
def test_packets_that_a_firewall_reroutes_are_encrypted(site, driver):
    with CabledPair(site) as pair, pair.capture_provider() as provider:
        pair.start(driver)
        pair.namespaces[0].ip(
            f"route add default via {Underlay.ipv4(2)} table 7", "rule add fwmark 7 lookup 7 pref 1"
        )
        pair.namespaces[0].nft(REROUTE)
        pair.wait_for_encryption()
        assert not provider.has(pair.marker)


@deep_only
@pytest.mark.parametrize("version", [4, 6])
def test_icmp_error_quotes_no_plaintext_on_another_device(site, version):
    with CabledPair(site, version) as pair, pair.capture_provider() as provider:
        pair.start("off")
        pair.one.kill()
        pair.other.kill()
        gateway = UNDERLAY_ADDRESS[version](2)
        one, other = (get_private_address(number, version) for number in (1, 2))
        pair.namespaces[0].ip(f"route add {other} via {gateway}")
        control = os.urandom(MARKER_BYTES)
        markers = {DatagramType.CLEAR_DATA: pair.marker, DatagramType.DATA: control}
        with udp_socket(pair.namespaces[1], other) as sender:
            for kind, marker in markers.items():
                sender.sendto(bytes([kind, 0, 0, 0]) + marker, (one, 6783))
        wait_until(lambda: provider.has(control), TIMEOUT_S, "the error about ciphertext")
        assert not provider.has(pair.marker)


@deep_only
def test_reload_accepts_another_device(site, scratch):
    file = scratch / "trust.toml"
    file.write_text(trust := f'trusted-subnets = ["{PREFIXES[4]}"]')
    with CabledPair(site) as pair:
        pair.start("off", trust=("--config", str(file)))
        pair.divert()
        pair.wait_for_encryption()
        for text in ("", trust):
            file.write_text(text)
            for host in (pair.one, pair.other):
                host.call_api("POST", "reload")
        pair.wait_for_plaintext()
