"""Deleted pods leave no address, record, device or rule."""

import json

from kubernetes.addon import DEFAULT_NODES
from kubernetes.hosts import wait_until
from kubernetes.workloads import build_pod, wait_for_pods, wait_for_response
from support.matrix import IS_DEEP

ROUNDS, PODS_PER_ROUND = (4, 25) if IS_DEEP else (1, 12)
FIRST_HOST_PORT = 9000


def list_resources(add_on):
    """Return what the nodes hold, as a set of (node, kind, description)."""
    resources = set()
    for name in DEFAULT_NODES:
        node = add_on.cluster.host(name)
        tables = [line for line in node.run("nft", "list", "tables").splitlines() if "mesh" in line]
        rules = "".join(node.run("nft", "--stateless", "list", *each.split()) for each in tables)
        found = {
            "address": [use["address"] for use in add_on.call(name, "/v1/ipam")["uses"]],
            "record": [row["id"] for row in add_on.call(name, "/v1/endpoints")],
            "device": [link["ifname"] for link in json.loads(node.run("ip", "-j", "link"))],
            "rule": rules.splitlines() + node.run("iptables", "-S", "FORWARD").splitlines(),
        }
        resources |= {(name, kind, each) for kind, items in found.items() for each in items}
    return resources


def test_deleted_pods_leak_nothing(add_on, pods):
    cluster = add_on.cluster
    add_on.restart()  # A node may still adapt its rules to an earlier test's iptables policy.
    add_on.wait_until_connected()
    cluster.wait("-nkube-system", "deployment/coredns", "--for=condition=Available")
    before = list_resources(add_on)
    for round_ in range(ROUNDS):
        names = [f"transient-{round_}-{number}" for number in range(PODS_PER_ROUND)]
        manifests = [
            build_pod(
                name,
                DEFAULT_NODES[number % len(DEFAULT_NODES)],
                ports=[{"containerPort": 80, "hostPort": FIRST_HOST_PORT + number}],
            )
            for number, name in enumerate(names)
        ]
        cluster.apply(*manifests)
        try:
            for pod in wait_for_pods(cluster, *names).values():
                for target, source in zip(pod.addresses, pods["a"].addresses, strict=True):
                    assert wait_for_response(pods["a"], target) == (pod.name, source)
            kinds = {kind for _, kind, _ in list_resources(add_on) - before}
            assert kinds == {"address", "record", "device", "rule"}
        finally:
            cluster.kubectl("delete", "pods", *names)

    def has_no_leak():
        assert list_resources(add_on) - before == set()
        return True

    wait_until(has_no_leak, "the release of the pods' resources", 60)
