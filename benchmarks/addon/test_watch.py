"""Measures a node that watches a mock cluster of 500 Nodes and 15,000 pods; run with `pytest -s`.

The budget is 200 MiB for the whole pod, and no frame may wait for the watch. A second host pings
the node over the overlay in each phase. Finally, three peers publish the endpoint records of all
pods, as the other Nodes of a real mesh would.
"""

import asyncio
import contextlib
import random
import re
import signal
import statistics
import tempfile
import time
import uuid
from collections.abc import Callable, Iterator
from ipaddress import ip_address
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from meshnet import Mesh, MeshConfig
from meshnet.cli.lab.hosts import Underlay
from meshnet.features.endpoints import CHANNEL, Entry
from meshnet.features.endpoints.table import EndpointTable
from meshnet.features.kubernetes.api.records import parse_pod
from meshnet.features.kubernetes.pods import describe_pod
from netns.fixtures.attaching import AUTO, Host, Site
from netns.fixtures.tools import find_skip_reason, in_namespace, wait_until
from support.kubernetes_api import MockApiServer
from support.kubernetes_objects import Json, make_namespace, make_node, make_pod
from support.measured_node import MeasuredNode

pytestmark = pytest.mark.long

NODES, PODS, NAMESPACES, REPLICAS = 500, 15_000, 100, 10
MAX_MEMORY_MIB = 200
# The resident memory of the launcher, which does not depend on the size of the cluster.
LAUNCHER_MIB = 28
SPAN_S = 5.0
# Five times the pod churn of Kubernetes' own scalability tests.
REPLACED_PODS_PER_S = 100
PING_INTERVAL_S = 0.005
PUBLISHERS = 3
NODE_ADDRESS = "10.99.0.1"


def list_managed_fields(value: Any) -> Json:
    """Return the ``fieldsV1`` entry by which the API server records who set ``value``."""
    if isinstance(value, dict):
        return {f"f:{key}": list_managed_fields(each) for key, each in value.items()}
    if isinstance(value, list):
        return {f'k:{{"name":"{n}"}}': list_managed_fields(each) for n, each in enumerate(value)}
    return {}


def build_pod_template() -> Json:
    """Build the parts that all pods share, for a total of about 8 KiB of JSON per pod."""
    time_ = "2026-01-01T00:00:00Z"
    probe = {"httpGet": {"path": "/healthz", "port": 8080, "scheme": "HTTP"}, "periodSeconds": 10}
    container = {
        "env": [{"name": f"SETTING_{n}", "value": f"value-of-setting-{n}"} for n in range(12)],
        "ports": [{"name": "http", "containerPort": 8080, "protocol": "TCP"}],
        "resources": {"limits": {"memory": "256Mi"}, "requests": {"cpu": "100m", "memory": "64Mi"}},
        "volumeMounts": [{"name": f"volume-{n}", "mountPath": f"/mnt/{n}"} for n in range(3)],
        "livenessProbe": probe,
        "readinessProbe": probe,
    }
    spec = {
        "containers": [container | {"name": name, "image": name} for name in ("main", "proxy")],
        "volumes": [{"name": f"volume-{n}", "configMap": {"name": f"map-{n}"}} for n in range(3)],
        "tolerations": [{"key": f"example.com/taint-{n}", "operator": "Exists"} for n in range(2)],
    }
    running = {"state": {"running": {"startedAt": time_}}, "imageID": "sha256:" + "0" * 64}
    status = {
        "phase": "Running",
        "conditions": [
            {"type": kind, "status": "True", "lastProbeTime": None, "lastTransitionTime": time_}
            for kind in ("Initialized", "Ready", "ContainersReady", "PodScheduled")
        ],
        "containerStatuses": [running | {"containerID": "containerd://" + "0" * 64}] * 2,
    }
    managed = [
        {"manager": manager, "operation": "Update", "fieldsV1": list_managed_fields(part)}
        for manager, part in (("kube-controller-manager", spec), ("kubelet", status))
    ]
    return {"spec": spec, "status": status, "managedFields": managed}


TEMPLATE = build_pod_template()


def locate_pod(number: int) -> tuple[str, str]:
    """Return the name and the namespace of a pod."""
    workload = number // REPLICAS
    return f"service-{workload}-7c9d8b6f5d-{number:05}", f"team-{workload % NAMESPACES}"


def build_pod(number: int) -> Json:
    (name, namespace), app = locate_pod(number), f"service-{number // REPLICAS}"
    pod = make_pod(
        name,
        f"node-{number % NODES}",
        f"100.64.{number // 256 % 256}.{number % 256}",
        namespace=namespace,
        owner=f"ReplicaSet/{app}-7c9d8b6f5d",
        uid=str(uuid.uuid4()),
        labels={"app.kubernetes.io/name": app, "pod-template-hash": "7c9d8b6f5d", "tier": "web"},
        annotations={"checksum/config": uuid.uuid4().hex * 2},
        managedFields=TEMPLATE["managedFields"],
    )
    return pod | {part: pod[part] | TEMPLATE[part] for part in ("spec", "status")}


def build_node(number: int) -> Json:
    """Build a Node. Only the first two exist, and the hosts have no route to the others."""
    address = (
        Underlay.ipv4(number + 1) if number < 2 else f"198.19.{number // 250}.{number % 250 + 1}"
    )
    node = make_node(f"node-{number}", address)
    images = [{"names": [f"registry.example/image-{n}@sha256:{n:064}"]} for n in range(50)]
    return node | {"status": node["status"] | {"images": images}}


def populate(server: MockApiServer) -> None:
    server.put(make_namespace("kube-system"))
    for number in range(NAMESPACES):
        server.put(make_namespace(f"team-{number}"))
    for number in range(NODES):
        server.put(build_node(number))
    for number in range(PODS):
        server.put(build_pod(number))
    server.compact()


def build_entry(number: int) -> Entry:
    """Build the endpoint record that a pod's own node would publish."""
    pod = parse_pod(build_pod(number))
    id_, mac = f"port/cni/meshnet/{number:012}-0123456789/eth0", b"\2\0" + number.to_bytes(4)
    addresses, names = tuple(map(ip_address, pod.addresses)), (f"{pod.name}.{pod.namespace}",)
    entry = Entry(id_, "container", mac, addresses, names, network="meshnet", hostname=pod.name)
    return describe_pod(entry, pod)


async def publish_endpoints(node: Host) -> None:
    """Publish the records of all pods, and wait until ``node`` has indexed them."""
    config = MeshConfig(listen="0.0.0.0:0", peers=[Underlay.ipv4(1)], discovery=False, open=True)
    async with contextlib.AsyncExitStack() as stack, asyncio.timeout(300):
        for first in range(PUBLISHERS):
            mesh = await stack.enter_async_context(Mesh(config))
            entries = list(map(build_entry, range(first, PODS, PUBLISHERS)))
            await mesh.channel(CHANNEL.name, EndpointTable).update(
                EndpointTable.rewrite, (), entries
            )
            expected = (first + 1) * len(entries)
            while (await asyncio.to_thread(node.report))["endpoints"]["elsewhere"] < expected:  # noqa: ASYNC110
                await asyncio.sleep(0.1)


def list_process_tree(pid: int) -> Iterator[int]:
    yield pid
    for path in Path(f"/proc/{pid}/task").glob("*/children"):
        with contextlib.suppress(OSError):
            for child in path.read_text().split():
                yield from list_process_tree(int(child))


def read_peak_memory_mib(pid: int) -> float:
    """Return a process's peak RSS, or 0 if it has exited."""
    with contextlib.suppress(OSError):
        if found := re.search(r"VmHWM:\s+(\d+) kB", Path(f"/proc/{pid}/status").read_text()):
            return int(found[1]) / 1024
    return 0.0


class Phase(NamedTuple):
    node_cpu_share: float
    memory_mib: float


def measure(name: str, node: Host, client: Host, work: Callable[[], object]) -> Phase:
    """Run ``work`` while ``client`` pings ``node``, and print one row of results."""
    pids = node.process.pid, node.report()["kubernetes"]["helper"]["pid"]
    processes = [MeasuredNode(pid, node.api) for pid in pids]
    with tempfile.TemporaryFile("w+") as output:
        command = ("ping", "-n", f"-i{PING_INTERVAL_S}", "-w300", NODE_ADDRESS)
        ping = client.namespace.start(*command, stdout=output)
        started_at, cpu_before = time.monotonic(), [each.cpu_s() for each in processes]
        try:
            work()
        finally:
            ping.send_signal(signal.SIGINT)
            ping.wait()
        elapsed_s = time.monotonic() - started_at
        output.seek(0)
        rtts = list(map(float, re.findall(r"time=([\d.]+)", output.read())))
    shares = [
        (p.cpu_s() - before) / elapsed_s for p, before in zip(processes, cpu_before, strict=True)
    ]
    # The sum of the peaks, in which shared libraries count once per process, is an upper bound.
    peaks = list(filter(None, map(read_peak_memory_mib, list_process_tree(pids[0]))))
    phase = Phase(shares[0], sum(peaks) + LAUNCHER_MIB)
    print(
        f"{name:<17}{elapsed_s:5.1f} s  RTT {statistics.median(rtts):.2f} ms,"
        f" p99 {statistics.quantiles(rtts, n=100)[-1]:5.2f}, max {max(rtts):6.2f}"
        f"  CPU node {shares[0]:4.0%}, helper {shares[1]:4.0%}"
        f"  {phase.memory_mib:.0f} MiB = {' + '.join(f'{n:.0f}' for n in [*peaks, LAUNCHER_MIB])}"
    )
    return phase


@pytest.mark.timeout(600)
def test_large_cluster() -> None:
    if reason := find_skip_reason():
        pytest.skip(f"not on this machine: {reason}")
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        site, server = stack.enter_context(Site(directory, 2)), MockApiServer(directory)
        populate(server)
        in_namespace(site.underlay.hosts[0], server.start)
        stack.callback(server.stop)
        server.interrupt()
        client = site.host(2, "--address=10.99.0.2/24", *AUTO)
        options = (
            *server.node_options("node-0"),
            f"--cni-conf-dir={directory}",
            "--metrics=127.0.0.1:0",
        )
        node = site.host(1, f"--address={NODE_ADDRESS}/24", *AUTO, *options, target=2)
        node.connection(lambda row: row["state"] == "established")

        def wait_for_pods(lists: int) -> None:
            def is_listed() -> bool:
                time.sleep(0.2)  # A report delays frames too.
                pods = node.report()["kubernetes"]["watches"]["pods"]
                return pods["synced"] and (pods["lists"], pods["objects"]) == (lists, PODS)

            wait_until(is_listed, 120, "the list of pods")

        def list_all() -> None:
            server.start()
            wait_for_pods(1)

        def churn() -> None:
            started_at = time.monotonic()
            for step, number in enumerate(
                random.sample(range(PODS), int(SPAN_S * REPLACED_PODS_PER_S))
            ):
                server.delete("pods", *locate_pod(number))
                server.put(build_pod(number))
                server.put(build_node(number % NODES))
                time.sleep(max(0.0, started_at + step / REPLACED_PODS_PER_S - time.monotonic()))

        def relist() -> None:
            with server.changed:
                server.put(build_pod(0))
                server.compact()
            wait_for_pods(2)

        def replicate() -> None:
            in_namespace(client.namespace, lambda: asyncio.run(publish_endpoints(node)))

        print(f"\n{NODES} Nodes, {PODS:,} pods")
        idle = measure("without a watch", node, client, lambda: time.sleep(SPAN_S))
        watching = [
            measure("list", node, client, list_all),
            measure("churn", node, client, churn),
            measure("relist after 410", node, client, relist),
        ]
        replicated = measure("endpoint records", node, client, replicate)

    assert replicated.memory_mib < MAX_MEMORY_MIB
    # The RTT also depends on the mock server, which competes for the cores. The CPU time does not.
    assert all(phase.node_cpu_share < 2 * idle.node_cpu_share for phase in watching)
