"""The compiler's model gives the oracle's verdicts, on the truth table and on random clusters."""

from collections import Counter
from functools import cache
from ipaddress import ip_address
from itertools import product
from random import Random

import pytest

from meshnet.features.policy.engine.engine import PolicyEngine
from support.matrix import IS_DEEP, expand_seed, seeds
from support.networkpolicy import cases, generator, overlay
from support.networkpolicy.oracle import Cluster

CLUSTERS_PER_BATCH = 500 if IS_DEEP else 150
PROBES_PER_CLUSTER = 400 if IS_DEEP else 120


@cache
def pack(address):
    return ip_address(address).packed


class CompiledCluster:
    """The engines of all nodes of a cluster."""

    def __init__(self, listing):
        self.engines = [PolicyEngine(peer, overlay.SETTINGS) for peer in overlay.PEERS.values()]
        for node, engine in zip(overlay.PEERS, self.engines, strict=True):
            for fact in overlay.iter_facts(listing, node):
                engine.handle_fact(*fact)
            engine.compile()
            assert engine.build_status().invalid == ()

    def judge(self, source, destination, protocol, port):
        """Return the verdict of each node on each direction. A node uses its overlay address."""
        ends = pack(overlay.OVERLAY_ADDRESSES.get(source, source)), pack(destination)
        return [
            engine.judge(direction, *ends, protocol.lower(), port)
            for engine, direction in product(self.engines, ("egress", "ingress"))
        ]


def test_the_model_agrees_with_the_truth_table():
    for case in cases.CASES:
        compiled, ends = CompiledCluster(cases.build_listing(case)), cases.list_ends(case)
        for source, destination, protocol, port, family, expected in cases.list_connections(case):
            probe = ends[source][family], ends[destination][family], protocol, port
            verdicts = compiled.judge(*probe)
            assert all(each.is_allowed for each in verdicts) == expected, (case, probe, verdicts)


@pytest.mark.slow
@pytest.mark.parametrize("batch", seeds(1, first=0))
def test_the_model_agrees_with_the_oracle_on_random_clusters(batch):
    reasons = Counter()
    for seed in expand_seed(batch, CLUSTERS_PER_BATCH):
        rng = Random(seed)
        listing = generator.generate_listing(rng)
        cluster, compiled = Cluster(listing), CompiledCluster(listing)
        addresses = [*map(str, cluster.holders), *generator.EXTERNAL_ADDRESSES]
        pods = {str(address) for address, end in cluster.holders.items() if end.pod}
        pairs = [
            (source, destination)
            for source, destination in product(addresses, repeat=2)
            if (":" in source) == (":" in destination) and (source in pods or destination in pods)
        ]
        for ends in rng.choices(pairs, k=PROBES_PER_CLUSTER) if pairs else ():
            protocol, port = rng.choice(("TCP", *generator.PROTOCOLS)), rng.choice(generator.PORTS)
            verdicts = compiled.judge(*ends, protocol, port)
            expected = overlay.is_allowed_on_mesh(cluster, *ends, port, protocol)
            actual = all(each.is_allowed for each in verdicts)
            assert actual == expected, f"seed {seed}: {ends} {port}/{protocol}: {verdicts}"
            reasons.update(each.reason for each in verdicts)
    # A generator that produced only open or only closed clusters would test nothing.
    assert set(reasons) == {"open", "rule", "isolated", "itself", "own-host"}
    assert min(reasons["rule"], reasons["isolated"]) > CLUSTERS_PER_BATCH * PROBES_PER_CLUSTER / 20
