"""Benchmarks the kernel fast path against manual configuration with the system's tools.

Measures the time to program 5,000 MAC addresses, the first packet between two new containers, and
the node's CPU time while the kernel forwards 10 GB. It needs root.

The budget for the first two is 3 times what the system's tools take. The budget for the CPU time is
the node's idle CPU time plus 0.05 s.

Measured on two cores: 5,000 addresses took 0.78 of the time of `bridge -batch` and 0.18 of that of
`ovs-ofctl add-flows`. The first packet took 0.92 of the time with manual VXLAN. The node used 0.04
s of CPU time, against 0.01 s when idle.
"""

import contextlib
import statistics
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from meshnet.cli.lab.hosts import Namespace, Underlay
from meshnet.cli.lab.mesh import LabMesh
from meshnet.ids import Endpoint, PeerName
from meshnet.linux.fastpath.kernel_path import KernelPath
from meshnet.linux.fastpath.tunnels import Tunnels
from meshnet.linux.fastpath.vxlan import VxlanTunnels
from meshnet.ovs.switch import SwitchTunnels
from meshnet.ports import Flow, FlowDiff
from netns.fixtures.containers import container
from netns.fixtures.fast_path import VNI, VXLAN_PORT, start_private_switch
from netns.fixtures.tools import in_namespace, pings
from support.processes import cpu_s
from support.samples import mac
from targets import check_target

pytestmark = pytest.mark.long

ADDRESSES = [mac(number) for number in range(5000)]
BATCH_SIZE = 100
ROUNDS = 3
PAIRS = 15
OTHER = Endpoint(Underlay.ipv4(2), VXLAN_PORT)
PEER = PeerName(bytes(16))


@contextlib.contextmanager
def bridged_host() -> Iterator[Namespace]:
    with Underlay(2) as underlay:
        host = underlay.hosts[0]
        host.ip(
            "link add br0 type bridge",
            "tuntap add mesh0 mode tap",
            "link set mesh0 master br0 up",
        )
        yield host


def time_programming(host: Namespace, tunnels: Tunnels) -> float:
    """Time programming all addresses as a node does: in batches of 100, with the ingress filter."""

    def program() -> float:
        path = KernelPath(tunnels, bridge="br0", tap="mesh0", peer=PEER)
        path.apply(FlowDiff((OTHER.host,), {}, ()))
        start = time.perf_counter()
        for first in range(0, len(ADDRESSES), BATCH_SIZE):
            batch = ADDRESSES[first : first + BATCH_SIZE]
            path.apply(FlowDiff((), dict.fromkeys(batch, Flow(OTHER, OTHER)), ()))
        elapsed_s = time.perf_counter() - start
        path.close()
        return elapsed_s

    return in_namespace(host, program)


def time_batch_command(host: Namespace, scratch: Path, lines: list[str], *command: str) -> float:
    """Return the time that a system tool takes to process a batch file of ``lines``."""
    batch = scratch / "batch"
    batch.write_text("\n".join(lines) + "\n", encoding="ascii")
    start = time.perf_counter()
    done = host.run(*command, str(batch))
    assert done.returncode == 0, done.stderr
    return time.perf_counter() - start


def format_mac(address: bytes) -> str:
    return address.hex(":")


def time_bridge_batch(host: Namespace, scratch: Path) -> float:
    host.ip(
        f"link add vx type vxlan id 8 dstport 4789 dev eth0 local {Underlay.ipv4(1)} nolearning",
        "link set vx master br0 up",
    )
    lines = [
        line
        for address in ADDRESSES
        for line in (
            f"fdb add {format_mac(address)} dev vx master static",
            f"fdb add {format_mac(address)} dev vx self dst {OTHER.host}",
        )
    ]
    elapsed_s = time_batch_command(host, scratch, lines, "bridge", "-batch")
    host.ip("link del vx")
    return elapsed_s


def test_program_5000_addresses_with_vxlan(tmp_path: Path) -> None:
    with bridged_host() as host:
        ours = [
            time_programming(host, VxlanTunnels("mesh0", PEER, vni=VNI, port=VXLAN_PORT))
            for _ in range(ROUNDS)
        ]
        check_ratio(
            "5,000 addresses, vxlan / bridge -batch",
            ours,
            [time_bridge_batch(host, tmp_path) for _ in range(ROUNDS)],
        )


def test_program_5000_addresses_with_open_vswitch(tmp_path: Path) -> None:
    with bridged_host() as host, contextlib.ExitStack() as stack:
        switch = start_private_switch(host, stack)

        def create_tunnels() -> Tunnels:
            return SwitchTunnels("mesh0", PEER, vni=VNI, port=VXLAN_PORT, rundir=switch.directory)

        ours = [time_programming(host, create_tunnels()) for _ in range(ROUNDS)]
        switch.vsctl("add-br", "br1", "--", "set", "bridge", "br1", "datapath_type=netdev")
        lines = [
            line
            for address in map(format_mac, ADDRESSES)
            for line in (
                f"priority=4,in_port=1,tun_id=7,tun_src={OTHER.host},dl_src={address},actions=LOCAL",
                f"priority=3,in_port=1,dl_src={address},actions=drop",
                f"priority=4,in_port=LOCAL,dl_dst={address},"
                f"actions=set_field:7->tun_id,set_field:{OTHER.host}->tun_dst,output:1",
            )
        ]
        to_bridge = ("ovs-ofctl", "-O", "OpenFlow13", "add-flows")
        control = f"unix:{switch.directory}/br1.mgmt"
        theirs = [
            time_batch_command(host, tmp_path, lines, *to_bridge, control) for _ in range(ROUNDS)
        ]
        check_ratio("5,000 addresses, ovs / ovs-ofctl add-flows", ours, theirs)


def test_first_packets_between_new_containers(tmp_path: Path) -> None:
    """Compare with manually configured VXLAN, where `bridge -batch` first adds each new address."""
    with LabMesh(2, fastpath="vxlan") as mesh:
        mesh.wait_full_mesh(20)
        mesh.wait_fast_paths(15)
        one, two = (host.namespace for host in mesh.hosts)
        ours = [time_first_packet(one, two, number, "meshbr0") for number in range(20, 20 + PAIRS)]
    with Underlay(2) as underlay:
        one, two = underlay.hosts
        for number, host in enumerate((one, two), 1):
            host.ip(
                "link add meshbr0 type bridge",
                f"link add vx type vxlan id 8 dstport 4789 dev eth0 local {Underlay.ipv4(number)}"
                f" remote {Underlay.ipv4(3 - number)}",
                "link set vx master meshbr0 up",
                "link set meshbr0 up",
            )

        def add(address: str) -> None:
            lines = [f"fdb replace {address} dev vx self dst {OTHER.host}"]
            time_batch_command(one, tmp_path, lines, "bridge", "-batch")

        theirs = [
            time_first_packet(one, two, number, "meshbr0", add) for number in range(20, 20 + PAIRS)
        ]
    check_ratio("first packet of a new pair, vxlan / manual", ours, theirs)


def time_first_packet(
    one: Namespace,
    two: Namespace,
    number: int,
    bridge: str,
    before: Callable[[str], None] = lambda _: None,
) -> float:
    """Return the time from two containers being attached until the first ping reply."""
    with container(one, number, bridge) as near, container(two, 100 + number, bridge) as far:
        [address] = [
            line.split()[1]
            for line in far.namespace.run("ip", "link", "show", "eth0").stdout.splitlines()
            if "link/ether" in line
        ]
        start = time.perf_counter()
        before(address)
        assert pings(near.namespace, far.ipv4)
        return time.perf_counter() - start


def test_node_cpu_time_during_kernel_forwarding() -> None:
    with LabMesh(2, fastpath="vxlan") as mesh:
        mesh.wait_full_mesh(20)
        mesh.wait_fast_paths(15)
        one, two = mesh.hosts
        nodes = [host.node.pid for host in mesh.hosts if host.node is not None]
        server = two.namespace.start("iperf3", "-s", "-1")
        time.sleep(0.5)
        before, start = [cpu_s(pid) for pid in nodes], time.perf_counter()
        done = one.namespace.run("iperf3", "-c", two.overlay_ipv4, "-n", "10G", timeout_s=90)
        span = time.perf_counter() - start
        busy = [cpu_s(pid) - at for pid, at in zip(nodes, before, strict=True)]
        server.wait(10)
        assert done.returncode == 0, done.stdout
        before = [cpu_s(pid) for pid in nodes]
        time.sleep(span)
        idle = [cpu_s(pid) - at for pid, at in zip(nodes, before, strict=True)]
        extra_s = max(busy_s - idle_s for busy_s, idle_s in zip(busy, idle, strict=True))
        check_target(f"10 GB in {span:.1f} s: a node's CPU time above idle, s", extra_s, 0.05)


def check_ratio(label: str, ours: list[float], theirs: list[float]) -> None:
    mine, other = statistics.median(ours), statistics.median(theirs)
    check_target(f"{label}, {mine * 1e3:.1f} / {other * 1e3:.1f} ms", mine / other, 3)
