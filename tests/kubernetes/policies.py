"""Keeps a NetworkPolicy on the standard pods, and probes it while a test disrupts the add-on."""

import contextlib
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from kubernetes.cluster import Cluster
from kubernetes.workloads import Pod
from netns.fixtures.probes import Probe, Prober
from support.flow_cache import MIN_DATAGRAM_BYTES

_PORT = 81
# It is below the source ports of the other probes.
_FLOW_SOURCE_PORT = 10_999
_ROUND_S = 0.05


def build_policy(name: str, namespace: str, spec: object) -> dict[str, Any]:
    return {
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {"name": name, "namespace": namespace},
        "spec": spec,
    }


def _select(*names: str) -> dict[str, Any]:
    requirement = {"key": "pod", "operator": "In", "values": names}
    return {"podSelector": {"matchExpressions": [requirement]}}


STANDARD_POLICIES = (
    build_policy("in", "default", _select("b", "c") | {"ingress": [{"from": [_select("a", "d")]}]}),
    build_policy("out", "default", _select("b") | {"policyTypes": ["Egress"]}),
)
"""Only the pods a and d reach b and c, and b reaches nothing."""


@contextlib.contextmanager
def assert_isolation(cluster: Cluster, pods: dict[str, Pod]) -> Iterator[None]:
    """Apply `STANDARD_POLICIES`, and assert that no forbidden packet arrives within the context."""

    def list_probes(*pairs: str) -> list[Probe]:
        return [
            Probe(pods[client], pods[server], address, _PORT, protocol, name=client)
            for client, server in pairs
            for address in pods[server].addresses
            for protocol in ("tcp", "udp")
        ]

    def probe_until_stopped() -> set[Probe]:
        leaked: set[Probe] = set()
        while not stopped.is_set():
            with prober.start(refused + flows) as attempt:
                prober.poll(_ROUND_S)
            leaked |= attempt.arrived
        return leaked

    allowed, refused = list_probes("ab", "ac", "db"), list_probes("ba", "bd", "cb")
    # A node reaches only its own pods, so these probes depend on n2's rules alone.
    n3, c = cluster.host("n3"), pods["c"]
    refused += [Probe(n3, c, address, _PORT, name="n3") for address in c.addresses]
    # The flow cache of c's node holds this flow, which only b's node forbids.
    flow = {"source_port": _FLOW_SOURCE_PORT, "size_bytes": MIN_DATAGRAM_BYTES}
    flows = [each._replace(**flow) for each in list_probes("cb") if each.protocol == "udp"]
    stopped = threading.Event()
    cluster.apply(*STANDARD_POLICIES)
    try:
        with Prober() as prober, ThreadPoolExecutor(1) as pool:
            prober.expect(allowed, refused)
            probing = pool.submit(probe_until_stopped)
            try:
                yield
            finally:
                stopped.set()
            assert probing.result() == set()
            prober.check(allowed, refused)
    finally:
        if not cluster.hub.is_started("kube-apiserver"):
            cluster.start_api_server()
        cluster.kubectl("delete", "networkpolicies", "--all")
