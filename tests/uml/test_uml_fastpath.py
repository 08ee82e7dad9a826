"""The fast path drivers that need the guest kernel's Open vSwitch datapath and ESP."""

import contextlib
import errno
import ipaddress
import os
import re
import socket
import struct
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, ClassVar

import pytest

from meshnet.cli.lab.hosts import Namespace, Underlay
from meshnet.cli.lab.mesh import LabHost, LabMesh
from meshnet.cli.lab.ovs_instance import OvsInstance
from meshnet.ids import PeerName
from meshnet.linux.fastpath.ipsec import Ipsec, remove_keys
from meshnet.linux.fastpath.tunnels import Tunnels
from meshnet.linux.netlink import RequestMessage, request_batch
from meshnet.ovs.odp import OdpTunnels
from meshnet.ports import EspKey, Flow, FlowDiff, Seal
from netns.fixtures.containers import container
from netns.fixtures.fast_path import (
    FALLBACKS,
    MAX_FAILOVER_S,
    OUTAGES,
    SLOW_CONTRACT_TESTS,
    VNI,
    VXLAN_PORT,
    FastPathContract,
    KernelHost,
    MeshLog,
    OpenVSwitchContract,
    block,
    drain_socket,
    get_paths,
    is_offloaded,
    retry_if_disrupted,
    split_ip_frame,
    start_private_switch,
    unblock,
    vxlan_packet,
    wait_for_pings,
    without_underlay_ipv6,
)
from netns.fixtures.tools import (
    MARKER_BYTES,
    Capture,
    PingStream,
    Transfer,
    assert_succeeds,
    devices,
    get_report,
    in_namespace,
    kill_node,
    mac_address,
    marker_stream,
    pings,
    raw_socket,
    running_mesh,
    stop_node,
    udp_socket,
    wait_until,
)
from support.inner_frames import reference_sum
from support.matrix import deep_only
from support.samples import ethernet, mac


class OdpContract(FastPathContract):
    driver = "odp"

    @staticmethod
    def create_tunnels(
        namespace: Namespace, peer: PeerName, stack: contextlib.ExitStack
    ) -> Tunnels:
        return OdpTunnels("mesh0", peer, vni=VNI, port=VXLAN_PORT)

    @staticmethod
    def break_kernel_state(host: LabHost) -> None:
        assert_succeeds(host.namespace.run("ovs-dpctl", "del-flows", "mesh0-odp"))


# The netns tier runs these with other drivers, and TestEsp runs the last two with this one.
@deep_only(
    *SLOW_CONTRACT_TESTS,
    "test_deleted_kernel_state_is_recreated",
    "test_state_of_a_killed_node_is_reused_on_restart_and_removed_on_reset",
)
class TestDatapath(OdpContract):
    def test_kernel_flow_table_has_the_flows_and_counts_their_packets(self, fast: LabMesh) -> None:
        one, two, _ = fast.hosts
        with container(two.namespace, 124) as guest:
            guest_mac = mac_address(guest.namespace, "eth0").hex(":")

            def flows() -> list[str]:
                listed = one.namespace.run("ovs-dpctl", "dump-flows", "mesh0-odp").stdout
                return [
                    row for row in listed.splitlines() if guest_mac in row and "vlan" not in row
                ]

            wait_for_pings(one.namespace, guest.ipv4)
            wait_until(lambda: len(flows()) >= 2, 10, "flows for the container's MAC")
            wait_for_pings(one.namespace, guest.ipv4, "-c", "5", "-i", "0.2")
            matching = flows()
        assert len(matching) == 2, matching
        assert all(int(re.findall(r"packets:(\d+)", line)[0]) >= 4 for line in matching), matching

    def test_datapath_deleted_by_open_vswitch_is_reported(self, fast: LabMesh) -> None:
        one, two, _ = fast.hosts
        with contextlib.ExitStack() as stack:
            switch = start_private_switch(one.namespace, stack)
            assert "fast-path-deleted" not in get_trouble_ids(one)
            switch.vsctl("add-br", "theirs")
            wait_until(lambda: "fast-path-deleted" in get_trouble_ids(one), 10, "the trouble")
            fast.wait_fast_paths(15)
            switch.vsctl("del-br", "theirs")
        wait_for_pings(one.namespace, two.overlay_ipv4)

    def test_burst_of_rejected_packets_does_not_disable_the_fast_path(
        self, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """Every packet of the burst causes an upcall before the first drop flow is installed."""
        error_codes: set[int] = set()

        def record_errors(requests: list[RequestMessage], protocol: int) -> dict[int, int]:
            found = request_batch(requests, protocol)
            error_codes.update(found.values())
            return found

        monkeypatch.setattr("meshnet.ovs.odp.request_batch", record_errors)
        with Underlay(2) as underlay, contextlib.ExitStack() as stack:
            local, remote = underlay.hosts
            kernel_host = KernelHost(local, 1, self.create_tunnels, stack, ipv6=False)
            wait_until(partial(pings, remote, kernel_host.at.host), 5, "a ping reply")
            packet = struct.pack(">II", 1 << 27, VNI << 8) + ethernet(mac(1), mac(9), bytes(32))
            with udp_socket(remote) as out:
                for _ in range(20):
                    out.sendto(packet, (kernel_host.at.host, VXLAN_PORT))

            def count_rejected() -> int:
                kernel_host.path.arrivals()
                return kernel_host.path.stats()["untrusted"]

            wait_until(lambda: count_rejected() >= 20, 5, "all packets are rejected")
            assert error_codes == {errno.EEXIST}, "the kernel looked for a flow to replace"
            kernel_host.path.frames_sent()
            assert kernel_host.path.lost == ""
            listed = local.run("ovs-dpctl", "dump-flows", "mesh0-odp").stdout
            assert listed.count("actions:drop") == 1, listed
            kernel_host.path.close()
            kernel_host.close()

    def test_vlans_of_the_tap_port_pass_a_vlan_filtering_bridge(self, fast: LabMesh) -> None:
        one, two, _ = fast.hosts
        with container(one.namespace, 134) as first, container(two.namespace, 135) as second:
            for host, guest in ((one, first), (two, second)):
                host.namespace.ip("link set meshbr0 type bridge vlan_filtering 1")
                vlan(host, "add", "mesh0", "5")
                vlan(host, "add", guest.port, "5", "pvid", "untagged")
            wait_until(partial(is_offloaded, one, first, second), 15, "offload on h1")
            for host in (one, two):
                host.namespace.ip("link set meshbr0 type bridge vlan_filtering 0")
                vlan(host, "del", "mesh0", "5")
        fast.wait_fast_paths(15)

    def test_bridge_outside_the_native_vlan_is_reported_with_a_working_fix(
        self, fast: LabMesh
    ) -> None:
        """Until the fix the node forwards frames, as fast path heartbeats would not arrive."""
        one, two, _ = fast.hosts
        one.namespace.ip("link set meshbr0 type bridge vlan_filtering 1")
        vlan(one, "add", "mesh0", "20", "pvid", "untagged")
        wait_until(lambda: "VLAN 20" in get_report(one)["fastpath"]["reason"], 10, "the reason")
        with container(one.namespace, 136) as first, container(two.namespace, 137) as second:
            vlan(one, "add", first.port, "20", "pvid", "untagged")
            wait_until(lambda: pings(first.namespace, second.ipv4), 15, "fallback to the node")
            [command] = re.findall(r"bridge vlan add .*", get_report(one)["fastpath"]["reason"])
            assert one.namespace.run(*command.split()).returncode == 0, command
            wait_until(partial(is_offloaded, one, first, second), 15, "offload on h1")
        one.namespace.ip("link set meshbr0 type bridge vlan_filtering 0")
        vlan(one, "del", "mesh0", "20")
        vlan(one, "add", "mesh0", "1", "pvid", "untagged")
        fast.wait_fast_paths(15)

    def test_marker_is_visible_on_a_trusted_underlay(self, fast: LabMesh) -> None:
        """This is the control for the ESP tests below, in which the same capture must find
        nothing."""
        one, two, _ = fast.hosts
        marker = os.urandom(MARKER_BYTES)
        with Capture(fast.underlay.hub) as wires, marker_stream(one, two, marker):
            wait_until(lambda: wires.has(marker), 10, "the marker in plaintext")

    def test_stale_datapath_without_an_alias_is_replaced(self) -> None:
        with Underlay(1) as underlay, contextlib.ExitStack() as stack:
            [host] = underlay.hosts
            host.run("ovs-dpctl", "add-dp", "mesh0-odp")
            host.ip(f"link add mesh0-vx type vxlan external dstport {VXLAN_PORT}")
            assert {"mesh0-odp", "mesh0-vx"} <= devices(host)
            kernel_host = KernelHost(host, 1, self.create_tunnels, stack, ipv6=False)
            kernel_host.path.close()
            kernel_host.close()


class SlowClosingTunnels(OdpTunnels):
    """Tunnels that call a hook and pause after closing the port, before the remaining teardown."""

    after_close: ClassVar[Callable[[], None]] = lambda: None

    @staticmethod
    def create_tunnels(
        namespace: Namespace, peer: PeerName, stack: contextlib.ExitStack
    ) -> Tunnels:
        return SlowClosingTunnels("mesh0", peer, vni=VNI, port=VXLAN_PORT)

    def close(self) -> None:
        super().close()
        SlowClosingTunnels.after_close()
        time.sleep(0.3)


# The netns tier runs these without ESP.
@deep_only(*SLOW_CONTRACT_TESTS)
class TestEsp(OdpContract):
    """On an untrusted underlay, the kernel encrypts the fast path with ESP."""

    # TestDatapath already covers this.
    test_driver_satisfies_the_fast_path_interface = None  # type: ignore[assignment]

    @classmethod
    def settings(cls) -> dict[str, Any]:
        return {"fastpath": cls.driver, "sealed": True, "options": ("--rekey-after", "5s")}

    @staticmethod
    def is_tunnelled(frame: bytes) -> bool:
        return split_ip_frame(frame)[0] == socket.IPPROTO_ESP

    def test_tunnel_packet_from_a_non_peer_is_dropped(self, fast: LabMesh) -> None:
        """With ESP, an unencrypted tunnel packet is dropped even if it comes from a peer's host."""
        one, two, _ = fast.hosts
        with container(one.namespace, 123) as guest, raw_socket(two.namespace, "eth0") as out:
            to = mac_address(guest.namespace, "eth0")
            packet = vxlan_packet(ethernet(to, mac(9), os.urandom(MARKER_BYTES)))
            with Capture(guest.namespace, "eth0") as capture, Capture(fast.underlay.hub) as wires:
                out.send(udp_frame(two, one, packet))
                wait_until(lambda: wires.has(packet), 5, "the packet on the underlay")
                time.sleep(0.5)
                assert not capture.has(packet[-MARKER_BYTES:])

    def test_packets_of_other_local_processes_are_not_encrypted_as_tunnel_traffic(
        self, fast: LabMesh
    ) -> None:
        """Otherwise the receiver would accept them as frames from the host's containers."""
        one, two, _ = fast.hosts
        with container(one.namespace, 124) as guest, Capture(guest.namespace, "eth0") as capture:
            to = mac_address(guest.namespace, "eth0")
            packet = vxlan_packet(ethernet(to, mac(9), os.urandom(MARKER_BYTES)))
            with udp_socket(two.namespace) as out, Capture(fast.underlay.hub) as wires:
                out.sendto(packet, (one.underlay_ipv4, VXLAN_PORT))
                wait_until(lambda: wires.has(packet), 5, "the unencrypted packet on the underlay")
            time.sleep(0.5)
            assert not capture.has(packet[-MARKER_BYTES:])

    def test_forwarded_packet_to_the_tunnel_port_of_a_peer_is_dropped(self, fast: LabMesh) -> None:
        """The host's NAT could otherwise give the packet a source port that the tunnels use."""
        one, two, _ = fast.hosts
        two.namespace.run("sh", "-c", "echo 1 > /proc/sys/net/ipv4/ip_forward")

        def check(_log: MeshLog) -> None:
            markers = [os.urandom(MARKER_BYTES) for _ in range(2)]
            with udp_socket(guest.namespace) as out, Capture(fast.underlay.hub) as wires:
                for marker, port in zip(markers, (VXLAN_PORT, VXLAN_PORT + 1), strict=True):
                    out.sendto(marker, (one.underlay_ipv4, port))
                wait_until(lambda: wires.has(markers[1]), 5, "the packet to the other port")
                assert not wires.has(markers[0]), "the packet to the tunnel port was forwarded"

        # The policies that encrypt and drop such packets exist only for a session's address.
        with without_underlay_ipv6(fast, one), container(two.namespace, 125) as guest:
            guest.namespace.ip(f"route add {one.underlay_ipv4} via {two.overlay_ipv4}")
            retry_if_disrupted(fast, check, OUTAGES)

    def test_packet_for_a_closed_port_does_not_leak_through_icmp(self) -> None:
        """An ICMP error quotes the packet, so decryption must stop before the port closes."""
        marker = os.urandom(MARKER_BYTES)
        to, source = mac(1), mac(2)
        keys = [EspKey(0x1000 + number, os.urandom(36)) for number in range(2)]
        with (
            Underlay(2) as underlay,
            contextlib.ExitStack() as stack,
            Capture(underlay.hub) as wires,
        ):
            one, two = (
                KernelHost(host, number, SlowClosingTunnels.create_tunnels, stack, ipv6=False)
                for number, host in enumerate(underlay.hosts, 1)
            )
            for local, remote, address, local_mac, (local_key, remote_key) in (
                (one, two, to, source, keys),
                (two, one, source, to, keys[::-1]),
            ):
                flows = {
                    address: Flow(remote.at, remote.at),
                    local_mac: Flow(None, None, is_here=True),
                }
                seals = {remote.at.host: Seal(local_key, remote_key, remote.at.port)}
                local.path.apply(FlowDiff((remote.at.host,), flows, (), seals))
            frame = ethernet(to, source, marker)
            one.send(frame)
            assert two.receives(frame, 10)
            SlowClosingTunnels.after_close = lambda: one.send(frame)
            two.path.close()
            one.path.close()
            one.close()
            two.close()
            assert_no_plaintext(wires, marker)

    @pytest.mark.parametrize(
        ("was_killed", "address_of"),
        [(False, Underlay.ipv6), (True, Underlay.ipv4)],
        ids=["stopped-ipv6", "killed-ipv4"],
    )
    def test_decrypted_packets_are_delivered_before_key_removal_returns(
        self, was_killed: bool, address_of: Callable[[int], str]
    ) -> None:
        """Otherwise a packet finds the port closed, and an ICMP error quotes it in plaintext.

        A packet in decryption waits for a kernel thread, which a busy host schedules late.
        """
        marker, peer = os.urandom(MARKER_BYTES), PeerName(bytes(16))
        keys = [EspKey(0x1000 + number, os.urandom(36)) for number in range(2)]
        to = address_of(2), VXLAN_PORT

        def install_keys(number: int, local_key: EspKey, remote_key: EspKey) -> Ipsec:
            ipsec = Ipsec(peer, VXLAN_PORT, any_source=True)
            ipsec.seal(address_of(number), Seal(local_key, remote_key, VXLAN_PORT))
            return ipsec

        with (
            Underlay(2) as underlay,
            udp_socket(underlay.hosts[0], address_of(1)) as out,
            udp_socket(underlay.hosts[1], *to) as port,
            Capture(underlay.hub) as wires,
            Capture(underlay.hosts[1], "lo") as loopback,
        ):
            one, two = underlay.hosts
            in_namespace(one, partial(install_keys, 2, *keys))
            ipsec = in_namespace(two, partial(install_keys, 1, *keys[::-1]))
            out.sendto(b"first", to)
            port.settimeout(5)
            assert port.recv(64) == b"first"
            with preempt_kernel_threads():
                out.sendto(marker, to)
                assert drain_socket(port) == [], "the packet should still be queued in the kernel"
                in_namespace(two, partial(remove_keys, peer) if was_killed else ipsec.flush_keys)
                arrived = drain_socket(port)
                port.close()
            assert two.run("ip", "xfrm", "state").stdout == ""
            assert_no_plaintext(wires, marker)
            assert arrived == [marker]
            assert any(map(self.is_tunnelled, loopback.frames())), "no drain probe followed it"

    def test_key_in_use_survives_newer_keys_until_the_peer_uses_one(self) -> None:
        old, reverse, *newer = (EspKey(0x1000 + number, os.urandom(36)) for number in range(10))
        to = Underlay.ipv4(2), VXLAN_PORT
        with (
            Underlay(2) as underlay,
            udp_socket(underlay.hosts[0], Underlay.ipv4(1)) as out,
            udp_socket(underlay.hosts[1], *to) as port,
        ):
            one, two = underlay.hosts
            create = partial(Ipsec, PeerName(bytes(16)), VXLAN_PORT, any_source=True)
            sender, receiver = (in_namespace(host, create) for host in underlay.hosts)
            port.settimeout(5)
            for outbound, inbound_keys in ((old, [old, *newer[:5]]), (newer[4], newer[5:])):
                in_namespace(one, partial(sender.seal, to[0], Seal(reverse, outbound, VXLAN_PORT)))
                for key in inbound_keys:
                    seal = Seal(key, reverse, VXLAN_PORT)
                    in_namespace(two, partial(receiver.seal, Underlay.ipv4(1), seal))
                    out.sendto(b"sealed", to)
                    assert port.recv(64) == b"sealed"
            states = two.run("ip", "xfrm", "state", "list", "dst", to[0]).stdout
            assert states.count("proto esp") == 3
            assert f"{old.spi:#010x}" not in states

    def test_wall_clock_jump_does_not_expire_keys(self, fast: LabMesh) -> None:
        """The kernel checks a key's lifetime 1 s after installation, and this mesh rekeys every 5
        s."""
        one, *_ = fast.hosts

        def check(_log: MeshLog) -> None:
            before = one.log.read_text().count("fast path not in use")
            for _ in range(16):
                os.system("date -s '+20 minutes' > /dev/null")  # Sets only the guest's clock.
                time.sleep(0.5)
            assert one.log.read_text().count("fast path not in use") == before, "h1 fell back"
            assert get_paths(one) == {"fastpath"}

        retry_if_disrupted(fast, check, FALLBACKS)

    def test_keys_expire_by_the_monotonic_clock(self, monkeypatch: pytest.MonkeyPatch) -> None:
        def keys() -> int:
            return host.run("ip", "xfrm", "state").stdout.count("proto esp")

        with Underlay(2) as underlay:
            host = underlay.hosts[0]
            ipsec = in_namespace(host, lambda: Ipsec(PeerName(bytes(16)), VXLAN_PORT))
            local_key, remote_key = (EspKey(0x1000 + number, os.urandom(36)) for number in range(2))
            seal = Seal(local_key, remote_key, VXLAN_PORT)
            in_namespace(host, lambda: ipsec.seal(Underlay.ipv4(2), seal))
            in_namespace(host, ipsec.check)
            assert keys() == 2
            now = time.clock_gettime(time.CLOCK_BOOTTIME)
            monkeypatch.setattr("meshnet.linux.fastpath.ipsec._now", lambda: now + 181.0)
            in_namespace(host, ipsec.check)
            assert keys() == 0
            in_namespace(host, ipsec.close)

    def test_marker_never_appears_on_the_underlay_in_plaintext(self) -> None:
        """This covers startup, rekeying, fallback and recovery, and killed and stopped nodes."""
        marker = os.urandom(MARKER_BYTES)
        with running_mesh(**self.settings()) as mesh, Capture(mesh.underlay.hub) as wires:
            one, two, _ = mesh.hosts
            with marker_stream(one, two, marker), marker_stream(two, one, marker):
                mesh.wait_fast_paths(15)
                before = sum(map(self.is_tunnelled, wires.frames()))
                time.sleep(6.0)  # Long enough for a rekey.
                wait_until(
                    lambda: sum(map(self.is_tunnelled, wires.frames())) > before + 100,
                    60,
                    "the fast path forwards the markers",
                )
                block(mesh, two)
                wait_until(lambda: "direct" in get_paths(one), 15, "fallback to the node")
                unblock(mesh)
                mesh.wait_fast_paths(15)
                kill_node(one)
                mesh.start_node(one)
                mesh.wait_full_mesh(20)
                mesh.wait_fast_paths(15)
                stop_node(two)
                time.sleep(0.5)
            assert_no_plaintext(wires, marker)


class TestAuto:
    """The driver vxlan cannot run on this kernel, which lacks the nftables family `inet`."""

    def test_auto_selects_a_working_driver_as_open_vswitch_starts_and_stops(self) -> None:
        def driver() -> str:
            report = get_report(one)["fastpath"]
            return report["driver"] if not report["reason"] else ""

        with running_mesh(fastpath="auto") as mesh, contextlib.ExitStack() as stack:
            one, two, _ = mesh.hosts
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="ovs-")))
            one.switch = SimpleNamespace(directory=directory / "run")  # Not running yet.
            stop_node(one)
            mesh.start_node(one)
            mesh.wait_full_mesh(20)
            wait_until(lambda: driver() == "odp", 10, "the odp driver")
            assert get_report(one)["fastpath"]["skipped"].startswith("vxlan: ")
            switch = OvsInstance(one.namespace, directory / "run")
            stack.callback(switch.close)
            switch.vsctl("add-br", "theirs")
            wait_until(lambda: driver() == "ovs", 20, "the ovs driver")
            mesh.wait_fast_paths(15)
            assert "fast-path-deleted" not in get_trouble_ids(one)
            switch.kill()
            wait_until(lambda: driver() == "", 5, "the node notices that the switch died")
            wait_until(lambda: pings(one.namespace, two.overlay_ipv4), 15, "fallback to the node")
            switch.start()
            wait_until(lambda: driver() == "ovs", 20, "the ovs driver again")
            mesh.wait_fast_paths(15)


@contextlib.contextmanager
def preempt_kernel_threads() -> Iterator[None]:
    """Run this thread at real-time priority, so that kernel threads run only while it blocks.

    This works because the guest has one CPU. ksoftirqd gets a higher priority still, or the packets
    deferred to it would not be decrypted at all.
    """
    names = ((pid, Path(f"/proc/{pid}/comm")) for pid in range(2, 100))
    softirqs = next(pid for pid, name in names if name.exists() and "ksoftirqd" in name.read_text())
    try:
        for pid, priority in ((softirqs, 2), (0, 1)):
            os.sched_setscheduler(pid, os.SCHED_FIFO, os.sched_param(priority))
        yield
    finally:
        for pid in (softirqs, 0):
            os.sched_setscheduler(pid, os.SCHED_OTHER, os.sched_param(0))


def assert_no_plaintext(wires: Capture, marker: bytes) -> None:
    frames = wires.frames()
    found = [
        f"frame {number} of {len(frames)}: {describe_frame(frame)}"
        for number, frame in enumerate(frames, 1)
        if marker in frame
    ]
    assert not found, "\n".join([f"the marker is in plaintext in {len(found)} frames", *found[:8]])


def describe_frame(frame: bytes) -> str:
    """Describe a frame for a failure message: its addresses, protocol and leading bytes."""
    if frame[12:14] == b"\x08\x00":
        protocol, ends, rest = frame[23], (frame[26:30], frame[30:34]), frame[34:]
    elif frame[12:14] == b"\x86\xdd":
        protocol, ends, rest = frame[20], (frame[22:38], frame[38:54]), frame[54:]
    else:
        return frame[:160].hex()
    kind = f"protocol {protocol}"
    if protocol in (socket.IPPROTO_ICMP, socket.IPPROTO_ICMPV6):
        kind = f"ICMP type {rest[0]} code {rest[1]}"
    elif protocol == socket.IPPROTO_UDP:
        kind = "UDP from port {} to {}".format(*struct.unpack_from(">HH", rest))
    source, destination = map(ipaddress.ip_address, ends)
    return f"{source} > {destination}, {kind}: {frame[:160].hex()}"


def get_trouble_ids(host: LabHost) -> set[str]:
    return {trouble["id"] for trouble in get_report(host)["troubles"]}


def vlan(host: LabHost, *change: str) -> None:
    """Run `bridge vlan`; ``change`` is "add" or "del", the port, the VLAN ID, and any flags."""
    command, port, *arguments = change
    assert_succeeds(host.namespace.run("bridge", "vlan", command, "dev", port, "vid", *arguments))


def udp_frame(sender: LabHost, receiver: LabHost, payload: bytes) -> bytes:
    """Build a raw frame to the tunnel port, which bypasses the sender's xfrm policies."""
    addresses = [socket.inet_aton(host.underlay_ipv4) for host in (sender, receiver)]
    udp = struct.pack(">HHHH", 49152, VXLAN_PORT, 8 + len(payload), 0) + payload
    ip = struct.pack(">BBHHHBBH", 0x45, 0, 20 + len(udp), 0, 0, 64, socket.IPPROTO_UDP, 0)
    ip += b"".join(addresses)
    ip = ip[:10] + struct.pack(">H", 0xFFFF - reference_sum(ip)) + ip[12:]
    macs = [mac_address(host.namespace, "eth0") for host in (receiver, sender)]
    return b"".join(macs) + b"\x08\x00" + ip + udp


# The netns tier runs this driver on Open vSwitch's userspace datapath, and TestAuto on this one.
@deep_only
class TestOpenVSwitch(OpenVSwitchContract):
    foreign_devices = {"ovs-system"}  # noqa: RUF012  (a ClassVar of the base)

    def test_foreign_bridges_survive_a_node_crash_and_restart(self, fast: LabMesh) -> None:
        """They share the node's datapath, and a request on any port can delete that datapath."""
        one, *_ = fast.hosts
        assert one.switch is not None
        one.switch.vsctl("add-br", "foreign")
        kill_node(one)
        fast.start_node(one)
        fast.wait_full_mesh(20)
        fast.wait_fast_paths(15)
        assert "foreign" in devices(one.namespace)
        one.switch.vsctl("del-br", "foreign")

    @pytest.mark.timed
    def test_killed_switch_causes_a_fallback_to_the_node(self, fast: LabMesh) -> None:
        one, two, _ = fast.hosts
        assert one.switch is not None
        with Transfer(one, two), PingStream(one.namespace, two.overlay_ipv4, 0.01) as stream:
            time.sleep(1.0)
            one.switch.kill()
            wait_until(lambda: "direct" in get_paths(one), 15, "fallback to the node")
            time.sleep(1.0)
            stream.wait_for_reply()
            one.switch.start()
            fast.wait_fast_paths(15)
            time.sleep(1.0)
            stream.report_outage(MAX_FAILOVER_S)
