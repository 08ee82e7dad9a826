"""Decides when a new peer has the mesh's state, and not merely that of another new peer.

A peer announces `CATCHING_UP` until then (wire.md section 6.3). If all peers announce it, the whole
mesh is starting, and each merges the stored state of its neighbours.
"""

from __future__ import annotations

from meshnet.core.discovery.target import TargetState
from meshnet.core.engine.components import Components
from meshnet.core.engine.queries import Queries
from meshnet.core.gossip.sync.fetch_table import FETCH_TIME_SLICE_S, ActiveFetch
from meshnet.core.gossip.sync.neighbour import Neighbour
from meshnet.core.topology.records import CATCHING_UP
from meshnet.ids import PeerName


class CatchUp:
    """Repeats the initial sync with the neighbours that can have the mesh's state.

    A neighbour that stalls can delay the procedure by one time slice, but cannot block it.
    """

    def __init__(self, components: Components) -> None:
        self._components = components
        self._gossip = components.gossip
        self._queries = Queries(components)
        self._is_complete = False
        self._sources: set[Neighbour] = set()
        """The neighbours in sync with which the initial sync is being repeated."""
        self._walk_deadlines: dict[Neighbour, float] = {}
        """When to stop waiting for the index of each neighbour that is new itself."""
        self._last_fetches: set[ActiveFetch] | None = None
        """The fetches from any neighbour that were still running at the end of the sync."""

    def poll(self, now: float) -> bool:
        """Advance the procedure. Return True if this peer has the state, or has no peer to ask."""
        if self._is_complete:
            return True
        if self._queries.expects_other_peers() and not self._has_state(now):
            return False

        # A peer without any address may be given one later, and must then catch up.
        self._is_complete = bool(self._components.targets.list_configured())
        self._sources.clear()
        self._walk_deadlines.clear()
        self._last_fetches = None
        self._components.local_state.clear_capabilities(CATCHING_UP)
        return True

    def _has_state(self, now: float) -> bool:
        if self._last_fetches is None:
            if not (self._gossip.neighbours and self._gossip.has_synced):
                return False
            if not (self._sync_with_sources() or self._merge_with_new_peers(now)):
                return False
            self._last_fetches = set(self._gossip.list_fetches())
        running = self._last_fetches.intersection(self._gossip.list_fetches())
        return all(now >= fetch.progressed_at + FETCH_TIME_SLICE_S for fetch in running)

    def _sync_with_sources(self) -> bool:
        """Return True once this peer has all that any one neighbour in sync has had."""
        if self._sources and self._gossip.is_sync_complete:
            return True
        for neighbour in self._gossip.neighbours:
            if neighbour not in self._sources and self._is_in_sync(neighbour.peer):
                self._sources.add(neighbour)
                self._gossip.repeat_sync(neighbour)
        return False

    def _merge_with_new_peers(self, now: float) -> bool:
        """Return True if no peer can be in sync, and the index of each neighbour has been read."""
        if self._may_find_peer_in_sync(now):
            return False
        for neighbour in self._gossip.neighbours:
            if neighbour not in self._walk_deadlines:
                self._walk_deadlines[neighbour] = now + FETCH_TIME_SLICE_S
                self._gossip.start_walk(neighbour)
        walking = (each for each in self._gossip.neighbours if each.walk.unvisited)
        return all(now >= self._walk_deadlines[neighbour] for neighbour in walking)

    def _is_in_sync(self, peer: PeerName) -> bool:
        record = self._components.records.get(peer)
        return record is not None and not record.description.capabilities & CATCHING_UP

    def _may_find_peer_in_sync(self, now: float) -> bool:
        """Return True while a first dial is pending, or a peer that is not gone is in sync."""
        for target in self._components.targets:
            is_pending = target.state in (TargetState.WAITING, TargetState.CONNECTING)
            is_wanted = target.configured or not self._is_gone(target.peer, now)
            if is_pending and is_wanted and not target.failures:
                return True
        others = self._components.records.keys() - {self._components.name}
        return any(self._is_in_sync(peer) and not self._is_gone(peer, now) for peer in others)

    def _is_gone(self, peer: PeerName | None, now: float) -> bool:
        return peer is not None and self._queries.is_gone(peer, now)
