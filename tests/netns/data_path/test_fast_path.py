"""The fast path on the host's kernel: VXLAN, and Open vSwitch with its userspace datapath."""

import contextlib
import errno
import re
import shutil
import time
from functools import partial
from pathlib import Path

import pytest

from meshnet.cli.lab.hosts import Namespace, Underlay
from meshnet.cli.lab.mesh import LabHost, LabMesh
from meshnet.cli.lab.ovs_instance import OvsInstance
from meshnet.errors import FastPathError
from meshnet.ids import Endpoint, PeerName
from meshnet.linux import links
from meshnet.linux.fastpath import ingress_filter, vxlan
from meshnet.linux.fastpath.kernel_path import KernelPath
from meshnet.linux.fastpath.tunnels import Tunnels
from meshnet.linux.fastpath.vxlan import VxlanTunnels
from meshnet.linux.firewall import nftables
from meshnet.ovs.switch import SwitchTunnels
from meshnet.ports import Flow, FlowDiff
from meshnet.testing import check_fast_path
from meshnet.wire.fast_path import compute_heartbeat_mac
from netns.fixtures.attaching import AUTO
from netns.fixtures.containers import BRIDGE, container
from netns.fixtures.deployment import take_over
from netns.fixtures.fast_path import (
    MAX_FAILOVER_S,
    SLOW_CONTRACT_TESTS,
    VNI,
    VXLAN_PORT,
    FastPathContract,
    KernelHost,
    OpenVSwitchContract,
    get_paths,
    is_plaintext_delivered,
    start_private_switch,
)
from netns.fixtures.policies import DATA_PATHS, wait_for_data_path
from netns.fixtures.tools import (
    PingStream,
    devices,
    get_report,
    in_namespace,
    kill_node,
    mac_address,
    meshnet,
    pings,
    raw_socket,
    running_mesh,
    udp_socket,
    wait_until,
)
from support.former_release import LAST_RELEASE
from support.matrix import deep_only
from support.samples import BROADCAST, ethernet


class TestVxlan(FastPathContract):
    driver = "vxlan"
    reports_rejected_source = False

    @staticmethod
    def create_tunnels(
        namespace: Namespace, peer: PeerName, stack: contextlib.ExitStack
    ) -> Tunnels:
        return VxlanTunnels("mesh0", peer, vni=VNI, port=VXLAN_PORT)

    @staticmethod
    def break_kernel_state(host: LabHost) -> None:
        """Flush the nftables rules but keep the table and its counters."""
        [table] = host.namespace.run("nft", "list", "tables", "inet").stdout.splitlines()
        host.namespace.nft(f"flush {table}\n")


# TestVxlan runs these, which depend little on the driver.
@deep_only("test_driver_satisfies_the_fast_path_interface", cases=["ipv6"])
@deep_only(*SLOW_CONTRACT_TESTS)
class TestOpenVSwitchInUserSpace(OpenVSwitchContract):
    foreign_devices = {"nic0", "ovs-netdev"}  # noqa: RUF012  (a ClassVar of the base)


@deep_only
def test_killed_switch_is_reused_after_restart_and_cleaned_up() -> None:
    with Underlay(1) as underlay, contextlib.ExitStack() as stack:
        [host] = underlay.hosts
        switches: list[OvsInstance] = []

        def create_tunnels(
            namespace: Namespace, peer: PeerName, stack: contextlib.ExitStack
        ) -> Tunnels:
            switches.append(start_private_switch(namespace, stack))
            rundir = switches[0].directory
            return SwitchTunnels("mesh0", peer, vni=VNI, port=VXLAN_PORT, rundir=rundir)

        kernel_host = KernelHost(host, 1, create_tunnels, stack, ipv6=False)
        before = devices(host)
        switches[0].kill()
        with pytest.raises(FastPathError):
            kernel_host.path.renew()
        switches[0].start()
        kernel_host.path.renew()
        assert not kernel_host.path.can_seal, "the userspace datapath cannot use ESP"
        assert devices(host) == before
        kernel_host.path.close()
        kernel_host.close()
        assert "mesh0-ovs" not in devices(host)


def test_port_or_vni_in_use_is_rejected() -> None:
    with Underlay(1) as underlay:
        [host] = underlay.hosts
        host.ip(
            f"link add {BRIDGE} type bridge",
            "tuntap add mesh0 mode tap",
            f"link set mesh0 master {BRIDGE}",
        )

        def create_path() -> KernelPath:
            peer = PeerName(bytes(16))
            tunnels = VxlanTunnels("mesh0", peer, vni=77, port=VXLAN_PORT)
            return KernelPath(tunnels, bridge=BRIDGE, tap="mesh0", peer=peer)

        with udp_socket(host, port=VXLAN_PORT), pytest.raises(FastPathError, match="fastpath-port"):
            in_namespace(host, create_path)
        host.ip(f"link add other type vxlan id 77 dstport {VXLAN_PORT}", "link set other up")
        with pytest.raises(FastPathError, match="VNI 77"):
            in_namespace(host, create_path)
        assert devices(host) == {"lo", "eth0", BRIDGE, "mesh0", "other"}
        assert host.run("nft", "list", "ruleset").stdout == ""


def test_kernel_without_ipv6_forwards_over_ipv4(
    monkeypatch: pytest.MonkeyPatch, scratch: Path
) -> None:
    def create_ipv4_only_vxlan(name: str, *, vni: int, port: int, ipv6: bool) -> None:
        if ipv6:
            raise OSError(errno.EPFNOSUPPORT, "Protocol family not supported")
        links.create_vxlan(name, vni=vni, port=port, ipv6=ipv6)

    monkeypatch.setattr(vxlan, "create_vxlan", create_ipv4_only_vxlan)
    monkeypatch.setattr(ingress_filter, "_IPV6", scratch / "none")
    with Underlay(3) as underlay, contextlib.ExitStack() as stack:
        hosts = [
            KernelHost(host, number, TestVxlan.create_tunnels, stack, ipv6=False)
            for number, host in enumerate(underlay.hosts, 1)
        ]
        assert " inet " not in underlay.hosts[0].run("nft", "list", "ruleset").stdout
        check_fast_path(*hosts)
        for host, namespace in zip(hosts, underlay.hosts, strict=True):
            host.close()
            assert namespace.run("nft", "list", "ruleset").stdout == ""


def test_stale_device_without_an_alias_is_replaced() -> None:
    with Underlay(1) as underlay, contextlib.ExitStack() as stack:
        [host] = underlay.hosts
        add_device = "link add mesh0-vx4 type vxlan dstport"
        host.ip(f"{add_device} {VXLAN_PORT} id {VNI}")
        kernel_host = KernelHost(host, 1, TestVxlan.create_tunnels, stack, ipv6=False)
        kernel_host.path.close()
        kernel_host.close()
        host.ip(f"{add_device} 9999 id 1", "link set mesh0-vx4 alias mine")
        tunnels = TestVxlan.create_tunnels(host, PeerName(bytes((1,)) * 16), stack)
        with pytest.raises(FastPathError):  # A device with a foreign alias is not touched.
            in_namespace(host, tunnels.open)
        assert "mesh0-vx4" in devices(host)


def test_a_policy_update_causes_no_reread_of_the_ingress_filter(monkeypatch) -> None:
    with Underlay(1) as underlay, contextlib.ExitStack() as stack:
        [host] = underlay.hosts
        kernel_host = KernelHost(host, 1, TestVxlan.create_tunnels, stack, ipv6=False)
        stack.callback(kernel_host.close)
        stack.callback(kernel_host.path.close)
        reads, read_rules = [], nftables.read_rules
        monkeypatch.setattr(nftables, "read_rules", lambda t: reads.append(t) or read_rules(t))
        monkeypatch.setattr(nftables, "_MAX_DRAIN_S", 60.0)

        def count_reads(change: str) -> int:
            reads.clear()
            host.nft(f"{change}\n")
            kernel_host.path.frames_sent()
            return len(reads)

        count_reads("add table inet meshnet_policy_x")
        assert count_reads("add chain inet meshnet_policy_x group1") == 0
        assert count_reads("add table inet other") > 0


def test_auto_selects_a_driver_once_a_subnet_is_trusted(scratch: Path) -> None:
    settings = scratch / "node.toml"
    settings.write_text('bridge = "meshbr0"\n', encoding="ascii")
    with LabMesh(1, options=("--config", str(settings))) as mesh:
        [host] = mesh.hosts
        host.wait_up(20)
        before = get_report(host)["fastpath"]
        assert before["driver"] == ""
        assert "--trusted-subnets" in before["reason"]
        with settings.open("a", encoding="ascii") as more:
            more.write('trusted-subnets = ["192.0.2.0/24"]\n')
        assert meshnet("reload", "--api", host.api).returncode == 0
        assert get_report(host)["fastpath"]["driver"] == "vxlan"


@pytest.mark.timed
def test_device_that_is_set_down_or_detached_is_restored() -> None:
    with running_mesh(fastpath="vxlan") as mesh:
        mesh.wait_fast_paths(15)
        one, two, _ = mesh.hosts
        for command in ("link set mesh0-vx4 down", "link set mesh0-vx4 nomaster"):
            with PingStream(one.namespace, two.overlay_ipv4, 0.01) as stream:
                time.sleep(0.3)
                one.namespace.ip(command)
                wait_until(lambda: "set down" in read_log(one), 2, "the node logs the change")
                mesh.wait_fast_paths(5)
                stream.report_outage(MAX_FAILOVER_S)
            one.log.write_text("")


@pytest.mark.timed
def test_fwmark_is_set_only_while_an_overlay_route_covers_a_peer() -> None:
    """Marking is expensive, because the kernel does a route lookup for every marked packet."""

    def is_marking(host: LabHost) -> bool:
        rules = host.namespace.run("nft", "list", "ruleset", "netdev").stdout
        return "mark set" in rules and "dormant" not in rules

    with running_mesh(fastpath="vxlan") as mesh:
        mesh.wait_fast_paths(15)
        one, two, _ = mesh.hosts
        assert not any(map(is_marking, mesh.hosts))
        with PingStream(one.namespace, two.overlay_ipv4, 0.01) as stream:
            one.namespace.ip(f"route add {Underlay.ipv4(2)} via {two.overlay_ipv4}")
            wait_until(lambda: is_marking(one), 5, "the fwmark rule")
            mesh.wait_fast_paths(5)
            stream.report_outage(MAX_FAILOVER_S)
        assert not is_marking(two)


def test_oversize_filter_is_installed_only_if_a_port_has_a_larger_mtu() -> None:
    def has_oversize_filter(host: LabHost) -> bool:
        return (
            "bpf" in host.namespace.run("tc", "filter", "show", "dev", "mesh0-vx4", "egress").stdout
        )

    with running_mesh(fastpath="vxlan") as mesh:
        mesh.wait_fast_paths(15)
        one, *_ = mesh.hosts
        with container(one.namespace, 141) as guest:
            assert not has_oversize_filter(one)
            one.namespace.ip(f"link set {guest.port} mtu 1500")
            wait_until(lambda: has_oversize_filter(one), 5, "the oversize filter")


def read_log(host: LabHost) -> str:
    return host.log.read_text(errors="replace")


@pytest.mark.timed
def test_spoofing_the_macs_of_a_host_does_not_divert_its_frames() -> None:
    """The spoofed addresses are the bridge's MAC and the fast path heartbeat MAC."""
    with running_mesh(fastpath="vxlan") as mesh:
        mesh.wait_fast_paths(15)
        one, two, three = mesh.hosts
        report = get_report(one)
        own = [
            mac_address(one.namespace, "meshbr0"),
            compute_heartbeat_mac(PeerName.parse(report["name"])),
        ]
        with (
            container(three.namespace, 140) as spoofer,
            PingStream(one.namespace, two.overlay_ipv4, 0.02) as stream,
        ):
            time.sleep(0.5)
            with raw_socket(spoofer.namespace, "eth0") as raw:
                for address in own:
                    raw.send(ethernet(BROADCAST, address))
            time.sleep(1.5)
            stream.report_outage(1.0)
        mesh.wait_fast_paths(15)
        assert pings(two.namespace, one.overlay_ipv4)
        assert pings(three.namespace, one.overlay_ipv4)


@pytest.mark.parametrize("ipv6", [False, True], ids=["ipv4", "ipv6"])
def test_flush_of_the_ruleset_admits_no_plaintext_unless_a_tunnel_is_unencrypted(ipv6) -> None:
    with Underlay(3) as underlay, contextlib.ExitStack() as stack:
        namespace, trusted, other = underlay.hosts
        host = KernelHost(namespace, 1, TestVxlan.create_tunnels, stack, ipv6=ipv6)
        stack.callback(host.close)
        peer = Underlay.ipv6(2) if ipv6 else Underlay.ipv4(2)
        for sender in (trusted, other):
            wait_until(partial(pings, sender, host.at.host), 10, "the underlay")
        host.path.apply(FlowDiff((peer,), {}, ()))
        assert is_plaintext_delivered(trusted, host)
        host.path.apply(FlowDiff((), {}, (peer,)))
        namespace.nft("flush ruleset\n")
        assert not is_plaintext_delivered(other, host)
        host.path.renew()
        namespace.nft("flush ruleset\n")
        assert not is_plaintext_delivered(other, host)
        host.path.abandon()
        assert namespace.run("ip", "xfrm", "policy").stdout == ""


@deep_only
@pytest.mark.parametrize("is_killed", [True, False], ids=["kill", "takeover"])
def test_rollback_leaves_no_xfrm_policy_that_blocks_an_unencrypted_tunnel(site, is_killed) -> None:
    options = *AUTO, *DATA_PATHS["vxlan"]
    host = site.host(1, *options)
    wait_until(lambda: host.namespace.run("ip", "xfrm", "policy").stdout, 30, "the XFRM policies")
    host.release = site.unpack_release(LAST_RELEASE)
    if is_killed:
        host.kill()
        host.start()
    else:
        take_over(host)
    wait_for_data_path([host, site.host(2, *options, target=1)], "vxlan")
    assert host.namespace.run("ip", "xfrm", "policy").stdout == ""


@pytest.mark.parametrize(("port", "has_trusted_peer"), [(4789, False), (VXLAN_PORT, True)])
def test_foreign_tunnels_on_the_same_port_keep_working(port, has_trusted_peer) -> None:
    def create_tunnels(_namespace, peer, _stack):
        return VxlanTunnels("mesh0", peer, vni=VNI, port=port)

    with Underlay(2) as underlay, contextlib.ExitStack() as stack:
        one, two = underlay.hosts
        for host, other, address in ((one, two, "10.9.0.1"), (two, one, "10.9.0.2")):
            host.ip(
                f"link add theirs type vxlan id 42 dstport {port} "
                f"remote {Underlay.ipv4(underlay.hosts.index(other) + 1)} dev eth0",
                f"addr add {address}/24 dev theirs",
                "link set theirs up",
            )
        wait_until(lambda: pings(one, "10.9.0.2"), 5, "a ping through the foreign tunnel")
        kernel_host = KernelHost(one, 1, create_tunnels, stack, ipv6=False)
        if has_trusted_peer:
            kernel_host.path.apply(FlowDiff((Underlay.ipv4(3),), {}, ()))
        assert pings(one, "10.9.0.2")
        kernel_host.path.close()
        kernel_host.close()


def test_mac_that_the_bridge_inherits_from_a_new_port_stays_local() -> None:
    with Underlay(1) as underlay, contextlib.ExitStack() as stack:
        [host] = underlay.hosts
        kernel_host = KernelHost(host, 1, TestVxlan.create_tunnels, stack, ipv6=False)
        host.ip(f"link add least address 00:00:00:00:00:02 master {BRIDGE} type veth")
        lowest_mac = b"\0\0\0\0\0\x02"
        wait_until(
            lambda: kernel_host.path.arrivals() == [] and kernel_host.path.host_mac == lowest_mac,
            5,
            "the bridge's new MAC",
        )
        remote = Endpoint("192.0.2.2", VXLAN_PORT)
        for flow in (Flow(remote, remote), None):  # A peer claims the MAC temporarily.
            kernel_host.path.apply(FlowDiff((), {lowest_mac: flow}, ()))
            fdb = host.run("bridge", "fdb", "show", "br", BRIDGE).stdout
            assert f"{lowest_mac.hex(':')} dev least master {BRIDGE} permanent" in fdb
        kernel_host.path.close()
        kernel_host.close()


def test_isolated_bridge_port_disables_the_fast_path() -> None:
    with running_mesh(fastpath="vxlan") as mesh:
        mesh.wait_fast_paths(15)
        one, two, _ = mesh.hosts
        with container(one.namespace, 140) as guest:
            assert pings(guest.namespace, two.overlay_ipv4)
            one.namespace.run("bridge", "link", "set", "dev", guest.port, "isolated", "on")
            wait_until(lambda: pings(guest.namespace, two.overlay_ipv4), 3, "fallback to the node")
            isolated = rf"\b{guest.port}\b.*isolated"
            assert re.search(isolated, get_report(one)["fastpath"]["reason"])
            kill_node(one)
            mesh.start_node(one)
            mesh.wait_full_mesh(20)
            assert re.search(isolated, get_report(one)["fastpath"]["reason"])
            assert pings(guest.namespace, two.overlay_ipv4)
        mesh.wait_fast_paths(10)


def test_stale_state_does_not_block_a_node_with_a_new_identity() -> None:
    with running_mesh(fastpath="vxlan") as mesh:
        mesh.wait_fast_paths(15)
        one, two, _ = mesh.hosts
        kill_node(one)
        shutil.rmtree(one.directory / "state")
        mesh.start_node(one)
        mesh.wait_full_mesh(20)
        wait_until(lambda: get_paths(one) == {"fastpath"}, 15, "fast path recovery")
        assert pings(two.namespace, one.overlay_ipv4)
        [table] = one.namespace.run("nft", "list", "tables", "inet").stdout.splitlines()
        assert get_report(one)["name"].startswith(table.rpartition("_")[2])


def test_restart_without_bridge_option_removes_the_stale_bridge() -> None:
    with LabMesh(2, options=("--bridge", "meshbr0")) as mesh:
        mesh.wait_full_mesh(20)
        one, two = mesh.hosts
        kill_node(one)
        assert "meshbr0" in devices(one.namespace)
        one.start_node([*mesh.secret_options(), two.underlay_ipv4])
        mesh.wait_full_mesh(20)
        assert "meshbr0" not in devices(one.namespace)
        assert pings(two.namespace, one.overlay_ipv4)
