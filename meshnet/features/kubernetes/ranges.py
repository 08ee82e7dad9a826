"""Reads the cluster's pod and Service ranges, and finds their conflicts with the mesh's range."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Sequence
from functools import partial
from ipaddress import IPv6Network, ip_network

lazy import yaml

from meshnet.errors import ConfigError
from meshnet.features.ipam import DEFAULT_RANGES, can_pair
from meshnet.features.kubernetes.api.records import parse_node
from meshnet.features.kubernetes.objects import Request, fetch_optional
from meshnet.ids import Network
from meshnet.troubles import Trouble
from meshnet.values import Value

Networks = tuple[Network, ...]
RangeSource = Callable[[Request], Awaitable[Networks]]

DEFAULT_RANGE = DEFAULT_RANGES[0]
# All Nodes' ranges are parts of one, so a sample suffices. A new Node may have none yet.
_SAMPLED_NODES = 20
_RECREATE = (
    "A mesh keeps its range: to change it, apply the clean-up manifest, and install the add-on "
    "with another --ipalloc-range."
)


class ConfigField(Value):
    """The location of a list of ranges: a ConfigMap in kube-system, its key, and a YAML path."""

    config_map: str
    key: str
    path: tuple[str, ...]

    def __str__(self) -> str:
        return f"{self.path[-1]} in the ConfigMap kube-system/{self.config_map}"


CLUSTER_CIDR = ConfigField("kube-proxy", "config.conf", ("clusterCIDR",))
POD_SUBNET = ConfigField("kubeadm-config", "ClusterConfiguration", ("networking", "podSubnet"))
SERVICE_SUBNET = POD_SUBNET.replaced(path=("networking", "serviceSubnet"))


class ClusterRanges(Value):
    """kube-proxy's pod ranges, other evidence of pod ranges, and the known Service ranges."""

    proxy: Networks = ()
    pods: Networks = ()
    services: Networks = ()
    published: Networks = ()
    """The pod ranges that a starting node would read (`fetch_pod_ranges`)."""


def parse_ranges(document: str, field: ConfigField) -> Networks:
    """Return the comma-separated ranges at ``field`` in a YAML document. Raises ConfigError."""
    try:
        # The base loader constructs only strings, lists and mappings.
        value = yaml.load(document, yaml.BaseLoader)
    except yaml.YAMLError, RecursionError:
        raise ConfigError(
            f"cannot read {field}: {field.key} is not valid YAML; correct it"
        ) from None
    for name in field.path:
        value = value.get(name) if isinstance(value, dict) else None
    if value in (None, "null", "~"):
        return ()
    try:
        # Like Go's net.ParseCIDR, accept an address with host bits.
        parts = filter(None, map(str.strip, value.split(",")))
        return tuple(ip_network(part, strict=False) for part in parts)
    except ValueError, AttributeError:
        raise ConfigError(f"invalid {field}: expected a range such as 10.32.0.0/12") from None


async def fetch_ranges(request: Request, field: ConfigField) -> Networks:
    """Return the ranges at ``field``; none if it is absent. Raises KubernetesError, ConfigError."""
    path = f"/api/v1/namespaces/kube-system/configmaps/{field.config_map}"
    config_map = await fetch_optional(request, path) or {}
    document = (config_map.get("data") or {}).get(field.key)
    return await asyncio.to_thread(parse_ranges, document, field) if document else ()


async def fetch_service_cidrs(request: Request) -> Networks:
    """Return the ranges of the ServiceCIDR API, which exists from Kubernetes 1.33 on."""
    listed = await fetch_optional(request, "/apis/networking.k8s.io/v1/servicecidrs") or {}
    return tuple(
        ip_network(cidr, strict=False)
        for item in listed.get("items") or ()
        for cidr in item["spec"].get("cidrs") or ()
    )


async def fetch_api_service_address(request: Request) -> Networks:
    """Return the address of the Service ``kubernetes``, which lies in the Service range."""
    service = await fetch_optional(request, "/api/v1/namespaces/default/services/kubernetes")
    address = service["spec"].get("clusterIP") if service is not None else None
    return (ip_network(address),) if address else ()


SERVICE_SOURCES: tuple[RangeSource, ...] = (
    fetch_service_cidrs,
    partial(fetch_ranges, field=SERVICE_SUBNET),
    fetch_api_service_address,
)
"""The sources of the Service ranges, the most precise one first."""


async def fetch_pod_ranges(request: Request) -> tuple[Networks, str]:
    """Return the published pod ranges and their source. Raises KubernetesError or ConfigError."""
    for field in (CLUSTER_CIDR, POD_SUBNET):
        if found := await fetch_ranges(request, field):
            return found, str(field)
    return (), ""


async def check_default_range(request: Request, host_networks: Iterable[Network]) -> Trouble | None:
    """Return why pods cannot use `DEFAULT_RANGE`, or None. Raises KubernetesError, ConfigError."""
    services = [found for fetch in SERVICE_SOURCES for found in await fetch(request)]
    if services and all(each.version == 6 for each in services):
        return Trouble(
            "kubernetes-ipv6-only",
            "the cluster is IPv6-only, and publishes no pod range",
            advice="Set MESHNET_IPALLOC_RANGE in the DaemonSet to the cluster's pod CIDR.",
        )
    for trouble in _find_overlap_troubles(DEFAULT_RANGE, services, host_networks):
        return trouble.replaced(
            text=f"the cluster publishes no pod range, and by default {trouble.text}",
            advice="Set MESHNET_IPALLOC_RANGE in the DaemonSet to the cluster's pod CIDR, which is "
            "10.42.0.0/16 by default on k3s.",
        )
    return None


async def check_node_ranges(request: Request) -> Trouble | None:
    """Return a trouble if a Node's podCIDR lies outside `DEFAULT_RANGE`. Raises KubernetesError."""
    listed = await request("GET", f"/api/v1/nodes?limit={_SAMPLED_NODES}", None)
    cidrs = (cidr for item in listed.get("items") or () for cidr in parse_node(item).pod_cidrs)
    outside = _find_outside(DEFAULT_RANGE, (ip_network(cidr, strict=False) for cidr in cidrs))
    if outside is None:
        return None
    return Trouble(
        "kubernetes-range-mismatch",
        f"the cluster publishes no pod range, and a Node's podCIDR {outside} lies outside the "
        f"default range {DEFAULT_RANGE}",
        advice="Set MESHNET_IPALLOC_RANGE in the DaemonSet to the cluster's pod CIDR, which is "
        "kube-controller-manager's --cluster-cidr.",
    )


def _find_outside(range_: Network, networks: Iterable[Network]) -> Network | None:
    same_family = (each for each in networks if each.version == range_.version)
    return next(
        (each for each in same_family if not (each[0] in range_ and each[-1] in range_)), None
    )


def find_range_troubles(
    wanted: Network,
    used: Sequence[Network],
    cluster: ClusterRanges,
    host_networks: Collection[Network],
    ipv6_range: IPv6Network | None = None,
) -> Iterator[Trouble]:
    """Yield the conflicts of the mesh's ranges ``used``, or of ``wanted`` while it has none.

    ``ipv6_range`` is the range in which this node gives pods their IPv6 addresses.
    """
    range_ = used[0] if used else wanted
    if range_ != wanted:
        yield Trouble(
            "kubernetes-mesh-range",
            f"pods get addresses from {range_} and not from the cluster's range {wanted}, because "
            "the mesh already had that range: from hosts outside the cluster, or from an earlier "
            "configuration",
            advice=f"Set kube-proxy's clusterCIDR and --ipalloc-range to {range_}. {_RECREATE}",
        )
    ranges = {range_.version: range_}
    if ipv6_range is not None and can_pair(range_, ipv6_range):
        ranges[6] = ipv6_range
    # Troubles with one id are indistinguishable, so IPv4's takes precedence.
    found = (t for each in ranges.values() for t in _find_conflicts(each, cluster, host_networks))
    yield from {each.id: each for each in reversed(list(found))}.values()
    yield from _find_family_troubles(range_, ranges.keys(), cluster)


def _find_conflicts(
    range_: Network, cluster: ClusterRanges, host_networks: Iterable[Network]
) -> Iterator[Trouble]:
    proxy = [each for each in cluster.proxy if each.version == range_.version]
    overlaps = list(_find_overlap_troubles(range_, cluster.services, host_networks))
    yield from overlaps
    # kube-proxy must not adopt a range that has to be replaced.
    if proxy and range_ not in proxy and not overlaps:
        yield Trouble(
            "kubernetes-range-mismatch",
            f"the pod range is {range_}, but kube-proxy's clusterCIDR is {proxy[0]}, so kube-proxy "
            "may masquerade the wrong connections",
            advice=f"Set {CLUSTER_CIDR} to {range_}, and restart kube-proxy.",
        )
    elif not (proxy or overlaps) and (outside := _find_outside(range_, cluster.pods)):
        yield Trouble(
            "kubernetes-range-mismatch",
            f"the pod range is {range_}, but the cluster assigns {outside} to pods, so kube-proxy "
            "may masquerade pods' connections to Services, which policies then refuse",
            advice=f"Run kube-proxy with the cluster CIDR {range_}, and record that value as "
            f"{CLUSTER_CIDR} (key {CLUSTER_CIDR.key}). {_RECREATE}",
        )


def _find_overlap_troubles(
    range_: Network, services: Iterable[Network], host_networks: Iterable[Network]
) -> Iterator[Trouble]:
    if overlap := _find_overlap(range_, services):
        text = f"the pod range {range_} overlaps the Service addresses {overlap}"
        yield Trouble("kubernetes-service-overlap", text, advice=_RECREATE)
    if overlap := _find_overlap(range_, host_networks):
        text = f"the pod range {range_} overlaps the hosts' network {overlap}"
        yield Trouble("kubernetes-host-overlap", text, advice=_RECREATE)


def _find_overlap(range_: Network, networks: Iterable[Network]) -> Network | None:
    return next((each for each in networks if range_.overlaps(each)), None)


def _find_family_troubles(
    range_: Network, served: Collection[int], cluster: ClusterRanges
) -> Iterator[Trouble]:
    """Yield a trouble if the cluster has an IP version in which pods get no address."""
    versions = {each.version for each in (*cluster.proxy, *cluster.pods, *cluster.services)}
    if versions.issubset(served):
        return
    if versions == {6}:
        text = "the cluster is IPv6-only, but pods get only IPv4 addresses, so Services do not work"
        yield Trouble("kubernetes-ipv6-only", text, advice=_RECREATE)
        return
    published = next((each for each in cluster.published if isinstance(each, IPv6Network)), None)
    advice = _RECREATE
    if range_.version == 4 and published is None:
        advice = "Set MESHNET_IPALLOC_IPV6_RANGE in the DaemonSet to the cluster's IPv6 pod CIDR."
    elif range_.version == 4 and published is not None and not can_pair(range_, published):
        advice = f"Give pods an IPv6 range that is at least as large as {range_}."
    elif range_.version == 4:
        advice = "Restart the add-on's DaemonSet with `kubectl rollout restart`."
    text = f"the cluster is dual-stack, but pods get only IPv{range_.version} addresses"
    yield Trouble("kubernetes-dual-stack", text, advice=advice)
