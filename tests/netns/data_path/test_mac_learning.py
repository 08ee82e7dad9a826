"""MAC learning: hosts that return with a new identity, MAC moves, and bridging loops."""

import contextlib
import os
import shutil
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from meshnet.cli.lab.hosts import Namespace
from meshnet.cli.lab.mesh import LabHost, LabMesh
from meshnet.core.switch.storm import FLOOD_COPIES_PER_S
from netns.fixtures.containers import BRIDGE, container
from netns.fixtures.tools import (
    PingStream,
    assert_no_traceback,
    get_drops,
    get_report,
    kill_node,
    mac_address,
    meshnet,
    parse_json_output,
    pings,
    raw_socket,
    wait_until,
)
from support.limits import report_measurement
from support.matrix import deep_only
from support.precedence import set_priority

HEALED_WITHIN_S = 3.0
FOLLOWED_WITHIN_S = 0.5
# Without an announcement, a stale neighbour entry lasts for at least 15 s (RFC 4861 section 6.3.2).
RECOVERY_TIMEOUT_S = 10.0
MOVING_MAC = "02:00:00:00:aa:01"


# Hosts that return with a different MAC address.


@pytest.mark.timed
@pytest.mark.parametrize("options", [(), ("--bridge", BRIDGE)], ids=["TAP", "bridge"])
def test_host_that_lost_its_state_is_reachable_again(options: tuple[str, ...]) -> None:
    with LabMesh(3, options=options) as mesh:
        mesh.wait_full_mesh(30)
        lost, near, far = mesh.hosts
        interface = options[1] if options else "mesh0"
        with (
            PingStream(near.namespace, lost.overlay_ipv4) as by_ipv4,
            PingStream(far.namespace, lost.overlay_ipv6) as by_ipv6,
        ):
            for stream in (by_ipv4, by_ipv6):
                stream.first_reply_after(0, 5)
            mac = mac_address(lost.namespace, interface)
            kill_node(lost)
            shutil.rmtree(lost.directory / "state")
            restarted = time.time()
            mesh.start_node(lost)
            healed = max(
                each.first_reply_after(restarted, RECOVERY_TIMEOUT_S) for each in (by_ipv4, by_ipv6)
            )
            report_measurement("recovery in seconds", healed - restarted, HEALED_WITHIN_S)
            assert mac_address(lost.namespace, interface) != mac
            # The IP address moved and is not duplicated, so no node may report a conflict.
            for host in mesh.hosts:
                assert "address conflict" not in host.log.read_text()


def test_duplicate_ip_address_is_logged_on_both_hosts(mesh: LabMesh) -> None:
    one, two, _ = mesh.hosts
    one.namespace.ip(f"addr add {two.overlay_ipv4}/24 dev mesh0")
    try:
        for host in (one, two):
            wait_until(
                lambda: any(
                    "address conflict" in line and two.overlay_ipv4 in line
                    for line in host.log.read_text().splitlines()  # noqa: B023
                ),
                10,
                f"a warning at {host.nickname}",
            )
    finally:
        one.namespace.ip(f"addr del {two.overlay_ipv4}/24 dev mesh0")


@pytest.mark.timed
def test_address_added_at_runtime_is_announced(mesh: LabMesh) -> None:
    """The address belonged to another host, whose MAC is still in the neighbours' ARP caches."""
    one, two, three = mesh.hosts
    address = "10.32.0.200"
    one.namespace.ip(f"addr add {address}/24 dev mesh0")
    assert pings(three.namespace, address)
    one.namespace.ip(f"addr del {address}/24 dev mesh0")
    two.namespace.ip(f"addr add {address}/24 dev mesh0")
    added = time.time()
    with PingStream(three.namespace, address) as stream:
        healed = stream.first_reply_after(added, RECOVERY_TIMEOUT_S)
    report_measurement("recovery in seconds", healed - added, HEALED_WITHIN_S)
    two.namespace.ip(f"addr del {address}/24 dev mesh0")


# MAC moves.


@pytest.mark.timed
def test_traffic_follows_a_moved_mac_after_its_first_frame(bridged: LabMesh) -> None:
    """An idle container moves to another host, back, and then to the host that pings it.

    After each move it sends one unicast frame, to a host other than the one that pings it.
    """
    one, two, three = bridged.hosts
    number = 150
    with contextlib.ExitStack() as stack:
        current_container = stack.enter_context(contextlib.ExitStack())
        current_container.enter_context(container(one.namespace, number, mac=MOVING_MAC))
        stream = stack.enter_context(PingStream(three.namespace, f"10.32.0.{number}"))
        stream.first_reply_after(0, 5)
        moves = get_report(three)["data_path"]["counters"]["mac_moves"]
        delays_s = []
        for home, destination in ((two, one), (one, two), (three, one), (two, one)):
            current_container.close()
            guest = current_container.enter_context(
                container(home.namespace, number, mac=MOVING_MAC)
            ).namespace
            arrived = time.time()
            send_one_frame(guest, destination)
            delays_s.append(stream.first_reply_after(arrived, RECOVERY_TIMEOUT_S) - arrived)
        report_measurement("slowest move in seconds", max(delays_s), FOLLOWED_WITHIN_S)
        assert get_report(three)["data_path"]["counters"]["mac_moves"] >= moves + 4


def send_one_frame(guest: Namespace, to: LabHost) -> None:
    """Send one unicast ping from a container to a host, without a preceding ARP request."""
    mac = mac_address(to.namespace, BRIDGE).hex(":")
    guest.ip(f"neigh add {to.overlay_ipv4} lladdr {mac} dev eth0")
    guest.run("ping", "-n", "-c", "1", "-W", "0.2", to.overlay_ipv4)


# Loops.

# Jumbo frames reach the flood limit on bytes at a sixth of the frame rate, even on a busy machine.
JUMBO_MTU = 8000
MAX_FRAMES_PER_S = 1.3 * FLOOD_COPIES_PER_S


def measure_load(host: LabHost) -> tuple[float, float]:
    """Return the number of frames that a host's node has sent, and its CPU time in seconds."""
    assert host.node is not None
    fields = Path(f"/proc/{host.node.pid}/stat").read_text().rpartition(")")[2].split()
    cpu_s = (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
    return get_report(host)["data_path"]["counters"]["frames_sent"], cpu_s


def measure_rates(mesh: LabMesh, duration_s: float) -> list[list[float]]:
    """Return each node's sent frames per second and its CPU share during an interval."""
    started = time.monotonic()
    before = [measure_load(host) for host in mesh.hosts]
    time.sleep(duration_s)
    after = [measure_load(host) for host in mesh.hosts]
    # Measure the interval, as collecting the samples can take long on a busy machine.
    span_s = time.monotonic() - started
    return [
        [(now - then) / span_s for now, then in zip(late, early, strict=True)]
        for late, early in zip(after, before, strict=True)
    ]


@contextlib.contextmanager
def broadcasting(namespace: Namespace) -> Iterator[None]:
    """Broadcast 200 frames per second while the block runs; in a loop, each circulates forever."""
    frame = b"\xff" * 6 + mac_address(namespace, BRIDGE) + b"\x88\xb5" + bytes(JUMBO_MTU)
    done = threading.Event()
    with raw_socket(namespace, BRIDGE) as raw:

        def send() -> None:
            while not done.wait(0.02):
                for _ in range(4):
                    raw.send(frame)

        sender = threading.Thread(target=send)
        sender.start()
        try:
            yield
        finally:
            done.set()
            sender.join()


@contextlib.contextmanager
def raised_priority(mesh: LabMesh) -> Iterator[None]:
    """Raise the nodes' CPU priority, so that they reach their flood limit on a busy machine."""
    nodes = [host.node.pid for host in mesh.hosts if host.node is not None]
    for pid in nodes:
        set_priority(pid, -10)
    yield
    for pid in nodes:
        set_priority(pid, 0)


def ping_peer(host: LabHost, peer: str) -> Any:
    """Run `meshnet ping` five times from a host to a peer, and return the JSON results."""
    return parse_json_output(meshnet("ping", peer, "-c", "5", "--json", "--api", host.api))


@deep_only
def test_bridging_loop_is_rate_limited_and_logged() -> None:
    options = ("--bridge", BRIDGE, "--mtu", str(JUMBO_MTU))
    with LabMesh(3, underlay_mtu=9000, options=options) as mesh:
        mesh.wait_full_mesh(30)
        one, two, three = mesh.hosts
        # A second link between the two bridges, in addition to the overlay, closes the loop.
        one.namespace.ip(
            f"link add wire0 type veth peer name wire0 netns {two.namespace.pid}",
            f"link set wire0 mtu {JUMBO_MTU} master {BRIDGE} up",
        )
        two.namespace.ip(f"link set wire0 mtu {JUMBO_MTU} master {BRIDGE} up")
        with raised_priority(mesh), broadcasting(three.namespace):
            for host in (one, two):
                wait_until(lambda: get_drops(host).get("storm"), 60, "a storm")  # noqa: B023
            # The byte limit can cause the first drops while the burst of copies is still unspent.
            # A rate above the asserted one spends that burst within two intervals.
            for _ in range(3):
                rates = measure_rates(mesh, 4.0)
                if all(frames_per_s < MAX_FRAMES_PER_S for frames_per_s, _ in rates):
                    break
        print("frames per second and CPU share of each node during the storm:", rates)
        for frames_per_s, share in rates:
            assert frames_per_s < MAX_FRAMES_PER_S
            assert share < 0.8
        # The peers still respond to each other, and no link was lost.
        for host in mesh.hosts:
            assert {row["state"] for row in get_report(host)["connections"]} == {"established"}
            assert "link lost" not in host.log.read_text()
        pairs = [
            (host, row["nickname"])
            for host in mesh.hosts
            for row in get_report(host)["connections"]
        ]
        with ThreadPoolExecutor() as pool:
            for replies in pool.map(lambda pair: ping_peer(*pair), pairs):
                assert sum(reply["rtt_ms"] is not None for reply in replies) >= 3, replies
        for host in (one, two):
            log = host.log.read_text()
            assert "too much broadcast" in log
            assert "loop suspected" in log
            assert get_report(host)["data_path"]["counters"]["mac_moves"] > 100
        # The mesh recovers once the loop is removed.
        one.namespace.ip("link delete wire0")
        for host in (two, three):
            wait_until(lambda: pings(host.namespace, one.overlay_ipv4), 10, "a reply")  # noqa: B023
        for host in mesh.hosts:
            assert_no_traceback(host.log.read_text())
            storm_drops = get_drops(host).get("storm", 0)
            assert pings(host.namespace, one.overlay_ipv4)
            assert get_drops(host).get("storm", 0) == storm_drops
