"""Connections and isolation survive a crash, a rolling update and an API server outage."""

import json
import os
import signal

import pytest

from kubernetes.addon import DEFAULT_NODES, get_condition
from kubernetes.cached import assert_cached_connections_survive, expose_pods
from kubernetes.hosts import wait_until
from kubernetes.policies import assert_isolation
from kubernetes.traffic import MARKER, Capture, Stream
from kubernetes.workloads import ensure_standard_pods, start_pod, wait_for_response
from support.flow_cache import CACHE_OPTIONS
from support.matrix import deep_only


@pytest.fixture(scope="module")
def cluster_ip(shared_add_on):
    """The ClusterIP of the pod c in the cluster's last family."""
    shared_add_on.restore()
    pods = ensure_standard_pods(shared_add_on.cluster)
    with expose_pods(shared_add_on.cluster, pods["a"], pods["c"]) as [addresses]:
        yield addresses[-1]


@pytest.fixture(params=CACHE_OPTIONS)
def isolation(request, add_on, pods, cluster_ip):
    """Probe forbidden connections, and keep allowed ones open in the flow cache."""
    add_on.use_options(*request.param)
    with (
        assert_isolation(add_on.cluster, pods),
        assert_cached_connections_survive(add_on, pods, cluster_ip),
    ):
        yield


def get_ready_transitions(cluster):
    """Return when each Node last became Ready. The time changes if a Node is NotReady briefly."""
    conditions = [get_condition(node, "Ready") for node in cluster.get("nodes")]
    assert [each["status"] for each in conditions] == ["True"] * len(DEFAULT_NODES)
    return [each["lastTransitionTime"] for each in conditions]


def is_ready(node):
    return get_condition(node, "Ready")["status"] == "True"


def list_lease_renewals(cluster):
    leases = cluster.get("leases", "--namespace=kube-node-lease")
    return {(each["metadata"]["name"], each["spec"]["renewTime"]) for each in leases}


def check_new_pod(add_on, node, client):
    """Check that the node gives a new pod a network, and learns its labels from the API server."""
    pod = start_pod(add_on.cluster, "new", node)
    try:
        for target, source in zip(pod.addresses, client.addresses, strict=True):
            assert wait_for_response(client, target) == ("new", source)
        wait_until(
            lambda: '"pod": "new"' in json.dumps(add_on.call(node, "/v1/endpoints")), "its labels"
        )
    finally:
        add_on.cluster.kubectl("delete", "pod/new")


def roll_out_under_traffic(add_on, pods):
    """Replace all the add-on's pods, and return the pauses of the traffic between nodes."""
    transitions = get_ready_transitions(add_on.cluster)
    daemons = set(map(add_on.find_node_pid, DEFAULT_NODES))
    with (
        Stream(pods["a"], pods["b"]) as local,
        Stream(pods["a"], pods["c"]) as first,
        Stream(pods["d"], pods["a"], add_on.cluster.families[-1]) as second,
    ):
        add_on.roll_out()
        for stream in (local, first, second):
            stream.wait_until_flowing()
    assert daemons.isdisjoint(map(add_on.find_node_pid, DEFAULT_NODES))
    assert get_ready_transitions(add_on.cluster) == transitions
    assert local.list_pauses_s() == []
    return first.list_pauses_s() + second.list_pauses_s()


@pytest.mark.usefixtures("isolation")
def test_connections_survive_sigkill_of_the_node(add_on, pods):
    transitions = get_ready_transitions(add_on.cluster)
    with (
        Stream(pods["a"], pods["b"]) as local,
        Stream(pods["a"], pods["c"]) as first,
        Stream(pods["d"], pods["a"], add_on.cluster.families[-1]) as second,
    ):
        add_on.kill_node("n1")
        for stream in (first, second, local):
            stream.wait_until_flowing()
    assert local.list_pauses_s() == []
    assert wait_for_response(add_on.cluster.outside, "203.0.113.11:8081").backend == "a"
    check_new_pod(add_on, "n1", pods["c"])
    assert get_ready_transitions(add_on.cluster) == transitions


@pytest.mark.usefixtures("isolation")
def test_pods_keep_their_network_during_an_api_server_outage(add_on, pods):
    cluster = add_on.cluster
    with (
        Stream(pods["a"], pods["c"], cluster.families[-1]) as restarted,
        Stream(pods["a"], pods["d"]) as undisturbed,
    ):
        cluster.stop_api_server()
        # The kubelet restarts the container, which has to start from the host's state alone.
        daemon = add_on.find_node_pid("n2")
        [launcher] = cluster.host("n2").find_processes("meshnet.node.pod")
        os.kill(launcher, signal.SIGKILL)
        wait_until(lambda: add_on.find_node_pid("n2") != daemon, "a new container")
        restarted.wait_until_flowing()
        assert wait_for_response(pods["d"], "10.96.1.3") == ("c", pods["d"].address)
        cluster.start_api_server()
        renewals = list_lease_renewals(cluster)
        undisturbed.wait_until_flowing()
    assert undisturbed.list_pauses_s() == []
    check_new_pod(add_on, "n2", pods["a"])
    wait_until(lambda: not any(map(add_on.list_troubles, DEFAULT_NODES)), "the troubles to end")
    # After a long outage, the expired leases would make the Nodes NotReady during the next test.
    wait_until(lambda: renewals.isdisjoint(list_lease_renewals(cluster)), "renewed leases")
    wait_until(lambda: all(map(is_ready, cluster.get("nodes"))), "Ready Nodes")


@pytest.mark.usefixtures("isolation")
def test_rolling_update_resets_no_connection_and_keeps_the_nodes_ready(add_on, pods):
    roll_out_under_traffic(add_on, pods)
    check_new_pod(add_on, "n3", pods["a"])


@deep_only
def test_rolling_update_loses_no_packet_on_the_fast_path(add_on, pods, cluster_ip):
    add_on.use_fast_path()
    # Trusted traffic is unencrypted, which also proves that a capture can detect plaintext.
    with Capture(add_on.cluster.hub, "n1") as underlay, Stream(pods["a"], pods["c"]):
        wait_until(lambda: underlay.count_containing(MARKER), "plaintext on the underlay")
    with assert_cached_connections_survive(add_on, pods, cluster_ip):
        assert roll_out_under_traffic(add_on, pods) == []
