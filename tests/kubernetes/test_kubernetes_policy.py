"""NetworkPolicy on the real cluster, directly and through Services, judged by the oracle.

The truth table's cases supply the policies, which all apply to one set of pods. `make deep` runs
all cases, and otherwise one case runs for each rule.
"""

from __future__ import annotations

import json
from itertools import groupby, product

import pytest

from kubernetes.cluster import get_node_address
from kubernetes.hosts import CommandError, wait_until
from kubernetes.images import BUSYBOX_IMAGE
from kubernetes.policies import build_policy
from kubernetes.workloads import build_pod, ensure_standard_pods, locate_pod
from netns.probes import Probe, Prober
from support.matrix import IS_DEEP
from support.networkpolicy import cases, oracle

NODES = ("n1", "n2")
# The external end is on the hub, because the host `out` has its own server on port 80.
OUTSIDE = "198.51.100.9"
PORTS = sorted({tuple(probe.split()[:2]) for case in cases.CASES for probe in case.blocked})
BACKENDS = ("x/a", "x/b", "y/a", "y/b")
PROBE_PORT = 7000
POLICY_NAMES = (("x", 0), ("x", 1), ("y", 0))
DENY_ALL = {"podSelector": {}, "policyTypes": ["Ingress", "Egress"]}
UNUSED = cases.ingress(cases.app("none"))


def select_cases():
    """Return, for each rule, the case with the longest policies among those that block anything."""
    blocking = (case for case in cases.CASES if any(case.blocked.values()))
    return [
        max(group, key=lambda case: len(json.dumps(case.policies)))
        for _, group in groupby(blocking, lambda case: case.rule)
    ]


def build_container(name, script, **fields):
    return {"name": name, "image": BUSYBOX_IMAGE, "command": ["sh", "-c", script], **fields}


def build_pods(target):
    """Return the cases' pods. The first act of two init containers is to connect to ``target``."""
    # The shell reports the timeout on stderr, which the runtime may log after a later stdout line.
    connect = f"exec 2>&1; timeout 2 nc {target} 80 </dev/null; echo status $?"
    sidecar = {"restartPolicy": "Always", "ports": [{"name": "side", "containerPort": 9000}]}
    specs = {
        "y/a": {"initContainers": [build_container("first", connect)]},
        "x/new": {"initContainers": [build_container("first", f"{connect}; exec sleep 9999")]},
        "x/c": {"initContainers": [build_container("sidecar", "exec sleep 9999", **sidecar)]},
        "x/host": {"hostNetwork": True, "containers": [build_container("c", "exec sleep 9999")]},
        "x/done": {"restartPolicy": "Never", "containers": [build_container("c", "true")]},
    }
    for template in (
        *cases.PODS,
        cases.build_pod("x/new", 1, 0, {"app": "new"}),
        cases.build_pod("x/c", 2, 0, {"app": "c", "tier": ""}),
        cases.build_pod("x/host", 2, 0, {"app": "host"}),
        cases.build_pod("x/done", 2, 0, {"app": "done"}),
    ):
        metadata, spec = template["metadata"], template["spec"]
        pod = build_pod(
            metadata["name"],
            spec["nodeName"],
            command=["httpd", "-f", "-p", f"0.0.0.0:{PROBE_PORT}"],
            ports=spec["containers"][0]["ports"],
            readinessProbe={"tcpSocket": {"port": PROBE_PORT}, "periodSeconds": 2},
        )
        yield pod | {"metadata": metadata, "spec": pod["spec"] | specs.get(get_key(template), {})}


def build_services():
    ports = [{"name": f"{p}-{n}".lower(), "protocol": p, "port": int(n)} for p, n in PORTS]
    for key, traffic_policy in product(BACKENDS, ("Cluster", "Local")):
        namespace, name = key.split("/")
        spec = {"type": "NodePort", "selector": {"app": name}, "ports": ports}
        yield {
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {"name": f"{name}-{traffic_policy.lower()}", "namespace": namespace},
            "spec": spec | {"externalTrafficPolicy": traffic_policy},
        }


def get_key(resource):
    return "{namespace}/{name}".format(**resource["metadata"])


class Network:
    """The live objects of the namespaces x and y, and the ends of the connections."""

    def __init__(self, cluster, prober):
        self.cluster, self.prober = cluster, prober
        self.objects = cluster.get("namespaces,nodes,pods,services", "--all-namespaces")
        pods = {get_key(each): each for each in self.objects if each["kind"] == "Pod"}
        assert pods["x/done"]["status"]["phase"] == "Succeeded"
        assert all(pods[key]["status"]["containerStatuses"][0]["ready"] for key in BACKENDS)
        self.pods = {key: locate_pod(cluster, pods[key]) for key in (*BACKENDS, "x/c")}
        self.pods["x/new"] = locate_pod(cluster, pods["x/new"], "initContainerStatuses")
        self.services = {get_key(s): s["spec"] for s in self.objects if s["kind"] == "Service"}
        self.ends = {key: (pod, pod.address) for key, pod in self.pods.items()}
        self.ends |= {name: (cluster.host(name), get_node_address(name)) for name in NODES}
        self.ends[OUTSIDE] = cluster.hub, OUTSIDE
        self.first_attempts = [
            cluster.kubectl("logs", f"-n{namespace}", name, "-cfirst").split()[-2:]
            for namespace, name in (("x", "new"), ("y", "a"))
        ]
        assert all(words[:1] == ["status"] for words in self.first_attempts), self.first_attempts

    def replace_policies(self, policies):
        """Put a case's policies in force, with this cluster's addresses. Return the oracle."""
        unused = {name: [*policies.get(name, ()), UNUSED, UNUSED] for name in cases.TEAMS}
        items = [build_policy(f"p{n}", name, unused[name][n]) for name, n in POLICY_NAMES]
        text = json.dumps({"apiVersion": "v1", "kind": "List", "items": items})
        for theirs, ours in (
            ("203.0.113.", "198.51.100."),
            ("192.168.0.0/16", "203.0.113.0/24"),
            ("192.168.0.2", get_node_address("n2")),
            ("10.0.2.0/24", f"{self.pods['y/a'].address}/32"),
        ):
            text = text.replace(theirs, ours)
        output = self.cluster.kubectl("replace", "--filename=-", "--output=json", stdin=text)
        return oracle.Cluster({"items": [*self.objects, *parse_objects(output)]})

    def list_probes(self, protocol, port):
        """Yield each connection to a port, with the source and destination that a policy judges."""

        def build(client, server, via=None, route=""):
            fields = {"source": OUTSIDE if client == OUTSIDE else "", "via": via}
            name = f"{client} -> {server} {route}"
            ends = self.ends[client][0], *self.ends[server]
            return Probe(*ends, port, protocol.lower(), name=name, **fields)

        for client, server in product(self.ends, repeat=2):
            # The hub has no route to the pods.
            if client in self.pods or (client in NODES and server in self.pods):
                yield build(client, server), client, server
        for server in BACKENDS:
            cluster_ip = self.services[f"{server}-cluster"]["clusterIP"], port
            for client in self.pods:
                yield build(client, server, cluster_ip, "by ClusterIP"), client, server
            own = self.pods[server].node.name
            for node, service in (*product(NODES, ["cluster"]), (own, "local")):
                node_port = self._get_node_port(f"{server}-{service}", protocol, port)
                via, route = (get_node_address(node), node_port), f"by {node}'s {service} NodePort"
                # kube-proxy masquerades the client, but only after that node's own rules.
                yield build(OUTSIDE, server, via, route), OUTSIDE if node == own else node, server

    def _get_node_port(self, service, protocol, port):
        ports = self.services[service]["ports"]
        return next(p["nodePort"] for p in ports if (p["protocol"], p["port"]) == (protocol, port))


def parse_objects(text):
    """Yield the objects that kubectl has printed in sequence."""
    while text := text.lstrip():
        found, end = json.JSONDecoder().raw_decode(text)
        yield from found.get("items", [found])
        text = text[end:]


@pytest.fixture(scope="module")
def network(shared_add_on):
    """The pods, which start together with the cluster's first policy. It isolates all of x."""
    cluster = shared_add_on.cluster
    shared_add_on.restore()
    target = ensure_standard_pods(cluster)["d"].address
    cluster.hub.run("ip", "address", "replace", OUTSIDE, "dev", "lo")
    namespaces = [
        cases.build_object("Namespace", {"name": name, "labels": {"team": team}})
        for name, team in cases.TEAMS.items()
    ]
    # A pod is refused until its namespace has this account, which the controller creates later.
    accounts = [
        cases.build_object("ServiceAccount", {"name": "test", "namespace": n}) for n in cases.TEAMS
    ]
    policies = [
        build_policy(f"p{n}", ns, DENY_ALL if ns == "x" else UNUSED) for ns, n in POLICY_NAMES
    ]
    pods = [
        pod | {"spec": pod["spec"] | {"serviceAccountName": "test"}} for pod in build_pods(target)
    ]
    try:
        cluster.apply(*namespaces, *accounts, *policies, *pods, *build_services())
        with Prober() as prober:
            yield wait_until(lambda: Network(cluster, prober), "the pods of the cases")
    finally:
        for namespace in cases.TEAMS:
            kinds = "pods,services,networkpolicies"
            cluster.kubectl("delete", kinds, "--all", f"-n{namespace}", "--wait=false")
        cluster.hub.run("ip", "address", "delete", f"{OUTSIDE}/32", "dev", "lo")
        wait_until(
            lambda: cases.TEAMS.keys().isdisjoint(
                pod["metadata"]["namespace"] for pod in cluster.get("pods", "--all-namespaces")
            ),
            "the deletion of the pods",
        )


def test_pod_is_isolated_from_its_first_instant_and_passes_its_probes(network):
    """The fixture has waited for the readiness probes of the isolated pods."""
    (_, isolated), (_, unselected) = network.first_attempts
    assert (isolated != "0", unselected) == (True, "0")


@pytest.mark.parametrize(
    "case", cases.CASES if IS_DEEP else select_cases(), ids=lambda case: f"{case.rule}: {case.name}"
)
def test_case(network, case):
    judge, probes = network.replace_policies(case.policies), {True: [], False: []}
    for protocol, port in {tuple(probe.split()[:2]) for probe in case.blocked}:
        for probe, source, destination in network.list_probes(protocol, int(port)):
            probes[oracle.is_allowed(judge, source, destination, int(port), protocol)].append(probe)
    network.prober.expect(allowed=probes[True], refused=probes[False])


def test_verdicts_and_refusals_are_explained_through_kubectl(network, shared_add_on):
    network.replace_policies({"x": [cases.ingress(cases.A, {"from": [{"podSelector": cases.B}]})]})
    probes = {(client, server): p for p, client, server in network.list_probes("TCP", 443)}
    network.prober.expect([probes["x/b", "x/a"]], refused=[probes["y/b", "x/a"]])
    assert "x/p0" in shared_add_on.meshnet("n3", "policy", "test", "x/b", "x/a-cluster", "443")
    with pytest.raises(CommandError, match=r"(?s)exited with 3.*x/p0"):
        shared_add_on.meshnet("n3", "policy", "test", "y/b", "x/a", "443")
    refused = shared_add_on.meshnet("n3", "policy", "refused", "--to=x/a", "--port=443")
    assert "y/b" in refused
