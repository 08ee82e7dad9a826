"""Polls the cluster's ranges and the host's networks, and reports conflicts with the pod range."""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Iterator
from functools import partial
from ipaddress import ip_network

from meshnet.errors import MeshError
from meshnet.feature import Node
from meshnet.features.endpoints import get_catalog
from meshnet.features.ipam import RANGE, Addresses, find_local_networks, service_of
from meshnet.features.kubernetes import ranges
from meshnet.features.kubernetes.api.errors import ApiUnreachableError
from meshnet.features.kubernetes.cluster import Cluster
from meshnet.features.kubernetes.leftovers import exclude_leftovers
from meshnet.features.kubernetes.ranges import (
    ClusterRanges,
    Networks,
    RangeSource,
    find_range_troubles,
)
from meshnet.ids import Network
from meshnet.settings.parsing import AUTO
from meshnet.troubles import Trouble

# The ranges rarely change. Each Node adds to the interval, which bounds the cluster's request rate.
MIN_POLL_INTERVAL_S = 15.0
POLL_S_PER_NODE = 2.0
# Longer than a restart of the API server, during which it may reject requests.
ERROR_DELAY_S = 30.0
_TROUBLE_SOURCE = "kubernetes.ranges"

_PROXY_SOURCE = partial(ranges.fetch_ranges, field=ranges.CLUSTER_CIDR)
_POD_SOURCE = partial(ranges.fetch_ranges, field=ranges.POD_SUBNET)
_SOURCES: tuple[RangeSource, ...] = (_PROXY_SOURCE, _POD_SOURCE, *ranges.SERVICE_SOURCES)


async def run_range_monitor(node: Node, cluster: Cluster) -> None:
    """Report the troubles of the pod range from the start of IPAM, until cancelled."""
    service = await node.shared(service_of).started()
    monitor = RangeMonitor(node, cluster, service.addresses)
    node.mesh.troubles.follow(_TROUBLE_SOURCE, monitor.find_troubles)
    try:
        while True:
            async for _ in cluster.changes():
                if cluster.is_synced:
                    break
            await monitor.poll()
            get_catalog(node.mesh).set_cluster_ip_ranges(monitor.service_ranges)
            interval_s = max(MIN_POLL_INTERVAL_S, len(cluster.nodes) * POLL_S_PER_NODE)
            await asyncio.sleep(interval_s * random.uniform(0.75, 1.0))
    finally:
        node.mesh.troubles.leave(_TROUBLE_SOURCE)


class RangeMonitor:
    """Remembers the last value of each source of ranges, so that an API error clears no trouble."""

    def __init__(self, node: Node, cluster: Cluster, addresses: Addresses) -> None:
        self._node = node
        self._cluster = cluster
        self._addresses = addresses
        self._found: dict[RangeSource, Networks] = dict.fromkeys(_SOURCES, ())
        self._host_networks: Networks = ()
        self._error = ""

    async def poll(self) -> None:
        """Read the cluster's ranges, the Nodes' addresses and this host's networks."""
        error = ""
        for fetch in _SOURCES:
            try:
                self._found[fetch] = await fetch(self._cluster.request)
            except ApiUnreachableError:  # The watches report an outage.
                return
            except MeshError as failure:
                error = error or str(failure)
        self._error = error
        with contextlib.suppress(OSError):  # The next poll retries.
            networks = await find_local_networks(self._node)
            local = await asyncio.to_thread(exclude_leftovers, networks, self._node.mesh.interface)
            hosts = [host for each in self._cluster.nodes.values() for host in each.addresses]
            self._host_networks = await asyncio.to_thread(self._select_overlapping, local, hosts)

    def _select_overlapping(self, local: list[Network], hosts: list[str]) -> Networks:
        networks = (*local, *map(ip_network, hosts))
        ranges = list(filter(None, (self._addresses.range, self._addresses.ipv6_range)))
        return tuple(each for each in networks if any(map(each.overlaps, ranges)))

    @property
    def service_ranges(self) -> Networks:
        return tuple(each for source in ranges.SERVICE_SOURCES for each in self._found[source])

    def find_troubles(self) -> Iterator[Trouble]:
        """Yield the health warnings about the pod range."""
        found, own, wanted = self._found, self._cluster.own_node, self._node.settings[RANGE]
        node_ranges = (ip_network(cidr, strict=False) for cidr in (own.pod_cidrs if own else ()))
        services = self.service_ranges
        proxy, pods = found[_PROXY_SOURCE], found[_POD_SOURCE]
        cluster = ClusterRanges(proxy, (*pods, *node_ranges), services, proxy or pods)
        if wanted is None or wanted == AUTO:
            wanted = self._addresses.range
        used, ipv6_range = self._addresses.ranges, self._addresses.ipv6_range
        yield from find_range_troubles(wanted, used, cluster, self._host_networks, ipv6_range)
        if self._error:
            text = f"cannot check the pod range: {self._error}"
            advice = "Correct that object, or apply the manifest again to restore the permissions."
            yield Trouble(
                "kubernetes-request-failed",
                text,
                about="ranges",
                advice=advice,
                lasts_s=ERROR_DELAY_S,
            )
