"""Installs the add-on on a test cluster, and inspects its nodes."""

import json
import os
import signal
import sys
from ipaddress import ip_address, ip_network
from typing import Any, NamedTuple

from kubernetes.cluster import NODE_NAMES, Cluster, get_lan_range, get_pod_range
from kubernetes.hosts import CommandError, Host, run, wait_until
from meshnet.client import Client
from meshnet.errors import MeshError
from support.tree import ROOT
from support.troubles import list_own_troubles

MANIFEST = ROOT / "deploy/kubernetes/meshnet.yaml"
ADMISSION_POLICY = MANIFEST.with_name("admission-policy.yaml")
DAEMON_SET = ("--namespace=meshnet", "daemonset/meshnet")
DEFAULT_NODES = NODE_NAMES[:3]
_LOG_LINES = 60


def render_manifest(*options: str) -> str:
    return run(sys.executable, "-m", "meshnet", "kubernetes", "manifest", *options)


def get_condition(resource: dict[str, Any], kind: str) -> dict[str, Any]:
    """Return a condition of a Node or a Pod, or an empty dictionary if it has none of that type."""
    conditions = resource["status"].get("conditions", [])
    return next((each for each in conditions if each["type"] == kind), {})


def is_ready(resource: dict[str, Any]) -> bool:
    return get_condition(resource, "Ready").get("status") == "True"


class Daemon(NamedTuple):
    """The add-on's daemon on a node, as the host that `support.flow_cache` expects."""

    add_on: AddOn
    name: str

    @property
    def namespace(self) -> Host:
        return self.add_on.cluster.host(self.name)

    @property
    def options(self) -> tuple[str, ...]:
        return self.add_on.options

    def report(self) -> Any:
        return self.add_on.call(self.name, "/v1/report")


class AddOn:
    """The add-on on a cluster. Methods that take a node expect its name."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.options: tuple[str, ...] = ()
        """The options of the manifest that was applied last."""
        self._shipped_pod: dict[str, Any] | None = None

    def apply(self, *options: str) -> None:
        """Apply the admission policy, and the shipped manifest or the one for these options."""
        manifest = render_manifest(*options) if options else MANIFEST.read_text()
        self.cluster.apply(ADMISSION_POLICY.read_text(), manifest)
        self.options = options
        if not options and self._shipped_pod is None:
            self._shipped_pod = self.cluster.get(*DAEMON_SET)["spec"]["template"]["spec"]

    def install(self, *options: str) -> None:
        """Apply a manifest, and wait for its pods. To save time, all nodes update concurrently."""
        self.apply(*options)
        self._finish_rollout_concurrently()

    def use_options(self, *options: str) -> None:
        """Install the manifest for these options unless it is in use, and wait for the mesh."""
        if options != self.options:
            self.install(*options)
            self.wait_until_connected()

    def restart(self) -> None:
        """Replace the pods of all nodes concurrently."""
        self.cluster.kubectl("rollout", "restart", *DAEMON_SET)
        self._finish_rollout_concurrently()

    def restore(self) -> None:
        """Return to three nodes that run the shipped manifest, whatever a test has left."""
        cluster = self.cluster
        if not cluster.hub.is_started("kube-apiserver"):
            cluster.start_api_server()
        registered = {node["metadata"]["name"] for node in cluster.get("nodes")}
        used = {pod["spec"].get("nodeName") for pod in cluster.get("--namespace=meshnet", "pods")}
        known = registered | {node.name for node in cluster.nodes} | used
        for name in known - {None, *DEFAULT_NODES}:
            cluster.power_off(name, erase=True)
            cluster.kubectl("delete", "node", name, "--ignore-not-found")
            self._delete_pods_of(name)
        for name in DEFAULT_NODES:
            if name not in registered:  # A kubelet registers only when it starts.
                cluster.power_off(name)
            if not cluster.host(name).is_running:
                cluster.add_node(name)
        found = cluster.kubectl("get", *DAEMON_SET, "--output=json", "--ignore-not-found")
        if not found or self._shipped_pod is None:
            self.install()
        elif json.loads(found)["spec"]["template"]["spec"] != self._shipped_pod:
            self._patch({"template/spec": self._shipped_pod})
            self._finish_rollout_concurrently()
        self.options = ()
        self.wait_until_connected()

    def wait_for_rollout(self) -> None:
        """Wait until each node has exactly one pod, which is current and available."""

        def is_complete() -> bool:
            daemon_set, *pods = self.cluster.get("--namespace=meshnet", "daemonsets,pods")
            status = daemon_set["status"]
            counts = (
                status.get("updatedNumberScheduled"),
                status.get("numberAvailable"),
                len(pods),
            )
            is_observed = status.get("observedGeneration") == daemon_set["metadata"]["generation"]
            return is_observed and set(counts) == {len(self.cluster.nodes)}

        wait_until(is_complete, "the rollout of the DaemonSet", 300)

    def wait_until_connected(self) -> None:
        """Wait until all Nodes are Ready, and each has a direct path to all the others."""
        names = {node.name for node in self.cluster.nodes}
        for name in names:
            wait_until(
                lambda name=name: names - {name} <= self.list_direct_peers(name),
                f"the peers of {name}",
            )
        wait_until(lambda: all(map(is_ready, self._get_nodes(names))), "all Nodes to be Ready")

    def call(self, node: str, path: str, method: str = "GET", body: object = None) -> Any:
        """Call the node's local API, which needs no API server. Raises CommandError."""
        client = Client(self.cluster.host(node).path("/run/meshnet/meshnet.sock"))
        try:
            return client.call(method, path, body)
        except MeshError as error:
            raise CommandError(f"{method} {path} failed on {node}: {error}") from error

    def list_daemons(self, *pods: Any) -> list[Daemon]:
        """Return the daemon of each node that has one of the pods."""
        return [Daemon(self, name) for name in sorted({pod.node.name for pod in pods})]

    def list_troubles(self, node: str) -> set[str]:
        return {trouble["id"] for trouble in list_own_troubles(self.call(node, "/v1/report"))}

    def list_direct_peers(self, node: str) -> set[str]:
        """Return the nicknames of the peers to which the node has a direct path."""
        peers = self.call(node, "/v1/report")["connections"]
        return {peer["nickname"] for peer in peers if peer["path"] in ("direct", "fastpath")}

    def list_fast_path_peers(self, node: str) -> set[str]:
        peers = self.call(node, "/v1/report")["connections"]
        return {peer["nickname"] for peer in peers if peer["path"] == "fastpath"}

    def get_overlay_address(self, node: str, family: int = 4) -> str:
        """Return the address of the node's bridge in the default pod range of a family."""
        [bridge] = json.loads(self.cluster.host(node).run("ip", "-j", "address", "show", "meshbr0"))
        addresses = [ip_address(each["local"]) for each in bridge["addr_info"]]
        [address] = (each for each in addresses if each in ip_network(get_pod_range(family)))
        return str(address)

    def get_pod(self, node: str) -> dict[str, Any]:
        """Return the add-on's newest Pod on a node."""
        pods = self.cluster.get("-nmeshnet", "pods", f"--field-selector=spec.nodeName={node}")
        return max(pods, key=lambda pod: pod["metadata"]["creationTimestamp"])

    def meshnet(self, node: str, *arguments: str) -> str:
        """Run the `meshnet` command in the add-on's pod on a node."""
        name = self.get_pod(node)["metadata"]["name"]
        return self.cluster.kubectl("exec", "-nmeshnet", name, "--", "meshnet", *arguments)

    def find_node_pid(self, node: str) -> int:
        """Return the machine's PID of the node's daemon, waiting until there is exactly one."""

        def find() -> int | None:
            pids = self.cluster.host(node).find_processes("meshnet.node", "--take-over")
            return pids[0] if len(pids) == 1 else None

        return wait_until(find, f"one daemon on {node}")

    def kill_node(self, node: str) -> None:
        """Send the node's daemon SIGKILL, and wait until its successor has been started."""
        pid = self.find_node_pid(node)
        os.kill(pid, signal.SIGKILL)
        wait_until(lambda: self.find_node_pid(node) != pid, f"a new daemon on {node}")

    def roll_out(self) -> None:
        """Replace the pods with the manifest's own update strategy."""
        self.cluster.kubectl("rollout", "restart", *DAEMON_SET)
        self.wait_for_rollout()

    def use_fast_path(self) -> None:
        """Trust the underlay, and wait until the kernel forwards between all nodes."""
        self.install(
            *(f"--trusted-subnets={get_lan_range(each)}" for each in self.cluster.families)
        )
        wait_until(
            lambda: all(len(self.list_fast_path_peers(name)) == 2 for name in DEFAULT_NODES),
            "the fast path",
        )

    def describe(self) -> str:
        """Describe the cluster for a failure report. The logs do not need the API server."""
        listing = ("get", "nodes,pods", "-A", "--output=wide", "--request-timeout=10s")
        events = ("events", "-A", "--types=Warning", "--request-timeout=10s")
        parts = [self.cluster.kubectl(*command, check=False) for command in (listing, events)]
        return "\n".join(
            [*parts, *(log for node in self.cluster.nodes for log in _tail_logs(node))]
        )

    def _get_nodes(self, names: set[str]) -> list[dict[str, Any]]:
        return [node for node in self.cluster.get("nodes") if node["metadata"]["name"] in names]

    def _finish_rollout_concurrently(self) -> None:
        spec = self.cluster.get(*DAEMON_SET)["spec"]
        # If several surge pods wait out minReadySeconds at once, the DaemonSet controller can miss
        # the moment at which the later ones become available, and the rollout stalls.
        strategy = {"rollingUpdate": {"maxSurge": "100%", "maxUnavailable": 0}}
        self._patch({"updateStrategy": strategy, "minReadySeconds": 0})
        try:
            self.wait_for_rollout()
        finally:
            self._patch({key: spec.get(key) for key in ("updateStrategy", "minReadySeconds")})

    def _patch(self, fields: dict[str, object]) -> None:
        """Replace parts of the DaemonSet's spec, which are keyed by their path in it."""
        patch = json.dumps(
            [{"op": "add", "path": f"/spec/{key}", "value": value} for key, value in fields.items()]
        )
        self.cluster.kubectl("patch", *DAEMON_SET, "--type=json", f"--patch={patch}")

    def _delete_pods_of(self, node: str) -> None:
        """Delete the Pods of a deleted Node, for which the garbage collector needs a minute."""
        selector = f"--field-selector=spec.nodeName={node}"
        self.cluster.kubectl("delete", "pods", "-A", selector, "--force", "--ignore-not-found")


def _tail_logs(node: Host) -> list[str]:
    """Return the end of the log of each of the add-on's containers on a node."""
    logs = []
    for path in sorted(node.directory.glob("var/log/pods/*_meshnet-*/*/*.log")):
        lines = path.read_text(errors="replace").splitlines()[-_LOG_LINES:]
        logs.append("\n".join([f"--- {node}: {path.parts[-3]}/{path.name}", *lines]))
    return logs
