"""Deploys shop.yaml, and opens the live view as docs/guides/kubernetes.md describes."""

import contextlib
import json
import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from playwright.sync_api import Page

from kubernetes.addon import DEFAULT_NODES, MANIFEST, is_ready
from kubernetes.cluster import Cluster
from kubernetes.hosts import enter_network, wait_until
from kubernetes.workloads import Pod, locate_pod
from support.browser import launch_chromium, open_page

_MANIFEST = Path(__file__).with_name("shop.yaml")
_REPLICAS = {"web": 3, "db": 1, "cache": 1}


def wrap_plugin(cluster: Cluster, *arguments: str) -> list[str]:
    """Return the command line that runs `kubectl meshnet` in the hub's network namespace."""
    *prefix, kubectl, kubeconfig = cluster.wrap_kubectl()
    return [
        "env",
        f"PATH={MANIFEST.parent}:{Path(kubectl).parent}:{os.environ['PATH']}",
        f"KUBECONFIG={kubeconfig.partition('=')[2]}",
        *(*prefix, "kubectl", "meshnet", *arguments),
    ]


def list_view_hosts(cluster: Cluster) -> list[str]:
    """Return the nodes on which the plugin's server runs."""
    return [node.name for node in cluster.nodes if node.find_processes("view", "--json")]


@contextlib.contextmanager
def run_view_plugin(cluster: Cluster) -> Iterator[str]:
    """Run `kubectl meshnet view` and yield its URL. On exit, assert that its server stops."""
    command = wrap_plugin(cluster, "view", "--no-browser")
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, process_group=0) as plugin:
        try:
            yield plugin.stdout.readline().strip()
        finally:
            os.killpg(plugin.pid, signal.SIGTERM)
    wait_until(lambda: not list_view_hosts(cluster), "the view's server to exit")


@contextlib.contextmanager
def open_view(cluster: Cluster, url: str, **options: Any) -> Iterator[Page]:
    """Open the plugin's URL in a browser on the hub. ``options`` are those of `open_page`."""
    with contextlib.ExitStack() as stack:
        with enter_network(cluster.hub.pid):
            chromium = stack.enter_context(launch_chromium())
        yield stack.enter_context(open_page(chromium, url, **options))


class Shop:
    """The application. ``home`` is the node that serves the view, and ``away`` another one."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        [self.home] = list_view_hosts(cluster)
        self.away = next(name for name in DEFAULT_NODES if name != self.home)

    @contextlib.contextmanager
    def deploy(self) -> Iterator[Shop]:
        try:
            self.cluster.apply(_MANIFEST.read_text().replace("HOME_NODE", self.home))
            self.wait_until_served()
            # A client that started earlier would cause failures that no test has planted.
            self.kubectl("scale", "deployment/client", "--replicas=1")
            self.wait_for_pods("client", 1)
            yield self
        finally:
            self.kubectl("delete", "deployments,statefulsets,pods,services", "--all")

    def kubectl(self, *arguments: str) -> str:
        return self.cluster.kubectl("--namespace=shop", *arguments)

    def list_pods(self, app: str) -> list[dict[str, Any]]:
        return self.cluster.get("--namespace=shop", "pods", f"--selector=app={app}")

    def wait_for_pods(self, app: str, count: int) -> None:
        wait_until(lambda: [*map(is_ready, self.list_pods(app))] == [True] * count, f"{app}'s pods")

    def find_replica(self) -> Pod:
        """Return the replica of `web` on the node ``away``."""
        [pod] = (each for each in self.list_pods("web") if each["spec"]["nodeName"] == self.away)
        return locate_pod(self.cluster, pod)

    def wait_until_served(self) -> None:
        """Wait until all pods are ready, and a request through each node's kube-proxy succeeds."""
        for app, count in _REPLICAS.items():
            self.wait_for_pods(app, count)
        request = "timeout", 30, "wget", "-qO-", "http://web:8000/cgi-bin/page"
        for pod in (locate_pod(self.cluster, each) for each in self.list_pods("web")):
            wait_until(lambda pod=pod: pod.run(*request) == "", f"a response to {pod.name}")

    def run_meshnet(self, *arguments: str) -> Any:
        """Run a command with `--json` in the add-on's pod on ``home``, and parse its output."""
        selector = f"--field-selector=spec.nodeName={self.home}"
        pod = self.cluster.kubectl("get", "-nmeshnet", "pods", selector, "--output=name").strip()
        command = "exec", "-nmeshnet", pod, "--", "meshnet", *arguments, "--json"
        line = self.cluster.wrap_kubectl(*command)
        result = subprocess.run(line, capture_output=True, text=True, check=False)
        assert result.stdout, result.stderr
        return json.loads(result.stdout)
