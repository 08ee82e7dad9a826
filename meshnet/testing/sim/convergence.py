"""External checks that a simulated mesh has converged, and a reference routing algorithm.

Up to --degree peers, every pair has a session. In a larger mesh, only neighbours need links and
sessions, and other pairs only need a route.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterator, Mapping

from meshnet.core.discovery.link_limits import count_kept_links, count_ring_links
from meshnet.core.discovery.rings import Rings, count_rings
from meshnet.core.topology.records import TOPOLOGY, read_record
from meshnet.core.topology.routes import MAX_HOPS, Route
from meshnet.crdt import OrSet
from meshnet.ids import PeerName, network_id
from meshnet.report import PeerReport
from meshnet.testing.sim.cluster import Cluster, Host

Announced = Mapping[PeerName, Mapping[PeerName, int]]
"""The links that each peer announces, with their costs."""

CHANNEL = "things"
"""The name of a shared set whose value must converge. It is empty unless a test writes to it."""


def compute_reference_routes(
    source: PeerName, announced: Announced, max_hops: int = MAX_HOPS
) -> dict[PeerName, Route]:
    """Compute the best route from ``source`` to every reachable peer, with Dijkstra's algorithm.

    A link is used only if both ends announce it, at the greater of the two costs.
    """
    routes: dict[PeerName, Route] = {}
    frontier = [(Route(0, 0, source), source)]
    while frontier:
        route, peer = heapq.heappop(frontier)
        if peer in routes:
            continue
        routes[peer] = route
        if route.hops == max_hops:
            continue
        for other, cost in announced.get(peer, {}).items():
            reverse = announced.get(other, {}).get(peer)
            if reverse is not None and other not in routes:
                via = route.via if route.hops else other
                further = Route(route.cost + max(cost, reverse), route.hops + 1, via)
                heapq.heappush(frontier, (further, other))
    del routes[source]
    return routes


def settled(cluster: Cluster) -> bool:
    """Return True if all running hosts have converged on correct membership, state and routes."""
    return next(_iter_problems(cluster), None) is None


def list_convergence_problems(cluster: Cluster) -> list[str]:
    """Return one line for each reason why the cluster has not converged."""
    return list(_iter_problems(cluster))


def list_pending_link_changes(cluster: Cluster) -> list[str]:
    """Return one line for each link that has yet to be established or pruned.

    This takes longer than convergence: unreachable peers are redialled with backoff, and links
    that neither end needs are closed one at a time, by agreement.
    """
    hosts = {host.name: host for host in cluster.hosts if host.up}
    links = {name: host.engine.links.by_peer for name, host in hosts.items()}
    expected = {name: _compute_expected_links(host, hosts) for name, host in hosts.items()}
    # A host with no more links than its rings require does not prune any.
    has_enough = {name: len(links[name]) > count_ring_links(hosts[name].degree) for name in hosts}
    missing = [
        f"{host.nickname} needs a link to {hosts[other].nickname}"
        for name, host in hosts.items()
        for other in sorted(expected[name] - links[name].keys())
    ]
    surplus = [
        f"{host.nickname} has {len(links[name])} links, and that to {remote.nickname} is surplus"
        for name, host in hosts.items()
        if len(links[name]) > count_kept_links(host.degree)
        for other, remote in sorted(hosts.items())
        if other in links[name] and has_enough[other]
        if other not in expected[name] and name not in expected[other]
    ]
    return missing + surplus


def _iter_problems(cluster: Cluster) -> Iterator[str]:
    hosts = [host for host in cluster.hosts if host.up]
    if not hosts:
        return
    names = {host.name: host.nickname for host in hosts}
    # Every host reaches every other, directly or through relays.
    for host in hosts:
        requirement = "route to" if host.engine.data_path.sessions.on_demand else "session with"
        for missing in sorted(names.keys() - {host.name} - host.reached):
            yield f"{host.nickname} has no {requirement} {names[missing]}"
        relayed = {
            PeerName.parse(row["peer"])
            for row in host.engine.reports.connections()
            if row["path"] in ("relay", "tcp")
        }
        for peer in sorted(relayed & set(host.engine.links.by_peer)):
            yield f"{host.nickname} uses a relay to its neighbour {names.get(peer, peer)}"
        for absent in sorted(host.peers - names.keys()):
            yield f"{host.nickname} has a session with {absent}, which is not running"
    yield from _iter_link_problems(hosts)
    yield from _iter_state_problems(hosts)
    yield from _iter_route_problems(hosts)
    first = _summarise_peers(hosts[0])
    for host in hosts[1:]:
        if _summarise_peers(host) != first:
            yield f"{host.nickname} and {hosts[0].nickname} disagree on the peer list"
    for host in hosts:
        announced = {PeerName.parse(link["name"]) for link in _get_own_row(host)["connections"]}
        if announced != set(host.engine.links.by_peer):
            yield f"{host.nickname} announces links that differ from its actual links"


def _iter_link_problems(hosts: list[Host]) -> Iterator[str]:
    """Yield half-open links, and hosts in a large mesh that do not use on-demand sessions."""
    by_name = {host.name: host for host in hosts}
    for host in hosts:
        linked = host.engine.links.by_peer
        for other in sorted(linked):
            remote = by_name.get(other)
            if remote is None or host.name not in remote.engine.links.by_peer:
                nickname = remote.nickname if remote is not None else other
                yield f"{host.nickname} has a half-open link to {nickname}"
        if len(hosts) - 1 > host.degree and not host.engine.data_path.sessions.on_demand:
            yield f"{host.nickname} does not use on-demand sessions in a mesh of {len(hosts)}"


def _compute_expected_links(host: Host, hosts: Mapping[PeerName, Host]) -> set[PeerName]:
    """Return the peers among ``hosts`` to which ``host`` should have links."""
    others = hosts.keys() - {host.name}
    if not host.engine.config.discovery or len(others) <= host.degree:
        return set(others) if host.engine.config.discovery else set()
    rings = Rings(network_id(host.cluster.network_name), count_rings(host.degree))
    for name in hosts:
        rings.add(name)
    configured = {name for name in others if hosts[name].address in host.told}
    # Above the degree, a crowded host may refer those that have configured it (wire.md 3.10).
    released = set(filter(host.engine.parts.targets.is_released, configured))
    return (configured - released) | rings.get_neighbours(host.name)


def _iter_state_problems(hosts: list[Host]) -> Iterator[str]:
    """Yield a line per host whose replicated state differs from the first host's."""
    first = hosts[0]
    expected = set(first.channel(CHANNEL, OrSet).value)
    for host in hosts[1:]:
        if host.engine.gossip.replica.index.digest != first.engine.gossip.replica.index.digest:
            yield f"{host.nickname} and {first.nickname} hold different fragments"
        if set(host.channel(CHANNEL, OrSet).value) != expected:
            yield f"{host.nickname} and {first.nickname} have different values of the shared set"


def _iter_route_problems(hosts: list[Host]) -> Iterator[str]:
    """Yield routes that are suboptimal, asymmetric, or loop."""
    announced = {host.name: _read_announced_costs(host) for host in hosts}
    names = {host.name: host.nickname for host in hosts}
    routes = {host.name: host.engine.routes() for host in hosts}
    for host in hosts:
        actual, expected = routes[host.name], compute_reference_routes(host.name, announced)
        if actual != expected:
            others = {
                names.get(peer, peer): (actual.get(peer), expected.get(peer))
                for peer in sorted(actual.keys() | expected.keys())
                if actual.get(peer) != expected.get(peer)
            }
            yield f"{host.nickname} has suboptimal routes (actual, expected): {others}"
        for peer, route in sorted(routes[host.name].items()):
            reverse = routes.get(peer, {}).get(host.name)
            if reverse is None or (reverse.cost, reverse.hops) != (route.cost, route.hops):
                name = names.get(peer, peer)
                yield (
                    f"{host.nickname} has an asymmetric route to {name}: {route}, reverse {reverse}"
                )
            visited, at = {host.name}, route.via
            while at != peer and at not in visited and peer in routes.get(at, ()):
                visited.add(at)
                at = routes[at][peer].via
            if at != peer:
                yield f"{host.nickname} has a routing loop to {names.get(peer, peer)}"


def _read_announced_costs(host: Host) -> Mapping[PeerName, int]:
    fragment = host.engine.gossip.replica.get(TOPOLOGY, host.name)
    assert fragment is not None, "every peer publishes a peer record"
    return read_record(host.name, fragment.head.public_key, dict(fragment.tree)).costs


def _summarise_peers(host: Host) -> list[tuple[str, str, list[tuple[str, bool]]]]:
    """Return a host's peer list without the fields that depend on the observer."""
    return sorted(
        (
            row["name"],
            row["nickname"],
            [(link["name"], link["established"]) for link in row["connections"]],
        )
        for row in host.engine.reports.peers(host.cluster.now)
    )


def _get_own_row(host: Host) -> PeerReport:
    [row] = [
        row for row in host.engine.reports.peers(host.cluster.now) if row["name"] == str(host.name)
    ]
    return row
