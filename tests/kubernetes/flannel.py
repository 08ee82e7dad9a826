"""Flannel with its backend `vxlan` on a test cluster: the real programs, or an emulation.

If FLANNEL_DIR names a directory with static builds of `flanneld` and of the CNI plugin `flannel`,
the Nodes run those. Otherwise they run two scripts that create the same state as Flannel 0.28.
`assert_installed` checks that state in both cases, so a run with the real programs validates the
scripts.
"""

import json
import os
import shutil
from ipaddress import IPv4Network
from pathlib import Path

from kubernetes.cluster import NODE_NAMES, Cluster, get_node_address, get_pod_range
from kubernetes.hosts import Host
from kubernetes.images import BUSYBOX_IMAGE

_REAL_PROGRAMS = os.environ.get("FLANNEL_DIR")
_RANGE = get_pod_range()
_MTU = 1450
_SUBNET_FILE = "/run/flannel/subnet.env"
_CONFLIST = {
    "name": "cbr0",
    "cniVersion": "0.3.1",
    "plugins": [
        {"type": "flannel", "delegate": {"hairpinMode": True, "isDefaultGateway": True}},
        {"type": "portmap", "capabilities": {"portMappings": True}},
    ],
}
_START = """cp /opt/flannel/flannel /opt/cni/bin
cp /etc/kube-flannel/cni-conf.json /etc/cni/net.d/10-flannel.conflist
export PATH=/usr/sbin:/usr/bin NODE_NAME=`hostname`
cd /etc/kube-flannel
exec /opt/flannel/flanneld --ip-masq --kube-subnet-mgr --kubeconfig-file=kubeconfig
"""
# Like the real plugin, it needs the subnet file only for ADD, and deletes only what it has added.
_PLUGIN = f"""#!/bin/sh -e
saved=/var/lib/cni/flannel/$CNI_CONTAINERID
case $CNI_COMMAND in
ADD) . {_SUBNET_FILE}; mkdir -p /var/lib/cni/flannel; cp /opt/flannel/delegate.json "$saved"
  exec /opt/cni/bin/bridge <"$saved";;
DEL) [ ! -e "$saved" ] || {{ /opt/cni/bin/bridge <"$saved"; rm "$saved"; }};;
*) exec /opt/cni/bin/bridge;;
esac
"""


def get_subnet(node: Host) -> IPv4Network:
    """Return the podCIDR of a Node."""
    return list(IPv4Network(_RANGE).subnets(new_prefix=24))[NODE_NAMES.index(node.name)]


def prepare_nodes(cluster: Cluster) -> None:
    """Give each Node a podCIDR, and the files that Flannel's image and ConfigMap would provide."""
    for node in cluster.nodes:
        patch = json.dumps({"spec": {"podCIDR": str(get_subnet(node))}})
        cluster.kubectl("patch", "node", node.name, f"--patch={patch}")
        node.shell("cp /usr/lib/cni/bridge /usr/lib/cni/host-local /opt/cni/bin")
        network = {"Network": _RANGE, "Backend": {"Type": "vxlan"}}
        node.write("/etc/kube-flannel/net-conf.json", json.dumps(network))
        node.write("/etc/kube-flannel/cni-conf.json", json.dumps(_CONFLIST))
        node.write("/etc/kube-flannel/kubeconfig", (cluster.directory / "admin.conf").read_text())
        node.write("/opt/flannel/delegate.json", json.dumps(_build_delegate(node)))
        scripts = {"flanneld": _format_daemon(cluster, node), "flannel": _PLUGIN}
        for name, script in scripts.items():
            node.write(f"/opt/flannel/{name}", script, 0o755)
            if _REAL_PROGRAMS:
                shutil.copy(Path(_REAL_PROGRAMS, name), node.path("/opt/flannel"))


def format_manifest() -> str:
    """Return Flannel's namespace and DaemonSet, whose pods run the programs on their hosts."""
    container = {
        "name": "kube-flannel",
        "image": BUSYBOX_IMAGE,
        "command": ["nsenter", "-t1", "-m", "/bin/sh", "-ec", _START],
        "securityContext": {"privileged": True},
        "readinessProbe": {
            "exec": {"command": ["test", "-e", f"/proc/1/root{_SUBNET_FILE}"]},
            "periodSeconds": 2,
            "timeoutSeconds": 10,
        },
    }
    pod = {
        "hostNetwork": True,
        "hostPID": True,
        "tolerations": [{"operator": "Exists", "effect": "NoSchedule"}],
        "containers": [container],
    }
    labels = {"app": "flannel"}
    daemon_set = {
        "apiVersion": "apps/v1",
        "kind": "DaemonSet",
        "metadata": {"name": "kube-flannel-ds", "namespace": "kube-flannel"},
        "spec": {
            "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": pod},
        },
    }
    namespace = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "kube-flannel"}}
    return json.dumps({"apiVersion": "v1", "kind": "List", "items": [namespace, daemon_set]})


def assert_installed(cluster: Cluster, node: Host) -> None:
    """Assert that a Node with a running pod has Flannel's devices, routes, rules and files."""
    subnet = get_subnet(node)
    [device] = json.loads(node.run("ip", "-details", "-json", "address", "show", "flannel.1"))
    vxlan = device["linkinfo"]["info_data"]
    assert (device["mtu"], device["addr_info"][0]["local"]) == (_MTU, str(subnet[0]))
    assert (vxlan["id"], vxlan["port"], vxlan["learning"]) == (1, 8472, False)
    routes = {f"{subnet} dev cni0 proto kernel scope link src {subnet[1]}"}
    routes |= {_format_route(other) for other in cluster.nodes if other.name != node.name}
    assert {*map(str.strip, node.run("ip", "route", "show", "root", _RANGE).splitlines())} == routes
    for table, rules in _list_rules(node).items():
        listed = node.run("iptables", "-t", table, "-S").splitlines()
        assert [rule for rule in listed if "FLANNEL" in rule] == rules
    assert node.path(_SUBNET_FILE).read_text() == _format_subnet_file(node)
    saved = next(node.path("/var/lib/cni/flannel").iterdir())
    assert json.loads(saved.read_text()) == _build_delegate(node)


def _build_delegate(node: Host) -> dict[str, object]:
    """Return the configuration that Flannel's plugin passes to the plugin `bridge`."""
    ranges = [[{"subnet": str(get_subnet(node))}]]
    return {
        **dict.fromkeys(("hairpinMode", "isDefaultGateway", "isGateway"), True),
        "cniVersion": "0.3.1",
        "name": "cbr0",
        "type": "bridge",
        "ipMasq": False,
        "mtu": _MTU,
        "ipam": {"type": "host-local", "ranges": ranges, "routes": [{"dst": _RANGE}]},
    }


def _format_subnet_file(node: Host) -> str:
    values = {"NETWORK": _RANGE, "SUBNET": f"{get_subnet(node)[1]}/24", "MTU": _MTU}
    return "".join(f"FLANNEL_{k}={v}\n" for k, v in (values | {"IPMASQ": "true"}).items())


def _format_route(node: Host) -> str:
    return f"{get_subnet(node)} via {get_subnet(node)[0]} dev flannel.1 onlink"


def _format_mac(node: Host) -> str:
    return f"02:00:00:00:01:{NODE_NAMES.index(node.name):02x}"


def _list_rules(node: Host) -> dict[str, list[str]]:
    """Return Flannel's chains and rules by table, as `iptables -S` prints them."""
    subnet = get_subnet(node)
    masq, forward = (f'-m comment --comment "flanneld {name}" -j' for name in ("masq", "forward"))
    nat = (
        f"-m mark --mark 0x4000/0x4000 {masq} RETURN",
        f"-s {subnet} -d {_RANGE} {masq} RETURN",
        f"-s {_RANGE} -d {subnet} {masq} RETURN",
        f"! -s {_RANGE} -d {subnet} {masq} RETURN",
        f"-s {_RANGE} ! -d 224.0.0.0/4 {masq} MASQUERADE --random-fully",
        f"! -s {_RANGE} -d {_RANGE} {masq} MASQUERADE --random-fully",
    )
    return {
        "nat": [
            "-N FLANNEL-POSTRTG",
            f"-A POSTROUTING {masq} FLANNEL-POSTRTG",
            *(f"-A FLANNEL-POSTRTG {rule}" for rule in nat),
        ],
        "filter": [
            "-N FLANNEL-FWD",
            f"-A FORWARD {forward} FLANNEL-FWD",
            *(f"-A FLANNEL-FWD {side} {_RANGE} {forward} ACCEPT" for side in ("-s", "-d")),
        ],
    }


def _format_daemon(cluster: Cluster, node: Host) -> str:
    """Return the script that emulates flanneld. Like flanneld, it removes nothing when it exits."""
    lines = [
        "#!/bin/sh -e",
        f"ip link add flannel.1 up address {_format_mac(node)} mtu {_MTU} type vxlan id 1 "
        f"local {get_node_address(node.name)} dev eth0 dstport 8472 nolearning",
        f"ip address add {get_subnet(node)[0]}/32 dev flannel.1",
    ]
    for other in (each for each in cluster.nodes if each.name != node.name):
        lines += [
            f"ip neighbour add {get_subnet(other)[0]} lladdr {_format_mac(other)} dev flannel.1",
            f"bridge fdb add {_format_mac(other)} dev flannel.1 dst {get_node_address(other.name)}",
            f"ip route add {_format_route(other)}",
        ]
    for table, (chain, *rules) in _list_rules(node).items():
        iptables = f"iptables -t {table}"
        lines.append(f"{iptables} {chain} || true")
        lines += (f"{iptables} -C {rule[3:]} || {iptables} {rule}" for rule in rules)
    lines += [
        f"mkdir -p /run/flannel; printf '{_format_subnet_file(node)}' >{_SUBNET_FILE}",
        "exec sleep inf",
    ]
    return "\n".join(lines)
