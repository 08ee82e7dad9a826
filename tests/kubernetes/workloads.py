"""Test pods, each with a web server that reports its own name and its client's address."""

import re
from ipaddress import ip_address
from pathlib import Path
from typing import Any, NamedTuple

from kubernetes.addon import is_ready
from kubernetes.cluster import Cluster, get_service_address
from kubernetes.hosts import Host, run, wait_until
from kubernetes.images import BUSYBOX_IMAGE

PLACEMENT = {"a": "n1", "b": "n1", "c": "n2", "d": "n3"}
"""The standard pods and their nodes.

Pod number N, counted from 1, has the node port 3008N, the host port 808N, and a Service with the
address 10.96.1.N, 2001:db8:96::10N or both.
"""
ALL_FAMILIES = {"ipFamilyPolicy": "PreferDualStack"}
"""The part of a Service's spec that requests a ClusterIP in each family of the cluster."""
# The server listens in both families, so it reports an IPv4 client as [::ffff:ADDRESS].
SERVE = r"""mkdir -p /tmp/web/cgi-bin && cd /tmp/web
cat >cgi-bin/who <<'END'
#!/bin/sh
client=${REMOTE_ADDR#[}; client=${client%]}
echo; echo `hostname` ${client#::ffff:}
END
chmod +x cgi-bin/who
exec httpd -f -p 80"""


class Response(NamedTuple):
    backend: str
    source: str


class Pod(NamedTuple):
    """A running pod. ``pid`` is the machine's PID of its main process.

    ``addresses`` are its `podIPs`, of which ``address`` is the first.
    """

    name: str
    node: Host
    address: str
    pid: int
    addresses: tuple[str, ...]

    def get_address(self, family: int) -> str:
        found = [each for each in self.addresses if ip_address(each).version == family]
        assert len(found) == 1, f"{self.name} needs one IPv{family} address: {self.addresses}"
        return found[0]

    def run(self, *command: object, check: bool = True) -> str:
        """Run a command in the pod. Unlike `kubectl exec`, this needs no API server."""
        enter = ("env", "-i", "PATH=/usr/sbin:/usr/bin:/bin", "nsenter", f"-t{self.pid}")
        return run(*enter, "--mount", "--uts", "--net", "--pid", *command, check=check)


def fetch(client: Pod | Host, target: str) -> Response:
    """Send one request to ``HOST[:PORT]``. Raises CommandError if there is no response.

    An IPv6 address needs brackets only if a port follows.
    """
    if target.count(":") > 1 and not target.startswith("["):
        target = f"[{target}]"
    url = f"http://{target}/cgi-bin/who"
    return Response(*client.run("timeout", 3, "wget", "-qO-", url).split())


def wait_for_response(client: Pod | Host, target: str) -> Response:
    """Retry a request, because kube-proxy and the mesh converge asynchronously."""
    return wait_until(lambda: fetch(client, target), f"{target} to respond to {client.name}", 60)


def build_pod(name: str, node: str, **container: object) -> dict[str, Any]:
    """Return the manifest of a web server pod, with more fields for its container."""
    web = {"name": "web", "image": BUSYBOX_IMAGE, "command": ["sh", "-c", SERVE]}
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": name, "labels": {"pod": name}},
        "spec": {
            "nodeName": node,
            # With 0, the Pod would disappear from the API before its network is removed.
            "terminationGracePeriodSeconds": 1,
            "automountServiceAccountToken": False,
            "containers": [web | container],
        },
    }


def build_service(name: str, pod: str, node_port: int, **spec: object) -> dict[str, Any]:
    ports = [{"port": 80, "nodePort": node_port}]
    return {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": name},
        "spec": {"type": "NodePort", "selector": {"pod": pod}, "ports": ports, **spec},
    }


def get_cluster_ip(name: str, family: int) -> str:
    """Return the address of a standard pod's Service."""
    return get_service_address(257 + list(PLACEMENT).index(name), family)


def wait_for_pods(cluster: Cluster, *names: str) -> dict[str, Pod]:
    """Wait until these pods of the default namespace are ready, and return them by name."""

    def find() -> dict[str, Pod]:
        resources = {each["metadata"]["name"]: each for each in cluster.get("pods")}
        assert all(name in resources and is_ready(resources[name]) for name in names)
        return {name: locate_pod(cluster, resources[name]) for name in names}

    return wait_until(find, f"the pods {', '.join(names)}")


def start_pod(cluster: Cluster, name: str, node: str) -> Pod:
    cluster.apply(build_pod(name, node))
    return wait_for_pods(cluster, name)[name]


def ensure_standard_pods(cluster: Cluster) -> dict[str, Pod]:
    """Create those standard pods and Services that are missing, and return the pods by name."""
    if not set(PLACEMENT) <= {each["metadata"]["name"] for each in cluster.get("pods")}:
        manifests = []
        for number, (name, node) in enumerate(PLACEMENT.items(), 1):
            ports = [{"containerPort": 80, "hostPort": 8080 + number}]
            probe = {"tcpSocket": {"port": 80}, "periodSeconds": 2, "timeoutSeconds": 5}
            addresses = [get_cluster_ip(name, family) for family in cluster.families]
            spec = {"clusterIP": addresses[0], "clusterIPs": addresses} | ALL_FAMILIES
            manifests += [
                build_pod(name, node, ports=ports, readinessProbe=probe),
                build_service(name, name, 30080 + number, **spec),
            ]
        cluster.apply(*manifests)
    if not cluster.outside.is_started("sh"):
        cluster.outside.start("sh", "-c", SERVE)
    return wait_for_pods(cluster, *PLACEMENT)


def locate_pod(
    cluster: Cluster, resource: dict[str, Any], statuses: str = "containerStatuses"
) -> Pod:
    """Find the process of a pod's first container, or first init container."""
    node = cluster.host(resource["spec"]["nodeName"])
    container = resource["status"][statuses][0].get("containerID", "none").rpartition("/")[2]
    pids = [pid for pid in node.find_pids(f"**/{container}") if _is_init(pid)]
    assert pids, "the container does not run"
    addresses = tuple(each["ip"] for each in resource["status"]["podIPs"])
    return Pod(resource["metadata"]["name"], node, addresses[0], pids[0], addresses)


def _is_init(pid: int) -> bool:
    """Return True if the process has PID 1 in its own namespace."""
    try:
        status = Path(f"/proc/{pid}/status").read_text()
    except FileNotFoundError, ProcessLookupError:
        return False  # A short-lived child has exited.
    return re.search(r"^NSpid:.*\t1$", status, re.M) is not None
