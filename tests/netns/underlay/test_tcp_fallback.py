"""Frames travel over TCP while a firewall drops UDP."""

import time

import pytest

from meshnet.cli.lab.mesh import LabMesh
from netns.fixtures.paths import wait_for_path
from netns.fixtures.takeover import take_over
from netns.fixtures.tools import (
    Capture,
    PingStream,
    Transfer,
    assert_no_traceback,
    pings,
    wait_until,
)
from support.limits import report_measurement
from support.matrix import IS_DEEP, deep_only, sample

# Under `make deep`, the attempts to return to UDP reach their longest interval.
OUTAGE_S = 30.0 if IS_DEEP else 0.0


def transfer_over_tcp(one, other) -> None:
    def count_tunnelled() -> int:
        return one.report()["data_path"]["counters"]["datagrams_tunnelled"]

    target = count_tunnelled() + 5000
    with Transfer(one, other):
        wait_until(lambda: count_tunnelled() >= target, 60, "a transfer through the tunnel")


@pytest.mark.timed
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("direction", "fastpath"),
    sample([("in", None), ("out", None), ("both", None), ("both", "vxlan")], 1),
)
def test_ping_and_tcp_work_without_udp_and_return_to_it(direction, fastpath):
    usual = "fastpath" if fastpath else "direct"
    with LabMesh(3, fastpath=fastpath) as mesh:
        _, one, blocked = mesh.hosts
        wait_for_path(one, blocked, usual)
        mesh.underlay.block_udp(blocked.number, direction=direction)
        start = time.monotonic()
        wait_for_path(one, blocked, "tcp")
        report_measurement("seconds until TCP carries frames", time.monotonic() - start, 10)
        transfer_over_tcp(one, blocked)
        with Capture(one.namespace, "eth0") as capture:
            assert pings(one.namespace, blocked.overlay_ipv4, "-p", b"confidential".hex())
            frames = capture.frames()
        assert frames
        assert not any(b"confidential" in frame for frame in frames)
        time.sleep(OUTAGE_S)
        mesh.underlay.heal()
        start = time.monotonic()
        wait_for_path(one, blocked, usual)
        report_measurement("seconds until UDP is in use again", time.monotonic() - start, 30)
        for host in mesh.hosts:
            assert_no_traceback(host.log.read_text())


@deep_only
@pytest.mark.timed
@pytest.mark.timeout(300)
def test_hosts_behind_nat_without_udp_tunnel_through_a_third_and_across_upgrades():
    with LabMesh(3, behind_nat=(2, 3), without_udp=(2, 3)) as mesh:
        hub, one, other = mesh.hosts
        wait_for_path(one, other, "tcp")
        transfer_over_tcp(one, other)
        for host in (one, hub):
            with PingStream(one.namespace, other.overlay_ipv4) as stream:
                stream.wait_for_reply()
                take_over(mesh, host)
                stream.report_outage(2, label=f"outage at the upgrade of {host.nickname}")
