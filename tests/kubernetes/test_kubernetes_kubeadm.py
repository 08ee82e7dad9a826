"""The guides' commands for kubeadm work as written, on hosts that have no cluster yet.

The tests of a class share their hosts. Pytest collects them only with CLUSTER_INSTALLER=kubeadm.
"""

import json
import re
import shutil
from ipaddress import ip_address, ip_interface, ip_network
from itertools import product

import pytest

from kubernetes.addon import DEFAULT_NODES, MANIFEST, AddOn, is_ready
from kubernetes.cluster import PROXY_MODES, get_node_address, get_outside_address, get_pod_range
from kubernetes.hosts import CommandError, wait_until
from kubernetes.images import MESHNET_IMAGE, build_meshnet_image, create_busybox_image
from kubernetes.kubeadm import CONTROL_PLANE, PROXY, KubeadmCluster
from kubernetes.machine import read_machine_settings
from kubernetes.policies import build_policy
from kubernetes.workloads import SERVE, build_pod, fetch, locate_pod, start_pod, wait_for_response
from support.matrix import deep_only
from support.pages import page, section

pytestmark = deep_only

WEB = {"app": "everywhere"}


def list_blocks(guide, heading):
    """Return the shell blocks of a guide's section."""
    return re.findall(r"```sh\n(.*?)```", section(page(f"guides/{guide}"), heading), re.DOTALL)


INIT_IPV4, PREPARE_IPV6, INIT_DUAL_STACK, PRINT_JOIN = list_blocks(
    "kubernetes.md", "Create a cluster with kubeadm"
)
INSTALL = list_blocks("kubernetes.md", "Install the add-on")
CHECK, CHECK_IPV6, END_CHECK = list_blocks("kubernetes.md", "Check the network")
RESET, CLEAN_UP = list_blocks("kubernetes.md", "Reset a Node with kubeadm")


class Operator:
    """Follows the guides on the hosts, and checks the result with a web server on each Node."""

    def __init__(self, cluster):
        self.cluster, self.add_on = cluster, AddOn(cluster)
        self.init = INIT_DUAL_STACK if 6 in cluster.families else INIT_IPV4

    @property
    def ranges(self):
        text = re.search(r"--pod-network-cidr=(\S+)", self.init)[1]
        return [*map(ip_network, text.split(","))]

    def run(self, commands):
        """Run commands on the control plane's host, in a directory that has deploy/kubernetes."""
        export = PRINT_JOIN.splitlines()[0]
        return self.cluster.host(CONTROL_PLANE).shell(f"cd /root\n{export}\n{commands}")

    def create_cluster(self):
        """Run `kubeadm init`, install the add-on, and join the workers, with a check after each."""
        host = self.cluster.host(CONTROL_PLANE)
        shutil.copytree(MANIFEST.parent, host.path("/root/deploy/kubernetes"), dirs_exist_ok=True)
        self._prepare(CONTROL_PLANE)
        host.shell(self.init)
        for block in INSTALL:
            self.run(block)
        self.cluster.apply(build_daemon_set())
        self.create_services("everywhere")
        self.check(CONTROL_PLANE)
        for name in DEFAULT_NODES[1:]:
            self.join(name)
        self.check(*DEFAULT_NODES)

    def join(self, name):
        self._prepare(name)
        self.cluster.host(name).shell(self.run(PRINT_JOIN))

    def reset(self, name):
        for line in RESET.replace("NODE", name).splitlines():
            (self.run if line.startswith("kubectl") else self.cluster.host(name).shell)(line)

    def clean_up(self, name):
        removal, reboot = CLEAN_UP.splitlines()
        assert reboot == "reboot"
        self.cluster.host(name).shell(removal)
        self.cluster.reboot(name)

    def create_services(self, prefix):
        """Create the Service PREFIX-ipvN for each family, with all web servers as its backends."""
        for family in self.cluster.families:
            spec = {"selector": WEB, "ports": [{"port": 80}], "ipFamilies": [f"IPv{family}"]}
            metadata = {"name": f"{prefix}-ipv{family}"}
            service = {"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec}
            self.cluster.apply(service)

    def check(self, *nodes, prefix="everywhere"):
        """Check a cluster of exactly these Nodes, and return their web servers."""
        pods = wait_until(lambda: self._locate_servers(nodes), f"a web server on each of {nodes}")
        for client, pod_range in product(pods, self.ranges):
            family = pod_range.version
            source = client.get_address(family)
            assert ip_address(source) in pod_range
            for server in set(pods) - {client}:
                response = wait_for_response(client, server.get_address(family))
                assert response == (server.name, source)
            wait_for_backends(client, f"{prefix}-ipv{family}", {pod.name for pod in pods})
            egress = wait_for_response(client, get_outside_address(family))
            assert egress == ("out", get_node_address(client.node.name, family))
        wait_until(lambda: self._check_mesh(nodes), "a mesh without troubles or leaks", 300)
        return pods

    def _prepare(self, name):
        # n2 gets no --node-ip, which the guide describes as optional.
        if 6 in self.cluster.families and name != "n2":
            commands = PREPARE_IPV6
            for family in self.cluster.families:
                example = get_node_address(CONTROL_PLANE, family)
                commands = commands.replace(example, get_node_address(name, family))
            self.cluster.host(name).shell(commands)

    def _locate_servers(self, nodes):
        found = self.cluster.get("pods", f"--selector=app={WEB['app']}")
        assert sorted(pod["spec"].get("nodeName", "") for pod in found) == sorted(nodes)
        assert all(map(is_ready, found))
        return [locate_pod(self.cluster, pod) for pod in found]

    def _check_mesh(self, nodes):
        """Assert that only these Nodes and their pods have addresses, and that all are healthy."""
        pods = self.cluster.get("pods", "--all-namespaces")
        assert all(map(is_ready, [*pods, *self.cluster.get("nodes")]))
        attached = [pod for pod in pods if not pod["spec"].get("hostNetwork")]
        reports = {name: self.add_on.call(name, "/v1/report") for name in nodes}
        for name, report in reports.items():
            assert self.add_on.list_troubles(name) == set()
            assert self.add_on.list_direct_peers(name) == set(nodes) - {name}
            owners = report["ipam"]["owners"]
            assert set(owners) <= {each["name"] for each in reports.values()}
            assert sum(owners.values()) == self.ranges[0].num_addresses
            assert len(self.add_on.call(name, "/v1/endpoints")) == len(nodes) + len(attached)
            local = {pod["status"]["podIP"] for pod in attached if pod["spec"]["nodeName"] == name}
            uses = self.add_on.call(name, "/v1/ipam")["uses"]
            allocated = {str(ip_interface(use["address"]).ip) for use in uses}
            assert allocated == local | self._list_bridge_addresses(name)
        return True

    def _list_bridge_addresses(self, name):
        output = self.cluster.host(name).run("ip", "-4", "-j", "address", "show", "meshbr0")
        return {each["local"] for each in json.loads(output)[0]["addr_info"]}


def build_daemon_set():
    """Return a web server for each Node. A drain keeps it, so `kubeadm reset` has to stop it."""
    spec = build_pod("", "", ports=[{"containerPort": 80, "hostPort": 8080}])["spec"]
    template = {
        "metadata": {"labels": WEB},
        "spec": spec | {"tolerations": [{"key": "node-role.kubernetes.io/control-plane"}]},
    }
    return {
        "apiVersion": "apps/v1",
        "kind": "DaemonSet",
        "metadata": {"name": WEB["app"]},
        "spec": {"selector": {"matchLabels": WEB}, "template": template},
    }


def wait_for_backends(client, service, backends):
    """Call a Service by name, through CoreDNS, until each backend has responded."""
    seen = set()

    def has_seen_all():
        seen.update(fetch(client, service).backend for _ in backends)
        return seen >= backends

    wait_until(has_seen_all, f"all backends of {service} to respond to {client.name}")


@pytest.fixture(scope="class")
def cluster(request):
    """Hosts that are ready for kubeadm, with the class's families and the guides' images."""
    settings = read_machine_settings()
    with KubeadmCluster.create_temporary() as cluster:
        image = build_meshnet_image(cluster.scratch, quick=True)
        cluster.boot_hosts(families=request.cls.families)
        cluster.load_image(MESHNET_IMAGE, image)
        busybox = re.search(r"--image (\S+)", CHECK)[1]
        cluster.load_image(f"docker.io/library/{busybox}", create_busybox_image(cluster.scratch))
        cluster.outside.start("sh", "-c", SERVE)
        yield cluster
    after = read_machine_settings()
    assert {path: after.get(path) for path in settings} == settings, "the machine was changed"


@pytest.fixture(scope="class")
def operator(cluster):
    operator = Operator(cluster)
    operator.create_cluster()
    return operator


class TestIpv4:
    """`TestDualStack` inherits this test, and adds the commands that depend on no family."""

    families = (4,)

    def test_the_guides_check_of_the_network_passes(self, cluster, operator):
        for line in (CHECK + (CHECK_IPV6 if 6 in cluster.families else "")).splitlines():
            if " wget " in line:  # kube-proxy and CoreDNS converge asynchronously.
                wait_until(lambda line=line: operator.run(line) == "hello\n", line)
            else:
                operator.run(line)
        operator.run(END_CHECK)
        operator.check(*DEFAULT_NODES)


class TestDualStack(TestIpv4):
    families = (4, 6)

    def test_a_reset_host_joins_again_immediately(self, cluster, operator):
        operator.reset("n3")
        operator.join("n3")
        operator.check(*DEFAULT_NODES)

    def test_a_new_cluster_on_reset_hosts_inherits_no_range_and_no_peer(self, cluster, operator):
        [reset] = (line for line in RESET.splitlines() if line.startswith("kubeadm"))
        for node in reversed(cluster.nodes):
            node.shell(reset)
        for former in operator.ranges:
            operator.init = operator.init.replace(str(former), get_pod_range(former.version))
        operator.create_cluster()

    def test_a_reset_host_joins_again_after_its_peer_was_removed(self, cluster, operator):
        operator.reset("n3")
        operator.check("n1", "n2")
        operator.join("n3")
        operator.check(*DEFAULT_NODES)

    def test_a_host_is_clean_after_the_guides_steps_and_joins_again(self, cluster, operator):
        operator.reset("n3")
        operator.clean_up("n3")
        traces = "ip address; nft list ruleset; find /etc /opt /run /var/lib -xdev -maxdepth 3"
        assert "mesh" not in cluster.host("n3").shell(traces)
        operator.join("n3")
        operator.check(*DEFAULT_NODES)

    @pytest.mark.parametrize("mode", PROXY_MODES)
    def test_kube_proxy_restarts_beside_our_tables(self, cluster, operator, mode):
        """An old nft can crash on the sets that a newer one has created, even in other tables."""
        assert "v1.0.6" in cluster.kubectl("exec", *PROXY, "--", "nft", "--version")
        client = start_pod(cluster, "client", "n2")
        sources = [{"podSelector": {"matchLabels": WEB}}, {"ipBlock": {"cidr": "192.0.2.0/24"}}]
        rules = [{"from": sources, "ports": [{"port": 80, "endPort": 90}]}]
        spec = {"podSelector": {"matchLabels": WEB}, "ingress": rules}
        targets = [f"everywhere-ipv{family}" for family in cluster.families]
        for target in targets:
            wait_for_response(client, target)
        cluster.apply(build_policy("web", "default", spec))
        try:
            for node in cluster.nodes:
                wait_until(lambda n=node: "policy" in n.run("nft", "list tables inet"), "the rules")
            cluster.set_proxy_mode(mode)
            cluster.restart_proxy()
            # Only the new kube-proxy can have written the rules of these Services.
            operator.create_services(mode)
            operator.check(*DEFAULT_NODES, prefix=mode)
            for target in targets:
                with pytest.raises(CommandError):
                    fetch(client, target)
            for pod in cluster.get("-nkube-system", "pods", "--selector=k8s-app=kube-proxy"):
                name = ("-nkube-system", pod["metadata"]["name"])
                assert f"Using {mode} Proxier" in cluster.kubectl("logs", *name)
                assert pod["status"]["containerStatuses"][0]["restartCount"] == 0
                assert "meshnet" in cluster.kubectl("exec", *name, "--", "nft", "list", "ruleset")
        finally:
            cluster.kubectl("delete", "networkpolicy/web", "pod/client")
