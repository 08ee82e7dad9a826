"""A replica of the data path of Flannel 0.28: its VXLAN backend, with `--ip-masq` and iptables.

flanneld forwards no packet, so the replica only creates the same devices, routes and rules. It has
no kube-proxy, whose rules would slow it further.
"""

from meshnet.cli.lab.hosts import LabError, check_tools
from meshnet.linux.firewall import br_netfilter
from overlays.testbed import Container, Testbed, Traffic
from tunnels.kernel import UNENCRYPTED
from tunnels.programs import run_program
from tunnels.site import Host

_MTU = 1450
_RULES = """\
*filter
:FLANNEL-FWD -
-A FORWARD -j FLANNEL-FWD
-A FLANNEL-FWD -s {cluster} -j ACCEPT
-A FLANNEL-FWD -d {cluster} -j ACCEPT
COMMIT
*nat
:FLANNEL-POSTRTG -
-A POSTROUTING -j FLANNEL-POSTRTG
-A FLANNEL-POSTRTG -m mark --mark 0x4000/0x4000 -j RETURN
-A FLANNEL-POSTRTG -s {pods} -d {cluster} -j RETURN
-A FLANNEL-POSTRTG -s {cluster} -d {pods} -j RETURN
-A FLANNEL-POSTRTG ! -s {cluster} -d {pods} -j RETURN
-A FLANNEL-POSTRTG -s {cluster} ! -d 224.0.0.0/4 -j MASQUERADE --random-fully
-A FLANNEL-POSTRTG ! -s {cluster} -d {cluster} -j MASQUERADE --random-fully
COMMIT
"""
_CLUSTER = "10.244.0.0/16"


class Flannel:
    """Routes between a bridge and a VXLAN device, without isolation, a policy or services."""

    name = "flannel"

    def check(self) -> None:
        check_tools(("iptables-nft-restore", "iptables"))
        if not br_netfilter.is_loaded():
            raise LabError("Flannel requires br_netfilter: run `modprobe br_netfilter`")

    def deploy(self, testbed: Testbed) -> None:
        first, second = testbed.hosts
        _configure_host(first, second)
        _configure_host(second, first)
        for number, (name, host) in enumerate(testbed.placement.items(), start=2):
            namespace, address = testbed.create_container(host), _format_address(host, number)
            host.namespace.ip(
                f"link add {name}0 mtu {_MTU} type veth"
                f" peer name eth0 mtu {_MTU} netns {namespace.pid}",
                f"link set {name}0 master cni0 up",
                f"link set {name}0 type bridge_slave hairpin on",
            )
            namespace.ip(
                f"addr add {address}/24 dev eth0",
                "link set eth0 up",
                f"route add {_CLUSTER} via {_format_address(host, 1)}",
                f"route add default via {_format_address(host, 1)}",
            )
            testbed.containers[name] = Container(host, namespace, address, address)

    def read_counters(self, _testbed: Testbed) -> dict[str, int]:
        return {}

    def validate(self, _testbed: Testbed, _traffic: Traffic, _increase: dict[str, int]) -> str:
        return UNENCRYPTED


def _configure_host(host: Host, other: Host) -> None:
    own, next_hop = _format_address(host, 0), _format_address(other, 0)
    host.namespace.ip(
        f"link add flannel.1 address {_format_mac(host)} type vxlan id 1 dstport 8472 dev eth0"
        f" local {host.underlay} nolearning",
        f"addr add {own}/32 dev flannel.1",
        "link set flannel.1 up",
        f"neigh add {next_hop} lladdr {_format_mac(other)} dev flannel.1 nud permanent",
        f"route add {next_hop}/24 via {next_hop} dev flannel.1 onlink",
        f"link add cni0 address 02:00:00:00:01:0{host.number} mtu {_MTU} up type bridge",
        f"addr add {_format_address(host, 1)}/24 dev cni0",
    )
    command = host.namespace.command
    entry = (_format_mac(other), "dev", "flannel.1", "dst", other.underlay)
    run_program(*command("bridge", "fdb", "add", *entry))
    sysctls = ("net.bridge.bridge-nf-call-iptables=1", "net.ipv4.ip_forward=1")
    run_program(*command("sysctl", "-w", *sysctls))
    rules = _RULES.format(cluster=_CLUSTER, pods=f"{own}/24")
    run_program(*command("iptables-nft-restore"), text=rules)


def _format_address(host: Host, number: int) -> str:
    return f"10.244.{host.number}.{number}"


def _format_mac(host: Host) -> str:
    return f"02:00:00:00:00:0{host.number}"
