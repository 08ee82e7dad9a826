"""ESP with offload modules, through NAT, from a floating address, and when the driver changes."""

import contextlib
import os
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor
from ipaddress import ip_address
from pathlib import Path

import pytest

from meshnet.cli.lab.hosts import Underlay
from meshnet.ovs.odp import OdpTunnels
from meshnet.ports import EspKey, FlowDiff
from netns.fixtures.fast_path import is_plaintext_delivered, split_ip_frame
from netns.fixtures.tools import (
    MARKER_BYTES,
    Capture,
    assert_succeeds,
    devices,
    tcp_connection,
    tcp_listener,
)
from support.matrix import deep_only
from support.samples import ethernet
from vm.checks import assert_no_kernel_warning
from vm.esp_tunnels import assert_encrypted_exchange, check_nat, enable_gro
from vm.ipsec_flush import TunnelEnd

pytestmark = [deep_only, pytest.mark.usefixtures("kernel")]
each_driver = pytest.mark.parametrize("driver", ["odp", "vxlan", "ovs"])
each_version = pytest.mark.parametrize("version", [4, 6])


@contextlib.contextmanager
def open_tunnel(driver, version):
    """Yield an underlay with GRO, and a tunnel's ends. The first has a floating address."""
    ipv6 = version == 6
    floating = Underlay.ipv6(100) if ipv6 else Underlay.ipv4(100)
    with Underlay(2) as underlay, contextlib.ExitStack() as stack:
        enable_gro(underlay)
        # The hub must copy each packet, as a wire does. Otherwise the receiver may decrypt a page
        # in place that a capture still refers to (esp_input in net/ipv4/esp4.c).
        for port in ("port1", "port2"):
            assert_succeeds(underlay.hub.run("ethtool", "-K", port, "sg", "off"))
        underlay.hosts[0].ip(f"addr add {floating} dev eth0 {'nodad preferred_lft 0' * ipv6}")
        one, two = (
            TunnelEnd(host, number, driver, stack, ipv6=ipv6)
            for number, host in enumerate(underlay.hosts, 1)
        )
        one.at = one.at._replace(host=floating)
        one.connect(two, sources={two.at.host: floating})
        two.connect(one)
        yield underlay, one, two


@each_version
def test_peer_cannot_use_its_own_key_under_anothers_underlay_address(version):
    with Underlay(3) as underlay, contextlib.ExitStack() as stack:
        receiver, victim, liar = (
            TunnelEnd(host, number, "vxlan", stack, ipv6=version == 6)
            for number, host in enumerate(underlay.hosts, 1)
        )
        for spi, other in enumerate((victim, liar), 1000):
            receiver.key = EspKey(spi, os.urandom(36))
            receiver.connect(other)
            other.connect(receiver)
        liar.send(honest := ethernet(receiver.mac, liar.mac, os.urandom(MARKER_BYTES)))
        assert receiver.receives(honest, 10)
        # The liar sends from the victim's address before encryption, so its checksums are valid.
        liar.namespace.ip(f"addr add {victim.at.host} dev lo {'nodad' * (version == 6)}")
        liar.path.apply(FlowDiff((), {}, (receiver.at.host,), {receiver.at.host: None}))
        liar.connect(receiver, sources={receiver.at.host: victim.at.host})
        forged = ethernet(receiver.mac, victim.mac, os.urandom(MARKER_BYTES))
        with Capture(receiver.namespace, "eth0") as wire:
            for _ in range(5):  # The new SA repeats the sequence numbers of the old one.
                liar.send(forged)
                assert not receiver.receives(forged, 0.1)
            assert any(ip_address(victim.at.host).packed in each for each in wire.frames())
        statistics = receiver.namespace.run("cat", "/proc/net/xfrm_stat").stdout.split()
        assert int(statistics[statistics.index("XfrmInStateMismatch") + 1])


@each_driver
@each_version
def test_super_frames_are_intact_and_encrypted_with_unique_nonces(driver, version):
    data = (marker := os.urandom(MARKER_BYTES)) * (2**20 // MARKER_BYTES)
    with open_tunnel(driver, version) as (underlay, one, two):
        assert_encrypted_exchange(underlay, one, two)
        assert version == 6 or Path("/sys/module/esp4_offload").exists()
        for end, other in (one, two), (two, one):
            end.namespace.ip(
                f"link set wire0 address {end.mac.hex(':')}",
                f"addr add 10.32.0.{end.peer[0]}/24 dev wire0",
                f"neigh add 10.32.0.{other.peer[0]} lladdr {other.mac.hex(':')} dev wire0",
            )
        with (
            Capture(underlay.hub, "port1") as wire,
            tcp_listener(two.namespace, "10.32.0.2", 7000) as listener,
            tcp_connection(one.namespace, "10.32.0.2", 7000) as client,
            listener.accept()[0] as server,
            server.makefile("rb") as stream,
            ThreadPoolExecutor(1) as pool,
        ):
            server.settimeout(30)
            # Super-frames and single segments take different paths through ESP.
            for size in (4000, 200) * 4:
                client.sendall(data[:size])
                assert stream.read(size) == data[:size]
            pool.submit(client.sendall, data)
            is_intact = stream.read(len(data)) == data
            assert is_intact
            assert not wire.has(marker)
            packets = map(split_ip_frame, wire.frames())
        # The SPI and the IV (RFC 4106 section 3)
        nonces = [esp[:4] + esp[8:16] for kind, esp in packets if kind == socket.IPPROTO_ESP]
        assert len(set(nonces)) == len(nonces) > len(data) // 1500
    assert_no_kernel_warning()


@each_driver
def test_esp_passes_one_to_one_nat(driver):
    check_nat(driver)


@each_version
def test_vxlan_continues_the_tunnels_of_odp_with_their_keys(version):
    """The peer has no node, and so cannot renegotiate."""
    with open_tunnel("odp", version) as (underlay, one, two):
        assert_encrypted_exchange(underlay, one, two)
        one.take_over(prefers_vxlan=True)
        assert (one.path.driver, one.path.skipped) == ("vxlan", "")
        assert devices(one.namespace).isdisjoint({"mesh0-odp", "mesh0-vx"})
        assert_encrypted_exchange(underlay, one, two)
    assert_no_kernel_warning()


def test_closed_port_between_odp_and_vxlan_leaks_nothing(monkeypatch):
    with open_tunnel("odp", 4) as (underlay, one, two), Capture(underlay.hub) as wires:
        marker, close = os.urandom(MARKER_BYTES), OdpTunnels.close

        def close_and_send(tunnels):
            close(tunnels)
            two.send(ethernet(one.mac, two.mac, marker))

        # Without the leak filter's rule against ICMP errors, only the ingress filter protects.
        for family in ("ip", "ip6"):
            one.namespace.nft(f"delete table {family} meshnet_{one.peer.short}-icmp\n")
        with monkeypatch.context() as patch:
            patch.setattr(OdpTunnels, "close", close_and_send)
            one.take_over(prefers_vxlan=True)
        assert any(split_ip_frame(each)[0] == socket.IPPROTO_ESP for each in wires.frames())
        assert not wires.has(marker)


def test_odp_keeps_inherited_tunnels_that_have_different_sources():
    with Underlay(3) as underlay, contextlib.ExitStack() as stack:
        underlay.hosts[0].ip(f"addr add {(floating := Underlay.ipv4(100))} dev eth0")
        one, two, three = (
            TunnelEnd(host, number, "odp", stack, ipv6=False)
            for number, host in enumerate(underlay.hosts, 1)
        )
        one.connect(three)
        three.connect(one)
        one.at, one.key = one.at._replace(host=floating), EspKey(1000, os.urandom(36))
        one.connect(two, sources={two.at.host: floating})
        two.connect(one)
        one.take_over(prefers_vxlan=True)
        assert (one.path.driver, one.path.skipped.partition(":")[0]) == ("odp", "vxlan")
        for other in (two, three):
            assert_encrypted_exchange(underlay, one, other)


@each_version
def test_flush_of_the_ruleset_admits_only_the_encrypted_peer(version):
    with Underlay(3) as underlay, contextlib.ExitStack() as stack:
        one, two = (
            TunnelEnd(host, number, "vxlan", stack, ipv6=version == 6)
            for number, host in enumerate(underlay.hosts[:2], 1)
        )
        one.connect(two)
        two.connect(one)
        one.take_over()
        one.namespace.nft("flush ruleset\n")
        assert not is_plaintext_delivered(underlay.hosts[2], one)
        assert_encrypted_exchange(underlay, one, two)
        # The policy for all senders must not hide the loss of a peer's.
        two.namespace.ip(f"xfrm policy deleteall src {one.at.host} dir in")
        two.path.frames_sent()
        assert two.path.lost


def test_nothing_is_sent_through_esp6_offload():
    """This test comes last, because the module stays loaded."""
    subprocess.run(["modprobe", "esp6_offload"], check=True)
    with open_tunnel("odp", 6) as (underlay, one, two), Capture(underlay.hub) as wires:
        one.send(frame := ethernet(two.mac, one.mac, os.urandom(MARKER_BYTES)))
        assert not two.receives(frame, 0.5)
        assert not wires.has(frame)
        assert "esp6_offload" in one.path.skipped
