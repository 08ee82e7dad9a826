"""NetworkPolicy end to end: the oracle judges real packets between pods, nodes and an outsider.

The nodes watch a mock API server, and CNI ADD attaches the pods with the addresses of the truth
table. The Nodes' addresses are on the underlay, so a node reaches a pod from another address.

Each case also judges flows that the flow cache has forwarded under the preceding case.
"""

import itertools
from random import Random

import pytest

from netns.fixtures.attaching import Site
from netns.fixtures.cached_probes import CachedFlows
from netns.fixtures.policies import (
    DATA_PATHS,
    count_subjects,
    run_cni,
    start_api_server,
    start_kubernetes_host,
    wait_for_data_path,
)
from netns.fixtures.probes import TIMEOUT_S, Probe, Prober
from netns.fixtures.routing import FORWARDING
from netns.fixtures.tools import set_sysctls, wait_until
from support.flow_cache import CACHE_OPTIONS
from support.kubernetes_objects import make_namespace
from support.matrix import IS_DEEP, deep_only, expand_seed, seeds
from support.networkpolicy import cases, generator, oracle
from support.networkpolicy.cases import CASES, NODES, OUTSIDE, Case
from support.networkpolicy.overlay import is_allowed_on_mesh, needs_sandbox

pytestmark = [pytest.mark.usefixtures("podman_socket"), pytest.mark.timeout(900)]

RESOURCES = {"Pod": "pods", "NetworkPolicy": "networkpolicies"}
# The node masquerades only IPv4.
MASQUERADE = """table ip6 test {
  chain out { type nat hook postrouting priority 100; oifname eth0 ip6 saddr fd00::/64 masquerade; }
}"""


class PodCluster:
    """Two Kubernetes nodes and an outsider, whose pods and policies follow a listing."""

    def __init__(self, site, data_path, *options):
        self._site, self._server = site, start_api_server(site)
        self._objects, self._pods, self._markers = {}, {}, itertools.count()
        self._holders = {}
        self._build_underlay()
        listing = cases.build_listing(Case("", "", {}, {}))
        for item in listing["items"]:
            if item["kind"] not in RESOURCES:
                self._server.put(item)
        self._hosts = {name: self._start_host(int(name[1:]), data_path, options) for name in NODES}
        wait_for_data_path(list(self._hosts.values()), data_path)
        self._server.put(make_namespace("markers"))
        for number in (1, 2):
            marker = cases.build_pod(f"markers/on-n{number}", number, 200, {"app": "marker"})
            self._attach(self._server.put(marker))
        self.load(listing)

    def _build_underlay(self):
        ends = dict(zip([*NODES, *OUTSIDE], self._site.underlay.hosts, strict=True))
        for name, addresses in (NODES | OUTSIDE).items():
            ipv4, ipv6 = addresses.values()
            ends[name].ip(f"addr add {ipv4} dev eth0", f"addr add {ipv6} dev eth0 nodad")
            self._holders |= dict.fromkeys((ipv4, ipv6), ends[name])
        for namespace in ends.values():
            others = (a for a, holder in self._holders.items() if holder is not namespace)
            namespace.ip(*(f"route add {address} dev eth0" for address in others))
        for name, addresses in NODES.items():
            subnets = f"10.0.{name[1:]}.0/24", f"fd00::{name[1:]}:0/112"
            # Either node may dial first, and a tunnel needs the same addresses in both directions.
            for other in NODES.keys() - {name}:
                route = f"{NODES[other]['IPv4']} dev eth0 src {addresses['IPv4']}"
                ends[name].ip(f"route replace {route}")
            routes = zip(subnets, addresses.values(), strict=True)
            ends["out"].ip(*(f"route add {subnet} via {node}" for subnet, node in routes))
            set_sysctls(ends[name], f"{FORWARDING}=1", "net.ipv6.conf.all.forwarding=1")
            ends[name].nft(MASQUERADE)

    def _start_host(self, number, data_path, more_options):
        addressing = ("--bridge", "meshbr0", "--ipalloc-range", "10.0.0.0/16")
        addressing += ("--address", f"10.0.0.{number}/16", "--address", f"fd00::{number}/64")
        options = [f"--expose-to={address}" for address in OUTSIDE["out"].values()]
        options += (*DATA_PATHS[data_path], *more_options)
        options += ("--trusted-subnets", "192.168.0.0/24", "--trusted-subnets", "fd00:1::/64") * (
            data_path == "vxlan"
        )
        return start_kubernetes_host(
            self._site, self._server, number, *options, addressing=addressing
        )

    def load(self, listing):
        """Replace the pods and policies, and wait until both nodes have received the policies."""
        wanted = {
            (RESOURCES[item["kind"]], item["metadata"]["name"], item["metadata"]["namespace"]): item
            for item in listing["items"]
            if item["kind"] in RESOURCES
        }
        for key, item in self._objects.items():
            if key not in wanted or (key[0] == "pods" and wanted[key] != item):
                self._server.delete(*key)
                if key in self._pods:
                    self._detach(*self._pods.pop(key))
        for key, item in wanted.items():
            if item != self._objects.get(key):
                stored = self._server.put(item)
                if key[0] == "pods" and needs_sandbox(item):
                    self._pods[key] = self._attach(stored), stored
        self._objects, self._judge = wanted, oracle.Cluster(listing)
        self._wait_for_marker()

    def _wait_for_marker(self):
        """Keep a case from passing on its predecessor's rules. A watch preserves the order."""
        name = f"marker-{(number := next(self._markers))}"
        metadata = {"name": name, "namespace": "markers"}
        self._server.put(cases.build_object("NetworkPolicy", metadata, spec=cases.ingress({})))
        if number:
            self._server.delete("networkpolicies", f"marker-{number - 1}", "markers")
        for host in self._hosts.values():
            wait_until(lambda h=host: count_subjects(h).get(f"markers/{name}"), TIMEOUT_S, name)

    def _attach(self, pod):
        box, node = self._site.box(), pod["spec"]["nodeName"]
        ipv4, ipv6 = (each["ip"] for each in pod["status"]["podIPs"])
        # With the key `kubernetes`, a pod would get no IPv6.
        config = {"kubernetes": False, "runtimeConfig": {"ips": [f"{ipv4}/16", f"{ipv6}/64"]}}
        run_cni(self._hosts[node], "ADD", box, pod, **config)
        box.ip(f"route add default via fd00::{node[1:]}")
        self._holders |= {ipv4: box, ipv6: box}
        return box

    def _detach(self, box, pod):
        run_cni(self._hosts[pod["spec"]["nodeName"]], "DEL", box, pod)

    def build_probe(self, source, destination, protocol, port):
        """Return the probe between two addresses. A node chooses its source address itself."""
        client, server = self._holders[source], self._holders[destination]
        is_node = any(source in addresses.values() for addresses in NODES.values())
        bound = "" if is_node else source
        return Probe(client, server, destination, port, protocol.lower(), bound, name=source)

    def allows(self, probe):
        """Return the oracle's verdict on a UDP probe between two pods."""
        return oracle.is_allowed(self._judge, probe.source, probe.address, probe.port, "UDP")

    def list_allowed_flows(self, ports):
        """Map each allowed UDP probe between the pods that all cases have to their hosts."""
        flows = {}
        for pair, port in itertools.product(itertools.permutations(cases.PODS, 2), ports):
            hosts = {self._hosts[pod["spec"]["nodeName"]] for pod in pair}
            for source, destination in zip(*(pod["status"]["podIPs"] for pod in pair), strict=True):
                flows[self.build_probe(source["ip"], destination["ip"], "UDP", port)] = hosts
        return {probe: hosts for probe, hosts in flows.items() if self.allows(probe)}


@pytest.fixture(scope="module", params=DATA_PATHS)
def data_path(request):
    return request.param


@pytest.fixture(scope="module", params=CACHE_OPTIONS)
def cluster(request, data_path, tmp_path_factory, podman_socket):
    with Site(tmp_path_factory.mktemp("o")) as site:
        yield PodCluster(site, data_path, *request.param)


def assert_verdicts(cluster, case, connections):
    """Load a case, and wait until exactly those of its connections pass that should.

    Returns the number of cached flows that the case has refused.
    """
    with Prober() as prober:
        ports = sorted({int(probe.split()[1]) for probe in case.blocked})
        cached = CachedFlows(prober, cluster.list_allowed_flows(ports), Random(case.name))
        cluster.load(cases.build_listing(case))
        try:
            refused = cached.check(cluster.allows)
            prober.expect(*sort_probes(cluster, case, connections))
        except AssertionError as error:
            raise AssertionError(f"{case.rule}: {case.name}: {error}") from None
    return len(refused)


def sort_probes(cluster, case, connections):
    """Return the probes of the allowed connections, and those of the refused ones."""
    ends, probes = cases.list_ends(case), {True: [], False: []}
    for source, destination, protocol, port, family, is_allowed in connections:
        addresses = ends[source][family], ends[destination][family]
        probes[is_allowed].append(cluster.build_probe(*addresses, protocol, port))
    return probes[True], probes[False]


@deep_only(cases=["cache-vxlan"])
def test_the_truth_table_holds_for_real_packets(cluster):
    one_per_rule = {case.rule: case for case in CASES}.values()
    refused_flows = 0
    for case in CASES if IS_DEEP else one_per_rule:
        refused_flows += assert_verdicts(cluster, case, cases.list_connections(case))
    assert refused_flows


@pytest.mark.parametrize("batch", seeds(1, first=0))
def test_random_policies_give_the_oracles_verdicts_for_real_packets(cluster, data_path, batch):
    refused_flows = 0
    for seed in expand_seed(batch, 5):
        rng = Random(f"{data_path} {seed}")
        policies = {name: [generator.generate_spec(rng) for _ in range(2)] for name in cases.TEAMS}
        ports = ["TCP 80", *(f"{p} {rng.choice(generator.PORTS)}" for p in generator.PROTOCOLS)]
        case = Case("random", f"seed {seed}", policies, dict.fromkeys(ports, ""))
        judged, ends = oracle.Cluster(cases.build_listing(case)), cases.list_ends(case)
        connections = [
            (
                a,
                b,
                protocol,
                port,
                v,
                is_allowed_on_mesh(judged, ends[a][v], ends[b][v], port, protocol),
            )
            for a, b, protocol, port, v, _ in cases.list_connections(case)
        ]
        refused_flows += assert_verdicts(cluster, case, connections)
    assert refused_flows
