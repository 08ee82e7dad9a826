"""Each path of a pod network reaches the right backend, which sees the right source address."""

from __future__ import annotations

from ipaddress import ip_address

import pytest

from kubernetes.addon import DEFAULT_NODES
from kubernetes.cluster import OUTSIDE_ADDRESS, PROXY_MODES, get_node_address
from kubernetes.hosts import CommandError, wait_until
from kubernetes.traffic import Capture
from kubernetes.workloads import build_service, ensure_standard_pods, fetch, wait_for_response

# The columns are client, target, backend and source. {a} is a pod's address, {n1} a node's underlay
# address, and {n1_overlay} its address on the mesh. Pods a and b are on n1, c on n2 and d on n3.
PATHS = {
    "pod to pod, same node": ("a", "{b}", "b", "{a}"),
    "pod to pod, other node": ("a", "{c}", "c", "{a}"),
    "node to pod, other node": ("n1", "{c}", "c", "{n1_overlay}"),
    "ClusterIP, same node": ("a", "10.96.1.2", "b", "{a}"),
    "ClusterIP, other node": ("a", "10.96.1.3", "c", "{a}"),
    "ClusterIP, hairpin": ("a", "10.96.1.1", "a", "{n1_overlay}"),
    "ClusterIP from a node": ("n1", "10.96.1.3", "c", "{n1_overlay}"),
    "Service by name": ("d", "c.default.svc.cluster.local", "c", "{d}"),
    "NodePort from outside, local backend": ("out", "{n1}:30081", "a", "{n1_overlay}"),
    "NodePort from outside, remote backend": ("out", "{n1}:30083", "c", "{n1_overlay}"),
    "NodePort from a pod, own node": ("a", "{n1}:30083", "c", "{n1_overlay}"),
    "NodePort from a pod, hairpin via another node": ("a", "{n2}:30081", "a", "{n2_overlay}"),
    "egress": ("a", "{out}", "out", "{n1}"),
    "hostPort from outside": ("out", "{n1}:8081", "a", "{out}"),
    "hostPort from its node's loopback": ("n1", "127.0.0.1:8081", "a", "{n1_overlay}"),
    "hostPort from a pod, same node": ("b", "{n1}:8081", "a", "{b}"),
    "hostPort from a pod, other node": ("c", "{n1}:8081", "a", "{n2}"),
    "hostPort, hairpin": ("a", "{n1}:8081", "a", "{n1_overlay}"),
    "externalTrafficPolicy Local": ("out", "{n2}:30090", "c", "{out}"),
}
_ICMP, _TCP = 1, 6


class Network:
    """The standard pods, and the addresses that `PATHS` refers to."""

    def __init__(self, add_on):
        self.cluster = add_on.cluster
        self.pods = ensure_standard_pods(self.cluster)
        self.addresses = {name: pod.address for name, pod in self.pods.items()}
        self.addresses["out"] = OUTSIDE_ADDRESS
        for node in DEFAULT_NODES:
            self.addresses[node] = get_node_address(node)
            self.addresses[f"{node}_overlay"] = add_on.get_overlay_address(node)

    def check(self, path):
        client, target, backend, source = (each.format(**self.addresses) for each in PATHS[path])
        response = wait_for_response(self.pods.get(client) or self.cluster.host(client), target)
        assert response == (backend, source), path


def list_proxy_modes(node):
    """Return the modes of kube-proxy that have rules for Services on a node."""
    markers = {"nftables": "chain service-", "iptables": "chain KUBE-SVC-"}
    chains = node.run("nft", "list", "chains")
    return [mode for mode, marker in markers.items() if marker in chains]


def list_sources(capture, protocol, pod):
    """Return the source addresses of the captured IPv4 packets of a protocol that went to a pod."""
    packets = [frame[14:] for frame in capture.frames.copy() if frame[12:14] == b"\x08\x00"]
    return {
        str(ip_address(packet[12:16]))
        for packet in packets
        if packet[9] == protocol and packet[16:20] == ip_address(pod.address).packed
    }


@pytest.fixture(scope="module", params=PROXY_MODES)
def network(request, shared_add_on):
    cluster = shared_add_on.cluster
    shared_add_on.restore()
    cluster.set_proxy_mode(request.param)
    cluster.apply(build_service("local", "c", 30090, externalTrafficPolicy="Local"))
    network = Network(shared_add_on)
    wait_until(
        lambda: all(list_proxy_modes(node) == [request.param] for node in cluster.nodes),
        f"kube-proxy's rules in {request.param} mode",
    )
    yield network
    cluster.set_proxy_mode(PROXY_MODES[0])


def test_kubelet_probes_come_from_the_nodes_overlay_address(network):
    pod = network.pods["d"]
    with Capture(pod, "eth0") as capture:
        sources = wait_until(lambda: list_sources(capture, _TCP, pod), "a readiness probe")
    assert sources == {network.addresses["n3_overlay"]}


@pytest.mark.parametrize(("target", "size"), [("c", 56), ("d", 3000)], ids=["small", "fragmented"])
def test_ping_reaches_another_node(network, target, size):
    client, server = network.pods["a"], network.pods[target]
    with Capture(server, "eth0") as capture:
        wait_until(lambda: client.run("ping", "-c1", "-W2", f"-s{size}", server.address), "a reply")
        sources = wait_until(lambda: list_sources(capture, _ICMP, server), "the capture")
    assert sources == {client.address}


@pytest.mark.parametrize("path", PATHS)
def test_path(network, path):
    network.check(path)


def test_local_traffic_policy_excludes_nodes_without_a_backend(network):
    network.check("externalTrafficPolicy Local")
    with pytest.raises(CommandError):
        fetch(network.cluster.outside, f"{network.addresses['n1']}:30090")


def test_all_paths_work_if_the_forward_policy_is_drop(network):
    try:
        for node in network.cluster.nodes:
            node.run("iptables", "--policy", "FORWARD", "DROP")
        for path in PATHS:
            network.check(path)
        for node in network.cluster.nodes:
            assert "-P FORWARD DROP" in node.run("iptables", "--list-rules", "FORWARD")
    finally:
        for node in network.cluster.nodes:
            node.run("iptables", "--policy", "FORWARD", "ACCEPT")
