"""NetworkPolicy end to end: the oracle judges real packets between pods, nodes and an outsider.

The nodes watch a mock API server, and CNI ADD attaches the pods with the addresses of the truth
table. The Nodes' addresses are on the underlay, so a node reaches a pod from another address.

Each case also judges flows that the flow cache has forwarded under the preceding case.
"""

from random import Random

import pytest

from netns.fixtures.attaching import Site
from netns.fixtures.pod_cluster import PodCluster, assert_verdicts
from netns.fixtures.policies import (
    DATA_PATHS,
)
from support.flow_cache import CACHE_OPTIONS
from support.matrix import IS_DEEP, deep_only, expand_seed, seeds
from support.networkpolicy import cases, generator, oracle
from support.networkpolicy.cases import CASES, Case
from support.networkpolicy.overlay import is_allowed_on_mesh

pytestmark = [pytest.mark.usefixtures("podman_socket"), pytest.mark.timeout(900)]


@pytest.fixture(scope="module", params=DATA_PATHS)
def data_path(request):
    return request.param


@pytest.fixture(scope="module", params=CACHE_OPTIONS)
def cluster(request, data_path, tmp_path_factory, podman_socket):
    with Site(tmp_path_factory.mktemp("o")) as site:
        yield PodCluster(site, data_path, *request.param)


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
