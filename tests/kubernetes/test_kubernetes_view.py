"""`kubectl meshnet view` opens the live view, and pods report their health."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

from kubernetes.addon import MANIFEST
from kubernetes.cluster import API_ADDRESS, Cluster
from kubernetes.hosts import run, wait_until
from kubernetes.workloads import build_pod, wait_for_response
from meshnet.features.attach.labels import POD_NAME


@contextlib.contextmanager
def open_view(cluster: Cluster) -> Iterator[str]:
    """Run the documented command in the hub's network namespace, and yield the URL."""
    *prefix, kubectl, kubeconfig, _ = cluster.wrap_kubectl()
    variables = {
        "PATH": f"{MANIFEST.parent}:{Path(kubectl).parent}:{os.environ['PATH']}",
        "KUBECONFIG": kubeconfig.partition("=")[2],
        "KUBECACHEDIR": str(cluster.directory / "kubectl-cache"),
    }
    command = [*prefix, "kubectl", "meshnet", "view", "--no-browser"]
    with subprocess.Popen(
        command, env=os.environ | variables, stdout=subprocess.PIPE, text=True, process_group=0
    ) as plugin:
        try:
            yield plugin.stdout.readline().strip()
        finally:
            os.killpg(plugin.pid, signal.SIGTERM)


def fetch(cluster: Cluster, url: str) -> dict:
    enter = "nsenter", f"-t{cluster.hub.pid}", "--net"
    return json.loads(run(*enter, "curl", "-sS", "--noproxy", "*", "--max-time", 30, url))


def list_health(add_on) -> dict[str, str]:
    """Return the pods' health as n1 knows it."""
    rows = add_on.call("n1", "/v1/endpoints")
    return {row["labels"].get(POD_NAME): row["health"] for row in rows}


def test_one_command_opens_the_view(add_on, pods):
    cluster = add_on.cluster
    with open_view(cluster) as url:
        base, _, token = url.partition("?")
        assert base.startswith("http://127.0.0.1:")
        assert "wrong_token" in str(fetch(cluster, f"{base}v1/live/at?t={time.time()}"))

        def list_addresses() -> set[str]:
            things = fetch(cluster, f"{base}v1/live/at?t={time.time()}&{token}")["things"]
            return {address for each in things for address in each["addresses"]}

        wait_until(lambda: {pod.address for pod in pods.values()} <= list_addresses(), "the pods")
        assert any(node.find_processes("view", "--json") for node in cluster.nodes)

        def list_callers_of_c() -> set[str]:
            snapshot = fetch(cluster, f"{base}v1/live/at?t={time.time()}&window=60&{token}")
            [c] = (each["id"] for each in snapshot["services"] if each["name"] == "c")
            callers = {each["from"] for each in snapshot["flows"] if each.get("service") == c}
            return {a for e in snapshot["things"] if e["id"] in callers for a in e["addresses"]}

        wait_for_response(pods["a"], "10.96.1.3")
        wait_until(lambda: pods["a"].address in list_callers_of_c(), "the ClusterIP's flow", 60)
    wait_until(
        lambda: not any(node.find_processes("view", "--json") for node in cluster.nodes),
        "the view's server to exit",
    )


def test_a_pod_shows_its_usage_restarts_processes_and_listeners(add_on, pods):
    """Only one of the pod's containers has limits, so the pod's own cgroup has none."""
    cluster, pod = add_on.cluster, build_pod("busy", "n2")
    [server] = pod["spec"]["containers"]
    script = "[ -e /state/ran ] || { : > /state/ran; exit 1; }; httpd -p 127.0.0.1:81; "
    pod["spec"]["volumes"] = [{"name": "state", "emptyDir": {}}]
    pod["spec"]["containers"].append(
        {
            "name": "busy",
            "image": server["image"],
            "command": ["sh", "-c", script + "while :; do :; done"],
            "resources": {"limits": {"cpu": "100m"}},
            "volumeMounts": [{"name": "state", "mountPath": "/state"}],
        }
    )
    cluster.apply(pod)
    try:
        with open_view(cluster) as url:
            base, _, token = url.partition("?")
            seen = {}

            def is_complete() -> bool:
                state = fetch(cluster, f"{base}v1/live/at?t={time.time()}&{token}")
                for item in (each for each in state["things"] if each["name"].startswith("busy")):
                    seen.update(item, usage=state["usage"].get(item["id"]))
                    seen.update(fetch(cluster, f"{base}v1/live/details?of={item['id']}&{token}"))
                cpu, memory, pressure = seen.get("usage") or (0, 0, 0)
                return (
                    (seen.get("restarts"), seen.get("ports")) == (1, ["tcp/80", "tcp/81"])
                    and {"name": "httpd", "count": 2} in seen["processes"]
                    and (0.05 < cpu < 0.2 and 0 < memory < 2**26 and pressure > 0.5)
                )

            wait_until(is_complete, "the pod's usage and contents", 120)
            assert {"proto": "tcp", "address": "127.0.0.1", "port": 81} in seen["listeners"]
            assert (seen["error"], seen.get("cpu_limit")) == ("", None)
    finally:
        cluster.kubectl("delete", "pod", "busy")


def test_a_failing_readiness_probe_makes_a_pod_unhealthy(add_on, pods):
    probe = {"tcpSocket": {"port": 81}, "periodSeconds": 1}
    add_on.cluster.apply(build_pod("unready", "n2", readinessProbe=probe))
    expected = {"c": "healthy", "unready": "unhealthy"}
    try:
        wait_until(lambda: expected.items() <= list_health(add_on).items(), "the pods' health", 60)
    finally:
        add_on.cluster.kubectl("delete", "pod", "unready")


def test_the_inventory_lists_services_with_their_backends(add_on, pods):
    socket = add_on.cluster.host("n1").path("/run/meshnet/meshnet.sock")
    options = "-sN", "--noproxy", "*", "--max-time", 4, "--unix-socket", socket
    stream = run("curl", *options, "http://localhost/v1/view/records", check=False)
    events = [json.loads(line[5:]) for line in stream.splitlines() if line.startswith("data:")]
    lines = [json.loads(text) for peer, text in events if not peer]
    facts = {k: v for _, kind, value in lines if kind == "facts" for k, v in value.items()}
    service = facts["service/default/c"]
    assert service["addresses"] == ["10.96.1.3"]
    assert service["ports"] == [{"protocol": "tcp", "port": 80, "target": 80}]
    assert service["backends"] == [{"address": pods["c"].address, "state": "ready", "reason": ""}]
    assert facts["service/default/kubernetes"]["backends"][0]["address"] == API_ADDRESS
