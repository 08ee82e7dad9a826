"""Connections between the standard pods that the nodes' flow caches forward."""

import contextlib
from collections.abc import Iterator

from kubernetes.addon import AddOn
from kubernetes.cluster import Cluster
from kubernetes.workloads import ALL_FAMILIES, Pod, build_service
from netns.fixtures.cached import SERVER_PORT
from netns.fixtures.probes import Probe, Prober
from netns.fixtures.standing import CONTINUES, Route, Standing

SERVICE_PORT = 7002


@contextlib.contextmanager
def expose_pods(cluster: Cluster, client: Pod, *servers: Pod) -> Iterator[list[list[str]]]:
    """Yield the ClusterIPs of a new Service for each server, once ``client`` reaches them all.

    `SERVICE_PORT` leads to `SERVER_PORT`, for TCP and UDP.
    """
    port = {"port": SERVICE_PORT, "targetPort": SERVER_PORT}
    ports = [port | {"name": each.lower(), "protocol": each} for each in ("TCP", "UDP")]
    spec = {"type": "ClusterIP", "ports": ports} | ALL_FAMILIES
    names = [f"cached-{each.name}" for each in servers]
    pairs = zip(names, servers, strict=True)
    cluster.apply(*(build_service(name, server.name, 0, **spec) for name, server in pairs))
    try:
        specs = {each["metadata"]["name"]: each["spec"] for each in cluster.get("services")}
        cluster_ips = [specs[name]["clusterIPs"] for name in names]
        with Prober() as prober:
            prober.expect(
                Probe(client, server, address, SERVER_PORT, "udp", via=(cluster_ip, SERVICE_PORT))
                for server, addresses in zip(servers, cluster_ips, strict=True)
                for address, cluster_ip in zip(server.addresses, addresses, strict=True)
            )
        yield cluster_ips
    finally:
        cluster.kubectl("delete", "services", *names, "--wait=false")


class CachedConnections(Standing):
    """Standing connections that `STANDARD_POLICIES` allow. ``cluster_ip`` leads to the pod c."""

    def __init__(self, add_on: AddOn, pods: dict[str, Pod], cluster_ip: str) -> None:
        a, b, c, d = (pods[name] for name in "abcd")
        self._add_on = add_on
        super().__init__(
            {
                "same node": Route(a, b, (b.address, SERVER_PORT), SERVER_PORT),
                "other node": Route(d, b, (b.address, SERVER_PORT), SERVER_PORT),
                "ClusterIP": Route(a, c, (cluster_ip, SERVICE_PORT), SERVER_PORT),
            }
        )

    def warm_up_all(self) -> None:
        for name, route in self._routes.items():
            self.warm_up(self._add_on.list_daemons(route.client, route.server), name)

    def assert_all_continue(self) -> None:
        self.expect(lambda *_: {CONTINUES})


@contextlib.contextmanager
def assert_cached_connections_survive(
    add_on: AddOn, pods: dict[str, Pod], cluster_ip: str
) -> Iterator[None]:
    """Keep connections open that are cached before the context, and again after it."""
    with CachedConnections(add_on, pods, cluster_ip) as connections:
        connections.warm_up_all()
        yield
        connections.assert_all_continue()
        connections.warm_up_all()
