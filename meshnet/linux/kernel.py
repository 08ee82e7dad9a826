"""The kernel features that a node uses, and the texts that report their absence.

The troubles, `meshnet check-host` and docs/reference/requirements.md all follow this table.

The probes detect the features whose absence causes no error that could name them.
"""

from __future__ import annotations

import contextlib
import os
import re
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from meshnet.linux import genetlink
from meshnet.linux.containers.pseudo_files import HOST_CGROUP_DIR
from meshnet.troubles import Trouble


class KernelFeature(NamedTuple):
    """A part of the kernel. ``options`` and ``modules`` are separated by spaces.

    A part of nftables has a ``probe``, which is the content of a chain of its ``family``. A script
    needs it if the script matches ``pattern``, and has a table of that family if the feature
    ``is_per_family``. ``fallback`` is a regular expression substitution for a kernel without the
    feature, which must keep the number of rules.
    """

    id: str
    name: str
    options: str
    modules: str
    needed_for: str
    family: str = ""
    probe: str = ""
    pattern: str = ""
    is_per_family: bool = True
    fallback: tuple[str, str] | None = None

    @property
    def absence(self) -> str:
        """The clause by which an error says that the feature is missing; see `find_named`."""
        if not self.options:
            return f"{self.name} is missing"
        modules = self.modules and f"; module{'s' * (' ' in self.modules)} {self.modules}"
        return f"the kernel lacks {self.name} ({self.options}{modules})"

    @property
    def remedy(self) -> tuple[str, str]:
        """The advice for a host without the feature, and a command or an empty string."""
        if not self.options:
            return f"Install nftables {MIN_NFT_VERSION} or later.", ""
        kernel = f"a kernel with {' and '.join(self.options.split())}"
        if self is MEMORY_CGROUP:
            return f"Add cgroup_enable=memory to the kernel's command line, or use {kernel}.", ""
        if self is CPUACCT_CGROUP:
            return f"Boot with cgroup v2, or mount the controller on {kernel}.", ""
        if not (self.modules and MODULES.exists()):
            return f"Use {kernel}.", ""
        command = f"modprobe {'-a ' * (' ' in self.modules)}{self.modules}"
        release = re.search(r"\.el(\d+)", os.uname().release)
        if self is BR_NETFILTER and release and int(release[1]) >= _EL_WITHOUT_BR_NETFILTER:
            # Without the version, dnf may install the package only for a newer kernel.
            command = f"dnf install kernel-modules-extra-$(uname -r) && {command}"
        # Some images block modules such as esp4 because of a vulnerability.
        blocked = "If /etc/modprobe.d blocks it, check why before you unblock it."
        return f"Install the kernel module, or use {kernel}. {blocked}", command

    def build_trouble(self, alternative: str = "") -> Trouble:
        """Build the trouble of a node that does without the feature."""
        text, (advice, command) = f"{self.absence}, needed for {self.needed_for}", self.remedy
        advice = f"{advice} Then restart the node. {alternative}".rstrip()
        return Trouble(
            "kernel-feature-missing", text, about=self.id, advice=advice, command=command
        )

    def is_needed_by(self, script: str) -> bool:
        """Return True if an `nft` script uses this part of nftables."""
        has_table = f"table {self.family} " in script or not self.is_per_family
        return bool(self.family and has_table and re.search(self.pattern, script))


def _family(family: str, options: str, needed_for: str, probe: str = "") -> KernelFeature:
    name = f"nftables' {family} family"
    return KernelFeature(f"nft-{family}", name, options, "", needed_for, family, probe)


def _expression(
    id_: str,
    options: str,
    modules: str,
    needed_for: str,
    probe: str,
    pattern: str,
    family: str = "",
    fallback: tuple[str, str] | None = None,
) -> KernelFeature:
    name = f"nftables' {id_.replace('-', ' ')} expression"
    rules = family or "ip", probe, pattern, bool(family), fallback
    return KernelFeature(f"nft-{id_}", name, options, modules, needed_for, *rules)


MIN_NFT_VERSION = "1.0.6"
MODULES = Path("/proc/modules")
"""The list of loaded modules, which exists only if the kernel can load any."""
# From this release on, the cloud images of RHEL and its rebuilds lack the module.
_EL_WITHOUT_BR_NETFILTER = 10
_RULES = "isolation, egress NAT, published ports, the DNS address 169.254.32.53, policy, services"
_NAT = "egress NAT, published ports, services"
# A rule that can do without fib names its replacement in a comment.
_WITHOUT_FIB = r"\bfib\b.*# else: (.*)", r"\1"

# fmt: off
TUN = KernelFeature("tun", "TUN/TAP", "CONFIG_TUN", "tun", "every node without --no-tap")
BRIDGE = KernelFeature(
    "bridge", "bridges", "CONFIG_BRIDGE", "bridge", "containers, services, the fast path")
VETH = KernelFeature("veth", "veth", "CONFIG_VETH", "veth", "containers")
BR_NETFILTER = KernelFeature(
    "br-netfilter", "br_netfilter", "CONFIG_BRIDGE_NETFILTER", "br_netfilter",
    "policy, services, Kubernetes")
NFT = KernelFeature("nft", "nft", "", "", _RULES)
NFTABLES = KernelFeature("nftables", "nftables", "CONFIG_NF_TABLES", "nf_tables", _RULES)
FAMILIES = {each.family: each for each in (
    _family("ip", "CONFIG_NF_TABLES_IPV4", _RULES),
    _family("ip6", "CONFIG_NF_TABLES_IPV6", "isolation of IPv6"),
    _family("inet", "CONFIG_NF_TABLES_INET", "policy, services, the fast path driver vxlan"),
    _family(
        "bridge", "CONFIG_NF_TABLES_BRIDGE",
        "port guards, suppression of duplicate frames, sampling without a promiscuous bridge"),
    _family(
        "netdev", "CONFIG_NF_TABLES_NETDEV CONFIG_NETFILTER_EGRESS",
        "the fast path to peers whose address an overlay route covers",
        'type filter hook egress device "lo" priority 0;'),
)}
NFLOG = _expression(
    "log", "CONFIG_NFT_LOG CONFIG_NETFILTER_NETLINK_LOG", "nft_log nfnetlink_log",
    "sampling without a promiscuous bridge", "log group 1", r"\blog group\b", "bridge")
EXPRESSIONS = (
    _expression("ct", "CONFIG_NFT_CT", "nft_ct", _RULES, "ct state new", r"\b(ct|notrack) "),
    _expression(
        "nat", "CONFIG_NFT_NAT", "nft_nat nft_chain_nat", f"{_NAT}, the DNS address 169.254.32.53",
        "type nat hook output priority 0; dnat to 127.0.0.1", r"\btype nat\b"),
    _expression("masq", "CONFIG_NFT_MASQ", "nft_masq", _NAT, "masquerade", r"\bmasquerade\b"),
    _expression(
        "fib", "CONFIG_NFT_FIB_IPV4", "nft_fib_ipv4", "published ports, policy",
        "fib daddr type local", r"\bfib ", "ip", _WITHOUT_FIB),
    _expression(
        "inet-fib", "CONFIG_NFT_FIB_INET", "nft_fib_inet", "published ports of services, policy",
        "fib daddr type local", r"\bfib ", "inet", _WITHOUT_FIB),
    _expression(
        "numgen", "CONFIG_NFT_NUMGEN", "nft_numgen", "services",
        "numgen random mod 2 0", r"\bnumgen "),
    _expression(
        "hash", "CONFIG_NFT_HASH", "nft_hash", "more than one backend of a service with affinity",
        "jhash ip saddr mod 2 0", r"\bjhash ", "", (r"jhash .*? seed \w+", "numgen random mod 1")),
    _expression(
        "reject", "CONFIG_NFT_REJECT_INET", "nft_reject_inet",
        "refusing, rather than dropping, connections to a service without backends",
        "reject", r" reject\b", "inet", (r" reject\b.*", " drop")),
    _expression(
        "limit", "CONFIG_NFT_LIMIT", "nft_limit", "rate-limiting the probes of the host's firewall",
        "limit rate 1/second", r"\blimit rate ", "", (r"\blimit rate .*", "continue")),
    _expression(
        "counter", "CONFIG_NFT_COUNTER", "nft_counter", f"{_RULES}, the fast path driver vxlan",
        "counter", r"\bcounter[ ;]"),
    _expression(
        "objref", "CONFIG_NFT_OBJREF", "nft_objref",
        "counts of dropped packets, detection of drops by the host's firewall",
        "counter name probe", r"\bcounter name ", "", (r"\bcounter name \w+", "counter")),
    _expression(
        "ct-timeout", "CONFIG_NF_CONNTRACK_TIMEOUT", "",
        "half-closed connections that wait over a minute behind a VIP, a published port or NAT",
        'ct timeout set "probe"', r"\bct timeout ", "", (r"\bct timeout .*", "")),
    _expression(
        "bridge-meta", "CONFIG_NFT_BRIDGE_META", "nft_meta_bridge", FAMILIES["bridge"].needed_for,
        'iifname "lo"', r"\b(meta|[io]ifname) ", "bridge"),
    NFLOG,
)
CTNETLINK = KernelFeature(
    "ctnetlink", "conntrack netlink", "CONFIG_NF_CT_NETLINK", "nf_conntrack_netlink",
    "ending the flows of former containers and backends, VIPs in the live view")
ESP = KernelFeature(
    "esp", "ESP with AES-GCM", "CONFIG_XFRM_USER CONFIG_INET_ESP", "xfrm_user esp4 gcm seqiv",
    "the encrypted fast path")
ESP6 = KernelFeature(
    "esp6", "ESP for IPv6", "CONFIG_INET6_ESP", "esp6", "the encrypted fast path over IPv6")
VXLAN = KernelFeature("vxlan", "VXLAN", "CONFIG_VXLAN", "vxlan", "the fast path")
OPENVSWITCH = KernelFeature(
    "openvswitch", "Open vSwitch", "CONFIG_OPENVSWITCH", "openvswitch",
    "the fast path drivers odp and ovs")
TC = KernelFeature(
    "tc", "tc redirection", "CONFIG_NET_SCH_INGRESS CONFIG_NET_CLS_BPF CONFIG_NET_ACT_MIRRED",
    "sch_ingress cls_bpf act_mirred", "packets that exceed the overlay MTU on the fast path")
PACKET = KernelFeature(
    "packet", "packet sockets", "CONFIG_PACKET", "af_packet",
    "the fast path, address announcements, probes of the host's firewall")
POLICY_ROUTING = KernelFeature(
    "policy-routing", "policy routing", "CONFIG_IP_MULTIPLE_TABLES", "",
    "overlay routes that overlap the underlay or a VPN")
MULTICAST = KernelFeature(
    "multicast", "IP multicast", "CONFIG_IP_MULTICAST", "", "IGMP and MLD snooping")
SOCK_DIAG = KernelFeature(
    "sock-diag", "socket monitoring", "CONFIG_INET_DIAG CONFIG_INET_UDP_DIAG", "tcp_diag udp_diag",
    "detecting that a process uses a published port")
CPU_CGROUP = KernelFeature(
    "cgroup-cpu", "the cpu cgroup controller", "CONFIG_CGROUP_SCHED CONFIG_CFS_BANDWIDTH", "",
    "containers' CPU limits and throttling in the live view")
CPUACCT_CGROUP = KernelFeature(
    "cgroup-cpuacct", "the cpuacct cgroup controller", "CONFIG_CGROUP_CPUACCT", "",
    "containers' CPU usage in the live view, on cgroup v1")
MEMORY_CGROUP = KernelFeature(
    "cgroup-memory", "the memory cgroup controller", "CONFIG_MEMCG", "",
    "containers' memory in the live view")
FEATURES = (
    TUN, BRIDGE, VETH, BR_NETFILTER, NFT, NFTABLES, *FAMILIES.values(), *EXPRESSIONS, CTNETLINK,
    ESP, ESP6, VXLAN, OPENVSWITCH, TC, PACKET, POLICY_ROUTING, MULTICAST, SOCK_DIAG,
    CPU_CGROUP, CPUACCT_CGROUP, MEMORY_CGROUP,
)
# fmt: on

worked_around: set[KernelFeature] = set()
"""The missing features that this process does without, and for which nothing else fails."""


def find_named(reason: str) -> list[KernelFeature]:
    """Return the features whose absence an error message states. It may be another process's."""
    return [each for each in FEATURES if each.absence in reason]


def find_remedy(reason: str) -> tuple[str, str]:
    """Return the advice, and a command or an empty string, for a failure to write rules."""
    if named := find_named(reason):
        return named[0].remedy
    advice = (
        "The rules need CAP_NET_ADMIN (in a container, --cap-add NET_ADMIN), "
        f"and a working nft {MIN_NFT_VERSION} or later."
    )
    return advice, "meshnet check-host"


def iter_troubles() -> Iterator[Trouble]:
    """Yield a trouble for each feature in `worked_around`."""
    for each in filter(worked_around.__contains__, FEATURES):
        yield each.build_trouble()


_PROC = Path("/proc")
_CGROUP_ROOTS = Path(HOST_CGROUP_DIR), Path("/sys/fs/cgroup")
_CONTROLLERS = {
    "cpu": CPU_CGROUP,
    "cpuacct": CPUACCT_CGROUP,
    "memory": MEMORY_CGROUP,
}


def has_multicast() -> bool:
    """Return False for a kernel without CONFIG_IP_MULTICAST, which sends no IGMP reports."""
    return (_PROC / "sys/net/ipv4/igmp_qrv").exists()


def has_packet_sockets() -> bool:
    """Return True if the kernel has packet sockets, even if this process may not open one."""
    listing = _PROC / "net/packet"
    if not listing.exists():
        with contextlib.suppress(OSError):  # The attempt loads the module.
            socket.socket(socket.AF_PACKET, socket.SOCK_RAW).close()
    return listing.exists()


def has_openvswitch() -> bool:
    """Return True if the kernel has the Open vSwitch datapath, whose module this call loads."""
    with contextlib.suppress(OSError):
        genetlink.resolve_family("ovs_datapath")
        return True
    return False


def probe_cgroup_controllers() -> dict[KernelFeature, bool]:
    """Return whether each cgroup controller is enabled, or nothing if that is not visible."""
    names: set[str] = set()
    with contextlib.suppress(OSError):
        # This file lists each cgroup v1 hierarchy, even where no mount of it is visible.
        for line in (_PROC / "self/cgroup").read_text("ascii", "replace").splitlines():
            names.update(line.partition(":")[2].partition(":")[0].split(","))
    for root in _CGROUP_ROOTS:
        with contextlib.suppress(OSError):
            names.update((root / "cgroup.controllers").read_text("ascii").split())
            names.add("cpuacct")  # cgroup v2 accounts for CPU time without a controller.
    if names.isdisjoint(_CONTROLLERS):
        return {}
    return {feature: name in names for name, feature in _CONTROLLERS.items()}
