"""A real Kubernetes cluster on one machine, without a pod network.

The host `hub` (203.0.113.1) is the switch, the router and the control plane. Node `nK` has the
address 203.0.113.1K. The host `out` (198.51.100.2) represents the internet; no route leads further.
RBAC and the Node authorizer are enabled. The hosts have no Python.

The hosts have addresses only in the cluster's IP families, which are written 4 and 6. The IPv6
counterparts of the addresses above are 2001:db8:113::1, 2001:db8:113::1K and 2001:db8:100::2.

A cluster's state is in its directory, and all its names are in namespaces of its own, so several
clusters can run side by side.
"""

import base64
import contextlib
import json
import os
import re
import secrets
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from ipaddress import ip_network
from pathlib import Path
from typing import Any, Self

from kubernetes import images
from kubernetes.hosts import (
    CONTROLLERS,
    TIMEOUT_S,
    Host,
    find_own_cgroups,
    map_concurrently,
    run,
    wait_until,
)
from kubernetes.images import ENGINES, Image
from support.prerequisites import find_failure

_LAN_RANGES = {4: "203.0.113.0/24", 6: "2001:db8:113::/64"}
_OUTSIDE_RANGES = {4: "198.51.100.0/24", 6: "2001:db8:100::/64"}
_SERVICE_RANGES = {4: "10.96.0.0/16", 6: "2001:db8:96::/112"}
# They differ from meshnet's default ranges, which would hide a fault.
_POD_RANGES = {4: "10.244.0.0/16", 6: "2001:db8:244:100::/56"}
_FORWARDING_SYSCTLS = {4: "net/ipv4/ip_forward", 6: "net/ipv6/conf/all/forwarding"}
NODE_NAMES = tuple(f"n{number}" for number in range(1, 10))
PROXY_MODES = ("nftables", "iptables")

_HERE = Path(__file__).parent
_PROGRAMS = ENGINES / "programs/usr/bin"
_CONTROLLER_OPTIONS = ("--kubeconfig=/etc/admin.conf", "--leader-elect=false", "--secure-port=0")
# A process without CAP_SYS_RESOURCE cannot lower oom_score_adj.
_CONTAINERD_CONFIG = f"""version = 3
[plugins.'io.containerd.cri.v1.images'.pinned_images]
sandbox = '{images.BUSYBOX_IMAGE}'
[plugins.'io.containerd.cri.v1.runtime']
restrict_oom_score_adj = true
disable_apparmor = true
cni.bin_dirs = ['/opt/cni/bin']
"""
KUBELET_CONFIG = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
    "authorization": {"mode": "AlwaysAllow"},
    "clusterDomain": "cluster.local",
    "oomScoreAdj": 0,
    # The machine's swap, disk and memory must not affect the nodes.
    "failSwapOn": False,
    "imageGCHighThresholdPercent": 100,
    "evictionHard": {"memory.available": "1Mi"},
}


def find_skip_reason() -> str | None:
    """Return the reason why this machine cannot run a cluster, or None if it can."""
    if os.geteuid() != 0:
        return "the cluster needs root"
    if failure := find_failure("unshare", "--net", "--mount", "ip", "link", "set", "lo", "up"):
        return f"the cluster needs network and mount namespaces ({failure})"
    cgroups = find_own_cgroups()
    mounted = {name for key, path in cgroups.items() if path.is_dir() for name in key.split(",")}
    if missing := CONTROLLERS - mounted:
        return f"the cluster needs the cgroup v1 controllers {', '.join(sorted(missing))}"
    # Loading a module would change the machine.
    if not Path("/proc/sys/net/bridge").exists():
        return "the cluster needs br_netfilter; run: modprobe br_netfilter"
    if not _PROGRAMS.exists():
        return "the cluster needs Kubernetes on the PATH or micromamba; run: tools/engines.sh deep"
    if not all((ENGINES / part).exists() for part in ("host-root", "image-base")):
        return "the cluster needs root file systems from mmdebstrap; run: tools/engines.sh deep"
    for program in ("podman", "dockerd", "openssl"):
        if shutil.which(program) is None:
            return f"the cluster needs {program}; run: tools/engines.sh deep"
    return None


def parse_families(text: str) -> tuple[int, ...]:
    """Parse a list of IP families, such as `4,6`. Raises ValueError."""
    if text not in ("4", "6", "4,6", "6,4"):
        raise ValueError(f"invalid IP families {text!r}: expected 4, 6, 4,6 or 6,4")
    return tuple(map(int, text.split(",")))


def format_endpoint(address: str, port: int) -> str:
    """Return ``ADDRESS:PORT``, with an IPv6 address in brackets."""
    return f"[{address}]:{port}" if ":" in address else f"{address}:{port}"


def get_lan_range(family: int = 4) -> str:
    """Return the subnet of the hub, the nodes and the plain hosts."""
    return _LAN_RANGES[family]


def get_pod_range(family: int = 4) -> str:
    """Return the default of kube-proxy's cluster CIDR."""
    return _POD_RANGES[family]


def get_service_range(family: int = 4) -> str:
    return _SERVICE_RANGES[family]


def get_lan_address(number: int, family: int = 4) -> str:
    return _format_address(_LAN_RANGES[family], number)


def get_hub_address(family: int = 4) -> str:
    return get_lan_address(1, family)


def get_node_address(name: str, family: int = 4) -> str:
    return get_lan_address(_get_node_number(name), family)


def get_outside_address(family: int = 4) -> str:
    return _format_address(_OUTSIDE_RANGES[family], 2)


def get_service_address(number: int, family: int = 4) -> str:
    """Return the ClusterIP at an offset in the Service range."""
    return str(ip_network(_SERVICE_RANGES[family])[number])


def get_dns_address(family: int = 4) -> str:
    """Return the ClusterIP of CoreDNS, which is the tenth of the range, as with kubeadm."""
    return get_service_address(10, family)


def _get_node_number(name: str) -> int:
    return 11 + NODE_NAMES.index(name)


def _format_address(subnet: str, number: int) -> str:
    """Return the address in ``subnet`` whose text ends in ``number``, in either family."""
    return f"{subnet.partition('/')[0].removesuffix('0')}{number}"


API_ADDRESS = get_hub_address()
OUTSIDE_ADDRESS = get_outside_address()
DNS_ADDRESS = get_dns_address()
SERVICE_RANGE = get_service_range()
POD_RANGE = get_pod_range()


class Cluster:
    """The cluster whose state is in ``directory``.

    A subclass for another installer keeps the hosts, the network, containerd and the images. It
    overrides `api_address`, `_start_control_plane`, `_join` and `_install_dns`, and the methods
    that stop and start the API server and kube-proxy.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.hub = self.host("hub")
        self.outside = self.host("out")

    @classmethod
    @contextlib.contextmanager
    def create_temporary(cls) -> Iterator[Self]:
        """Yield a cluster that is not up yet. It is removed even if this process is killed."""
        directory = tempfile.mkdtemp(prefix="meshnet-cluster-")
        # The watchdog acts when its standard input closes, which the kernel guarantees.
        script = 'cat; exec "$0" -m kubernetes --directory "$1" down'
        with subprocess.Popen(
            ["sh", "-c", script, sys.executable, directory],
            cwd=_HERE.parent,
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            start_new_session=True,
        ) as watchdog:
            yield cls(Path(directory))
        assert watchdog.returncode == 0, f"could not remove the cluster in {directory}"

    def host(self, name: str) -> Host:
        return Host(self.directory / "hosts" / name)

    @property
    def nodes(self) -> list[Host]:
        """The nodes that are powered on."""
        return [host for host in map(self.host, NODE_NAMES) if host.is_running]

    @property
    def scratch(self) -> Path:
        """A directory for files that are removed with the cluster."""
        (self.directory / "scratch").mkdir(parents=True, exist_ok=True)
        return self.directory / "scratch"

    @property
    def families(self) -> tuple[int, ...]:
        """The cluster's IP families, the primary one first."""
        return tuple(self._read_settings().get("families", (4,)))

    @property
    def api_address(self) -> str:
        return get_hub_address(self.families[0])

    @property
    def pod_range(self) -> str:
        """kube-proxy's cluster CIDR: one range for each family, separated by a comma, or none."""
        return self._read_settings()["pod_range"]

    @property
    def service_range(self) -> str:
        """The Service range of each family, separated by a comma."""
        return ",".join(map(get_service_range, self.families))

    def up(
        self,
        nodes: int = 3,
        proxy_mode: str = "nftables",
        pod_range: str | None = None,
        families: Sequence[int] = (4,),
    ) -> None:
        """Start the cluster. Its nodes are NotReady until a pod network is applied."""
        if pod_range is None:
            pod_range = ",".join(map(get_pod_range, families))
        self.directory.mkdir(parents=True, exist_ok=True)
        self._update_settings(
            proxy_mode=proxy_mode, pod_range=pod_range, families=families, images={}
        )
        (self.directory / "hosts").mkdir()
        self._start_network()
        self.load_image(images.BUSYBOX_IMAGE, images.create_busybox_image(self.scratch))
        self.load_image(images.COREDNS_IMAGE, images.create_coredns_image(self.scratch))
        self._start_control_plane()
        # The control plane may already occupy a node.
        absent = [name for name in NODE_NAMES[:nodes] if not self.host(name).is_running]
        map_concurrently(self.add_node, absent)
        self._install_dns()
        wait_until(lambda: self.get("serviceaccount", "default"), "the controller manager")

    def down(self) -> None:
        """Kill all hosts, and delete the directory."""
        map_concurrently(Host.power_off, map(Host, self.directory.glob("hosts/*")))
        # A builder that was killed together with its caller may still be writing.
        wait_until(self._remove_directory, f"the removal of {self.directory}")

    def enable_dual_stack(self) -> None:
        """Add IPv6 to a running IPv4 cluster, and restart each component with both families."""
        assert self.families == (4,)
        self._update_settings(families=(4, 6), pod_range=f"{self.pod_range},{get_pod_range(6)}")
        self._configure_router(6)
        for node in self.nodes:
            self._configure_lan_host(node, _get_node_number(node.name), 6)
            _enable_forwarding(node, 6)
        self.stop_api_server()
        self.start_api_server()
        self.hub.stop("kube-controller-manager")
        self._start_controller_manager()
        self._publish_proxy_config()
        for node in self.nodes:
            # kube-proxy reads the Node's addresses when it starts, and exits if they change.
            node.stop("kube-proxy")
            node.stop("kubelet")
            self._start_kubelet(node)
            self._start_proxy(node)

    # The API.

    def wrap_kubectl(self, *arguments: object) -> list[str]:
        """Return the command line that runs kubectl as administrator, on the machine's files."""
        return self.wrap_client(_PROGRAMS / "kubectl", *arguments)

    def wrap_client(self, program: Path, *arguments: object) -> list[str]:
        """Return the command line that runs kubectl or Helm with the administrator's kubeconfig."""
        return [
            *("env", "no_proxy=*", "NO_PROXY=*", f"KUBECACHEDIR={self.directory}/kubectl-cache"),
            *("nsenter", f"-t{self.hub.pid}", "--net"),
            str(program),
            f"--kubeconfig={self.directory}/admin.conf",
            *map(str, arguments),
        ]

    def kubectl(self, *arguments: object, stdin: str = "", check: bool = True) -> str:
        return run(*self.wrap_kubectl(*arguments), stdin=stdin, check=check)

    def get(self, *arguments: object) -> Any:
        """Return the object that `kubectl get` prints, or the items if it prints a list."""
        found = json.loads(self.kubectl("get", "--output=json", *arguments))
        return found.get("items", found)

    def apply(self, *manifests: str | dict[str, Any]) -> None:
        """Apply YAML texts and objects."""
        texts = [each if isinstance(each, str) else json.dumps(each) for each in manifests]
        self.kubectl("apply", "--filename=-", stdin="---\n" + "\n---\n".join(texts))

    def wait(self, *arguments: object) -> None:
        self.kubectl("wait", f"--timeout={TIMEOUT_S}s", *arguments)

    def start_api_server(self) -> None:
        self.hub.start(
            "kube-apiserver",
            "--etcd-servers=http://127.0.0.1:2379",
            f"--advertise-address={self.api_address}",
            "--tls-cert-file=/etc/api.crt",
            "--tls-private-key-file=/etc/api.key",
            "--token-auth-file=/etc/tokens",
            "--authorization-mode=Node,RBAC",
            "--enable-admission-plugins=NodeRestriction",
            "--allow-privileged",
            "--service-account-issuer=https://kubernetes.default.svc",
            "--service-account-key-file=/etc/api.key",
            "--service-account-signing-key-file=/etc/api.key",
            f"--service-cluster-ip-range={self.service_range}",
            "--kubelet-preferred-address-types=InternalIP",
        )
        wait_until(lambda: self.kubectl("get", "--raw=/readyz"), "the API server")

    def stop_api_server(self) -> None:
        self.hub.stop("kube-apiserver")

    # Nodes and other hosts.

    def add_node(self, name: str) -> Host:
        """Boot a node and wait until it has a Node. A node that was powered off keeps its disk."""
        node = self._boot_node(name)
        self._join(node)
        return node

    def add_plain_host(self, name: str, address: str) -> Host:
        """Boot a host on the nodes' network that has the machine's programs and is not a Node."""
        host = self.host(name)
        host.boot([])
        self.connect(host, address)
        return host

    def power_off(self, name: str, *, erase: bool = False) -> None:
        """Stop a host without warning; its Node remains. ``erase`` also deletes its disk."""
        self.hub.run("ip", "link", "delete", name, check=False)
        self.host(name).power_off()
        if erase:
            shutil.rmtree(self.host(name).directory, ignore_errors=True)

    def connect(self, host: Host, address: str) -> None:
        """Connect a host to the hub's switch, whose port has the host's name.

        In each of the cluster's families, the host gets the address that ends like ``address``.
        """
        number = int(re.split("[.:]", address)[-1])
        # A constant MAC address keeps the other hosts' ARP caches valid across a power cycle.
        self._create_veth_pair(host, f"02:00:cb:00:71:{number:02x}")
        self.hub.run("ip", "link", "set", host.name, "master", "lan")
        for family in self.families:
            self._configure_lan_host(host, number, family)

    def load_image(self, name: str, image: Image) -> bool:
        """Import an image on all nodes, including later ones. Return False if it was unchanged."""
        layers = [str(layer) for layer in image.layers]
        loaded = self._read_settings()["images"]
        self._update_settings(images=loaded | {name: [image.config, layers]})
        map_concurrently(lambda node: image.import_into(node, name), self.nodes)
        return name not in loaded or loaded[name][1] != layers

    def set_proxy_mode(self, mode: str) -> None:
        """Restart kube-proxy in another mode. It removes the rules of the former mode itself."""
        if mode != self._read_settings()["proxy_mode"]:
            self._update_settings(proxy_mode=mode)
            self._publish_proxy_config()
            map_concurrently(lambda node: node.stop("kube-proxy"), self.nodes)
            map_concurrently(self._start_proxy, self.nodes)

    # The steps that depend on the installer.

    def _start_control_plane(self) -> None:
        """Start the control plane, and write admin.conf to the cluster's directory."""
        self._create_credentials()
        self.hub.start("etcd", "--data-dir=/var/lib/etcd", "--unsafe-no-fsync")
        self.start_api_server()
        self.hub.start("kube-scheduler", *_CONTROLLER_OPTIONS)
        self._start_controller_manager()
        self._publish_proxy_config()

    def _join(self, node: Host) -> None:
        """Start the kubelet and kube-proxy on a host that `_boot_node` has prepared."""
        config = KUBELET_CONFIG | {"clusterDNS": [get_dns_address(self.families[0])]}
        node.write("/etc/kubelet.json", json.dumps(config))
        node.write("/etc/kubelet.conf", self._format_kubeconfig(f"system:node:{node.name}"))
        node.write("/etc/proxy.conf", self._format_kubeconfig("system:kube-proxy"))
        self._start_kubelet(node)
        self._start_proxy(node)

    def _install_dns(self) -> None:
        manifest = (_HERE / "coredns.yaml").read_text()
        self.apply(manifest.replace(DNS_ADDRESS, get_dns_address(self.families[0])))

    def _start_controller_manager(self) -> None:
        self.hub.start(
            "kube-controller-manager",
            *_CONTROLLER_OPTIONS,
            "--root-ca-file=/etc/api.crt",
            "--service-account-private-key-file=/etc/api.key",
            f"--cluster-cidr={self.pod_range}",
            f"--service-cluster-ip-range={self.service_range}",
        )

    def _start_kubelet(self, node: Host) -> None:
        """Start the kubelet, and wait until its Node has an address of each family."""
        addresses = [get_node_address(node.name, family) for family in self.families]
        options = ["--config=/etc/kubelet.json", "--kubeconfig=/etc/kubelet.conf"]
        if 6 in self.families:  # A kubelet detects only one address, and prefers IPv4.
            options.append(f"--node-ip={','.join(addresses)}")
        node.start("kubelet", *options)

        def is_registered() -> bool:
            reported = self.get("node", node.name)["status"].get("addresses", [])
            return set(addresses) <= {each["address"] for each in reported}

        wait_until(is_registered, f"the Node {node}")

    # Hosts and their network.

    def _boot_node(self, name: str) -> Host:
        """Boot a host that meets Kubernetes' prerequisites, with containerd and all images."""
        node = self._boot(name)
        self.connect(node, get_node_address(name))
        for family in self.families:
            _enable_forwarding(node, family)
        node.write("/etc/containerd.toml", _CONTAINERD_CONFIG)
        node.start("containerd", "--config=/etc/containerd.toml")
        wait_until(lambda: node.path("/run/containerd/containerd.sock").exists(), "containerd")
        for image_name, (config, layers) in self._read_settings()["images"].items():
            Image(config, tuple(map(Path, layers))).import_into(node, image_name)
        return node

    def _boot(self, name: str) -> Host:
        host = self.host(name)
        host.boot([ENGINES / "programs", ENGINES / "host-root"])
        if not host.path("/etc/machine-id").exists():
            host.write("/etc/machine-id", secrets.token_hex(16))
        host.write("/etc/resolv.conf", f"nameserver {get_outside_address(self.families[0])}\n")
        return host

    def _start_network(self) -> None:
        self._boot("hub")
        self._boot("out")
        self._create_veth_pair(self.outside, "02:00:00:00:00:01")
        self.hub.shell("ip link add lan address 02:00:00:00:00:02 type bridge")
        _set_up_without_dad(self.hub, "lan")
        for family in self.families:
            self._configure_router(family)

    def _configure_router(self, family: int) -> None:
        """Route between the nodes and `out`, which has no route to the pod range."""
        gateway = _format_address(_OUTSIDE_RANGES[family], 1)
        _add_address(self.hub, "lan", get_hub_address(family))
        _add_address(self.hub, "out", gateway)
        _enable_forwarding(self.hub, family)
        _add_address(self.outside, "eth0", get_outside_address(family))
        self.outside.run("ip", "route", "add", get_lan_range(family), "via", gateway)

    def _configure_lan_host(self, host: Host, number: int, family: int) -> None:
        _add_address(host, "eth0", get_lan_address(number, family))
        host.run("ip", "route", "add", "default", "via", get_hub_address(family))

    def _create_veth_pair(self, host: Host, mac: str) -> None:
        peer = ("peer", "eth0", "address", mac, "netns", host.pid)
        link = ("link", "add", host.name, "type", "veth", *peer)
        run("nsenter", f"-t{self.hub.pid}", "--net", "ip", *link)
        _set_up_without_dad(self.hub, host.name)
        _set_up_without_dad(host, "eth0")

    def _create_credentials(self) -> None:
        addresses = (self.api_address, get_service_address(1, self.families[0]))
        run(
            *("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=test"),
            *("-keyout", self.hub.path("/etc/api.key"), "-out", self.hub.path("/etc/api.crt")),
            *("-addext", "subjectAltName=" + ",".join(f"IP:{each}" for each in addresses)),
        )
        groups = {"admin": "system:masters", "system:kube-proxy": "proxies"}
        groups |= {f"system:node:{name}": "system:nodes" for name in NODE_NAMES}
        tokens = {user: secrets.token_hex(16) for user in groups}
        self._update_settings(tokens=tokens)
        rows = [f"{tokens[user]},{user},{user},{group}\n" for user, group in groups.items()]
        self.hub.write("/etc/tokens", "".join(rows))
        self.hub.write("/etc/admin.conf", self._format_kubeconfig("admin"))
        (self.directory / "admin.conf").write_text(self._format_kubeconfig("admin"))

    def _format_kubeconfig(self, user: str) -> str:
        authority = base64.b64encode(self.hub.path("/etc/api.crt").read_bytes()).decode()
        url = f"https://{format_endpoint(self.api_address, 6443)}"
        server = {"server": url, "certificate-authority-data": authority}
        config = {
            "clusters": [{"name": "test", "cluster": server}],
            "users": [{"name": "test", "user": {"token": self._read_settings()["tokens"][user]}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        return json.dumps(config)

    def _format_proxy_config(self) -> str:
        """Return kube-proxy's configuration. The conntrack table's size is the whole machine's."""
        settings = self._read_settings()
        return (
            "apiVersion: kubeproxy.config.k8s.io/v1alpha1\n"
            "kind: KubeProxyConfiguration\n"
            f"bindAddress: {json.dumps('::' if self.families[0] == 6 else '0.0.0.0')}\n"
            "clientConnection:\n  kubeconfig: /etc/proxy.conf\n"
            f"clusterCIDR: {settings['pod_range'] or json.dumps('')}\n"
            "conntrack:\n  maxPerCore: 0\n"
            f"mode: {settings['proxy_mode']}\n"
            "oomScoreAdj: 0\n"
        )

    def _publish_proxy_config(self) -> None:
        """Create the ConfigMap from which kubeadm's kube-proxy reads its configuration."""
        metadata = {"name": "kube-proxy", "namespace": "kube-system"}
        data = {"config.conf": self._format_proxy_config()}
        self.apply({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data})

    def _start_proxy(self, node: Host) -> None:
        node.write("/etc/proxy.yaml", self._format_proxy_config())
        node.start("kube-proxy", "--config=/etc/proxy.yaml")
        health = "http://127.0.0.1:10256/livez"
        wait_until(lambda: node.run("wget", "-qO-", health), f"kube-proxy on {node}")

    def _read_settings(self) -> dict[str, Any]:
        file = self.directory / "settings.json"
        return json.loads(file.read_text()) if file.exists() else {}

    def _update_settings(self, **changes: object) -> None:
        (self.directory / "settings.json").write_text(json.dumps(self._read_settings() | changes))

    def _remove_directory(self) -> bool:
        shutil.rmtree(self.directory, ignore_errors=True)
        return not self.directory.exists()


def _add_address(host: Host, device: str, address: str) -> None:
    suffix = "/64 nodad" if ":" in address else "/24"
    host.shell(f"ip address add {address}{suffix} dev {device}")


def _set_up_without_dad(host: Host, device: str) -> None:
    """Set a device up. The add-on's devices keep the default for DAD, as on a real node."""
    # A router cannot solicit a neighbour while its link-local address is tentative.
    host.shell(f"echo 0 >/proc/sys/net/ipv6/conf/{device}/accept_dad; ip link set {device} up")


def _enable_forwarding(host: Host, family: int) -> None:
    host.shell(f"echo 1 >/proc/sys/{_FORWARDING_SYSCTLS[family]}")
