"""The commands of docs/guides/flannel-migration.md, on a cluster that runs Flannel.

With `pytest -s`, the test prints when each step ended, and the outages that a client saw.
"""

import contextlib
import itertools
import re
import shlex
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from kubernetes import flannel
from kubernetes.addon import AddOn, is_ready
from kubernetes.cluster import Cluster, get_node_address, get_outside_address
from kubernetes.hosts import CommandError, map_concurrently, open_socket, run, wait_until
from kubernetes.images import MESHNET_IMAGE, build_meshnet_image
from kubernetes.policies import build_policy
from kubernetes.workloads import (
    SERVE,
    build_pod,
    build_service,
    fetch,
    locate_pod,
    wait_for_response,
)
from support.matrix import deep_only
from support.pages import page, section
from support.tree import ROOT

GUIDE = page("guides/flannel-migration.md")
TROUBLES = set(re.findall(r"`([\w-]+)`", re.search(r"nodes report (.*?) until", GUIDE, re.S)[1]))
# These depend on the machine's speed and on its kernel.
OPTIONAL_TROUBLES = {"kubernetes-pods-unattached", "kernel-feature-missing"}
PLACEMENT = {"a": "n1", "b": "n2", "c": "n2"}
NODE_PORT, HOST_PORT = 30080, 8080
PROBE_INTERVAL_S, PROBE_TIMEOUT_S = 0.1, 1.0


def list_blocks(text):
    return re.findall(r"```sh\n(.*?)```", text, re.S)


@pytest.fixture
def cluster():
    """Two Nodes that are prepared for Flannel, and a directory that resembles the reader's."""
    with Cluster.create_temporary() as cluster:
        cluster.up(nodes=2)
        cluster.load_image(MESHNET_IMAGE, build_meshnet_image(cluster.scratch, quick=True))
        cluster.outside.start("sh", "-c", SERVE)
        flannel.prepare_nodes(cluster)
        (cluster.scratch / "kube-flannel.yml").write_text(flannel.format_manifest())
        (cluster.scratch / "deploy").symlink_to(ROOT / "deploy")
        yield cluster


def run_block(cluster, block):
    """Run kubectl's commands on the workstation, and others on all Nodes, where some may fail."""
    if block.split()[0] == "kubectl":
        kubectl = f'kubectl() {{ timeout 300 {shlex.join(cluster.wrap_kubectl())} "$@"; }}\n'
        run("env", "-C", cluster.scratch, "sh", "-ec", kubectl + block)
    else:
        map_concurrently(lambda node: node.run("sh", "-c", block), cluster.nodes)


def start_workloads(cluster):
    """Create a Deployment for each pod, a Service and a host port for b, and a policy for a."""
    for name, node in PLACEMENT.items():
        ports = [{"containerPort": 80, "hostPort": HOST_PORT}] if name == "b" else []
        pod = build_pod(name, "", ports=ports)
        pod["spec"]["nodeSelector"] = {"kubernetes.io/hostname": node}
        labels = pod["metadata"]["labels"]
        template = {"metadata": {"labels": labels}, "spec": pod["spec"]}
        spec = {"selector": {"matchLabels": labels}, "template": template}
        kind = {"apiVersion": "apps/v1", "kind": "Deployment"}
        cluster.apply(kind | {"metadata": {"name": name}, "spec": spec})
    a, b = ({"podSelector": {"matchLabels": {"pod": name}}} for name in "ab")
    policy = build_policy("only-b", "default", a | {"ingress": [{"from": [b]}]})
    cluster.apply(build_service("b", "b", NODE_PORT), policy)


def check_network(cluster):
    """Assert that each path works and has the right source address. Return the pods by name."""

    def find_pods():
        ready = [each for each in cluster.get("pods") if is_ready(each)]
        pods = {each["metadata"]["labels"]["pod"]: locate_pod(cluster, each) for each in ready}
        return pods.keys() == PLACEMENT.keys() and pods

    pods = wait_until(find_pods, "the pods")
    a, b, c = (pods[name] for name in PLACEMENT)
    n1, n2, outside = get_node_address("n1"), get_node_address("n2"), get_outside_address()
    for client, target, expected in (
        (a, b.address, (b.name, a.address)),
        (b, a.address, (a.name, b.address)),
        (c, b.address, (b.name, c.address)),
        (a, "b.default.svc.cluster.local", (b.name, a.address)),
        (c, "b.default.svc.cluster.local", (b.name, c.address)),
        (a, outside, ("out", n1)),
        (cluster.outside, f"{n2}:{HOST_PORT}", (b.name, outside)),
    ):
        assert wait_for_response(client, target) == expected, (client.name, target)
    assert wait_for_response(cluster.outside, f"{n1}:{NODE_PORT}").backend == b.name
    return pods


def check_flannel(cluster):
    pods = check_network(cluster)
    for node in cluster.nodes:
        flannel.assert_installed(cluster, node)
    assert fetch(pods["c"], pods["a"].address), "Flannel ignores NetworkPolicies"
    return pods


def check_advice(add_on, node, removal):
    """Assert that a node reports the guide's troubles, and advises only the guide's commands."""
    wait_until(lambda: add_on.list_troubles(node) >= TROUBLES, f"{TROUBLES} on {node}")
    troubles = add_on.call(node, "/v1/report")["troubles"]
    [trouble] = (each for each in troubles if each["id"] == "kubernetes-cni-leftovers")
    advised = set(trouble["command"].replace("iptables-nft", "iptables").split(" && "))
    in_guide = set(map(str.strip, re.split("[;\n]", removal.strip())))
    # This Flannel has neither IPv6 nor its nftables mode.
    assert advised == {each for each in in_guide if not re.search("ip6|v6|^nft", each)}


@contextlib.contextmanager
def print_outages(cluster, started):
    """Request the Service from outside the cluster, and print the gaps between the responses."""
    stopped, responses = threading.Event(), []

    def probe():
        while not stopped.wait(PROBE_INTERVAL_S):
            with contextlib.suppress(OSError), open_socket(cluster.outside.pid) as client:
                client.settimeout(PROBE_TIMEOUT_S)
                client.connect((get_node_address("n1"), NODE_PORT))
                client.sendall(b"GET / HTTP/1.0\r\n\r\n")
                if client.recv(1):
                    responses.append(time.monotonic() - started)

    with ThreadPoolExecutor(1) as pool:
        probing = pool.submit(probe)
        try:
            yield
            count = len(responses)
            wait_until(lambda: len(responses) > count, "a response that ends the last gap")
        finally:
            stopped.set()
            probing.result()
            for before, after in itertools.pairwise(responses):
                if after - before > PROBE_TIMEOUT_S:
                    print(f"{before:5.1f} s: no response for {after - before:.1f} s")


@deep_only
def test_the_guide_replaces_flannel_and_rolls_back(cluster):
    add_on = AddOn(cluster)
    cluster.apply(flannel.format_manifest())
    start_workloads(cluster)
    old_pods = check_flannel(cluster)

    steps, started = list_blocks(section(GUIDE, "Replace Flannel")), time.monotonic()
    with print_outages(cluster, started):
        for number, block in enumerate(steps, 1):
            run_block(cluster, block)
            print(f"{time.monotonic() - started:5.1f} s: step {number} has ended")
            if "meshnet.yaml" in block:
                for node in cluster.nodes:
                    check_advice(add_on, node.name, steps[-1])
                check_network(cluster)
        pods = check_network(cluster)
    with pytest.raises(CommandError):
        fetch(pods["c"], pods["a"].address)
    for node in cluster.nodes:
        wait_until(lambda node=node: not add_on.list_troubles(node.name), f"a healthy {node}")
        assert "--to-destination" not in node.run("iptables", "-t", "nat", "-S")
    for pod in old_pods.values():
        assert not pod.node.path(f"/var/lib/cni/networks/cbr0/{pod.address}").exists()
    events = cluster.get("events", "--field-selector=source=meshnet,type=Warning")
    recorded = {re.search(r"\(([a-z]+(?:-[a-z]+)+)\)", each["message"])[1] for each in events}
    assert recorded - OPTIONAL_TROUBLES <= TROUBLES

    uninstall = section(page("guides/kubernetes.md"), "Uninstall the add-on")
    for block in (list_blocks(uninstall)[0], *list_blocks(section(GUIDE, "Roll back"))):
        run_block(cluster, block)
    check_flannel(cluster)
