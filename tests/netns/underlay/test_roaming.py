"""Pings resume within two seconds after a host roams, a NAT rebinds, or a node is suspended."""

import contextlib
import signal
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from meshnet.cli.lab.hosts import Namespace, Underlay
from meshnet.cli.lab.mesh import LabHost, LabMesh
from netns.fixtures.tools import (
    Node,
    PingStream,
    assert_no_traceback,
    flush_conntrack,
    get_report,
    masquerade,
    set_sysctls,
    wait_until,
)
from support.limits import report_measurement
from support.matrix import deep_only

pytestmark = pytest.mark.timed

HEALED_WITHIN_S = 2.0
# Unless a host reacts to its new address, its links last for at least 15 s.
RECOVERY_TIMEOUT_S = 10.0
STREAM_INTERVAL_S = 0.01
RECOVERED_REPLIES = 50


def wait_for_recovery(*streams: PingStream, limit_s: float = HEALED_WITHIN_S) -> None:
    """Wait until the ping streams have recovered, and report their longest outage."""
    started = time.time()
    time.sleep(HEALED_WITHIN_S + 1.0)

    def count_replies(stream: PingStream) -> int:
        return sum(reply_time > started + HEALED_WITHIN_S for reply_time in stream.reply_times())

    wait_until(
        lambda: all(count_replies(stream) > RECOVERED_REPLIES for stream in streams),
        RECOVERY_TIMEOUT_S,
        "steady ping replies",
    )
    outage_s = max(stream.longest_gap_s(started - 0.5) for stream in streams)
    report_measurement("outage in seconds", outage_s, limit_s)


def all_linked(mesh: LabMesh) -> bool:
    return all(
        sum(
            row["state"] == "established" and row["direction"] in ("inbound", "outbound")
            for row in get_report(host)["connections"]
        )
        == len(mesh.hosts) - 1
        for host in mesh.hosts
    )


def count_stale_link_closures(host: LabHost) -> int:
    return host.log.read_text().count("local address")


@deep_only(cases=["target of no peer"])
@pytest.mark.parametrize("mover", [0, 2], ids=["target of all peers", "target of no peer"])
def test_peers_follow_a_host_whose_address_changes(own_mesh: LabMesh, mover: int) -> None:
    host = own_mesh.hosts[mover]
    other = own_mesh.hosts[1]
    number = mover + 1
    with (
        PingStream(host.namespace, other.overlay_ipv4, STREAM_INTERVAL_S) as outbound,
        PingStream(other.namespace, host.overlay_ipv4, STREAM_INTERVAL_S) as inbound,
    ):
        time.sleep(1.0)
        host.namespace.ip(
            f"addr del 192.0.2.{number}/24 dev eth0", "addr add 192.0.2.77/24 dev eth0"
        )
        moved = time.monotonic()
        wait_until(
            lambda: count_stale_link_closures(host) == 2,
            RECOVERY_TIMEOUT_S,
            "stale links close",
        )
        wait_until(lambda: all_linked(own_mesh), RECOVERY_TIMEOUT_S, "links use the new address")
        report_measurement("new links in seconds", time.monotonic() - moved, HEALED_WITHIN_S)
        wait_for_recovery(outbound, inbound)
    [row] = [row for row in get_report(other)["connections"] if row["nickname"] == host.nickname]
    addresses = get_report(host)["addresses"]
    assert "192.0.2.77:6783" in addresses
    assert f"192.0.2.{number}:6783" not in addresses
    # The new IPv4 address or the unchanged IPv6 address, depending on which peer dials first.
    assert row["address"].rpartition(":")[0] in [text.rpartition(":")[0] for text in addresses]


def test_peers_follow_a_roaming_host_that_only_receives(own_mesh: LabMesh) -> None:
    """The host sends no ping replies, so only its node can announce the new address."""
    host, other = own_mesh.hosts[0], own_mesh.hosts[1]
    set_sysctls(host.namespace, "net.ipv4.icmp_echo_ignore_all=1")
    received = Path(f"/proc/{host.namespace.pid}/net/dev")

    def frames() -> int:
        [line] = [row for row in received.read_text().splitlines() if "mesh0:" in row]
        return int(line.split(":")[1].split()[1])

    with PingStream(other.namespace, host.overlay_ipv4, STREAM_INTERVAL_S):
        time.sleep(2.0)
        host.namespace.ip("addr del 192.0.2.1/24 dev eth0", "addr add 192.0.2.77/24 dev eth0")
        before, moved = frames(), time.monotonic()
        wait_until(lambda: frames() > before + 30, RECOVERY_TIMEOUT_S, "frames to flow again")
        report_measurement("recovery in seconds", time.monotonic() - moved, HEALED_WITHIN_S)


@pytest.mark.parametrize("stopped_s", [5.0])
def test_suspended_node_does_not_declare_its_peers_dead(
    own_mesh: LabMesh, stopped_s: float
) -> None:
    host, other, third = own_mesh.hosts
    assert host.node is not None
    with (
        PingStream(other.namespace, host.overlay_ipv4, STREAM_INTERVAL_S) as stream,
        PingStream(host.namespace, third.overlay_ipv4, STREAM_INTERVAL_S),
        PingStream(other.namespace, third.overlay_ipv4, STREAM_INTERVAL_S) as between,
    ):
        time.sleep(1.0)
        # setpriv execs nsenter, which execs the node, so this PID is the node's.
        host.node.send_signal(signal.SIGSTOP)
        time.sleep(stopped_s)
        host.node.send_signal(signal.SIGCONT)
        resumed = time.time()
        recovered = stream.first_reply_after(resumed, RECOVERY_TIMEOUT_S)
        report_measurement("recovery in seconds", recovered - resumed, HEALED_WITHIN_S)
        wait_for_recovery(stream, between, limit_s=stopped_s + HEALED_WITHIN_S)
        between.report_outage(0.5, label="outage between the other hosts")
    # The failure detector's reason for dropping a session.
    assert "nothing received for" not in host.log.read_text()
    names = {host.nickname: get_report(host)["name"][:8]}
    for observer in (other, third):
        lost = [line for line in observer.log.read_text().splitlines() if "session lost" in line]
        assert all(names[host.nickname] in line for line in lost), lost


class NatPair:
    """One node behind a NAT and one outside it, with `router` as the NAT gateway."""

    def __init__(self, underlay: Underlay, directory: Path, stack: contextlib.ExitStack) -> None:
        outside, self.router = underlay.hosts
        inside = Namespace()
        stack.callback(inside.close)
        self.router.ip(
            f"link add inner type veth peer name eth0 netns {inside.pid}",
            "link set inner up",
            "addr add 10.99.0.1/24 dev inner",
        )
        inside.ip(
            "link set eth0 up",
            "addr add 10.99.0.2/24 dev eth0",
            "route add default via 10.99.0.1",
        )
        masquerade(self.router, "30000-60000")
        options = ("--address",)
        self.outside = stack.enter_context(
            Node(outside, directory / "outside", *options, "10.32.0.1/24")
        )
        self.inside = stack.enter_context(
            Node(inside, directory / "inside", *options, "10.32.0.2/24", Underlay.ipv4(1))
        )
        for node in (self.outside, self.inside):
            node.connection(lambda row: row["state"] == "established")


@pytest.fixture
def behind(scratch: Path) -> Iterator[NatPair]:
    with Underlay(2) as underlay, contextlib.ExitStack() as stack:
        pair = NatPair(underlay, scratch, stack)
        yield pair
        for node in (pair.outside, pair.inside):
            assert_no_traceback(node.log_text())


def change_ports(router: Namespace) -> None:
    flush_conntrack(router)


def change_address(router: Namespace) -> None:
    router.ip("addr del 192.0.2.2/24 dev eth0", "addr add 192.0.2.99/24 dev eth0")
    flush_conntrack(router)


@deep_only(cases=["from inside-change_ports", "from outside-change_address"])
@pytest.mark.parametrize("rebind", [change_ports, change_address])
@pytest.mark.parametrize("from_inside", [True, False], ids=["from inside", "from outside"])
def test_nat_rebinding_causes_only_a_short_outage(
    behind: NatPair, rebind: Callable[[Namespace], None], from_inside: bool
) -> None:
    source, to = (behind.inside, "10.32.0.1") if from_inside else (behind.outside, "10.32.0.2")
    with PingStream(source.namespace, to, STREAM_INTERVAL_S) as stream:
        time.sleep(1.0)
        [before] = behind.outside.report()["connections"]
        rebind(behind.router)
        wait_for_recovery(stream)
        [after] = behind.outside.report()["connections"]
    assert after["address"] != before["address"]
    assert "roamed" in behind.outside.log_text()
