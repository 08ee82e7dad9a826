"""The mesh recovers within 3 s of a node's restart, and a graceful stop leaves nothing behind."""

import signal
import time
from pathlib import Path

import pytest

from meshnet.cli.lab.hosts import Underlay
from meshnet.cli.lab.mesh import LabHost, LabMesh
from meshnet.errors import CloseCode
from netns.fixtures.tools import (
    Node,
    PingStream,
    devices,
    get_report,
    kill_node,
    list_listening_sockets,
    list_log_lines,
    wait_until,
)
from support.limits import report_measurement
from support.matrix import deep_only

HEALED_WITHIN_S = 3.0
MAX_REPLIES_IN_FLIGHT = 10
SEED, JOINER = 0, 1


@deep_only(cases=["no configured peer-immediate restart", "configured peer-restart after 5 s"])
@pytest.mark.timed
@pytest.mark.parametrize("dead_s", [0.0, 5.0], ids=["immediate restart", "restart after 5 s"])
@pytest.mark.parametrize("victim", [SEED, JOINER], ids=["no configured peer", "configured peer"])
def test_pings_resume_after_a_killed_node_restarts(
    mesh: LabMesh, victim: int, dead_s: float
) -> None:
    host = mesh.hosts[victim]
    near, far = (other for other in mesh.hosts if other is not host)
    with (
        PingStream(near.namespace, host.overlay_ipv4) as from_near,
        PingStream(far.namespace, host.overlay_ipv4) as from_far,
        PingStream(near.namespace, far.overlay_ipv4) as between,
    ):
        streams = (from_near, from_far, between)
        for stream in streams:
            stream.first_reply_after(0, 5)
        lost_sessions = list_log_lines(near, "session lost", far)
        kill_node(host)
        died = time.time()
        time.sleep(dead_s)  # The node's downtime.
        restarted = time.time()
        for stream in (from_near, from_far):
            assert sum(reply > died for reply in stream.reply_times()) <= MAX_REPLIES_IN_FLIGHT
        mesh.start_node(host)
        healed = max(stream.first_reply_after(restarted, 15) for stream in (from_near, from_far))
        report_measurement("recovery in seconds", healed - restarted, HEALED_WITHIN_S)
        between.report_outage(1.0, label="outage between the other hosts")
        assert list_log_lines(near, "session lost", far) == lost_sessions
    mesh.wait_full_mesh(10)


@pytest.mark.timed
def test_graceful_shutdown_is_announced_to_the_peers(mesh: LabMesh) -> None:
    host = mesh.hosts[JOINER]
    assert host.node is not None
    host.node.terminate()
    assert host.node.wait(10) == 0
    stopped = time.monotonic()

    def is_disconnected(observer: LabHost) -> bool:
        return all(
            row["state"] != "established"
            for row in get_report(observer)["connections"]
            if row["nickname"] == host.nickname
        )

    others = [other for other in mesh.hosts if other is not host]
    wait_until(lambda: all(map(is_disconnected, others)), 5, "the peers notice")
    report_measurement("detection in seconds", time.monotonic() - stopped, 1.0)
    for other in others:
        assert CloseCode.SHUTDOWN.text in list_log_lines(other, "session lost", host)[-1]
    mesh.start_node(host)
    mesh.wait_full_mesh(10)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_graceful_stop_leaves_no_device_and_no_socket(
    tmp_path: Path, number: signal.Signals
) -> None:
    with Underlay(1) as underlay:
        [host] = underlay.hosts
        before = devices(host)
        assert list_listening_sockets(host) == ""
        with Node(host, tmp_path / "node", "--address", "10.32.0.1/24") as node:
            assert devices(host) == before | {"mesh0"}
            assert "6783" in list_listening_sockets(host)
            assert str(node.api) in list_listening_sockets(host)
            assert node.stop(number) == 0
            assert devices(host) == before
            assert list_listening_sockets(host) == ""
            assert not node.api.exists()


def test_killed_node_restarts_with_the_same_identity(tmp_path: Path) -> None:
    with Underlay(1) as underlay, Node(underlay.hosts[0], tmp_path / "node") as node:
        name = node.report()["name"]
        node.kill()
        assert node.api.exists(), "a killed node cannot remove its socket"
        assert devices(underlay.hosts[0]) == {"lo", "eth0"}
        node.start()
        assert node.report()["name"] == name


def test_node_exits_with_an_error_if_its_tap_device_is_deleted(tmp_path: Path) -> None:
    with Underlay(1) as underlay, Node(underlay.hosts[0], tmp_path / "node") as node:
        underlay.hosts[0].ip("link delete mesh0")
        assert node.process is not None
        assert node.process.wait(10) == 1
        last = node.log_text().splitlines()[-1]
        assert last.startswith("meshnet.node: ")
        assert "mesh0" in last
        assert "deleted" in last
        assert "Traceback" not in node.log_text()
        assert list_listening_sockets(underlay.hosts[0]) == ""


def test_node_exits_with_an_error_if_its_bridge_is_deleted(tmp_path: Path) -> None:
    options = ("--bridge", "br0", "--address", "10.32.0.1/24")
    with Underlay(1) as underlay, Node(underlay.hosts[0], tmp_path / "node", *options) as node:
        underlay.hosts[0].ip("link delete br0")
        assert node.process is not None
        assert node.process.wait(10) == 1
        last = node.log_text().splitlines()[-1]
        assert last.startswith("meshnet.node: ")
        assert "br0" in last
        assert "deleted" in last
        assert "Traceback" not in node.log_text()
        assert devices(underlay.hosts[0]) == {"lo", "eth0"}


def test_traffic_resumes_after_the_tap_device_was_down(mesh: LabMesh) -> None:
    one, other = mesh.hosts[:2]
    with PingStream(other.namespace, one.overlay_ipv4) as stream:
        stream.first_reply_after(0, 5)
        one.namespace.ip("link set mesh0 down")
        # Any packets in flight have arrived after this gap.
        wait_until(lambda: stream.longest_gap_s() > 0.5, 5, "ping replies stop")
        one.namespace.ip("link set mesh0 up")
        stream.first_reply_after(time.time(), 5)


def test_advertised_addresses_track_underlay_address_changes(mesh: LabMesh) -> None:
    one, other = mesh.hosts[:2]
    one.namespace.ip("addr add 192.0.2.77/24 dev eth0")
    wait_until(lambda: "192.0.2.77:6783" in get_report(one)["addresses"], 10, "the new address")
    one.namespace.ip("addr del 192.0.2.77/24 dev eth0")
    wait_until(lambda: "192.0.2.77:6783" not in get_report(one)["addresses"], 10, "its withdrawal")
    assert other.nickname in {row["nickname"] for row in get_report(one)["connections"]}
