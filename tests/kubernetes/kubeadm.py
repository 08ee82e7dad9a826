"""A test cluster that the real kubeadm creates, with its control plane on the Node n1.

The control plane, kube-proxy and CoreDNS run as kubeadm's own pods, from images of local programs.
The scripts in kubeadm_host/ replace systemd, and add the test machine's settings to `kubeadm init`
and `kubeadm join`.
"""

import json
import re
import shlex
import shutil
from collections.abc import Sequence
from functools import cached_property
from pathlib import Path

from kubernetes import images
from kubernetes.cluster import KUBELET_CONFIG, NODE_NAMES, Cluster, get_node_address
from kubernetes.hosts import TIMEOUT_S, Host, map_concurrently, wait_until
from kubernetes.images import ENGINES, KUBEADM

CONTROL_PLANE = NODE_NAMES[0]
PROXY = ("--namespace=kube-system", "daemonset/kube-proxy")

_SCRIPTS = Path(__file__).with_name("kubeadm_host")
_MARKER = "kubeadm"
_KUBELET_PATCH = {
    key: KUBELET_CONFIG[key]
    for key in ("oomScoreAdj", "failSwapOn", "imageGCHighThresholdPercent", "evictionHard")
}
# The size of the conntrack table is the whole machine's.
_PROXY_CONFIG = """apiVersion: kubeproxy.config.k8s.io/v1alpha1
kind: KubeProxyConfiguration
conntrack: {maxPerCore: 0}
"""
_PROXY_CONFIG_FILE = "/etc/test-machine/kube-proxy.yaml"
_API_SERVER_MANIFEST = "/etc/kubernetes/manifests/kube-apiserver.yaml"
_PARKED_MANIFEST = "/etc/kubernetes/kube-apiserver.yaml"


def find_kubeadm_skip_reason() -> str | None:
    """Return what a machine that can run a `Cluster` lacks for kubeadm, or None."""
    if KUBEADM.exists() and (ENGINES / "proxy-base").exists():
        return None
    return "the cluster needs kubeadm and kube-proxy's base image; run: tools/engines.sh deep"


def open_cluster(directory: Path) -> Cluster:
    """Return the cluster in ``directory``, as a `KubeadmCluster` if kubeadm is its installer."""
    is_kubeadm = (directory / _MARKER).exists()
    return KubeadmCluster(directory) if is_kubeadm else Cluster(directory)


class KubeadmCluster(Cluster):
    """The cluster in ``directory``, for which `kubeadm init` and `kubeadm join` are run."""

    @property
    def api_address(self) -> str:
        return get_node_address(CONTROL_PLANE, self.families[0])

    def boot_hosts(self, nodes: int = 3, families: Sequence[int] = (4,)) -> None:
        """Boot hosts that are ready for `kubeadm init` on n1, and `kubeadm join` on the others.

        Unlike `up`, this leaves kube-proxy's mode and the Nodes' addresses at kubeadm's defaults.
        """
        (self.directory / "hosts").mkdir(parents=True)
        self._update_settings(proxy_mode="iptables", pod_range="", families=families, images={})
        self._start_network()
        self.load_image(images.BUSYBOX_IMAGE, images.create_busybox_image(self.scratch))
        self._boot_control_plane()
        map_concurrently(self._boot_node, NODE_NAMES[1:nodes])

    def create_join_command(self) -> list[str]:
        """Return the `kubeadm join` command, with a new token."""
        command = ("kubeadm", "token", "create", "--print-join-command")
        return shlex.split(self.host(CONTROL_PLANE).run(*command))

    def reboot(self, name: str) -> None:
        """Power a host off and on. Unlike `add_node`, this does not run `kubeadm join`."""
        self.power_off(name)
        self._boot_node(name)

    def start_api_server(self) -> None:
        """Restore the API server's static pod if it was stopped, and wait until it is ready."""
        node = self.host(CONTROL_PLANE)
        if node.path(_PARKED_MANIFEST).exists():
            node.run("mv", _PARKED_MANIFEST, _API_SERVER_MANIFEST)
        wait_until(lambda: self.kubectl("get", "--raw=/readyz"), "the API server")

    def stop_api_server(self) -> None:
        node = self.host(CONTROL_PLANE)
        node.run("mv", _API_SERVER_MANIFEST, _PARKED_MANIFEST)
        wait_until(lambda: not node.find_processes("kube-apiserver"), "the API server to exit")

    def set_proxy_mode(self, mode: str) -> None:
        """Change the mode in kube-proxy's ConfigMap, and replace the pods."""
        if mode != self._read_settings()["proxy_mode"]:
            self._update_settings(proxy_mode=mode)
            config_map = ("--namespace=kube-system", "configmap/kube-proxy")
            config = self.get(*config_map)["data"]["config.conf"]
            data = {"config.conf": re.sub("(?m)^mode: .*", f"mode: {mode}", config)}
            self.kubectl("patch", *config_map, "--patch", json.dumps({"data": data}))
            self.restart_proxy()

    def restart_proxy(self) -> None:
        """Replace kube-proxy's pods, and wait until the new ones run."""
        self.kubectl("rollout", "restart", *PROXY)
        self.kubectl("rollout", "status", *PROXY, f"--timeout={TIMEOUT_S}s")
        map_concurrently(_wait_for_proxy, self.nodes)

    def _start_control_plane(self) -> None:
        node = self._boot_control_plane()
        mode = self._read_settings()["proxy_mode"]
        node.write(_PROXY_CONFIG_FILE, f"{_PROXY_CONFIG}mode: {mode}\n")
        self._configure_node_addresses(node)
        node.run(
            *("kubeadm", "init", f"--apiserver-advertise-address={self.api_address}"),
            *(f"--pod-network-cidr={self.pod_range}", f"--service-cidr={self.service_range}"),
        )
        _wait_for_proxy(node)

    def _join(self, node: Host) -> None:
        """Run `kubeadm join`, unless the host's disk shows that it has already joined."""
        if not node.path("/etc/kubernetes/kubelet.conf").exists():
            self._configure_node_addresses(node)
            node.run(*self.create_join_command())
        wait_until(lambda: self.get("node", node.name), f"the Node {node}")
        _wait_for_proxy(node)

    def _install_dns(self) -> None:
        """Do nothing, because `kubeadm init` has installed CoreDNS."""

    def _configure_node_addresses(self, node: Host) -> None:
        """Give the Node an address of each family. A kubelet detects only one."""
        addresses = ",".join(get_node_address(node.name, family) for family in self.families)
        node.write("/etc/default/kubelet", f"KUBELET_EXTRA_ARGS=--node-ip={addresses}\n")

    @cached_property
    def _image_names(self) -> dict[str, str]:
        return images.list_kubeadm_images()

    def _boot_control_plane(self) -> Host:
        """Build kubeadm's images, and boot n1, which alone gets those of the control plane."""
        (self.directory / _MARKER).touch()
        built = images.create_kubeadm_images(self.scratch)
        for component in ("pause", "coredns", "kube-proxy"):
            self.load_image(self._image_names[component], built.pop(component))
        node = self._boot_node(CONTROL_PLANE)
        for component, image in built.items():
            image.import_into(node, self._image_names[component])
        # The link leads to the host's disk, so it is valid once `kubeadm init` has run.
        admin_config = node.directory / "upperroot/etc/kubernetes/admin.conf"
        (self.directory / "admin.conf").symlink_to(admin_config)
        return node

    def _boot_node(self, name: str) -> Host:
        """Boot a host as Kubernetes' packages leave it, with the kubelet's unit enabled."""
        node = super()._boot_node(name)
        config = node.path("/etc/containerd.toml")
        pause = self._image_names["pause"]
        config.write_text(config.read_text().replace(images.BUSYBOX_IMAGE, pause))
        node.stop("containerd")
        node.start("containerd", "--config=/etc/containerd.toml")
        wait_until(lambda: node.run("ctr", "version"), "containerd")
        if not node.path("/usr/bin/kubeadm").exists():
            _install_kubeadm(node)
        node.start("kubelet-unit")
        return node


def _install_kubeadm(node: Host) -> None:
    shutil.copy(KUBEADM, node.path("/usr/bin/kubeadm"))
    # /usr/sbin precedes /usr/bin in the PATH.
    for script in _SCRIPTS.glob("*.sh"):
        node.write(f"/usr/sbin/{script.stem}", script.read_text(), 0o755)
    node.write("/etc/default/kubelet", "KUBELET_EXTRA_ARGS=\n")
    node.write("/etc/test-machine/patches/kubeletconfiguration.json", json.dumps(_KUBELET_PATCH))
    node.write(_PROXY_CONFIG_FILE, _PROXY_CONFIG)


def _wait_for_proxy(node: Host) -> None:
    url = "http://localhost:10256/livez"
    wait_until(lambda: node.run("wget", "-qO-", url), f"kube-proxy on {node}")
