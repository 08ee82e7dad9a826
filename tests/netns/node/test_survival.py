"""Standing connections on the user-space path fare as docs/reference/connections.md says."""

import json
import time

import pytest

from meshnet.cli.lab.hosts import Underlay
from netns.fixtures.policies import DATA_PATHS
from netns.fixtures.standing import CONTINUES, HALF_CLOSED, Route, Standing
from netns.fixtures.survival import DIRECT, POLICY, VIP, SurvivalContract
from netns.fixtures.tools import set_sysctls
from support.flow_cache import CACHE_OFF
from support.matrix import deep_only

pytestmark = pytest.mark.usefixtures("podman_socket")

CLOSE_WAIT = "net.netfilter.nf_conntrack_tcp_timeout_close_wait"


@deep_only(
    "test_the_table",
    cases=[
        "The last policy is removed",
        "The first service is created",
        "The backend's host is unreachable for 30 s",
        "The service is removed, even the last",
        "A node restarts",
        "A node is upgraded",
        "The data path changes",
    ],
)
class TestUserSpace(SurvivalContract):
    path, options = "direct", DATA_PATHS["user"]
    other_path, other_options = "fastpath", DATA_PATHS["vxlan"]

    def test_a_half_closed_connection_outlasts_the_hosts_timeout(self, scene):
        scene.set_policy(POLICY)
        scene.set_service(exists=True)
        for host in scene.hosts:
            set_sysctls(host.namespace, f"{CLOSE_WAIT}=1")
        egress = Route(scene.mapped, scene.lab.outside, (Underlay.ipv4(3), 7002), 7002)
        routes = scene.list_routes() | {"egress": egress}
        with Standing(routes, [HALF_CLOSED]) as standing:
            standing.warm_up(scene.hosts, DIRECT, VIP)
            time.sleep(2)
            standing.expect(lambda *_: {CONTINUES})
        with Standing(routes, [HALF_CLOSED]) as standing:
            standing.warm_up(scene.hosts, DIRECT, VIP)
            scene.restart()
            standing.expect(lambda *_: {CONTINUES})  # A segment renews the timeout.
            time.sleep(2)
            standing.expect(lambda *_: {CONTINUES})
        assert scene.hosts[0].namespace.run("sysctl", "-n", CLOSE_WAIT).stdout == "1\n"
        listing = json.loads(scene.hosts[0].namespace.run("nft", "-j", "list", "ruleset").stdout)
        timeouts = [row["ct timeout"] for row in listing["nftables"] if "ct timeout" in row]
        assert {each["policy"]["close_wait"] for each in timeouts} == {3600}


@deep_only
class TestUserSpaceWithoutCache(TestUserSpace):
    options = (*TestUserSpace.options, CACHE_OFF)
