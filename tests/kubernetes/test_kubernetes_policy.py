"""NetworkPolicy on the real cluster, directly and through Services, judged by the oracle.

The truth table's cases supply the policies, which all apply to one set of pods. `make deep` runs
all cases, and otherwise one case runs for each rule. Each case is probed in all IP families of the
cluster, and its ipBlocks are translated into each of them in turn. It also judges flows that the
flow cache has forwarded under the preceding policies.
"""

import json
import re
import resource
from ipaddress import ip_address, ip_network
from itertools import groupby, product
from random import Random

import pytest

from kubernetes.cluster import get_lan_range, get_node_address, get_pod_range
from kubernetes.hosts import CommandError, wait_until
from kubernetes.images import BUSYBOX_IMAGE
from kubernetes.policies import build_policy
from kubernetes.workloads import ALL_FAMILIES, build_pod, ensure_standard_pods, locate_pod
from netns.fixtures.cached_probes import CachedFlows
from netns.fixtures.probes import Probe, Prober
from support.flow_cache import CACHE_OPTIONS
from support.matrix import IS_DEEP
from support.networkpolicy import cases, oracle

NODES = ("n1", "n2")
# The external end is on the hub, because the host `out` has its own server on port 80.
OUTSIDE, OUTSIDE_ADDRESSES = "outside", {4: "198.51.100.9", 6: "2001:db8:100::9"}
IPV4_CIDR = re.compile(r"[\d.]{7,}/\d+")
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


def build_pods(targets):
    """Return the cases' pods. The first act of two init containers is to connect to ``targets``."""
    attempts = (f"(timeout 2 nc {each} 80 </dev/null; echo status $?) &" for each in targets)
    connect = f"{' '.join(attempts)} wait"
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
            command=["httpd", "-f", "-p", str(PROBE_PORT)],
            ports=spec["containers"][0]["ports"],
            readinessProbe={"tcpSocket": {"port": PROBE_PORT}, "periodSeconds": 2},
        )
        yield pod | {"metadata": metadata, "spec": pod["spec"] | specs.get(get_key(template), {})}


def build_services():
    ports = [{"name": f"{p}-{n}".lower(), "protocol": p, "port": int(n)} for p, n in PORTS]
    for key, traffic_policy in product(BACKENDS, ("Cluster", "Local")):
        namespace, name = key.split("/")
        spec = {"type": "NodePort", "selector": {"app": name}, "ports": ports} | ALL_FAMILIES
        yield {
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {"name": f"{name}-{traffic_policy.lower()}", "namespace": namespace},
            "spec": spec | {"externalTrafficPolicy": traffic_policy},
        }


def get_key(item):
    return "{namespace}/{name}".format(**item["metadata"])


class Network:
    """The live objects of the namespaces x and y, and the ends of the connections."""

    def __init__(self, add_on, prober):
        cluster = add_on.cluster
        self.add_on, self.cluster, self.prober = add_on, cluster, prober
        self.families = cluster.families
        self.objects = cluster.get("namespaces,nodes,pods,services", "--all-namespaces")
        pods = {get_key(each): each for each in self.objects if each["kind"] == "Pod"}
        assert pods["x/done"]["status"]["phase"] == "Succeeded"
        assert all(pods[key]["status"]["containerStatuses"][0]["ready"] for key in BACKENDS)
        self.pods = {key: locate_pod(cluster, pods[key]) for key in (*BACKENDS, "x/c")}
        self.pods["x/new"] = locate_pod(cluster, pods["x/new"], "initContainerStatuses")
        self.services = {get_key(s): s["spec"] for s in self.objects if s["kind"] == "Service"}
        self.ends = (
            self.pods | {name: cluster.host(name) for name in NODES} | {OUTSIDE: cluster.hub}
        )
        self.first_attempts = [
            re.findall(r"status (\d+)", cluster.kubectl("logs", f"-n{namespace}", name, "-cfirst"))
            for namespace, name in (("x", "new"), ("y", "a"))
        ]
        assert {*map(len, self.first_attempts)} == {len(self.families)}, self.first_attempts
        self._set_judge(cluster.get("networkpolicies", "--all-namespaces"))

    def get_address(self, end, family):
        if end in self.pods:
            return self.pods[end].get_address(family)
        return OUTSIDE_ADDRESSES[family] if end == OUTSIDE else get_node_address(end, family)

    def replace_policies(self, policies, family):
        """Enforce a case's policies, with their IPv4 blocks in ``family``. Return the oracle."""
        unused = {name: [*policies.get(name, ()), UNUSED, UNUSED] for name in cases.TEAMS}
        items = [build_policy(f"p{n}", name, unused[name][n]) for name, n in POLICY_NAMES]
        text = json.dumps({"apiVersion": "v1", "kind": "List", "items": items})
        text = IPV4_CIDR.sub(lambda match: self._translate_cidr(match[0], family), text)
        output = self.cluster.kubectl("replace", "--filename=-", "--output=json", stdin=text)
        self._set_judge(parse_objects(output))
        return self._judge

    def allows(self, probe):
        """Return the oracle's verdict on a UDP probe between two pods."""
        return oracle.is_allowed(self._judge, probe.source, probe.address, probe.port, "UDP")

    def list_allowed_flows(self):
        """Map each allowed UDP probe between two pods, also by ClusterIP, to their daemons."""
        flows = {}
        for family in self.families:
            for probe, client, server in self.list_probes("UDP", 80, family):
                if client != server and {client, server} <= self.pods.keys():
                    flow = probe._replace(source=self.get_address(client, family))
                    flows[flow] = self.add_on.list_daemons(probe.client, probe.server)
        return {probe: daemons for probe, daemons in flows.items() if self.allows(probe)}

    def list_probes(self, protocol, port, family):
        """Yield each connection to a port, with the source and destination that a policy judges."""

        def build(client, server, via=None, route=""):
            fields = {"source": OUTSIDE_ADDRESSES[family] if client == OUTSIDE else "", "via": via}
            name = f"{client} -> {server} {route}"
            ends = self.ends[client], self.ends[server], self.get_address(server, family)
            return Probe(*ends, port, protocol.lower(), name=name, **fields)

        for client, server in product(self.ends, repeat=2):
            # The hub has no route to the pods.
            if client in self.pods or (client in NODES and server in self.pods):
                yield build(client, server), client, server
        for server in BACKENDS:
            cluster_ips = self.services[f"{server}-cluster"]["clusterIPs"]
            cluster_ip = cluster_ips[self.families.index(family)], port
            for client in self.pods:
                yield build(client, server, cluster_ip, "by ClusterIP"), client, server
            own = self.pods[server].node.name
            for node, service in (*product(NODES, ["cluster"]), (own, "local")):
                node_port = self._get_node_port(f"{server}-{service}", protocol, port)
                via = get_node_address(node, family), node_port
                probe = build(OUTSIDE, server, via, f"by {node}'s {service} NodePort")
                # kube-proxy masquerades the client, but only after that node's own rules.
                yield probe, OUTSIDE if node == own else node, server

    def _set_judge(self, policies):
        self._judge = oracle.Cluster({"items": [*self.objects, *policies]})

    def _translate_cidr(self, cidr, family):
        """Return the block that has the role on this cluster that ``cidr`` has in the cases."""
        address, length = cidr.split("/")
        if address.startswith("203.0.113."):
            first = ip_address(OUTSIDE_ADDRESSES[family]) - 9
            return (
                f"{first + ip_address(address).packed[-1]}/{first.max_prefixlen - 32 + int(length)}"
            )
        return {
            "0.0.0.0/0": "0.0.0.0/0" if family == 4 else "::/0",
            "10.0.0.0/8": get_pod_range(family),
            "10.0.2.0/24": str(ip_network(self.get_address("y/a", family))),
            "192.168.0.0/16": get_lan_range(family),
            "192.168.0.2/32": str(ip_network(get_node_address("n2", family))),
        }[cidr]

    def _get_node_port(self, service, protocol, port):
        ports = self.services[service]["ports"]
        return next(p["nodePort"] for p in ports if (p["protocol"], p["port"]) == (protocol, port))


def parse_objects(text):
    """Yield the objects that kubectl has printed in sequence."""
    while text := text.lstrip():
        found, end = json.JSONDecoder().raw_decode(text)
        yield from found.get("items", [found])
        text = text[end:]


@pytest.fixture(scope="module", params=CACHE_OPTIONS)
def cache(request):
    return request.param


@pytest.fixture(scope="module")
def prober(cache):
    """A prober, whose sockets may exceed the common soft limit of 1,024 open files."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    with Prober() as opened:
        yield opened
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


@pytest.fixture(scope="module")
def network(shared_add_on, cache, prober):
    """The pods, which start together with the cluster's first policy. It isolates all of x."""
    cluster = shared_add_on.cluster
    shared_add_on.restore()
    shared_add_on.use_options(*cache)
    targets = ensure_standard_pods(cluster)["d"].addresses
    outside = [ip_network(OUTSIDE_ADDRESSES[family]) for family in cluster.families]
    for address in outside:
        cluster.hub.run("ip", "address", "replace", address, "dev", "lo")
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
        pod | {"spec": pod["spec"] | {"serviceAccountName": "test"}} for pod in build_pods(targets)
    ]
    try:
        cluster.apply(*namespaces, *accounts, *policies, *pods, *build_services())
        yield wait_until(lambda: Network(shared_add_on, prober), "the pods of the cases")
    finally:
        for namespace in cases.TEAMS:
            kinds = "pods,services,networkpolicies"
            cluster.kubectl("delete", kinds, "--all", f"-n{namespace}", "--wait=false")
        for address in outside:
            cluster.hub.run("ip", "address", "delete", address, "dev", "lo")
        wait_until(
            lambda: cases.TEAMS.keys().isdisjoint(
                pod["metadata"]["namespace"] for pod in cluster.get("pods", "--all-namespaces")
            ),
            "the deletion of the pods",
        )


def test_pod_is_isolated_from_its_first_instant_and_passes_its_probes(network):
    """The fixture has waited for the readiness probes of the isolated pods."""
    isolated, unselected = network.first_attempts
    assert "0" not in isolated
    assert set(unselected) == {"0"}


@pytest.mark.parametrize(
    "case", cases.CASES if IS_DEEP else select_cases(), ids=lambda case: f"{case.rule}: {case.name}"
)
def test_case(network, case):
    has_blocks = IPV4_CIDR.search(json.dumps(case.policies))
    ports = {tuple(probe.split()[:2]) for probe in case.blocked}
    for block_family in network.families if has_blocks else network.families[:1]:
        cached = CachedFlows(network.prober, network.list_allowed_flows(), Random(case.name))
        judge, probes = network.replace_policies(case.policies, block_family), {True: [], False: []}
        cached.check(network.allows)
        for (protocol, port), family in product(ports, network.families):
            for probe, *ends in network.list_probes(protocol, int(port), family):
                addresses = (network.get_address(end, family) for end in ends)
                probes[oracle.is_allowed(judge, *addresses, int(port), protocol)].append(probe)
        network.prober.expect(allowed=probes[True], refused=probes[False])


def test_verdicts_and_refusals_are_explained_through_kubectl(network, shared_add_on):
    family, spec = network.families[0], cases.ingress(cases.A, {"from": [{"podSelector": cases.B}]})
    network.replace_policies({"x": [spec]}, family)
    probes = {(client, server): p for p, client, server in network.list_probes("TCP", 443, family)}
    network.prober.expect([probes["x/b", "x/a"]], refused=[probes["y/b", "x/a"]])
    assert "x/p0" in shared_add_on.meshnet("n3", "policy", "test", "x/b", "x/a-cluster", "443")
    with pytest.raises(CommandError, match=r"(?s)exited with 3.*x/p0"):
        shared_add_on.meshnet("n3", "policy", "test", "y/b", "x/a", "443")
    refused = shared_add_on.meshnet("n3", "policy", "refused", "--to=x/a", "--port=443")
    assert "y/b" in refused
