"""Reports a configuration of kube-proxy that breaks NetworkPolicies.

Many installers pass that configuration as flags, which the API does not show. The monitor therefore
reads kube-proxy's rules for the Service ``kubernetes``, which every cluster has.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import Iterator, Sequence
from ipaddress import ip_network

from meshnet.errors import TapError
from meshnet.feature import Node
from meshnet.features.ipam import service_of
from meshnet.features.kubernetes.api.messages import NETWORK_POLICIES
from meshnet.features.kubernetes.cluster import Cluster
from meshnet.ids import Network
from meshnet.linux.commands import run_program
from meshnet.linux.firewall.iptables import Backend, list_legacy_tables
from meshnet.linux.firewall.nftables import list_tables
from meshnet.linux.firewall.tables import IP_FAMILIES
from meshnet.linux.links import find_link
from meshnet.troubles import Trouble

# Each poll runs up to three programs, and the configuration changes only when kube-proxy restarts.
POLL_INTERVAL_S = 30.0
_TROUBLE_SOURCE = "kubernetes.proxy"
# kube-proxy derives these names from a hash of the Service's name, port name and protocol. Its
# newer releases have one nftables rule for all Services instead.
_IPTABLES_CHAIN = "KUBE-SVC-NPX46M4PTMTKRN6Y"
_NFTABLES_CHAINS = ("service-2QRHZV4L-default/kubernetes/tcp/https", "services")
_IPVS_DEVICE = "kube-ipvs0"
_MASQUERADE = re.compile(r"( -d | daddr ).*(KUBE-MARK-MASQ|mark-for-masquerade|mark set)")
_EXEMPT_RANGE = re.compile(r"(?:! -s|saddr !=) ([\da-f.:]+/\d+)")
_OTHER_CONDITION = re.compile(r" (-i|-s|iifname|saddr) ")


async def run_proxy_monitor(node: Node, cluster: Cluster) -> None:
    """Check kube-proxy periodically while the cluster has NetworkPolicies, until cancelled."""
    if not node.mesh.interface or NETWORK_POLICIES not in cluster.watches:
        return
    addresses = (await node.shared(service_of).started()).addresses
    troubles: list[Trouble] = []
    node.mesh.troubles.follow(_TROUBLE_SOURCE, troubles.copy)
    try:
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            if not cluster.watches[NETWORK_POLICIES].objects:
                troubles.clear()
                continue
            ranges = list(filter(None, (addresses.range, addresses.ipv6_range)))
            with contextlib.suppress(OSError):  # The next poll retries.
                troubles[:] = await asyncio.to_thread(find_proxy_troubles, ranges)
    finally:
        node.mesh.troubles.leave(_TROUBLE_SOURCE)


def find_proxy_troubles(pod_ranges: Sequence[Network]) -> list[Trouble]:
    """Return the trouble that this host's kube-proxy causes, if any. Raises OSError."""
    rules = {each: "".join(_read_chains(each.version)) for each in pod_ranges}
    for pod_range, text in rules.items():
        if trouble := check_masquerading(text, pod_range):
            return [trouble]
    # The device may remain after a change of the mode.
    if not any(rules.values()) and find_link(_IPVS_DEVICE) is not None:
        text = "kube-proxy runs in IPVS mode, so egress policies do not match a Service's pods"
        advice = "Run kube-proxy in the mode nftables or iptables."
        return [Trouble("kubernetes-proxy-ipvs", text, advice=advice)]
    return []


def check_masquerading(rules: str, pod_range: Network) -> Trouble | None:
    """Return a trouble if a listing of iptables or nft masquerades sources in ``pod_range``."""
    for rule in filter(_MASQUERADE.search, rules.splitlines()):
        if found := _EXEMPT_RANGE.search(rule):
            exempt = ip_network(found[1], strict=False)
            if pod_range[0] in exempt and pod_range[-1] in exempt:
                continue
            cause = f"it exempts only {exempt}"
        elif _OTHER_CONDITION.search(rule):
            continue
        else:
            cause = "masqueradeAll is set"
        return Trouble(
            "kubernetes-proxy-masquerades",
            f"kube-proxy masquerades pods' connections to Services, because {cause}, so policies "
            "see this Node instead of the client pod",
            advice=f"Run kube-proxy with the cluster CIDR {pod_range}, the detectLocalMode "
            "ClusterCIDR, and without masqueradeAll.",
        )
    return None


def _read_chains(version: int) -> Iterator[str]:
    """Yield the listing of each chain that exists. Listing a missing legacy table would load it."""
    family = IP_FAMILIES[version]
    tables = list_tables()
    if (family, "kube-proxy") in tables:
        for chain in _NFTABLES_CHAINS:
            with contextlib.suppress(TapError):
                yield run_program("nft", "list", "chain", family, "kube-proxy", chain)
    has_nat = {"nft": (family, "nat") in tables, "legacy": b"nat" in list_legacy_tables(version)}
    for kind in filter(has_nat.get, has_nat):
        with contextlib.suppress(TapError):
            yield Backend(version, kind).run(f"-t nat -S {_IPTABLES_CHAIN}")
