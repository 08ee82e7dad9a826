"""A service on three Docker hosts under HTTP load, while its replicas are replaced or fail."""

import os
import signal
import time

import pytest

from netns.fixtures.docker_cluster import DockerCluster, wait_for_replicas
from netns.fixtures.engines import find_skip_reason
from support.limits import report_measurement
from support.matrix import deep_only

pytestmark = [
    pytest.mark.skipif(bool(find_skip_reason()), reason=find_skip_reason()),
    pytest.mark.timeout(600),
]

# A request times out before its SYN is retransmitted (RFC 6298: 1 s), so every connection to a dead
# replica is a failure. The concurrency lets new connections start while those are pending.
FAILOVER_LOAD = {"timeout_s": 0.9, "concurrency": 100}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with DockerCluster(tmp_path_factory.mktemp("s")) as running:
        yield running


def measure_failover_s(loads, failed_at):
    """Return the time from a fault to the start of the last request that failed."""
    starts = [each.started for load in loads for each in load.failures]
    return max([failed_at, *starts]) - failed_at


@deep_only
def test_rolling_replacement_with_drain_fails_no_request(cluster):
    replicas = cluster.start_replicas("rolling", check="tcp")
    with cluster.run_load(cluster.wait_for_service("rolling", replicas)) as loads:
        wait_for_replicas(loads, replicas)
        drained_at = {}
        for index, old in enumerate(replicas):
            old.host.check_output(f"meshnet service drain {old.name}")
            drained_at[old.name] = time.monotonic()
            old.host.check_output(f"docker stop {old.name} && docker rm {old.name}")
            replicas[index] = cluster.start_replica(old.host, "rolling", check="tcp")
            cluster.wait_for_service("rolling", replicas)
        wait_for_replicas(loads, replicas)
    for load in loads:
        assert load.failures == []
        late = [s for s in load.samples if s.started > drained_at.get(s.replica, s.started)]
        assert late == [], "a replica has received a connection after `drain` returned"


def test_replica_that_fails_its_check_leaves_and_returns(cluster):
    sick, *healthy = replicas = cluster.start_replicas("checked", check="http:/health")
    with cluster.run_load(cluster.wait_for_service("checked", replicas)) as loads:
        wait_for_replicas(loads, replicas)
        sick.host.check_output(f"docker exec {sick.name} busybox rm /www/health")
        wait_for_replicas(loads, healthy)
        rows = healthy[0].host.call_api("services/show?name=checked")["containers"]
        assert [row["state"] for row in rows if row["name"] == sick.name] == ["unhealthy"]
        sick.host.check_output(f"docker exec {sick.name} busybox touch /www/health")
        wait_for_replicas(loads, replicas)
    assert [each for load in loads for each in load.failures] == []


@pytest.mark.timed
def test_new_connections_avoid_a_killed_replica(cluster):
    victim, *survivors = replicas = cluster.start_replicas("killed")
    vip = cluster.wait_for_service("killed", replicas)
    with cluster.run_load(vip, **FAILOVER_LOAD) as loads:
        wait_for_replicas(loads, replicas)
        killed_at = time.monotonic()
        # Unlike `docker kill`, this gives Docker no notice.
        os.kill(victim.pid, signal.SIGKILL)
        wait_for_replicas(loads, survivors)
    report_measurement("failover, in s", measure_failover_s(loads, killed_at), 1.0)


@pytest.mark.timed
def test_new_connections_avoid_the_replica_of_a_host_without_power(cluster):
    replicas = cluster.start_replicas("unplugged")
    vip = cluster.wait_for_service("unplugged", replicas)
    with cluster.run_load(vip, cluster.clients[1:], **FAILOVER_LOAD) as loads:
        wait_for_replicas(loads, replicas)
        lost_at = time.monotonic()
        # Like a host without power, an isolated one sends no FIN, RST, ICMP error or ARP reply.
        cluster.underlay.cut(1)
        try:
            wait_for_replicas(loads, replicas[1:])
        finally:
            cluster.underlay.heal()
    report_measurement("failover, in s", measure_failover_s(loads, lost_at), 2.0)
    cluster.wait_for_service("unplugged", replicas)
