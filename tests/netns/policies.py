"""Helpers for network policy tests: labelled containers, pods, and native policy files.

    one, two = start_hosts(site, "vxlan")
    db, api = attach_labelled(one, site.box(), service="db"), attach_labelled(two, site.box())
    apply_policy(one, '[db]\\nselect = "service=db"\\naccept = []')

`netns.probes` probes the connections.
"""

from pathlib import Path

from meshnet.cli.lab.hosts import UNDERLAY_IPV4
from meshnet.client import Client
from meshnet.containers.veth import open_veth
from meshnet.features.cni.handlers import dispatch
from meshnet.features.cni.protocol import parse_call
from netns.attaching import AUTO
from netns.plugins import get_netns_path
from netns.probes import TIMEOUT_S
from netns.tools import in_namespace, wait_until
from support.kubernetes_api import MockApiServer
from support.kubernetes_objects import make_namespace

DATA_PATHS = {
    "user": ("--fastpath", "off"),
    "vxlan": ("--fastpath", "vxlan", "--trusted-subnets", str(UNDERLAY_IPV4)),
}
"""The node options that select each data path."""
_API_ADDRESS = str(UNDERLAY_IPV4[254])


def start_hosts(site, data_path="user", *options):
    """Start two nodes with IPAM, and wait until their connection uses ``data_path``."""
    hosts = site.pair(*DATA_PATHS[data_path], *options)
    wait_for_data_path(hosts, data_path)
    return hosts


def wait_for_data_path(hosts, data_path):
    expected = ["direct" if data_path == "user" else "fastpath"] * (len(hosts) - 1)

    def is_in_use():
        return all([row["path"] for row in h.report()["connections"]] == expected for h in hosts)

    wait_until(is_in_use, TIMEOUT_S, f"the data path {data_path}")


def attach_labelled(host, box, *addresses, name="", network="", **labels):
    """Attach ``box`` as a dual-stack container with ``labels``, or replace its labels.

    Sets the box's ``addresses``, and its ``port`` on the bridge.
    """
    client, target = Client(host.api), str(box.pid)
    body = {"id": target, "target": target, "labels": labels, "dns": False}
    body |= {"network": network} if network else {}
    body |= {"addresses": addresses, "wants_ipv6": True, "own_names": [name or f"box-{target}"]}
    with open_veth(Path(f"/proc/{target}/ns/net"), client.call("GET", "/v1/attach")) as veth:
        box.addresses, box.port = veth.connect(client, body)["addresses"], veth.port
    return box


def apply_policy(host, text, *options):
    """Run `meshnet policy apply --prune` on a file with ``text``, and return its output."""
    (path := host.directory / "policy.toml").write_text(text)
    result = host.run_cli("policy", "apply", path, "--prune", *options)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def post_policy(host, text):
    """Replace all native policies through the API, which saves the command's startup time."""
    return host.call_api("POST", "policy/apply", content=text, prune=True, force=True)


def wait_in_force(hosts):
    """Wait until each host has confirmed to the first that it enforces the same native policies."""
    first, *_ = hosts

    def is_confirmed():
        rows = first.call_api("POST", "policy/apply", content="")["hosts"]
        return [row["state"] for row in rows] == ["in-force"] * len(hosts)

    wait_until(is_confirmed, TIMEOUT_S, "all hosts enforce the policies")


def count_subjects(host):
    """Map each NetworkPolicy in force on ``host`` to the number of local pods that it selects."""
    rows = host.call_api("GET", "policy")["network_policies"]
    return {row["name"]: row["subjects"]["count"] for row in rows}


def find_enforcer(host):
    """Return the PID of the node's enforcer process, or None while it has none."""
    return host.report()["policy"]["pid"] or None


def start_api_server(site):
    """Start a mock Kubernetes API server on the underlay's hub, where all hosts reach it."""
    site.underlay.hub.ip(f"addr add {_API_ADDRESS}/{UNDERLAY_IPV4.prefixlen} dev wire")
    server = MockApiServer(site.directory / "kubernetes", host=_API_ADDRESS)
    in_namespace(site.underlay.hub, server.start)
    site.callback(server.stop)
    server.put(make_namespace("kube-system"))
    return server


def start_kubernetes_host(site, server, number, *options, addressing=AUTO):
    """Start the node of the Kubernetes Node ``n<number>``, which must exist on ``server``."""
    options += (*server.node_options(f"n{number}"), "--cni-conf-dir", str(site.directory))
    return site.host(number, *addressing, *options, target=1 if number > 1 else None)


def run_cni(host, command, box, pod, **config):
    """Run a CNI command in-process for the API object ``pod``, and return its result.

    ADD sets the box's ``addresses``. Raises CniError.
    """
    metadata = pod["metadata"]
    arguments = (f"K8S_POD_{key.upper()}={metadata[key]}" for key in ("namespace", "name", "uid"))
    variables = {
        "CNI_COMMAND": command,
        "CNI_CONTAINERID": f"{box.pid:064x}",
        "CNI_NETNS": get_netns_path(box),
        "CNI_IFNAME": "eth0",
        "CNI_ARGS": ";".join(("IgnoreUnknown=1", *arguments)),
    }
    network = {"cniVersion": "1.1.0", "name": "mesh", "type": "meshnet-cni", "kubernetes": True}
    call = parse_call(variables, network | {"api": str(host.api)} | config)
    result = in_namespace(host.namespace, lambda: dispatch(call))
    if command == "ADD":
        box.addresses = [each["address"] for each in result["ips"]]
    return result
