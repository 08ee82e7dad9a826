"""The commands of docs/guides/weave-migration.md, on a cluster with a stand-in for Weave Net."""

import contextlib
import json
import shlex
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from kubernetes.addon import AddOn, is_ready
from kubernetes.cluster import Cluster, get_node_address, get_pod_range
from kubernetes.hosts import CommandError, open_socket, run, wait_until
from kubernetes.images import BUSYBOX_IMAGE, ENGINES, MESHNET_IMAGE, build_meshnet_image
from kubernetes.policies import build_policy
from kubernetes.workloads import build_pod, build_service, fetch, locate_pod, wait_for_response
from support import weave
from support.matrix import deep_only
from support.tree import ROOT

HELM = ENGINES / "helm/usr/bin/helm"
NODES, NODE_PORT = ("n1", "n2", "n3"), 30080
RANGE = get_pod_range()
PROBE_INTERVAL_S, PROBE_TIMEOUT_S = 0.2, 30.0
ROUTER = f"""{weave.START}
ip address replace $ADDRESS dev weave
iptables -t nat -N WEAVE || true; iptables -t nat -F WEAVE
iptables -t nat -C POSTROUTING -j WEAVE || iptables -t nat -A POSTROUTING -j WEAVE
iptables -t nat -A WEAVE -d {RANGE} ! -s {RANGE} -j MASQUERADE
iptables -t nat -A WEAVE -s {RANGE} ! -d {RANGE} -j MASQUERADE
# The policy controller passes only the traffic of its own pods and of the router's port.
for chain in WEAVE-NPC WEAVE-NPC-EGRESS; do iptables -N $chain || iptables -F $chain; done
iptables -A WEAVE-NPC -m physdev --physdev-is-bridged --physdev-out mesh0 -j DROP
iptables -A WEAVE-NPC-EGRESS -m physdev --physdev-is-bridged --physdev-in mesh0 -j DROP
iptables -I FORWARD -o weave -j WEAVE-NPC; iptables -I FORWARD -i weave -j WEAVE-NPC-EGRESS
cp /opt/weave/10-weave.conflist /etc/cni/net.d
trap '{weave.STOP.strip()}; exit' TERM
httpd -f -p 6783 -h /opt/weave & wait
"""

pytestmark = pytest.mark.skipif(not HELM.exists(), reason="needs Helm: run make test-system")


def install_weave(cluster):
    """Start the stand-in, which gives each Node's pods a part of the range, as Weave Net does."""
    first_octets, prefix = RANGE.rsplit(".", 2)[0], RANGE.partition("/")[2]
    for number, node in enumerate(cluster.nodes, 1):
        share = f"{first_octets}.{number}"
        pool = {"subnet": RANGE, "rangeStart": f"{share}.2", "gateway": f"{share}.1"}
        ipam = {"type": "host-local", "ranges": [[pool]], "routes": [{"dst": "0.0.0.0/0"}]}
        plugin = {"type": "bridge", "bridge": "weave", "mtu": 1376, "ipam": ipam}
        conflist = {"cniVersion": "0.3.1", "name": "weave", "plugins": [plugin]}
        peers = " ".join(get_node_address(each) for each in NODES if each != node.name)
        node.shell("cp /usr/lib/cni/bridge /usr/lib/cni/host-local /opt/cni/bin")
        node.write("/opt/weave/10-weave.conflist", json.dumps(conflist))
        variables = f"PATH=/usr/sbin:/usr/bin PEERS='{peers}' ADDRESS={share}.1/{prefix}"
        node.write("/opt/weave/router", f"export {variables}\n{ROUTER}")
    is_listening = ["nsenter", "-t1", "-m", "/bin/sh", "-c", "ss -Hltn sport 6783 | grep ."]
    container = {
        "name": "weave",
        "image": BUSYBOX_IMAGE,
        "command": ["nsenter", "-t1", "-m", "/bin/sh", "-e", "/opt/weave/router"],
        "securityContext": {"privileged": True},
        "readinessProbe": {"exec": {"command": is_listening}, "periodSeconds": 2},
    }
    pod = {"hostNetwork": True, "hostPID": True, "tolerations": [{"operator": "Exists"}]}
    cluster.apply(build_workload("DaemonSet", "weave-net", pod | {"containers": [container]}))


def build_workload(kind, name, pod, **spec):
    labels = {"name": name}
    template = {"metadata": {"labels": labels}, "spec": pod}
    metadata = {"name": name, "namespace": "kube-system" if name == "weave-net" else "default"}
    spec |= {"selector": {"matchLabels": labels}, "template": template}
    return {"apiVersion": "apps/v1", "kind": kind, "metadata": metadata, "spec": spec}


def start_workloads(cluster):
    """Create a Service with two replicas, which a drain evicts singly, and two DaemonSets."""
    pod = build_pod("any", "")["spec"]
    probe = {"tcpSocket": {"port": 80}, "periodSeconds": 1, "timeoutSeconds": 10}
    # An evicted replica serves until each kube-proxy has removed it.
    hook = {"preStop": {"exec": {"command": ["sleep", "6"]}}}
    web = build_pod("web", "", readinessProbe=probe, lifecycle=hook)["spec"]
    web["terminationGracePeriodSeconds"] = 7
    selector = {"matchLabels": {"name": "web"}}
    budget = {"apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": {"name": "web"}}
    agents = {"podSelector": {"matchLabels": {"name": "agent"}}}
    cluster.apply(
        build_workload("Deployment", "web", web, replicas=2),
        build_service("web", "", NODE_PORT, selector=selector["matchLabels"]),
        budget | {"spec": {"minAvailable": 1, "selector": selector}},
        *(build_workload("DaemonSet", name, pod) for name in ("agent", "stranger")),
        build_policy("agents", "default", agents | {"ingress": [{"from": [agents]}]}),
    )


@pytest.fixture
def cluster():
    with Cluster.create_temporary() as cluster:
        cluster.up(nodes=len(NODES))
        cluster.load_image(MESHNET_IMAGE, build_meshnet_image(cluster.scratch, quick=True))
        (cluster.scratch / "deploy").symlink_to(ROOT / "deploy")
        install_weave(cluster)
        start_workloads(cluster)
        yield cluster


def follow(cluster, heading, node):
    """Run the blocks under a heading: on the workstation if they use kubectl, else on ``node``."""
    script = f"GATEWAY={NODES[0]} NODE={node}\n"
    for name, command in ("kubectl", cluster.wrap_kubectl()), ("helm", cluster.wrap_client(HELM)):
        script += f'{name}() {{ timeout 300 {shlex.join(command)} "$@"; }}\n'
    for block in weave.list_blocks(heading):
        if block.startswith("kubectl"):
            block = block.replace(weave.RANGE, RANGE)
            run("env", "-C", cluster.scratch, "sh", "-ec", script + block)
        else:
            cluster.host(node).run("sh", "-c", block)


def check_network(cluster, moved, nodes=NODES[1:]):
    """Check the traffic between the pods of ``nodes``, and the policy on those that have moved."""

    def find_pods():
        ready = (each for each in cluster.get("pods", "-lname!=web") if is_ready(each))
        pods = {
            (each["metadata"]["labels"]["name"], each["spec"]["nodeName"]): each for each in ready
        }
        assert len(pods) == 2 * len(NODES)
        return {key: locate_pod(cluster, each) for key, each in pods.items()}

    pods = wait_until(find_pods, "the pods")
    for node in nodes:
        client = pods["agent", node]
        wait_for_response(client, "web.default.svc.cluster.local")
        for other in set(nodes) - {node}:
            server = pods["agent", other]
            assert wait_for_response(client, server.address) == (server.name, client.address)
            if other in moved:
                with pytest.raises(CommandError):
                    fetch(pods["stranger", node], server.address)


@contextlib.contextmanager
def require_responses(cluster, node):
    """Fail unless each request from outside the cluster to a Node's port gets a response."""
    stopped = threading.Event()

    def probe():
        while not stopped.wait(PROBE_INTERVAL_S):
            with open_socket(cluster.outside.pid) as client:
                client.settimeout(PROBE_TIMEOUT_S)
                client.connect((get_node_address(node), NODE_PORT))
                client.sendall(b"GET /cgi-bin/who HTTP/1.0\r\n\r\n")
                assert client.recv(99).startswith(b"HTTP")

    wait_for_response(cluster.outside, f"{get_node_address(node)}:{NODE_PORT}")
    with ThreadPoolExecutor(1) as pool:
        probing = pool.submit(probe)
        try:
            yield
        finally:
            stopped.set()
        probing.result()


@deep_only
def test_the_guide_moves_each_node_while_a_service_answers(cluster):
    gateway, second, third = NODES
    check_network(cluster, ())
    with require_responses(cluster, third):
        follow(cluster, "Prepare the cluster", gateway)
        follow(cluster, "Move each Node", second)
        check_network(cluster, [second])
    with require_responses(cluster, second):
        follow(cluster, "Move each Node", third)
        follow(cluster, "Roll a Node back", third)
        check_network(cluster, [second])
        follow(cluster, "Move each Node", third)
        follow(cluster, "Move each Node", gateway)
        follow(cluster, "Finish the cluster", gateway)
        check_network(cluster, NODES, NODES)
    add_on = AddOn(cluster)
    for node in NODES:
        wait_until(lambda node=node: not add_on.list_troubles(node), f"a healthy {node}")
