"""Incremental shortest-path routing over the link-state graph.

The ranking of paths (wire.md section 6.5) leaves no tie between next hops, so a table depends only
on the graph and not on the order of changes. Routing is loop-free among peers with the same graph,
because each next hop has a cheaper path.

Updates use the two phases of Frigioni, Marchetti-Spaccamela and Nanni (J. Algorithms 34, 2000):

1. Invalidate the paths over removed or costlier links, nearest first, and their descendants.
2. Extend the remaining paths to invalidated and improvable peers, as in Dijkstra's algorithm.

Unaffected peers are not visited, and the table is rebuilt if that is cheaper. With 1,000 peers of
16 links each, a rebuild takes 18 to 27 ms, a link change 0.05 ms and a peer failure 0.3 ms.
"""

from __future__ import annotations

import heapq
from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from meshnet.ids import PEER_NAME_BYTES, PeerName

# A longer route indicates incorrect or malicious announcements.
MAX_HOPS = 16

_NEXT_HOP_BITS = 8 * PEER_NAME_BYTES
_COST_SHIFT = _NEXT_HOP_BITS + 8
_HOP = 1 << _NEXT_HOP_BITS
_NEXT_HOP_MASK = _HOP - 1
_HOPS_MASK = (1 << _COST_SHIFT) - _HOP
_NO_LINKS: Mapping[PeerName, int] = {}

ZERO_METRIC = 0
"""The metric of the path from a peer to itself."""
INFINITE_METRIC = 1 << 192
"""The metric of an unreachable peer: greater than that of any path, also after adding a link."""


def find_present_peers(
    us: PeerName, linked: Collection[PeerName], announced: Mapping[PeerName, Collection[PeerName]]
) -> frozenset[PeerName]:
    """Return this peer, its neighbours and every peer that a reachable peer announces a link to.

    Reachability follows mutually announced links and all local ones (``linked``), without a hop
    limit, visiting each link once. Routes would omit peers whose record is missing. Connected peers
    with the same records get the same result, so they agree on removals (wire.md section 6.7).
    """
    present = {us, *linked}
    reached = {us, *linked}
    frontier = list(linked)
    while frontier:
        peer = frontier.pop()
        for neighbour in announced.get(peer, ()):
            present.add(neighbour)
            if neighbour not in reached and peer in announced.get(neighbour, ()):
                reached.add(neighbour)
                frontier.append(neighbour)
    return frozenset(present)


def encode_link(cost: int) -> int:
    """Return the amount that one link with ``cost`` adds to a path metric."""
    return (cost << _COST_SHIFT) + _HOP


def encode_next_hop(peer: PeerName) -> int:
    """Return the extra amount that ``peer`` adds to a path metric as the next hop."""
    return int.from_bytes(peer, "big")


def encode_hops(hops: int) -> int:
    """Return the hop-count field of a path metric with ``hops`` links."""
    return hops << _NEXT_HOP_BITS


def mask_hops(metric: int) -> int:
    """Mask a packed path metric down to its hop-count field, without shifting the field."""
    return metric & _HOPS_MASK


def unpack_metric(metric: int) -> tuple[int, int, PeerName]:
    """Unpack a path metric into its cost, hop count and next hop."""
    next_hop = PeerName((metric & _NEXT_HOP_MASK).to_bytes(PEER_NAME_BYTES, "big"))
    return metric >> _COST_SHIFT, (metric & _HOPS_MASK) >> _NEXT_HOP_BITS, next_hop


class LinkGraph:
    """The weighted graph of links between all peers, as seen by the local peer ``us``.

    Local links are valid even before the other end announces them.

    Because both ends must announce a link and its cost (wire.md section 6.5), a peer cannot attract
    traffic by announcing a fictitious link or a low cost, a link disappears as soon as one end
    loses it, and route costs are symmetric.

    A path metric is one integer, where lower is better. From the most significant bits, it packs
    the total cost, the hop count (8 bits) and the next hop's name (128 bits). One addition extends
    a path, and one comparison ranks two paths by all three. These operations dominate route
    computation, which covers 16,000 links per table in a mesh of 1,000 peers.
    """

    def __init__(self, us: PeerName) -> None:
        self.us = us
        self._announced: dict[PeerName, Mapping[PeerName, int]] = {}
        self._links: dict[PeerName, dict[PeerName, int]] = {}
        self.links = 0
        """The number of valid links."""

    def neighbours(self, peer: PeerName) -> Mapping[PeerName, int]:
        """Return a live mapping of ``peer``'s neighbours to the metrics of their links."""
        return self._links.get(peer, _NO_LINKS)

    def announce(self, peer: PeerName, costs: Mapping[PeerName, int]) -> list[PeerName]:
        """Replace the links that ``peer`` announces, and return the ends of all changed links.

        Each cost must be at least 1. The graph retains ``costs``, so the caller must not modify it.
        """
        before = self._announced.get(peer, _NO_LINKS)
        if costs:
            self._announced[peer] = costs
        else:
            self._announced.pop(peer, None)
        # Sort for deterministic output.
        differing = sorted({other for other, _ in before.items() ^ costs.items()})
        changed = [other for other in differing if self._update_link(peer, other)]
        return [peer, *changed] if changed else []

    def _update_link(self, one: PeerName, other: PeerName) -> bool:
        """Recompute the routing graph's edge between two peers and return True if it changed."""
        cost = self._cost_between(one, other)
        link = encode_link(cost) if cost is not None else None
        before = self._links.get(one, _NO_LINKS).get(other)
        if link == before:
            return False
        self.links += (link is not None) - (before is not None)
        for end, far_end in ((one, other), (other, one)):
            if link is not None:
                self._links.setdefault(end, {})[far_end] = link
            else:
                del self._links[end][far_end]
                if not self._links[end]:
                    del self._links[end]
        return True

    def _cost_between(self, one: PeerName, other: PeerName) -> int | None:
        forward = self._announced.get(one, _NO_LINKS).get(other)
        reverse = self._announced.get(other, _NO_LINKS).get(one)
        if one == self.us and reverse is None:
            reverse = forward
        elif other == self.us and forward is None:
            forward = reverse
        if forward is None or reverse is None or one == other:
            return None
        return max(forward, reverse)


class Route(NamedTuple):
    """A route to a peer, ordered best first by total ``cost``, ``hops`` and next hop ``via``."""

    cost: int
    hops: int
    via: PeerName


class RouteTable:
    """The shortest paths from ``source`` to all peers, updated incrementally.

    After marking link changes with `mark`, call `work` while `behind` is true. A path longer than
    ``max_hops`` is invalid. It may hide a shorter but costlier one, because only one path is stored
    per peer.
    """

    def __init__(self, graph: LinkGraph, source: PeerName, max_hops: int = MAX_HOPS) -> None:
        self.routes: dict[PeerName, Route] = {}
        """The route to each reachable peer. Only a completed update replaces this dict."""
        self.changed: dict[PeerName, Route | None] = {}
        """The previous route of each peer whose route has changed since the owner cleared this."""
        self._graph = graph
        self._source = source
        self._max_hops = encode_hops(max_hops)
        # The best path metrics found so far, and the previous metric of each changed peer.
        self._metrics: dict[PeerName, int] = {source: ZERO_METRIC}
        self._previous: dict[PeerName, int] = {}
        # Work queues in priority order. They contain the peers:
        # - whose links have changed,
        # - whose path may be invalid, nearest first,
        # - whose path may improve,
        # - whose new path may improve those of their neighbours,
        # - whose path led through a peer that is now `max_hops` away.
        self._marked: dict[PeerName, None] = {}
        self._suspect: list[tuple[int, PeerName]] = []
        self._improvable: dict[PeerName, None] = {}
        self._reached: list[tuple[int, PeerName]] = []
        self._over_hop_limit: dict[PeerName, None] = {}
        # Links processed for the current update, or None while the table is being rebuilt.
        self._spent: int | None = 0
        self.mark(graph.neighbours(source))

    @property
    def behind(self) -> bool:
        """True if the route table does not yet reflect all changes to the link-state graph."""
        return any(
            (self._marked, self._suspect, self._improvable, self._reached, self._over_hop_limit)
        )

    def mark(self, peers: Iterable[PeerName]) -> None:
        """Mark every peer whose links changed in the graph, for the next route computation."""
        self._marked.update(dict.fromkeys(peers))

    def work(self, limit: int) -> int:
        """Advance route computation by about ``limit`` links and return how many were processed.

        The published routes change only when the computation ends.
        """
        return self._work(limit) if self.behind else 0

    def _work(self, limit: int) -> int:
        spent = 0
        if self._spent is not None and self._spent > 2 * self._graph.links:
            self._start_rebuild()
            spent = 1  # There may be no links left to process.
        while spent < limit:
            if self._marked:
                spent += self._suspect_marked()
            elif self._suspect:
                spent += self._process_suspect()
            elif self._improvable:
                spent += self._process_improvable()
            elif self._reached:
                spent += self._process_reached(limit - spent)
            elif self._over_hop_limit:
                self._marked, self._over_hop_limit = self._over_hop_limit, {}
            else:
                break
        if self._spent is not None:
            self._spent += spent
        if not self.behind:
            self._publish()
        return spent

    def _start_rebuild(self) -> None:
        """Discard all shortest paths, so the route rebuild visits each peer only once."""
        self._previous = self._metrics | self._previous
        self._metrics, self._spent = {self._source: ZERO_METRIC}, None
        for work in (self._marked, self._suspect, self._reached, self._over_hop_limit):
            work.clear()
        self._improvable = dict.fromkeys(self._graph.neighbours(self._source))

    def _publish(self) -> None:
        routes = self.routes.copy()
        for peer, previous in self._previous.items():
            metric = self._metrics.get(peer, INFINITE_METRIC)
            if metric == previous:
                continue
            self.changed.setdefault(peer, routes.get(peer))
            if metric == INFINITE_METRIC:
                del routes[peer]
            else:
                routes[peer] = Route._make(unpack_metric(metric))
        self.routes = routes
        self._previous.clear()
        self._spent = 0

    def _suspect_marked(self) -> int:
        for peer in self._marked:
            heapq.heappush(self._suspect, (self._metrics.get(peer, INFINITE_METRIC), peer))
        count = len(self._marked)
        self._marked.clear()
        return count

    def _process_suspect(self) -> int:
        suspect = heapq.heappop(self._suspect)
        while self._suspect and self._suspect[0] == suspect:
            heapq.heappop(self._suspect)  # Several peers may have queued it.
        _, peer = suspect
        if peer == self._source:
            return 1  # The source's neighbours are marked too; count only this visit.
        metric = self._metrics.get(peer, INFINITE_METRIC)
        best, spent = self._find_best_metric(peer)
        if best != metric:
            self._improvable[peer] = None
        if best > metric:
            self._previous.setdefault(peer, metric)
            del self._metrics[peer]
            for suspect in self._find_dependants(peer, metric):
                heapq.heappush(self._suspect, suspect)
            spent += len(self._graph.neighbours(peer))
        return spent

    def _find_dependants(self, peer: PeerName, metric: int) -> list[tuple[int, PeerName]]:
        """Return the neighbours whose path may lead through ``peer``, each with its metric.

        ``metric`` is ``peer``'s old one. A neighbour's may exceed it by more than the link, if it
        dates from when ``peer`` was further away.
        """
        metrics, neighbours = self._metrics, self._graph.neighbours(peer).items()
        return [
            (metrics[o], o)
            for o, link in neighbours
            if o in metrics and metrics[o] >= metric + link
        ]

    def _process_improvable(self) -> int:
        peer, _ = self._improvable.popitem()
        best, spent = self._find_best_metric(peer)
        metric = self._metrics.get(peer, INFINITE_METRIC)
        if best < metric:
            self._previous.setdefault(peer, metric)
            self._metrics[peer] = best
            heapq.heappush(self._reached, (best, peer))
        return spent

    def _find_best_metric(self, peer: PeerName) -> tuple[int, int]:
        """Return the best path metric to ``peer`` via its neighbours, and the links visited."""
        neighbours, metrics = self._graph.neighbours(peer), self._metrics
        best = INFINITE_METRIC
        for other, link in neighbours.items():
            metric = metrics.get(other, INFINITE_METRIC) + link
            # Most paths are no better, so check the rare cases only for those that are.
            if metric < best:
                if metric == link:
                    metric += encode_next_hop(peer)
                if metric < best and mask_hops(metric) <= self._max_hops:
                    best = metric
        return best, 1 + len(neighbours)

    def _process_reached(self, limit: int) -> int:
        """Relax the links of newly reached peers, best path first, until no path improves."""
        reached, metrics, previous = self._reached, self._metrics, self._previous
        spent = 0
        while reached and spent < limit:
            metric, peer = heapq.heappop(reached)
            spent += 1
            if metrics.get(peer) != metric:
                continue  # The entry is stale: the peer has a better path now.
            neighbours = self._graph.neighbours(peer)
            spent += len(neighbours)
            if mask_hops(metric) == self._max_hops:
                # No path may continue from here, but some may date from when this path was shorter
                # and costlier. Those are rechecked once, after all other work.
                for _, other in self._find_dependants(peer, metric):
                    self._over_hop_limit[other] = None
                continue
            for other, link in neighbours.items():
                extended = metric + link
                known = metrics.get(other, INFINITE_METRIC)
                if extended < known:
                    previous.setdefault(other, known)
                    metrics[other] = extended
                    heapq.heappush(reached, (extended, other))
        return spent
