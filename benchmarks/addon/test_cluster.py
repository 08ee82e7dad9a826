"""Benchmarks the add-on on a real cluster: installation, rolling update and crash recovery."""

import contextlib
import statistics
import time

import pytest

from kubernetes.addon import DEFAULT_NODES, AddOn, is_ready
from kubernetes.cluster import DNS_ADDRESS, Cluster, find_skip_reason
from kubernetes.hosts import wait_until
from kubernetes.images import MESHNET_IMAGE, build_meshnet_image
from kubernetes.traffic import Stream
from kubernetes.workloads import ensure_standard_pods

SKIP_REASON = find_skip_reason()
pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(bool(SKIP_REASON), reason=f"not on this machine: {SKIP_REASON}"),
    pytest.mark.timeout(1800),
]

RUNS = 5
MAX_INSTALL_S = 20.0
MAX_UPDATE_PAUSE_S = 2.0


@contextlib.contextmanager
def run_bare_cluster():
    """Yield the add-on of a new cluster, whose nodes have its image but no pod network."""
    with Cluster.create_temporary() as cluster:
        image = build_meshnet_image(cluster.scratch)
        cluster.up()
        cluster.load_image(MESHNET_IMAGE, image)
        yield AddOn(cluster)


@pytest.fixture
def add_on():
    with run_bare_cluster() as add_on:
        add_on.restore()
        yield add_on


def report(what, samples_s):
    """Print the samples and return their median."""
    median_s = statistics.median(samples_s)
    print(f"\n{what}: median {median_s:.2f} s of {', '.join(f'{s:.2f}' for s in samples_s)}")
    return median_s


def measure_install_s():
    with run_bare_cluster() as add_on:
        cluster, started = add_on.cluster, time.monotonic()
        add_on.apply()
        wait_until(lambda: all(map(is_ready, cluster.get("nodes"))), "all Nodes to be Ready")
        query = ("nslookup", "-type=a", "kubernetes.default.svc.cluster.local", DNS_ADDRESS)
        for node in cluster.nodes:
            wait_until(lambda node=node: "10.96.0.1\n" in node.run("timeout", 1, *query), "CoreDNS")
        return time.monotonic() - started


def measure_pause_s(pods, disrupt):
    """Return the longest pause that ``disrupt`` causes in the traffic between any two nodes."""
    with contextlib.ExitStack() as stack:
        streams = [stack.enter_context(Stream(pods[a], pods[b])) for a, b in ("ac", "cd", "da")]
        disrupt()
        for stream in streams:
            stream.wait_until_flowing()
    return max((pause for stream in streams for pause in stream.list_pauses_s()), default=0.0)


def test_time_from_apply_to_ready_nodes_and_dns():
    samples_s = [measure_install_s() for _ in range(RUNS)]
    assert report("kubectl apply to Ready nodes and DNS", samples_s) <= MAX_INSTALL_S


def test_pause_in_a_rolling_update_of_encrypted_traffic(add_on):
    pods = ensure_standard_pods(add_on.cluster)
    samples_s = [measure_pause_s(pods, add_on.roll_out) for _ in range(RUNS)]
    assert report("longest pause in a rolling update, encrypted", samples_s) <= MAX_UPDATE_PAUSE_S


def test_pause_in_a_rolling_update_on_the_fast_path(add_on):
    add_on.use_fast_path()
    pods = ensure_standard_pods(add_on.cluster)
    samples_s = [measure_pause_s(pods, add_on.roll_out) for _ in range(RUNS)]
    assert report("longest pause in a rolling update, fast path", samples_s) == 0


def test_pause_after_sigkill_of_the_node(add_on):
    pods = ensure_standard_pods(add_on.cluster)
    samples_s = []
    # The nodes take turns, because the launcher backs off if one node crashes repeatedly.
    for run in range(RUNS):
        node = DEFAULT_NODES[run % len(DEFAULT_NODES)]
        samples_s.append(measure_pause_s(pods, lambda node=node: add_on.kill_node(node)))
        add_on.wait_until_connected()
    report("pause after kill -9", samples_s)
