"""Measures the add-on's real processes among synthetic Nodes, for the reference's sizing table.

A mock API server lists the Nodes, their pods, and finally one NetworkPolicy per workload. The
benchmark needs root.
"""

import asyncio
import contextlib
import re
import signal
import sys
import tempfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from addon.test_watch import NAMESPACES, REPLICAS, build_entry, build_pod, locate_pod
from kubernetes.policies import build_policy
from meshnet.cli.lab.hosts import Underlay
from meshnet.client import Client
from meshnet.crdt.dots import Origin
from meshnet.crdt.lww import LwwMap
from meshnet.features.endpoints import Entry
from meshnet.features.kubernetes.manifest import REQUESTS
from meshnet.features.kubernetes.membership.tracker import Member, pack_member
from meshnet.ids import KUBERNETES_MEMBERS
from netns.fixtures.attaching import Site
from netns.fixtures.tools import assert_no_traceback, find_skip_reason, in_namespace
from scale.synthetic_hosts import (
    FEEDER_ADDRESS,
    PASSWORD,
    RANGE,
    SyntheticHosts,
    get_address,
    read_cpu_s,
    serve_hosts,
    wait_until_idle,
)
from support.kubernetes_api import MockApiServer
from support.kubernetes_hosts import write_secret
from support.kubernetes_objects import make_namespace, make_node
from support.processes import anonymous_mib, list_process_tree
from targets import check_target

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(1800),
    pytest.mark.skipif(
        bool(find_skip_reason()), reason=f"not on this machine: {find_skip_reason()}"
    ),
]

PODS_PER_NODE = 30
IDLE_S = 30.0
REQUESTED_MILLICORES, REQUESTED_MIB = map(int, re.findall(r"\d+", REQUESTS))
# The reference tells the operators of larger clusters to raise the memory request.
MAX_NODES_FOR_REQUEST = 100


def create_pods(server: MockApiServer, host: int) -> list[Entry]:
    """Create a Node's pods, and return their endpoint records."""
    entries = []
    for index in range(PODS_PER_NODE):
        number = host * PODS_PER_NODE + index
        address = get_address(host, index)
        pod = build_pod(number)
        pod["spec"]["nodeName"] = f"node-{host}"
        pod["status"] |= {"podIP": str(address), "podIPs": [{"ip": str(address)}]}
        server.put(pod)
        entries.append(build_entry(number).replaced(addresses=(address,)))
    return entries


def create_nodes(server: MockApiServer, hosts: SyntheticHosts) -> None:
    cluster = server.put(make_namespace("kube-system"))["metadata"]["uid"]
    server.put(make_node("measured", Underlay.ipv4(1)))
    for number, host in enumerate(hosts.hosts):
        node = server.put(make_node(f"node-{number}", f"198.19.{number // 250}.{number % 250 + 1}"))
        member = pack_member(Member(cluster, f"node-{number}", node["metadata"]["uid"]))
        record = LwwMap().put(Origin.of_start(host.name, 1, 1), str(host.name), member)
        hosts.publish(host, KUBERNETES_MEMBERS, record.to_entries(host.name))


def create_policies(server: MockApiServer, count: int) -> None:
    for number in range(count):
        selector = {"podSelector": {"matchLabels": {"app.kubernetes.io/name": f"service-{number}"}}}
        spec = selector | {"policyTypes": ["Ingress"], "ingress": [{"from": [selector]}]}
        server.put(build_policy(f"policy-{number}", locate_pod(number * REPLICAS)[1], spec))


@contextlib.contextmanager
def run_pod(site: Site, server: MockApiServer) -> Iterator[int]:
    """Run the launcher with all its paths in the site's directory, and yield its PID."""
    (site.directory / "pod-dir").mkdir()
    paths = "api state-dir pod-dir cni-bin-dir cni-conf-dir host-run-dir ready-file"
    with (site.directory / "log").open("wb") as log:
        launcher = site.underlay.hosts[0].start(
            *(sys.executable, "-m", "meshnet.node.pod", *server.node_options("measured")),
            *(f"--{name}={site.directory / name}" for name in paths.split()),
            *(f"--ipalloc-range={RANGE}", FEEDER_ADDRESS),
            stdout=log,
        )
    try:
        yield launcher.pid
    finally:  # The end of this thread would kill the launcher, and orphan its node.
        launcher.send_signal(signal.SIGINT)
        launcher.wait()


def report_memory_mib(label: str, pid: int) -> float:
    sizes = list(map(anonymous_mib, list_process_tree(pid)))
    print(f"\n{label}: {sum(sizes):.0f} MiB = {' + '.join(f'{each:.0f}' for each in sizes)}")
    return sum(sizes)


async def measure(site: Site, server: MockApiServer, nodes: int) -> None:
    client = Client(site.directory / "api")
    pods = nodes * PODS_PER_NODE
    policies = pods // REPLICAS

    def has_loaded() -> bool:
        if not (site.directory / "ready-file").exists():
            return False
        report = client.report()
        is_listed = report["kubernetes"]["watches"]["pods"]["objects"] == pods
        return is_listed and report["endpoints"]["elsewhere"] == nodes + pods

    async with contextlib.AsyncExitStack() as stack:
        hosts = await stack.enter_async_context(serve_hosts(nodes, partial(create_pods, server)))
        create_nodes(server, hosts)
        server.compact()
        pid = stack.enter_context(run_pod(site, server))
        print(f"\n{nodes} Nodes: start {await wait_until_idle(pid, has_loaded):.1f} CPU s")
        report_memory_mib(f"{nodes} Nodes", pid)
        create_policies(server, policies)
        await wait_until_idle(pid, lambda: client.report()["policy"]["policies"] == policies)
        before_s = read_cpu_s(pid)
        await asyncio.sleep(IDLE_S)
        millicores = 1000 * (read_cpu_s(pid) - before_s) / IDLE_S
        check_target(f"{nodes} Nodes, idle, millicores", millicores, REQUESTED_MILLICORES)
        memory_mib = report_memory_mib(f"{nodes} Nodes, {policies} policies", pid)
        if nodes <= MAX_NODES_FOR_REQUEST:
            check_target(f"{nodes} Nodes, anonymous MiB", memory_mib, REQUESTED_MIB)


@pytest.mark.parametrize("nodes", [10, 100, 1000])
def test_pod_size(nodes: int) -> None:
    with tempfile.TemporaryDirectory() as name, Site(Path(name), 2) as site:
        server = MockApiServer(site.directory)
        write_secret(server, {"password": PASSWORD.encode()})
        for number in range(NAMESPACES):
            server.put(make_namespace(f"team-{number}"))
        in_namespace(site.underlay.hosts[0], server.start)
        site.callback(server.stop)
        in_namespace(site.underlay.hosts[1], lambda: asyncio.run(measure(site, server, nodes)))
        assert_no_traceback((site.directory / "log").read_text())
