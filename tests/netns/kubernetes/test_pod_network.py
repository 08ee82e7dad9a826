"""The host side of the Kubernetes add-on: its CNI plugin, and its rules beside a service proxy."""

import contextlib
import json
import signal
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from ipaddress import ip_network
from pathlib import Path

import pytest

from meshnet.cli.lab.hosts import Underlay
from meshnet.features.kubernetes.host import (
    find_conflicts,
    find_plugin_troubles,
    find_running_weave,
)
from meshnet.features.kubernetes.leftovers import exclude_leftovers, find_leftovers
from meshnet.linux.firewall.incremental.writer import GenerationDetector
from meshnet.linux.firewall.nftables import NotificationSocket
from meshnet.linux.routing.local_networks import list_local_networks
from netns.fixtures import tools
from netns.fixtures.pods import PodPlugin, start_node
from netns.fixtures.routing import (
    BRIDGE_FILTERING,
    FORWARDING,
    call,
    delivers,
    get_ruleset,
    receive_all,
)
from netns.fixtures.tools import (
    devices,
    in_namespace,
    set_sysctls,
    tcp_listener,
    udp_socket,
    wait_until,
)
from support.matrix import deep_only
from support.prerequisites import require

pytestmark = pytest.mark.usefixtures("podman_socket")

NODE, OUTSIDE = Underlay.ipv4(1), Underlay.ipv4(3)
# DNAT without masquerading, as kube-proxy applies it if it does not know the range, or for
# `externalTrafficPolicy: Local`. Its Services share their port with a hostPort.
PROXY = """
table ip kube-proxy {{
  chain services {{
    ip daddr 10.96.0.1 tcp dport 8080 dnat to {local}:80
    ip daddr 10.96.0.2 tcp dport 8080 dnat to {remote}:80
    ip daddr {node} tcp dport 30001 dnat to {local}:80
    ip daddr {node} tcp dport 30002 dnat to {remote}:80
  }}
  chain prerouting {{ type nat hook prerouting priority -100; jump services; }}
  chain output {{ type nat hook output priority -100; jump services; }}
}}
"""


@pytest.fixture(scope="module")
def plugin(tmp_path_factory):
    return PodPlugin(tmp_path_factory.mktemp("p"))


def list_host_troubles(host):
    """Return the ids of a node's troubles, except those about its missing API server."""
    return {id_ for id_ in host.troubles() if not id_.startswith("kubernetes-api")}


def test_every_command_and_error_works_in_an_empty_root(site, plugin):
    host, pod, other = start_node(site, 1), site.box(), site.box()
    assert plugin.run(host, "VERSION")["supportedVersions"]
    assert plugin.run(host, "STATUS") is None
    plugin.add(host, pod, 8080)
    assert (len(pod.addresses), pod.result["dns"]) == (1, {})
    assert "inet6" not in pod.run("ip", "addr", "show", "eth0").stdout
    assert plugin.run(host, "CHECK", pod, prevResult=pod.result) is None
    other.ip("link set lo down")
    assert plugin.run(host, "ADD", other, program="loopback", cniVersion="0.3.1")["ips"]
    assert other.reaches("127.0.0.1")
    assert plugin.run(host, "DEL", other, program="loopback") is None

    def publish(port):
        return {"portMappings": [{"hostPort": port, "containerPort": 80}]}

    for code, command, config in (
        (4, "RENAME", {}),
        (1, "ADD", {"cniVersion": "9"}),
        (6, "ADD", {"stdin": b"\xff\xfe{\0"}),
        (6, "ADD", {"stdin": b"\xef\xbb\xbf["}),
        (7, "ADD", {"runtimeConfig": {"mac": "\N{SNOWMAN}"}}),
        (7, "ADD", {"runtimeConfig": publish(6783)}),
        (100, "ADD", {"runtimeConfig": {"ips": pod.addresses}}),
    ):
        assert plugin.run(host, command, other, **config)["code"] == code
    assert "code" in plugin.run(host, "ADD", other, runtimeConfig=publish(8080))
    pod.ip("addr flush dev eth0")
    assert plugin.run(host, "CHECK", pod, prevResult=pod.result)["code"] == 101
    assert plugin.run(host, "GC") is None
    assert devices(pod) == devices(other) == {"lo"}
    other.close()
    assert plugin.run(host, "ADD", other)["code"] == 3
    assert plugin.run(host, "DEL", other) is None


def delegate(plugin, host, command, pod, capability_args, interface="eth0", **config):
    """Call the conflist's plugin as Multus does through libcni, with its version and arguments."""
    [entry] = plugin.conflist["plugins"]
    passed = {key: value for key, value in capability_args.items() if key in entry["capabilities"]}
    arguments = (
        f"IgnoreUnknown=true;K8S_POD_NAMESPACE=shop;K8S_POD_NAME=pod-{pod.pid};"
        f"K8S_POD_INFRA_CONTAINER_ID={pod.pid:064x};K8S_POD_UID={pod.pid};IgnoreUnknown=1"
    )
    variables = {"CNI_IFNAME": interface, "CNI_ARGS": arguments, "CNI_PATH": str(plugin.bin)}
    config |= {"cniVersion": plugin.conflist["cniVersion"], "runtimeConfig": passed}
    return plugin.run(host, command, pod, variables=variables, **config)


def test_multus_can_delegate_the_cluster_network_or_a_further_interface(site, plugin):
    host, first, second = start_node(site, 1), site.box(), site.box()
    ports = {"portMappings": [{"hostPort": 8080, "containerPort": 80, "protocol": "tcp"}]}
    primary = delegate(plugin, host, "ADD", first, ports | {"CNIDeviceInfoFile": "/unused"})
    assert [route["dst"] for route in primary["routes"]] == ["0.0.0.0/0"]
    assert call(site.underlay.hosts[2], first, "0.0.0.0", 80, via=(NODE, 8080)) == OUTSIDE

    second.ip("link add eth0 up type bridge", "addr add 10.88.0.2/16 dev eth0")
    second.ip("route add default via 10.88.0.1")
    requests = {"ips": ["10.32.9.9/12"], "mac": "02:00:00:00:09:09"}
    further = {"interface": "net1", "name": "overlay", "args": {"cni": {"tier": "back"}}}
    result = delegate(plugin, host, "ADD", second, requests, **further)
    [ip] = result["ips"]
    interface = result["interfaces"][ip["interface"]]
    assert (interface["name"], interface["mac"], result["routes"]) == ("net1", requests["mac"], [])
    assert call(first, second, "10.32.9.9") == primary["ips"][0]["address"].partition("/")[0]
    assert "eth0" in second.run("ip", "route", "show", "default").stdout

    for command in ("CHECK", "DEL"):
        assert delegate(plugin, host, command, first, ports, prevResult=primary) is None
        assert delegate(plugin, host, command, second, {}, prevResult=result, **further) is None
    assert (devices(first), devices(second)) == ({"lo"}, {"lo", "eth0"})
    wait_until(lambda: set(host.get_allocations()) == {host.address()}, 30, "the release")


def test_bandwidth_annotations_limit_each_direction(site, plugin):
    probe = "unshare --net tc qdisc add dev lo root tbf rate 1mbit burst 100k limit 100k"
    require("the qdisc tbf", *probe.split())
    host, pod = start_node(site, 1), site.box()
    # containerd passes these for the annotations 2M and 1M.
    limits = {"IngressRate": 2 * 10**6, "EgressRate": 10**6}
    limits |= dict.fromkeys(("IngressBurst", "EgressBurst"), 2**32 - 1)
    result = delegate(plugin, host, "ADD", pod, {"bandwidth": limits})
    address, port = result["ips"][0]["address"].partition("/")[0], result["interfaces"][1]["name"]
    for sender, device, receiver, target, rate in (
        (host.namespace, port, pod, address, 250_000),
        (pod, "eth0", host.namespace, host.address(), 125_000),
    ):
        [qdisc] = json.loads(sender.run("tc", "-j", "qdisc", "show", "dev", device).stdout)
        assert (qdisc["kind"], qdisc["options"]["rate"]) == ("tbf", rate)
        with (
            tcp_listener(receiver, target, 7000) as listener,
            tools.tcp_connection(sender, target, 7000) as outgoing,
            listener.accept()[0] as incoming,
            ThreadPoolExecutor(1) as pool,
        ):
            # The bucket's initial tokens, and those of half a second.
            remaining, started_at = 64 * 1024 + rate // 2, time.monotonic()
            pool.submit(outgoing.sendall, bytes(remaining))
            incoming.settimeout(30)
            while remaining:
                remaining -= len(incoming.recv(remaining))
            assert time.monotonic() - started_at >= 0.45


def test_reboot_fails_status_and_frees_the_old_sandboxes_addresses_and_ports(site, plugin):
    host = start_node(site, 1)
    old = plugin.add(host, site.box(), 8080)
    bridge = old.result["interfaces"][0]["name"]
    assert plugin.run(host, "STATUS") is None
    host.kill()
    old.ip("link delete eth0")
    host.namespace.ip(f"link delete {bridge}")
    host.namespace.nft("flush ruleset")
    for path in host.api.parent.glob(f"{host.api.name}*"):
        path.unlink()
    assert plugin.run(host, "STATUS")["code"] == 51
    assert plugin.run(host, "GC") is plugin.run(host, "DEL", old) is None
    host.start()
    assert plugin.run(host, "STATUS") is None
    new = plugin.add(host, site.box(), 8080)
    assert call(site.underlay.hosts[2], new, "0.0.0.0", 80, via=(NODE, 8080)) == OUTSIDE
    assert set(host.get_allocations()) == {host.address(), new.address}


def test_host_ports_differ_by_host_address_and_protocol(site, plugin):
    host, outside, second_address = start_node(site, 1), site.underlay.hosts[2], "203.0.113.1"
    host.namespace.ip(f"addr add {second_address}/32 dev lo")
    outside.ip(f"route add {second_address} via {NODE}")
    pods = {}
    for address, protocols in ((NODE, "tcp"), (second_address, "tcp"), ("0.0.0.0", "udp sctp")):
        mapping = {"HostPort": 8080, "ContainerPort": 80, "HostIP": address}
        mappings = [mapping | {"Protocol": each} for each in protocols.split()]
        pods[address] = site.box()
        # containerd 1.7 and older ignore `cniVersions`.
        config = {"cniVersion": "1.0.0", "runtimeConfig": {"portMappings": mappings}}
        assert plugin.run(host, "ADD", pods[address], **config)["cniVersion"] == "1.0.0"
    for address in (NODE, second_address):
        assert call(outside, pods[address], "0.0.0.0", 80, via=(address, 8080)) == OUTSIDE
    with udp_socket(pods["0.0.0.0"], port=80) as inbox, udp_socket(outside) as sender:

        def is_delivered():
            sender.sendto(b"datagram", (NODE, 8080))
            return receive_all(inbox, 0.5, limit=1)

        wait_until(is_delivered, 30, "the datagram")


def test_restart_fails_no_command_and_a_long_outage_fails_status(site, plugin):
    host = start_node(site, 1)
    old, new, record = plugin.add(host, site.box()), site.box(), Path(f"{host.api}.seen")
    assert plugin.run(host, "STATUS") is None
    host.kill()
    assert plugin.run(host, "CHECK", old, prevResult=old.result) is None
    assert plugin.run(host, "STATUS") is plugin.run(host, "DEL", old) is None
    record.write_text(str(time.monotonic() - 61))
    assert plugin.run(host, "STATUS")["code"] == 51
    host.start()
    assert plugin.run(host, "STATUS") is None
    host.kill()
    assert plugin.run(host, "STATUS") is None

    host.start()
    host.process.send_signal(signal.SIGSTOP)
    with ThreadPoolExecutor(1) as pool:
        adding = pool.submit(plugin.add, host, new)
        waiting = ("ss", "-xlH", "src", str(host.api))
        wait_until(lambda: host.namespace.run(*waiting).stdout.split()[2] != "0", 30, "a request")
        host.kill()
        host.start()
        assert adding.result().reaches(host.address())
    assert set(host.get_allocations()) == {host.address(), new.address}


@deep_only(cases=["iptables-legacy-off"])
@pytest.mark.parametrize(
    ("iptables", "fast_path"), [("", "off"), ("iptables-nft", "vxlan"), ("iptables-legacy", "off")]
)
def test_services_and_host_ports_work_with_any_forward_policy(site, plugin, iptables, fast_path):
    first, second, outside = site.underlay.hosts
    for namespace in (first, second):
        sysctls = f"{FORWARDING}={int(bool(iptables))}", "net.ipv4.conf.all.rp_filter=1"
        set_sysctls(namespace, f"{BRIDGE_FILTERING}=0", *sysctls)
        if iptables and namespace.run("sh", "-c", f"{iptables} -P FORWARD DROP").returncode:
            pytest.skip(f"not on this machine: {iptables}, or its tables in the kernel")
    first.ip(f"route replace default via {OUTSIDE}")
    options = ("--fastpath", fast_path, "--trusted-subnets", "0.0.0.0/0")
    one, other = start_node(site, 1, *options), start_node(site, 2, *options, target=1)
    path = "direct" if fast_path == "off" else "fastpath"
    for host in (one, other):
        host.connection(lambda row: row["path"] == path)
    remote = plugin.add(other, site.box())
    first.nft(PROXY.format(node=NODE, local=remote.address, remote=remote.address))
    assert call(outside, remote, "0.0.0.0", 80, via=(NODE, 30002)) == one.address()  # No pod yet.

    local, client = plugin.add(one, site.box(), 8080), plugin.add(one, site.box())
    proxy = PROXY.format(node=NODE, local=local.address, remote=remote.address)
    first.nft(f"delete table ip kube-proxy\n{proxy}")
    for source, via, backend, seen in (
        (client, ("10.96.0.1", 8080), local, client.address),
        (client, ("10.96.0.2", 8080), remote, client.address),
        (local, ("10.96.0.1", 8080), local, one.address()),
        (first, ("10.96.0.1", 8080), local, NODE),
        (first, ("10.96.0.2", 8080), remote, one.address()),
        (first, (NODE, 30001), local, NODE),
        (outside, (NODE, 30001), local, OUTSIDE),
        (outside, (NODE, 30002), remote, one.address()),
        (outside, (NODE, 8080), local, OUTSIDE),
        (first, (NODE, 8080), local, NODE),
        (first, ("127.0.0.1", 8080), local, one.address()),
        (client, (NODE, 8080), local, client.address),
        (local, (NODE, 8080), local, one.address()),
        (client, (OUTSIDE, 80), outside, NODE),
        (client, (Underlay.ipv4(2), 80), second, NODE),
    ):
        assert call(source, backend, "0.0.0.0", 80, via=via) == seen, via
    assert one.report()["firewall"]["dropped"] == {"inbound": 0, "outbound": 0}
    assert first.run("sysctl", "-n", BRIDGE_FILTERING).stdout == "0\n"
    assert list_host_troubles(one) == set()
    outside.ip(f"route add 10.32.0.0/12 via {NODE}")
    assert not delivers(outside, local, local.address)

    assert one.run_cli("reset", "--force").returncode == 0
    one.process.wait(20)
    assert "meshnet" not in get_ruleset(one) + first.run("sh", "-c", f"{iptables} -S").stdout


def test_missing_br_netfilter_is_reported_until_the_module_is_loaded(site, plugin, monkeypatch):
    sysctl, modprobe = site.directory / "sysctl", site.directory / "modprobe"
    modprobe.write_text('#!/bin/sh\necho "$1 is not for this test" >&2; exit 1\n')
    modprobe.chmod(0o755)
    program = (
        "from pathlib import Path; from meshnet.linux.firewall import br_netfilter;"
        f"br_netfilter._SYSCTL = Path('{sysctl}'); from meshnet.node.__main__ import main; main()"
    )
    monkeypatch.setattr(tools, "NODE", (sys.executable, "-c", program))
    monkeypatch.setenv("PATH", str(site.directory), prepend=":")
    host, pod = start_node(site, 1), site.box()
    assert "br_netfilter is not for this test" in host.trouble("kubernetes-br-netfilter")["text"]
    for command, code in (("STATUS", 51), ("ADD", 11)):
        error = plugin.run(host, command, pod)
        assert (error["code"], "br_netfilter" in error["msg"]) == (code, True)
    sysctl.touch()
    host.call_api("POST", "firewall/check")
    assert plugin.run(host, "STATUS") is None
    assert "kubernetes-br-netfilter" not in host.troubles()


def test_node_starts_beside_weaves_leftovers_and_its_command_removes_them(site, plugin):
    namespace = site.underlay.hosts[0]
    namespace.ip(
        "link add weave up type bridge",
        "addr add 10.32.0.1/12 dev weave",
        "link add vethwe-bridge up master weave type veth peer name vethwe-datapath",
        "link set vethwe-datapath up",
        "link add vxlan-6784 up type vxlan external dstport 6784",
    )
    (site.directory / "10-weave.conflist").touch()
    with tcp_listener(namespace, "0.0.0.0", 6783):
        assert in_namespace(namespace, lambda: find_running_weave(6783))
    assert not in_namespace(namespace, lambda: find_running_weave(6783))
    host = start_node(site, 1)
    assert not in_namespace(namespace, lambda: find_running_weave(6783))
    command = host.trouble("kubernetes-weave-leftovers")["command"]
    assert namespace.run("sh", "-c", command).returncode == 0
    wait_until(lambda: not list_host_troubles(host), 30, "the troubles to clear")
    assert plugin.add(host, site.box()).reaches(host.address())


def test_nodes_own_bridge_is_no_leftover_of_weave_net(site):
    namespace = site.underlay.hosts[0]
    namespace.ip("link add weave up type bridge")
    assert in_namespace(namespace, lambda: find_conflicts(site.directory, "meshbr0"))
    assert not in_namespace(namespace, lambda: find_conflicts(site.directory, "weave"))


LEFTOVERS = {
    "Flannel": (
        "link add cni0 up type bridge",
        "addr add 10.40.77.1/24 dev cni0",
        "link add flannel.1 up type vxlan id 1 dstport 8472 nolearning",
        "addr add 10.40.77.0/32 dev flannel.1",
        "route add 10.40.1.0/24 via 10.40.1.0 dev flannel.1 onlink",
        f"route add 10.40.2.0/24 via {OUTSIDE}",  # The backend host-gw.
    ),
    "Calico": (
        "link add vxlan.calico up type vxlan id 4096 dstport 4789 nolearning",
        "link add tunl0 up type bridge",  # The module ipip would add its device to all namespaces.
        "addr add 10.41.0.1/32 dev tunl0",
        "route add 10.41.1.0/26 via 10.41.1.0 dev vxlan.calico onlink",
        f"route add 10.41.2.0/26 via {OUTSIDE} dev tunl0 onlink proto 12",
        f"route add 10.41.3.0/26 via {OUTSIDE} proto 12",
        "route add blackhole 10.41.0.0/26 proto 80",
    ),
}


def test_leftovers_of_flannel_and_calico_are_named_with_the_commands_that_remove_them(site):
    namespace = site.underlay.hosts[0]
    namespace.ip(f"route add 172.30.0.0/16 via {OUTSIDE} proto 12")
    host = start_node(site, 1)
    host.address()
    routes = namespace.run("ip", "route").stdout
    for name, commands in LEFTOVERS.items():
        (site.directory / f"10-{name.lower()}.conflist").touch()
        namespace.ip(*commands)

    def find_commands():
        troubles = host.report()["troubles"]
        found = {
            t["about"]: t["command"] for t in troubles if t["id"] == "kubernetes-cni-leftovers"
        }
        return found if found.keys() == LEFTOVERS.keys() else None

    commands = wait_until(find_commands, 30, "the troubles")
    assert list_host_troubles(host) <= {"kubernetes-cni-leftovers", "wrong-routes"}
    local = in_namespace(namespace, lambda: list_local_networks(1000, "meshbr0"))
    others = in_namespace(namespace, lambda: exclude_leftovers(local, "meshbr0"))
    assert not any(map(ip_network("10.32.0.0/12").overlaps, others))
    for command in commands.values():
        assert namespace.run("sh", "-c", command).returncode == 0
    wait_until(lambda: not list_host_troubles(host), 30, "the troubles to clear")
    assert namespace.run("ip", "route").stdout == routes
    assert not list(site.directory.glob("*.conflist"))

    # The bridge plugin's default bridge, and an operator's route, are not Flannel's.
    namespace.ip("link add cni0 up type bridge", "addr add 10.88.0.1/16 dev cni0")
    namespace.ip(f"route add 10.40.2.0/24 via {OUTSIDE}")
    assert in_namespace(namespace, lambda: list(find_leftovers("meshbr0"))) == []


@pytest.mark.parametrize("change", ["rmdir host", "mv host moved"])
def test_directory_that_the_host_has_replaced_is_a_trouble(site, change):
    program = (
        "import os; from pathlib import Path;"
        "from meshnet.features.cni.reconciler import PluginReconciler; here = Path.cwd();"
        "plugin = PluginReconciler(here / 'bin', here / 'pod', here / 'api', here);"
        f"os.system('{change} && mkdir host'); plugin.repair()"
    )
    script = 'cd "$1" && mkdir host pod && mount --bind host pod && exec "$2" -c "$3"'
    command = ("unshare", "-m", "sh", "-c", script, "-", str(site.directory), sys.executable)
    assert site.underlay.hosts[0].run(*command, program).returncode == 0
    [trouble] = find_plugin_troubles(site.directory)
    assert trouble.id == "kubernetes-cni-broken"
    assert not (site.directory / "bin").exists()


def test_only_changes_by_others_than_kube_proxy_wake_the_firewall_or_need_a_survey(site):
    namespace = site.underlay.hosts[0]
    namespace.nft("add table ip filter\nadd chain ip filter FORWARD\n")
    flood = "".join(f"add chain ip kube-proxy service-{n}\n" for n in range(10_000))
    detector = GenerationDetector()
    notifications = in_namespace(namespace, lambda: NotificationSocket(detector.ignore_generation))
    with contextlib.closing(notifications):
        for script, is_relevant in (
            ("add table ip kube-proxy\n", True),
            (PROXY.format(node=NODE, local=NODE, remote=NODE), False),
            ("add chain ip filter KUBE-SERVICES\nadd rule ip filter KUBE-SERVICES drop\n", False),
            ("flush chain ip filter KUBE-SERVICES\n", False),
            ("add rule ip filter FORWARD jump KUBE-SERVICES\n", True),
            # The last change is lost when the socket's buffer overflows.
            (f"{flood}delete table ip filter\n", True),
            (
                "add table ip other\nadd chain ip kube-proxy late\n",
                True,
            ),
            ("add table ip kube-proxy\ndelete chain ip kube-proxy late\n", False),
        ):
            namespace.nft(script)
            assert any([notifications.drain() for _ in range(200)]) == is_relevant, script[:80]  # noqa: C419
            assert in_namespace(namespace, detector.has_foreign_changes) == is_relevant, script[:80]


def test_crash_of_nft_is_reported_with_the_signal(site, monkeypatch):
    (site.directory / "nft").write_text("#!/bin/sh\nulimit -c 0; kill -SEGV $$\n")
    (site.directory / "nft").chmod(0o755)
    monkeypatch.setenv("PATH", str(site.directory), prepend=":")
    assert "SIGSEGV" in json.dumps(start_node(site, 1).trouble("overlay-exposed"))
