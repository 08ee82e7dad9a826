"""`kubectl meshnet view` opens the live view, which shows Services and the health of pods."""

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
from kubernetes.cluster import Cluster
from kubernetes.hosts import run, wait_until
from kubernetes.workloads import build_pod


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


def test_one_command_opens_the_view(add_on, pods):
    cluster = add_on.cluster
    probe = {"tcpSocket": {"port": 81}, "periodSeconds": 1}
    unready = build_pod("unready", "n2", readinessProbe=probe)
    unready["metadata"]["labels"] = {"pod": "c"}
    cluster.apply(unready)
    try:
        with open_view(cluster) as url:
            base, _, token = url.partition("?")
            assert base.startswith("http://127.0.0.1:")
            assert "wrong_token" in str(fetch(cluster, f"{base}v1/live/at?t={time.time()}"))

            def check() -> bool:
                snapshot = fetch(cluster, f"{base}v1/live/at?t={time.time()}&{token}")
                things = {each["name"]: each for each in snapshot["things"]}
                assert {"a", "c", "unready"} <= things.keys()
                assert (things["c"]["health"], things["unready"]["health"]) == (
                    "healthy",
                    "unhealthy",
                )
                service = next(s for s in snapshot["services"] if s["addresses"] == ["10.96.1.3"])
                states = {each["thing"]: each["state"] for each in service["backends"]}
                assert states == {things["c"]["id"]: "ready", things["unready"]["id"]: "unready"}
                return True

            wait_until(check, "the Service and the health of its pods", 60)
    finally:
        cluster.kubectl("delete", "pod", "unready")
    wait_until(
        lambda: not any(node.find_processes("view", "--json") for node in cluster.nodes),
        "the view's server to exit",
    )
