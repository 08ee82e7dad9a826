"""Each path of a pod network reaches the right backend, which sees the right source address.

Each test checks all IP families of the cluster.
"""

import contextlib
import json
import socket
import struct
import time
from functools import partial
from ipaddress import ip_address, ip_network
from pathlib import Path

import pytest

from kubernetes.addon import DEFAULT_NODES
from kubernetes.cached import SERVICE_PORT, expose_pods
from kubernetes.cluster import PROXY_MODES, get_node_address, get_outside_address, get_pod_range
from kubernetes.hosts import CommandError, map_concurrently, wait_until
from kubernetes.traffic import Capture
from kubernetes.workloads import (
    ALL_FAMILIES,
    build_service,
    ensure_standard_pods,
    fetch,
    get_cluster_ip,
    wait_for_response,
)
from netns.fixtures.cached import Connection
from support.flow_cache import CACHE_OPTIONS, LIFETIME_S, expect_hits, warm_up
from support.matrix import IS_DEEP

# The columns are client, target, backend and source. {a} is a pod's address, {a_service} its
# ClusterIP, {n1} a node's underlay address, and {n1_overlay} its address on the mesh. Pods a and b
# are on n1, c on n2 and d on n3.
PATHS = {
    "pod to pod, same node": ("a", "{b}", "b", "{a}"),
    "pod to pod, other node": ("a", "{c}", "c", "{a}"),
    "node to pod, other node": ("n1", "{c}", "c", "{n1_overlay}"),
    "ClusterIP, same node": ("a", "{b_service}", "b", "{a}"),
    "ClusterIP, other node": ("a", "{c_service}", "c", "{a}"),
    "ClusterIP, hairpin": ("a", "{a_service}", "a", "{n1_overlay}"),
    "ClusterIP from a node": ("n1", "{c_service}", "c", "{n1_overlay}"),
    "Service by name": ("d", "{c_name}", "c", "{d}"),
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
# Linux routes no packet from ::1 to another device, as IPv6 lacks route_localnet.
IPV4_ONLY_PATHS = {"hostPort from its node's loopback"}
_ICMP, _TCP, _FRAGMENT, _ICMPV6 = 1, 6, 44, 58
_ECHO_REQUEST = 128
_IPTABLES = {4: "iptables", 6: "ip6tables"}
# After 2 GiB, a sequence number that conntrack has recorded appears to lie in the future.
_LOCAL_TRANSFER_BYTES, _REMOTE_TRANSFER_BYTES = 2**31 + 2**27 if IS_DEEP else 2**25, 2**23
# An entry of the flow cache expires after a second, and the node removes it within 40 s.
_IDLE_S = 42 if IS_DEEP else LIFETIME_S


class Network:
    """The standard pods, and by family the addresses that `PATHS` refers to."""

    def __init__(self, add_on):
        self.cluster, self.families = add_on.cluster, add_on.cluster.families
        self.pods = ensure_standard_pods(self.cluster)
        self.addresses = {family: self._list_addresses(add_on, family) for family in self.families}

    def check(self, path):
        families = [each for each in self.families if each == 4 or path not in IPV4_ONLY_PATHS]
        map_concurrently(lambda family: self._check_family(path, family), families)

    def format_target(self, template, family):
        addresses = self.addresses[family].items()
        return template.format_map({key: f"[{a}]" if ":" in a else a for key, a in addresses})

    def _check_family(self, path, family):
        client, target, backend, source = PATHS[path]
        client = self.pods.get(client) or self.cluster.host(client)
        response = wait_for_response(client, self.format_target(target, family))
        assert response == (backend, source.format_map(self.addresses[family])), path

    def _list_addresses(self, add_on, family):
        addresses = {
            "out": get_outside_address(family),
            "c_name": f"c-ipv{family}.default.svc.cluster.local",
        }
        for name, pod in self.pods.items():
            addresses[name] = pod.get_address(family)
            addresses[f"{name}_service"] = get_cluster_ip(name, family)
        for node in DEFAULT_NODES:
            addresses[node] = get_node_address(node, family)
            addresses[f"{node}_overlay"] = add_on.get_overlay_address(node, family)
        return addresses


def build_services(families):
    """Yield the Services that the tests need besides the standard ones."""
    yield build_service("local", "c", 30090, externalTrafficPolicy="Local", **ALL_FAMILIES)
    # A name with addresses of both families would leave the choice to the client.
    for family in families:
        yield build_service(f"c-ipv{family}", "c", 30100 + family, ipFamilies=[f"IPv{family}"])
    # The cluster's own DNS Service has only the primary family.
    spec = {"selector": {"k8s-app": "kube-dns"}, "ports": [{"port": 53, "protocol": "UDP"}]}
    metadata = {"name": "dns", "namespace": "kube-system"}
    yield {"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec | ALL_FAMILIES}


def list_proxy_modes(node):
    """Return the modes of kube-proxy that have rules for Services on a node."""
    markers = {"nftables": "chain service-", "iptables": "chain KUBE-SVC-"}
    chains = node.run("nft", "list", "chains")
    return [mode for mode, marker in markers.items() if marker in chains]


def parse_packet(frame):
    """Return a frame's protocol, source and destination, or None. ICMPv6 echo counts as ICMP."""
    ethertype, packet = frame[12:14], frame[14:]
    if ethertype == b"\x08\x00":
        return packet[9], packet[12:16], packet[16:20]
    if ethertype != b"\x86\xdd":
        return None
    protocol, payload = (
        (packet[40], packet[48:]) if packet[6] == _FRAGMENT else (packet[6], packet[40:])
    )
    is_echo = protocol == _ICMPV6 and payload[0] == _ECHO_REQUEST
    return _ICMP if is_echo else protocol, packet[8:24], packet[24:40]


def list_sources(capture, protocol, address):
    """Return the source addresses of the captured packets of a protocol that went to an address."""
    packets = filter(None, map(parse_packet, capture.frames.copy()))
    return {
        str(ip_address(source))
        for found, source, destination in packets
        if (found, destination) == (protocol, ip_address(address).packed)
    }


@pytest.fixture(scope="module", params=PROXY_MODES)
def network(request, shared_add_on):
    cluster = shared_add_on.cluster
    shared_add_on.restore()
    cluster.set_proxy_mode(request.param)
    services = list(build_services(cluster.families))
    cluster.apply(*services)
    network = Network(shared_add_on)
    wait_until(
        lambda: all(list_proxy_modes(node) == [request.param] for node in cluster.nodes),
        f"kube-proxy's rules in {request.param} mode",
    )
    yield network
    cluster.kubectl("delete", "--filename=-", stdin="\n".join(map(json.dumps, services)))
    cluster.set_proxy_mode(PROXY_MODES[0])


def test_pods_get_one_address_from_each_range_in_the_clusters_order(network):
    for pod in network.pods.values():
        assert tuple(ip_address(each).version for each in pod.addresses) == network.families
        for family in network.families:
            assert ip_address(pod.get_address(family)) in ip_network(get_pod_range(family))
        # Kubernetes reports only the first address of each family.
        lines = pod.run("ip", "-o", "address", "show", "dev", "eth0").splitlines()
        configured = {line.split()[3].partition("/")[0] for line in lines if "scope global" in line}
        assert configured == set(pod.addresses)
    addresses = [each for pod in network.pods.values() for each in pod.addresses]
    assert len(set(addresses)) == len(addresses)


def test_kubelet_probes_come_from_the_nodes_overlay_address(network):
    pod = network.pods["d"]
    with Capture(pod, "eth0") as capture:
        sources = wait_until(lambda: list_sources(capture, _TCP, pod.address), "a readiness probe")
    assert sources == {network.addresses[network.families[0]]["n3_overlay"]}


@pytest.mark.parametrize(("target", "size"), [("c", 56), ("d", 3000)], ids=["small", "fragmented"])
def test_ping_reaches_another_node(network, target, size):
    client, server = network.pods["a"], network.pods[target]

    def list_ping_sources(address):
        with Capture(server, "eth0") as capture:
            wait_until(lambda: client.run("ping", "-c1", "-W2", f"-s{size}", address), "a reply")
            return wait_until(lambda: list_sources(capture, _ICMP, address), "the capture")

    sources = map_concurrently(list_ping_sources, server.addresses)
    assert sources == [{address} for address in client.addresses]


def test_dns_answers_queries_over_each_family(network):
    def resolve(server):
        family = ip_address(server).version
        query = f"-type={'a' if family == 4 else 'aaaa'}", "c.default.svc.cluster.local", server
        output = wait_until(
            lambda: network.pods["a"].run("timeout", 3, "nslookup", *query), f"DNS at {server}", 60
        )
        return output.split()[-1]

    servers = network.cluster.get("-nkube-system", "service/dns")["spec"]["clusterIPs"]
    assert map_concurrently(resolve, servers) == [get_cluster_ip("c", f) for f in network.families]


@pytest.mark.parametrize("path", PATHS)
def test_path(network, path):
    network.check(path)


@pytest.fixture(params=CACHE_OPTIONS)
def cache(request, network, shared_add_on):
    shared_add_on.use_options(*request.param)
    yield
    shared_add_on.use_options()


def read_conntrack_timeout_s(node, connection):
    lines = Path(f"/proc/{node.pid}/net/nf_conntrack").read_text().splitlines()
    ports = f"sport={connection.near.getsockname()[1]} dport={SERVICE_PORT} "
    return min(int(each.split()[4]) for each in lines if ports in each and " tcp " in each)


@pytest.mark.usefixtures("cache")
def test_cached_connections_to_a_cluster_ip_survive_transfers_and_idling(network, shared_add_on):
    """kube-proxy does not translate, or drops, a segment that conntrack finds invalid."""
    client, *servers = (network.pods[name] for name in "abc")
    sizes, idle = (_LOCAL_TRANSFER_BYTES, _REMOTE_TRANSFER_BYTES), []

    def connect(server, cluster_ip, protocol):
        connection = Connection(client, server, protocol, cluster_ip, SERVICE_PORT)
        warm_up(daemons, partial(stack.enter_context(connection).exchange, 1))
        return connection

    with expose_pods(network.cluster, client, *servers) as found, contextlib.ExitStack() as stack:
        for server, cluster_ips, size_bytes in zip(servers, found, sizes, strict=True):
            daemons = shared_add_on.list_daemons(client, server)
            for cluster_ip in cluster_ips:
                connect(server, cluster_ip, "udp").close()
                idle.append(connect(server, cluster_ip, "tcp"))
                idle[-1].download(2**20)
                busy = connect(server, cluster_ip, "tcp")
                with expect_hits(*daemons):
                    busy.download(size_bytes)
                busy.far.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                busy.far.close()
                with pytest.raises(ConnectionResetError):
                    busy.near.recv(1)
        time.sleep(_IDLE_S)
        for connection in idle:
            if IS_DEEP:  # With unacknowledged data, conntrack's timeout would be 300 s.
                assert read_conntrack_timeout_s(client.node, connection) > 300
            connection.download(2**16)
            connection.exchange()


def test_local_traffic_policy_excludes_nodes_without_a_backend(network):
    network.check("externalTrafficPolicy Local")

    def check_no_response(family):
        with pytest.raises(CommandError):
            fetch(network.cluster.outside, network.format_target("{n1}:30090", family))

    map_concurrently(check_no_response, network.families)


def test_all_paths_work_if_the_forward_policy_is_drop(network):
    firewalls = [(node, _IPTABLES[f]) for node in network.cluster.nodes for f in network.families]
    try:
        for node, program in firewalls:
            node.run(program, "--policy", "FORWARD", "DROP")
        for path in PATHS:
            network.check(path)
        for node, program in firewalls:
            assert "-P FORWARD DROP" in node.run(program, "--list-rules", "FORWARD")
    finally:
        for node, program in firewalls:
            node.run(program, "--policy", "FORWARD", "ACCEPT")
