"""Contract tests that every fast path driver must pass on a real kernel.

The `netns` tier subclasses them for the host's kernel, and the `uml` tier for a kernel that has
Open vSwitch and ESP.
"""

import contextlib
import os
import socket
import struct
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, ClassVar

import pytest

from meshnet.cli.lab.hosts import Namespace, Underlay
from meshnet.cli.lab.mesh import LabHost, LabMesh
from meshnet.cli.lab.ovs_instance import OvsInstance
from meshnet.cli.lab.partitions import port_name
from meshnet.ids import Endpoint, PeerName
from meshnet.linux.fastpath.kernel_path import KernelPath
from meshnet.linux.fastpath.tunnels import Tunnels
from meshnet.linux.fastpath.vxlan import VxlanTunnels
from meshnet.ovs.odp import OdpTunnels
from meshnet.ovs.switch import SwitchTunnels
from meshnet.ports import Flow, FlowDiff
from meshnet.testing import check_fast_path
from meshnet.wire.fast_path import compute_heartbeat_mac, compute_vni
from netns.containers import BRIDGE, Container, container
from netns.tools import (
    MARKER_BYTES,
    Capture,
    PingStream,
    Transfer,
    devices,
    get_report,
    in_namespace,
    kill_node,
    mac_address,
    marker_stream,
    meshnet,
    pings,
    raw_socket,
    running_mesh,
    tcp_connection,
    tcp_listener,
    udp_socket,
    wait_until,
    wait_until_running,
)
from support.limits import report_measurement
from support.matrix import IS_DEEP
from support.samples import BROADCAST, ethernet, mac
from tunnels.ovs_probe import has_datapath

VXLAN_PORT = 6784
VNI = 77
ICMP_ECHO_REPLY = 0
# The maximum outage when a fast path fails, and the maximum time until it is used again.
MAX_FAILOVER_S = 1.0
MAX_RECOVERY_S = 5.0
# The same limit as without a fast path.
MAX_ROAMING_OUTAGE_S = 2.0
MAX_MOVE_S = 0.5
# The log messages after which frames may be lost, and those after which the node forwards them.
OUTAGES = ("link lost", "session lost")
FALLBACKS = (*OUTAGES, "fast path not in use")
MAX_ATTEMPTS = 4


TunnelsFactory = Callable[[Namespace, PeerName, contextlib.ExitStack], Tunnels]
"""A factory of tunnels for the TAP device ``mesh0``, with `VNI` and `VXLAN_PORT`.

It registers the cleanup of its dependencies on the exit stack.
"""


class NamespaceProxy:
    """A proxy that calls an object's methods inside a namespace, as netlink uses the caller's."""

    def __init__(self, namespace: Namespace, wrapped: Any) -> None:
        self._namespace = namespace
        self._wrapped = wrapped

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._wrapped, name)
        if not callable(found):
            return found
        return lambda *arguments: in_namespace(self._namespace, lambda: found(*arguments))


class KernelHost:
    """A host without a node: a bridge, an unread TAP device, and a veth pair for a container."""

    def __init__(
        self,
        namespace: Namespace,
        number: int,
        create_tunnels: TunnelsFactory,
        stack: contextlib.ExitStack,
        *,
        ipv6: bool,
    ) -> None:
        name = PeerName(bytes((number,)) * 16)
        namespace.ip(
            f"link add {BRIDGE} mtu 1376 type bridge mcast_snooping 0",
            "tuntap add mesh0 mode tap",
            f"link set mesh0 master {BRIDGE} up",
            "link add veth0 mtu 1376 type veth peer name wire0 mtu 1376",
            f"link set veth0 master {BRIDGE} up",
            "link set wire0 addrgenmode none up",
            f"link set {BRIDGE} addrgenmode none up",
        )
        wait_until_running(namespace, "veth0", "wire0")
        address = Underlay.ipv6(number) if ipv6 else Underlay.ipv4(number)
        self.at = Endpoint(address, VXLAN_PORT)
        self.beat_mac = compute_heartbeat_mac(name)
        tunnels = create_tunnels(namespace, name, stack)
        self.path: Any = NamespaceProxy(
            namespace,
            in_namespace(
                namespace, lambda: KernelPath(tunnels, bridge=BRIDGE, tap="mesh0", peer=name)
            ),
        )
        self._wire = raw_socket(namespace, "wire0")
        self._wire.setblocking(False)

    def send(self, frame: bytes) -> None:
        self._wire.send(frame)

    def receives(self, frame: bytes, within_s: float) -> bool:
        deadline = time.monotonic() + within_s
        while time.monotonic() < deadline:
            with contextlib.suppress(BlockingIOError):
                if self._wire.recv(65536) == frame:
                    return True
            self.path.arrivals()  # Poll as the node does, to handle the kernel's upcalls.
            time.sleep(0.001)
        return False

    def close(self) -> None:
        self._wire.close()


def is_plaintext_delivered(sender: Namespace, host: KernelHost) -> bool:
    """Send VXLAN to a host, and return whether its container receives the frame.

    Unlike `KernelHost.receives`, this gives the fast path no chance to restore its rules.
    """
    frame = ethernet(mac(200), mac(201), os.urandom(MARKER_BYTES))
    source = "::" if host.at.is_ipv6 else "0.0.0.0"
    with udp_socket(sender, source) as outbox:
        for _ in range(10):
            outbox.sendto(struct.pack(">II", 1 << 27, VNI << 8) + frame, tuple(host.at))
            time.sleep(0.05)
    with contextlib.suppress(BlockingIOError):
        while host._wire.recv(65536) != frame:
            pass
        return True
    return False


def start_private_switch(namespace: Namespace, stack: contextlib.ExitStack) -> OvsInstance:
    """Start an Open vSwitch instance that serves only the given namespace."""
    directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="ovs-"))
    switch = OvsInstance(namespace, Path(directory) / "run")
    stack.callback(switch.close)
    return switch


def get_paths(host: LabHost) -> set[str]:
    return {row["path"] for row in get_report(host)["connections"]}


def get_peer_addresses(host: LabHost) -> set[str]:
    """Return the underlay IP addresses of a host's peers."""
    return {row["address"].rpartition(":")[0] for row in get_report(host)["connections"]}


def split_ip_frame(frame: bytes) -> tuple[int | None, bytes]:
    """Return a frame's IP protocol and payload. A session may use either IP version."""
    if frame[12:14] == b"\x08\x00":
        return frame[23], frame[34:]
    return (frame[20], frame[54:]) if frame[12:14] == b"\x86\xdd" else (None, b"")


def vxlan_packet(frame: bytes) -> bytes:
    """Encapsulate a frame in VXLAN with the default network's VNI (RFC 7348 section 5)."""
    return struct.pack(">II", 1 << 27, compute_vni("meshnet") << 8) + frame


def block(mesh: LabMesh, host: LabHost) -> None:
    """Silently drop VXLAN and ESP packets to ``host``, as a firewall on the path would."""
    port = port_name(host.number)
    mesh.underlay.hub.nft(
        "table bridge firewall { chain c { type filter hook forward priority -200; "
        f"oifname {port} udp dport {VXLAN_PORT} drop; "
        f"oifname {port} meta l4proto {socket.IPPROTO_ESP} drop; }}; }}\n"
    )


def unblock(mesh: LabMesh) -> None:
    mesh.underlay.hub.nft("delete table bridge firewall\n")


@contextlib.contextmanager
def without_underlay_ipv6(mesh: LabMesh, host: LabHost) -> Iterator[None]:
    """Remove a host's IPv6 address, to which a session moves if it times out on a busy machine."""
    address = f"{Underlay.ipv6(host.number)}/64 dev eth0"
    host.namespace.ip(f"addr del {address}")
    try:
        for other in set(mesh.hosts) - {host}:
            wait_until(
                lambda other=other: host.underlay_ipv4 in get_peer_addresses(other),
                15,
                "a session over IPv4",
            )
        mesh.wait_fast_paths(15)
        yield
    finally:
        host.namespace.ip(f"addr add {address} nodad")


def is_offloaded(host: LabHost, sender: Container, receiver: Container) -> bool:
    """Return True if pings from a container on ``host`` are forwarded by the fast path."""
    before = get_report(host)["fastpath"]["counters"]["frames_sent"]
    sender.namespace.run("ping", "-q", "-f", "-c", "100", "-W", "1", receiver.ipv4)
    return bool(get_report(host)["fastpath"]["counters"]["frames_sent"] - before >= 100)


def wait_for_pings(namespace: Namespace, address: str, *options: str) -> None:
    what = " ".join(("a reply to ping", *options, address))
    wait_until(partial(pings, namespace, address, *options), 15, what)


def flood(namespace: Namespace, address: str, count: int) -> int:
    """Send a flood of large pings and return the number of replies, including duplicates.

    A capture counts them, because ping waits only two RTTs for the last one.
    """

    def count_large_replies() -> int:
        return sum(len(each) > 1300 and each[34] == ICMP_ECHO_REPLY for each in capture.frames())

    with Capture(namespace, "eth0") as capture:
        namespace.run("ping", "-q", "-f", "-c", str(count), "-s", "1300", address)
        with contextlib.suppress(AssertionError):
            wait_until(lambda: count_large_replies() >= count, 5, "the last replies")
        return count_large_replies()


class MeshLog:
    """The lines that the nodes of a mesh log from now on."""

    def __init__(self, mesh: LabMesh) -> None:
        self._starts = [(host, host.log.stat().st_size) for host in mesh.hosts]

    def find(self, messages: tuple[str, ...]) -> list[str]:
        return [
            f"{host.nickname}: {line}"
            for host, start in self._starts
            for line in host.log.read_bytes()[start:].decode(errors="replace").splitlines()
            if any(message in line for message in messages)
        ]


def retry_if_disrupted(
    mesh: LabMesh, check: Callable[[MeshLog], None], messages: tuple[str, ...]
) -> None:
    """Run ``check``, and repeat it if an assertion fails while a node logs one of ``messages``.

    A busy machine can starve one node for seconds, and its peers then rightly give up its fast path
    or its session. For a failure that no disruption excuses, ``check`` calls `pytest.fail`.
    """
    for attempt in range(1, MAX_ATTEMPTS + 1):
        log = MeshLog(mesh)
        mesh.wait_full_mesh(30)
        mesh.wait_fast_paths(30)
        try:
            check(log)
        except AssertionError as error:
            if not (disruptions := log.find(messages)) or attempt == MAX_ATTEMPTS:
                summary = str(error).partition("\n")[0]
                raise AssertionError(f"{summary}; attempt {attempt}; log: {disruptions}") from error
        else:
            return


def assert_tcp_arrives(sender: Namespace, receiver: Namespace, address: str) -> None:
    """Assert that TCP data arrives when the sender starts with segments of its full MTU."""
    data = os.urandom(60_000)  # This fits the socket buffers, so sending does not block.
    with (
        tcp_listener(receiver, address, 5000) as listener,
        tcp_connection(sender, address, 5000) as out,
    ):
        incoming, _ = listener.accept()
        incoming.settimeout(30)
        with incoming, incoming.makefile("rb") as stream:
            out.sendall(data)
            assert stream.read(len(data)) == data, f"the TCP data to {address} differs"


def assert_each_arrives_once(sent: list[bytes], *captures: Capture) -> None:
    def count_missing() -> list[int]:
        return [len(set(sent) - set(capture.frames())) for capture in captures]

    with contextlib.suppress(AssertionError):
        wait_until(lambda: not any(count_missing()), 10, "all frames")
    time.sleep(0.5)  # The absence of duplicates cannot be polled for.
    for capture in captures:
        counts = Counter(capture.frames())
        if duplicated := sum(counts[frame] > 1 for frame in sent):
            pytest.fail(f"{duplicated} of {len(sent)} broadcasts arrived more than once")
    assert not any(count_missing()), f"the receivers miss {count_missing()} of {len(sent)} frames"


def drain_socket(listener: socket.socket) -> list[bytes]:
    """Read and return all packets that are queued on a socket."""
    frames = []
    listener.setblocking(False)
    with contextlib.suppress(BlockingIOError):
        while True:
            frames.append(listener.recv(2048))
    return frames


SLOW_CONTRACT_TESTS = (
    "test_oversized_packet_is_delivered_or_gets_an_icmp_error",
    "test_blocked_port_fails_over_and_recovers",
    "test_broadcast_is_not_duplicated_during_fallback_and_recovery",
    "test_fast_path_is_not_used_after_the_path_mtu_shrinks",
    "test_fast_path_follows_a_roaming_peer",
    "test_fast_path_follows_a_mac_that_moves_between_hosts",
)


class FastPathContract:
    """The tests that every fast path driver must pass. ``driver`` is the ``--fastpath`` value."""

    driver: ClassVar[str]
    reports_rejected_source: ClassVar[bool] = True
    foreign_devices: ClassVar[set[str]] = set()
    """Devices that belong to the driver's dependencies, and so remain after it closes."""

    @staticmethod
    def is_tunnelled(frame: bytes) -> bool:
        """Return True if the frame is a fast path tunnel packet."""
        protocol, payload = split_ip_frame(frame)
        return protocol == socket.IPPROTO_UDP and payload[2:4] == VXLAN_PORT.to_bytes(2)

    @classmethod
    def settings(cls) -> dict[str, Any]:
        """Return the LabMesh arguments for a mesh that uses this driver without encryption."""
        return {"fastpath": cls.driver}

    @staticmethod
    def create_tunnels(
        namespace: Namespace, peer: PeerName, stack: contextlib.ExitStack
    ) -> Tunnels:
        raise NotImplementedError

    @staticmethod
    def break_kernel_state(host: LabHost) -> None:
        """Delete kernel state that the driver depends on."""
        raise NotImplementedError

    @pytest.mark.parametrize("ipv6", [False, True], ids=["ipv4", "ipv6"])
    def test_driver_satisfies_the_fast_path_interface(self, ipv6: bool) -> None:
        with Underlay(3) as underlay, contextlib.ExitStack() as stack:
            hosts = [
                KernelHost(host, number, self.create_tunnels, stack, ipv6=ipv6)
                for number, host in enumerate(underlay.hosts, 1)
            ]
            for namespace in underlay.hosts:
                for host in hosts:  # Open vSwitch learns next hops from peer traffic.
                    remote = host.at.host
                    wait_until(partial(pings, namespace, remote), 10, f"a reply from {remote}")
            check_fast_path(*hosts)
            for host, namespace in zip(hosts, underlay.hosts, strict=True):
                host.close()
                remaining = devices(namespace) - self.foreign_devices
                assert remaining == {"lo", "eth0", BRIDGE, "mesh0", "veth0", "wire0"}
                assert namespace.run("nft", "list", "ruleset").stdout == ""
                assert namespace.run("ip", "xfrm", "policy").stdout == ""
                assert namespace.run("ip", "xfrm", "state").stdout == ""

    @pytest.fixture(scope="class")
    @classmethod
    def fast(cls) -> Iterator[LabMesh]:
        """Run a mesh of three hosts in which every pair uses the fast path."""
        with running_mesh(**cls.settings()) as mesh:
            mesh.wait_fast_paths(15)
            yield mesh

    def test_opening_tunnels_reports_no_rejected_sender(self, fast: LabMesh) -> None:
        """A peer's first heartbeats can arrive before the local end of the tunnel is open."""
        assert [get_report(host)["fastpath"]["refused"] for host in fast.hosts] == [""] * 3

    def test_kernel_forwards_unicast_and_node_forwards_broadcast(self, fast: LabMesh) -> None:
        one, two, three = fast.hosts
        with (
            container(one.namespace, 120) as first,
            container(two.namespace, 121) as second,
            container(three.namespace, 122) as third,
        ):
            wait_for_pings(first.namespace, second.ipv4)

            def check_unicast(log: MeshLog) -> None:
                wait_until(partial(is_offloaded, one, first, second), 15, "offload on h1")
                wait_until(partial(is_offloaded, two, second, first), 15, "offload on h2")
                before = get_report(one)
                with Capture(fast.underlay.hub) as wires:
                    replies = flood(first.namespace, second.ipv4, 2000)
                    tunnelled = sum(map(self.is_tunnelled, wires.frames()))
                # A fallback alone must not lose a frame, and nothing may duplicate one.
                if replies > 2000 or (replies < 2000 and not log.find(OUTAGES)):
                    pytest.fail(f"2000 pings got {replies} replies; log: {log.find(FALLBACKS)}")
                after = get_report(one)
                by_kernel, by_node = (
                    after[part]["counters"]["frames_sent"] - before[part]["counters"]["frames_sent"]
                    for part in ("fastpath", "data_path")
                )
                assert replies == 2000, f"2000 pings got {replies} replies"
                assert by_kernel >= 2000, f"the kernel sent only {by_kernel} of 2000 pings"
                assert by_node < 100, f"the node sent {by_node} frames during 2000 pings"
                assert tunnelled >= 4000, f"2000 pings caused only {tunnelled} tunnel packets"

            def check_broadcast(_log: MeshLog) -> None:
                with (
                    raw_socket(first.namespace, "eth0") as wire,
                    Capture(second.namespace, "eth0") as second_capture,
                    Capture(third.namespace, "eth0") as third_capture,
                ):
                    sent = [ethernet(BROADCAST, mac(120), os.urandom(50)) for _ in range(50)]
                    for frame in sent:
                        wire.send(frame)
                    assert_each_arrives_once(sent, second_capture, third_capture)

            retry_if_disrupted(fast, check_unicast, FALLBACKS)
            wait_for_pings(first.namespace, third.ipv4)
            retry_if_disrupted(fast, check_broadcast, OUTAGES)

    def test_oversized_packet_is_delivered_or_gets_an_icmp_error(self, fast: LabMesh) -> None:
        """The default container MTU of 1500 exceeds the overlay's MTU."""
        one, two, _ = fast.hosts
        with container(one.namespace, 127) as first, container(two.namespace, 128) as second:
            for host, guest in ((one, first), (two, second)):
                guest.namespace.ip("link set eth0 mtu 1500")
                host.namespace.ip(f"link set {guest.port} mtu 1500")
            wait_until(partial(is_offloaded, one, first, second), 15, "offload on h1")
            for size in (1400, 1472, 4000):
                wait_for_pings(first.namespace, second.ipv4, "-M", "dont", "-s", str(size))
            for address in (second.ipv4, second.ipv6):
                assert_tcp_arrives(first.namespace, second.namespace, address)

            def gets_error(address: str, size: int) -> bool:
                ping = ("ping", "-c", "1", "-W", "2", "-M", "do", "-s", str(size), address)
                result = second.namespace.run(*ping)
                return "mtu" in result.stdout + result.stderr

            for address, size in ((first.ipv4, 1472), (first.ipv6, 1452)):
                wait_until(partial(gets_error, address, size), 15, f"an ICMP error for {address}")

    def test_frames_with_vlan_tags_arrive(self, fast: LabMesh) -> None:
        """This includes double tags and service tags (IEEE 802.1ad)."""
        one, two, _ = fast.hosts
        with (
            container(one.namespace, 132) as first,
            container(two.namespace, 133) as second,
            raw_socket(first.namespace, "eth0") as wire,
            # The pings below would overflow the buffer of a plain socket.
            Capture(second.namespace, "eth0") as capture,
        ):
            macs = mac_address(second.namespace, "eth0") + mac_address(first.namespace, "eth0")

            def check(_log: MeshLog) -> None:
                wait_until(partial(is_offloaded, one, first, second), 15, "offload on h1")
                for tags in ("81000005", "88a80005", "88a8000581000007", "8100000581000007"):
                    marker = os.urandom(MARKER_BYTES)
                    wire.send(macs + bytes.fromhex(tags) + b"\x88\xb5" + marker)
                    wait_until(partial(capture.has, marker), 10, f"a frame with {tags}")

            retry_if_disrupted(fast, check, OUTAGES)

    def test_tunnel_packet_from_a_non_peer_is_dropped(self, fast: LabMesh) -> None:
        one, two, _ = fast.hosts
        with (
            without_underlay_ipv6(fast, two),
            container(one.namespace, 123) as guest,
            udp_socket(two.namespace) as out,
        ):
            guest_mac = mac_address(guest.namespace, "eth0")
            control, frame = (ethernet(guest_mac, mac(9), os.urandom(32)) for _ in range(2))
            packet = vxlan_packet(frame)
            to = (one.underlay_ipv4, VXLAN_PORT)
            with Capture(guest.namespace, "eth0") as capture:
                # Such a packet is delivered from a peer's host, so it is well-formed. It is
                # retransmitted, because a new bridge port may take a second to start forwarding.
                def is_delivered() -> bool:
                    out.sendto(vxlan_packet(control), to)
                    return capture.has(control[14:])

                wait_until(is_delivered, 5, "the frame from the peer's host")
            # An address in the same subnet that belongs to no peer.
            two.namespace.ip("addr add 192.0.2.200/24 dev eth0")
            try:
                before = get_report(one)["fastpath"]["counters"]["untrusted"]
                with Capture(guest.namespace, "eth0") as capture:
                    with udp_socket(two.namespace, "192.0.2.200") as non_peer:
                        non_peer.sendto(packet, to)
                    wait_until(
                        lambda: get_report(one)["fastpath"]["counters"]["untrusted"] > before,
                        5,
                        "the packet is counted as untrusted",
                    )
                    assert not capture.has(frame[14:])
                source = f"192.0.2.200 as {mac(9).hex(':')}" if self.reports_rejected_source else ""
                wait_until(
                    lambda: get_report(one)["fastpath"]["refused"] == source, 5, "the source"
                )
            finally:
                two.namespace.ip("addr del 192.0.2.200/24 dev eth0")

    @pytest.mark.timed
    def test_blocked_port_fails_over_and_recovers(self, fast: LabMesh) -> None:
        one, two, _ = fast.hosts

        def has_fallen_back() -> bool:
            rows = {row["path"]: row["fastpath"] for row in get_report(one)["connections"]}
            return rows.keys() == {"fastpath", "direct"} and all(
                each in rows["direct"] for each in ("heartbeat", f"port {VXLAN_PORT}")
            )

        with Transfer(one, two), PingStream(one.namespace, two.overlay_ipv4, 0.01) as stream:
            time.sleep(1.0)
            block(fast, two)
            try:
                wait_until(has_fallen_back, 15, "fallback for h2 alone, with the port as reason")
                time.sleep(1.0)
                stream.wait_for_reply()
            finally:
                unblock(fast)
            unblocked_at = time.monotonic()
            fast.wait_fast_paths(30)
            recovery_s = time.monotonic() - unblocked_at
            report_measurement("recovery in seconds", recovery_s, MAX_RECOVERY_S)
            time.sleep(1.0)
            stream.report_outage(MAX_FAILOVER_S)

    def test_broadcast_is_not_duplicated_during_fallback_and_recovery(self, fast: LabMesh) -> None:
        one, two, _ = fast.hosts

        def check(_log: MeshLog) -> None:
            sent: list[bytes] = []

            def broadcast_and_get_paths() -> set[str]:
                sent.append(ethernet(BROADCAST, mac(125), os.urandom(50)))
                wire.send(sent[-1])
                return get_paths(one)

            block(fast, two)
            try:
                wait_until(lambda: "direct" in broadcast_and_get_paths(), 15, "the fallback")
            finally:
                unblock(fast)
            wait_until(lambda: broadcast_and_get_paths() == {"fastpath"}, 30, "fast path recovery")
            assert_each_arrives_once(sent, capture)

        with (
            container(one.namespace, 125) as first,
            container(two.namespace, 126) as second,
            raw_socket(first.namespace, "eth0") as wire,
            Capture(second.namespace, "eth0") as capture,
            PingStream(one.namespace, two.overlay_ipv4, 0.002),
        ):
            wait_for_pings(first.namespace, second.ipv4)
            retry_if_disrupted(fast, check, OUTAGES)

    @pytest.mark.timed
    def test_fast_path_is_not_used_after_the_path_mtu_shrinks(self, fast: LabMesh) -> None:
        one, two, _ = fast.hosts
        with Transfer(one, two), PingStream(one.namespace, two.overlay_ipv4, 0.01) as stream:
            time.sleep(0.5)
            two.namespace.ip("link set eth0 mtu 1400")
            fast.underlay.hub.ip("link set port2 mtu 1400")
            try:
                wait_until(lambda: "direct" in get_paths(one), 15, "fallback to the node")
                full_size = ("-M", "do", "-s", "1348")
                wait_until(
                    lambda: pings(one.namespace, two.overlay_ipv4, *full_size),
                    10,
                    "full-size pings",
                )
            finally:
                two.namespace.ip("link set eth0 mtu 1500")
                fast.underlay.hub.ip("link set port2 mtu 1500")
            fast.wait_fast_paths(15)
            stream.report_outage(MAX_FAILOVER_S)

    def test_deleted_kernel_state_is_recreated(self, fast: LabMesh) -> None:
        one, two, _ = fast.hosts
        with Transfer(one, two):
            self.break_kernel_state(one)
            wait_until(lambda: "direct" in get_paths(one), 15, "fallback to the node")
            fast.wait_fast_paths(15)
        wait_for_pings(one.namespace, two.overlay_ipv4)
        assert get_report(one)["fastpath"]["reason"] == ""

    @pytest.mark.timed
    def test_fast_path_follows_a_roaming_peer(self, fast: LabMesh) -> None:
        one, two, _ = fast.hosts
        with (
            without_underlay_ipv6(fast, two),
            Transfer(one, two),
            PingStream(one.namespace, two.overlay_ipv4, 0.01) as stream,
        ):
            time.sleep(0.5)
            two.namespace.ip("addr del 192.0.2.2/24 dev eth0", "addr add 192.0.2.77/24 dev eth0")
            try:
                wait_until(lambda: "192.0.2.77" in get_peer_addresses(one), 15, "the new address")
                fast.wait_fast_paths(15)
                time.sleep(0.5)
                stream.wait_for_reply()
            finally:
                two.namespace.ip(
                    "addr del 192.0.2.77/24 dev eth0", "addr add 192.0.2.2/24 dev eth0"
                )
            wait_until(lambda: "192.0.2.2" in get_peer_addresses(one), 15, "the original address")
            fast.wait_fast_paths(15)
            stream.report_outage(MAX_ROAMING_OUTAGE_S)

    @pytest.mark.timed
    def test_fast_path_follows_a_mac_that_moves_between_hosts(self, fast: LabMesh) -> None:
        one, two, three = fast.hosts
        moving = "02:00:00:00:07:07"
        delays_s, gaps_s = [], []
        with Transfer(one, two), container(three.namespace, 130) as client:
            for iteration in range(10 if IS_DEEP else 4):
                host = (one, two)[iteration % 2]
                with container(host.namespace, 131, mac=moving) as guest:
                    # Announce the MAC address, as container runtimes do in case it has moved.
                    guest.namespace.run("ping", "-c", "1", "-W", "1", client.ipv4)
                    with PingStream(client.namespace, guest.ipv4, 0.02) as stream:
                        delays_s.append(0.02 * stream.wait_for_first_reply(10))
                        time.sleep(2.0 if IS_DEEP else 1.0)
                        stream.first_reply_after(time.time(), 10)
                        gaps_s.append(stream.longest_gap_s())
        report_measurement("slowest move in seconds", max(delays_s), MAX_MOVE_S)
        report_measurement("outage in seconds", max(gaps_s), MAX_MOVE_S)

    def test_state_of_a_killed_node_is_reused_on_restart_and_removed_on_reset(
        self, fast: LabMesh
    ) -> None:
        one, two, _ = fast.hosts
        with Transfer(one, two):
            kill_node(one)
            assert len(devices(one.namespace)) > len({"lo", "eth0", "meshbr0"}), "no stale tunnels"
            fast.start_node(one)
            fast.wait_full_mesh(20)
            fast.wait_fast_paths(15)
        wait_for_pings(one.namespace, two.overlay_ipv4)
        with marker_stream(one, two, os.urandom(MARKER_BYTES)):
            assert meshnet("reset", "--force", "--api", one.api).returncode == 0
            wait_until(lambda: not one.is_running, 10, "the node exits")
        assert devices(one.namespace) - self.foreign_devices == {"lo", "eth0"}
        assert one.namespace.run("nft", "list", "ruleset").stdout == ""
        assert one.namespace.run("ip", "xfrm", "policy").stdout == ""
        assert one.namespace.run("ip", "xfrm", "state").stdout == ""
        fast.start_node(one)
        fast.wait_full_mesh(20)
        fast.wait_fast_paths(15)


class OpenVSwitchContract(FastPathContract):
    """The contract tests for the driver that uses an Open vSwitch daemon on the host."""

    driver = "ovs"

    @staticmethod
    def create_tunnels(
        namespace: Namespace, peer: PeerName, stack: contextlib.ExitStack
    ) -> Tunnels:
        switch = start_private_switch(namespace, stack)
        return SwitchTunnels("mesh0", peer, vni=VNI, port=VXLAN_PORT, rundir=switch.directory)

    @staticmethod
    def break_kernel_state(host: LabHost) -> None:
        assert host.switch is not None
        control = host.switch.directory / "mesh0-ovs.mgmt"
        host.namespace.run("ovs-ofctl", "-O", "OpenFlow13", "del-flows", f"unix:{control}")

    def test_ipv6_tunnel_reaches_a_host_without_open_vswitch(self) -> None:
        """Open vSwitch accepts IPv6 tunnel packets without a UDP checksum; other hosts do not."""

        def other(_namespace: Namespace, peer: PeerName, _stack: contextlib.ExitStack) -> Tunnels:
            tunnels = OdpTunnels if has_datapath() else VxlanTunnels
            return tunnels("mesh0", peer, vni=VNI, port=VXLAN_PORT)

        with Underlay(2) as underlay, contextlib.ExitStack() as stack:
            one = KernelHost(underlay.hosts[0], 1, self.create_tunnels, stack, ipv6=True)
            two = KernelHost(underlay.hosts[1], 2, other, stack, ipv6=True)
            # A veth defers checksums, which the userspace datapath treats as invalid.
            underlay.hosts[1].run("ethtool", "-K", "eth0", "tx", "off")
            for local, remote, address in ((one, two, mac(2)), (two, one, mac(1))):
                stack.callback(local.close)
                stack.callback(local.path.close)
                local.path.apply(
                    FlowDiff((remote.at.host,), {address: Flow(remote.at, remote.at)}, (), {})
                )
            wait_until(partial(pings, underlay.hosts[0], two.at.host), 10, "a ping reply")
            for sender, receiver, frame in (
                (one, two, ethernet(mac(2), mac(1))),
                (two, one, ethernet(mac(1), mac(2))),
            ):
                sender.send(frame)
                assert receiver.receives(frame, 5)
