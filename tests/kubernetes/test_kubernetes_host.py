"""The less common kinds of Service, on nodes whose iptables-legacy drops forwarded packets."""

import socket

import pytest

from kubernetes.cluster import get_node_address
from kubernetes.hosts import open_socket, wait_until
from kubernetes.workloads import build_pod, build_service, wait_for_pods, wait_for_response

EXTERNAL_IP, BALANCER_IP = "192.0.2.80", "192.0.2.81"


@pytest.fixture
def legacy_drop(add_on):
    """Set the policy in the backend that is not the default of the add-on's image."""
    nodes = add_on.cluster.nodes
    for node in nodes:
        node.run("xtables-legacy-multi", "iptables", "-P", "FORWARD", "DROP")
    yield
    for node in nodes:
        node.run("xtables-legacy-multi", "iptables", "-P", "FORWARD", "ACCEPT")


@pytest.fixture
def services(cluster, pods):
    """Create Services for pods on n1 and n2, and route their external addresses to n1."""
    udp = [{"port": 9, "protocol": "UDP", "nodePort": 30094}]
    on_host = build_pod("on-host", "n2")
    on_host["spec"]["hostNetwork"] = True
    cluster.apply(
        on_host,
        build_service("external", "c", 30091, externalIPs=[EXTERNAL_IP]),
        build_service("balanced", "a", 30092, type="LoadBalancer", externalTrafficPolicy="Local"),
        build_service("on-host", "on-host", 30093, clusterIP="10.96.2.3"),
        build_service("udp", "c", 30094, clusterIP="10.96.2.4", ports=udp),
    )
    status = f'{{"status": {{"loadBalancer": {{"ingress": [{{"ip": "{BALANCER_IP}"}}]}}}}}}'
    cluster.kubectl("patch", "service/balanced", "--subresource=status", f"--patch={status}")
    routes = [(cluster.hub, get_node_address("n1")), (cluster.outside, "198.51.100.1")]
    for host, gateway in routes:
        host.run("ip", "route", "add", f"{EXTERNAL_IP}/31", "via", gateway)
    yield wait_for_pods(cluster, "on-host")["on-host"]
    for host, _ in routes:
        host.run("ip", "route", "del", f"{EXTERNAL_IP}/31")
    cluster.kubectl("delete", "services", "external", "balanced", "on-host", "udp")
    cluster.kubectl("delete", "pod", "on-host")


def exchange_datagrams(client_pid, server_pid, target):
    """Send a datagram and its reply, and return the client's address as the server sees it."""
    udp = (socket.AF_INET, socket.SOCK_DGRAM)
    with open_socket(server_pid, *udp) as server:
        server.bind(("0.0.0.0", 9))
        server.settimeout(1)

        def exchange():
            # A new source port avoids a conntrack entry from before kube-proxy's rule.
            with open_socket(client_pid, *udp) as client:
                client.settimeout(1)
                client.connect(target)
                client.send(bytes(3000))
                data, source = server.recvfrom(4000)
                server.sendto(data, source)
                return client.recv(4000) == data and source[0]

        return wait_until(exchange, f"a UDP reply from {target}")


@pytest.mark.usefixtures("legacy_drop")
def test_external_udp_and_host_network_services_cause_no_drop_or_trouble(add_on, pods, services):
    outside, a, c, n1 = add_on.cluster.outside, pods["a"], pods["c"], get_node_address("n1")
    for node in add_on.cluster.nodes:
        rules = ("xtables-legacy-multi", "iptables", "-S", "FORWARD")
        wait_until(lambda node=node, rules=rules: "DNAT" in node.run(*rules), "the ACCEPT rules")
    reports = {node: add_on.call(node, "/v1/report") for node in ("n1", "n2")}
    [gateway1], [gateway2] = (
        [each for each in report["overlay_addresses"] if "." in each] for report in reports.values()
    )
    for client, target, expected in (
        (outside, EXTERNAL_IP, ("c", gateway1)),
        (outside, BALANCER_IP, ("a", "198.51.100.2")),
        (a, EXTERNAL_IP, ("c", gateway1)),
        (a, "10.96.2.3", ("n2", n1)),
        (c, "10.96.2.3", ("n2", c.address)),
        (a, get_node_address("n2"), ("n2", n1)),
        (services, a.address, ("a", gateway2)),
        (services, "10.96.1.1", ("a", gateway2)),
    ):
        assert wait_for_response(client, target) == expected, (client.name, target)
    assert exchange_datagrams(a.pid, c.pid, ("10.96.2.4", 9)) == a.address
    assert exchange_datagrams(outside.pid, c.pid, (n1, 30094)) == gateway1
    for node, before in reports.items():
        assert add_on.call(node, "/v1/report")["firewall"] == before["firewall"]
        assert not add_on.list_troubles(node) & {"host-firewall", "bridge-filtered", "no-way-out"}
