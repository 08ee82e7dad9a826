"""A host whose last release selects the driver odp upgrades to vxlan, and rolls back.

The package and systemd restart a node, and the Kubernetes add-on takes over. The host's peer stays
on the last release, and so on odp.
"""

import re
import signal

import pytest

from meshnet.cli.lab.hosts import UNDERLAY_IPV4
from netns.fixtures.attaching import AUTO, CURRENT_RELEASE, Site
from netns.fixtures.balancing import start_backend
from netns.fixtures.deployment import PORT, Conversations, take_over
from netns.fixtures.takeover import TIMEOUT_S, NumberedStream
from netns.fixtures.tools import Capture, devices, wait_until
from support.former_release import LAST_RELEASE
from support.matrix import deep_only
from vm.checks import assert_no_kernel_warning
from vm.former_release import select_release

pytestmark = [deep_only, pytest.mark.usefixtures("kernel")]

RELEASES = (LAST_RELEASE,)
DEVICES = {"odp": {"mesh0-odp", "mesh0-vx"}, "vxlan": {"mesh0-vx4", "mesh0-vx6"}}
TRUSTED = "--trusted-subnets", str(UNDERLAY_IPV4), "--listen", "0.0.0.0:6783"
MAX_PAUSE_S = 2.0


def list_tunnel_devices(host):
    return {name for name in devices(host.namespace) if name.startswith("mesh0-")}


def list_xfrm(host, kind, pattern):
    return re.findall(pattern, host.namespace.run("ip", "xfrm", kind).stdout)


@pytest.mark.parametrize("options", [(), TRUSTED], ids=["esp", "trusted"])
def test_upgrades_and_rollbacks_reset_no_connection_and_leave_nothing(tmp_path, options):
    former, is_encrypted = select_release(LAST_RELEASE), not options

    def is_offloaded():
        rows = [row for each in (host, peer) for row in each.report()["connections"]]
        return [(row["path"], row["encrypted"]) for row in rows] == [("fastpath", is_encrypted)] * 2

    def count_offloaded():
        counters = host.report()["fastpath"]["counters"]
        return counters["frames_sent"], counters["frames_received"]

    def check(driver):
        wait_until(is_offloaded, TIMEOUT_S, "the fast path", 0.5)
        before = count_offloaded()
        talk.check()
        assert all(new > old for old, new in zip(before, count_offloaded(), strict=True))
        assert [each.report()["fastpath"]["driver"] for each in (host, peer)] == [driver, "odp"]
        assert list_tunnel_devices(host) == DEVICES[driver]
        directions = sorted(list_xfrm(host, "policy", r"dir (\w+)"))
        # The current release adds an inbound policy for all senders in each IP version.
        inbound = ["in"] * (3 if host.release == CURRENT_RELEASE else 1)
        assert directions == ["fwd", *inbound, "out"] * is_encrypted

    with Site(tmp_path, 2) as site, Capture(site.underlay.hub) as wires:
        host = site.host(1, *AUTO, *options, release=former)
        peer = site.host(2, *AUTO, *options, target=1, release=former)
        site.callback(lambda: print(host.log_text(), peer.log_text()))
        client, server = host.attach(site.box()), start_backend(site, peer, site.box(), "db")
        with Conversations([(client, server.address, PORT)]) as talk:
            check("odp")
            for how in (signal.SIGTERM, signal.SIGKILL):
                for host.release, driver in (CURRENT_RELEASE, "vxlan"), (former, "odp"):
                    spis = set(list_xfrm(host, "state", r"spi (\w+)"))
                    host.stop(how)
                    host.start()
                    check(driver)
                    assert spis.isdisjoint(list_xfrm(host, "state", r"spi (\w+)"))
            # The last release adopts the VXLAN devices, and returns to odp at its next restart.
            for host.release, max_pause_s in (CURRENT_RELEASE, MAX_PAUSE_S), (former, 0.0):
                with (
                    NumberedStream(client, server, server.address, 0.05) as outbound,
                    NumberedStream(server, client, client.address, 0.05) as inbound,
                ):
                    take_over(host)
                    check("vxlan")
                    pauses_s = outbound.measure_pause_s(), inbound.measure_pause_s()
                print("pauses:", pauses_s)
                assert max(pauses_s) <= max_pause_s
        assert wires.has(talk.marker) != is_encrypted

        # A stopping node removes only what it manages, so anything else would remain.
        assert host.stop() == 0
        assert not list_tunnel_devices(host)
        assert list_xfrm(host, "state", ".+") == list_xfrm(host, "policy", ".+") == []
    assert_no_kernel_warning()
