"""Per-source broadcast trees, derived from the routes of each neighbour.

A peer receives a broadcast from its next hop towards the source, so this peer relays it to the
neighbours whose next hop it is. Peers with the same graph thus form one tree per source without
coordination, and each receives the broadcast once (extended reverse path forwarding: Dalal and
Metcalfe, CACM 21, 1978).

This needs one `RouteTable` per neighbour rather than one per source. The tables are created on
demand, updated while in use, and dropped when idle.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable

from meshnet.core.topology.routes import LinkGraph, RouteTable
from meshnet.ids import PeerName

# Time within which a link change reaches all peers.
CONVERGENCE_S = 2.0


class BroadcastTrees:
    """Computes every neighbour's routes to find this peer's children in each broadcast tree.

    After marking link changes with `mark`, call `work` in batches while `behind` is true.
    """

    def __init__(self, graph: LinkGraph) -> None:
        self._graph = graph
        self._tables: dict[PeerName, RouteTable] = {}
        # Cached results of `children` by source, cleared whenever a table changes.
        self._children: dict[PeerName, tuple[PeerName, ...]] = {}
        # For each source, the neighbours whose next hop towards it has changed, and when.
        self._rerouted: defaultdict[PeerName, dict[PeerName, float]] = defaultdict(dict)
        self._in_use = False
        self._queried = False

    @property
    def behind(self) -> bool:
        return any(table.behind for table in self._tables.values())

    def children(self, source: PeerName, now: float) -> tuple[PeerName, ...] | None:
        """Return the sorted neighbours to relay ``source``'s broadcasts to, or None if unknown.

        Neighbours whose route to ``source`` has just changed are included, because other peers may
        not have converged yet, and a duplicate is better than a loss.
        """
        self._queried = True
        if not self._in_use:
            self._in_use = True
            self._sync_neighbours(now)
        known = self._children.get(source)
        if known is None and (known := self._find_children(source)) is not None:
            self._children[source] = known
        if known is None or source not in self._rerouted:
            return known
        rerouted = [p for p, at in self._rerouted[source].items() if now < at + CONVERGENCE_S]
        return tuple(sorted({*known, *rerouted}))

    def mark(self, peers: Iterable[PeerName], now: float) -> None:
        """Mark every peer whose links changed in the graph, for the next broadcast tree update."""
        if not self._in_use:
            return
        peers = tuple(peers)
        for table in self._tables.values():
            table.mark(peers)
        if self._graph.us in peers:
            self._sync_neighbours(now)

    def work(self, limit: int, now: float) -> int:
        """Advance the broadcast tree computation by about ``limit`` links; return the count."""
        spent = 0
        for neighbour, table in self._tables.items():
            if spent >= limit:
                break
            is_new = not table.routes
            spent += table.work(limit - spent)
            if table.changed:
                if not is_new:
                    self._record_reroutes(neighbour, table, now)
                table.changed.clear()
                self._children.clear()
        return spent

    def _record_reroutes(self, neighbour: PeerName, table: RouteTable, now: float) -> None:
        for source, former in table.changed.items():
            route = table.routes.get(source)
            if former is None or route is None or former.via != route.via:
                self._rerouted[source][neighbour] = now

    def drop_if_idle(self, now: float) -> None:
        """Drop the neighbours' routes if no broadcast tree was queried since the last check."""
        for source, rerouted in list(self._rerouted.items()):
            if all(now >= at + CONVERGENCE_S for at in rerouted.values()):
                del self._rerouted[source]
        if not self._queried:
            self._in_use = False
            self._tables.clear()
            self._children.clear()
        self._queried = False

    def _sync_neighbours(self, now: float) -> None:
        us = self._graph.us
        neighbours = self._graph.neighbours(us)
        for removed in self._tables.keys() - neighbours.keys():
            # The former neighbour received these sources' broadcasts from this peer. Its new parent
            # may not know about the change yet.
            for source, route in self._tables[removed].routes.items():
                if route.via == us:
                    self._rerouted[source][removed] = now
        self._tables = {
            peer: self._tables.get(peer) or RouteTable(self._graph, peer)
            for peer in sorted(neighbours)
        }
        self._children.clear()

    def _find_children(self, source: PeerName) -> tuple[PeerName, ...] | None:
        us = self._graph.us
        if source != us and not self._graph.neighbours(source):
            return None
        children = []
        for peer, table in self._tables.items():
            if us not in table.routes:
                return None  # Every neighbour has a route to this peer, so the table is incomplete.
            route = table.routes.get(source)
            if route is not None and route.via == us:
                children.append(peer)
        return tuple(children)
