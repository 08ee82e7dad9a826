"""Failure detection: how quickly a crashed host or node is detected, and the outage for others.

The limits are the protocol's deadlines: a failure is detected 1 s after the first unanswered
packet, and routes converge within another 0.2 s.
"""

import time
from collections.abc import Iterator

import pytest

from meshnet.cli.lab.mesh import LabHost, LabMesh
from netns.fixtures.tools import (
    PingStream,
    drop_underlay_traffic,
    get_report,
    kill_node,
    list_log_lines,
    wait_until,
)
from support.limits import report_measurement

pytestmark = pytest.mark.timed

SILENT_FAILURE_S = 1.5
KILLED_RELAY_OUTAGE_S = 0.3
STREAM_INTERVAL_S = 0.01
# Without the failure detector, a session has a grace period of 10 s, and a link lasts even longer.
DETECTION_TIMEOUT_S = 9.0


@pytest.fixture
def ring() -> Iterator[LabMesh]:
    """Run six hosts in a ring, so that each has an underlay path to only two others."""
    with LabMesh(6, topology="ring") as mesh:
        mesh.wait_full_mesh(30)
        yield mesh


def is_connected(host: LabHost, other: LabHost) -> bool:
    """Return True if ``host`` reports an established connection to ``other``."""
    return any(
        row["state"] == "established"
        for row in get_report(host)["connections"]
        if row["nickname"] == other.nickname
    )


def wait_for_detection(host: LabHost, dead: LabHost) -> float:
    """Wait until ``host`` reports no connection to ``dead``, and return the monotonic time."""
    what = f"{host.nickname} detects the failure of {dead.nickname}"
    wait_until(lambda: not is_connected(host, dead), DETECTION_TIMEOUT_S, what)
    return time.monotonic()


def find_relay(one: LabHost, other: LabHost, mesh: LabMesh) -> LabHost:
    """Return the single host that relays datagrams between two hosts, in both directions."""
    reports = {host.nickname: get_report(host) for host in mesh.hosts}
    names = {report["name"]: nickname for nickname, report in reports.items()}
    found = {
        names[row["via"]]
        for host, far in ((one, other), (other, one))
        for row in reports[host.nickname]["routes"]
        if names[row["peer"]] == far.nickname
    }
    [relay] = [host for host in mesh.hosts if host.nickname in found]
    return relay


def test_silent_failure_of_a_neighbour_is_detected(own_mesh: LabMesh) -> None:
    dead, one, other = own_mesh.hosts
    with (
        PingStream(one.namespace, dead.overlay_ipv4, STREAM_INTERVAL_S),
        PingStream(one.namespace, other.overlay_ipv4, STREAM_INTERVAL_S) as between,
        PingStream(other.namespace, one.overlay_ipv4, STREAM_INTERVAL_S) as back,
    ):
        time.sleep(2.0)
        drop_underlay_traffic(dead.namespace)
        died = time.monotonic()
        sender_s, idle_s = (wait_for_detection(host, dead) - died for host in (one, other))
        report_measurement("detection by the sender in seconds", sender_s, SILENT_FAILURE_S)
        report_measurement("detection by the idle peer in seconds", idle_s, 2 * SILENT_FAILURE_S)
        time.sleep(1.0)
        between.report_outage(SILENT_FAILURE_S, label="outage from the sender")
        back.report_outage(SILENT_FAILURE_S, label="outage from the idle peer")
        assert "nothing received for" in list_log_lines(one, "session lost", dead)[-1]
        assert is_connected(one, other)
        assert is_connected(other, one)


def test_traffic_bypasses_a_relay_that_fails_silently(ring: LabMesh) -> None:
    one, _, other = ring.hosts[:3]
    with PingStream(one.namespace, other.overlay_ipv4, STREAM_INTERVAL_S) as stream:
        time.sleep(2.0)
        relay = find_relay(one, other, ring)
        died = time.time()
        drop_underlay_traffic(relay.namespace)
        time.sleep(4.0)
        wait_for_detection(one, relay)
        stream.report_outage(SILENT_FAILURE_S, died - 1.0)
    assert relay is ring.hosts[1]
    assert "nothing received for" in list_log_lines(one, "session lost", relay)[-1]


def test_traffic_bypasses_a_killed_relay_once_its_link_is_reset(ring: LabMesh) -> None:
    one, _, other = ring.hosts[:3]
    with PingStream(one.namespace, other.overlay_ipv4, STREAM_INTERVAL_S) as stream:
        time.sleep(2.0)
        relay = find_relay(one, other, ring)
        died = time.time()
        kill_node(relay)
        time.sleep(3.0)
        wait_for_detection(one, relay)
        stream.report_outage(KILLED_RELAY_OUTAGE_S, died - 1.0)
    assert relay is ring.hosts[1]
    # The loss of the link precedes the failure detector's verdict on the session.
    lines = list_log_lines(one, " lost ", relay)
    assert "link lost" in lines[-2], lines


def test_killed_node_is_not_reported_as_connected(own_mesh: LabMesh) -> None:
    """Even if it was idle: its kernel resets its links, and its sessions fail within a second."""
    dead, *others = own_mesh.hosts
    time.sleep(2.0)
    kill_node(dead)
    died = time.monotonic()
    detected = max(wait_for_detection(other, dead) for other in others)
    report_measurement("detection in seconds", detected - died, SILENT_FAILURE_S)
    own_mesh.start_node(dead)
    own_mesh.wait_full_mesh(10)
