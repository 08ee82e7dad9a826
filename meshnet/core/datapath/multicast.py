"""Selects the peers that get a multicast frame, and the frames that storm control exempts.

The source sends each subscriber its own copy in their session (ingress replication), so relays see
ordinary frames.
"""

from __future__ import annotations

from collections.abc import Set as AbstractSet
from typing import NamedTuple

from meshnet.core.cache_epoch import FORWARDING_CACHE_TTL_S, MAX_CACHED_FLOWS
from meshnet.core.datapath.session_table import SessionTable
from meshnet.core.multicast.directory import GroupDirectory
from meshnet.core.multicast.packets import find_group
from meshnet.core.multicast.snooper import Snooper
from meshnet.core.switch.ethernet import MAC_BYTES
from meshnet.core.switch.switch import Switch
from meshnet.ids import PeerName

# In a partial mesh, each recipient costs an on-demand session. More use the broadcast tree.
MAX_ON_DEMAND_RECIPIENTS = 64


class Recipients(NamedTuple):
    """The peers that get a group's traffic."""

    subscribed: tuple[PeerName, ...]
    flooded: tuple[PeerName, ...]
    """The peers whose subscriptions are unknown. Storm control limits their copies."""


class MulticastTable:
    """One peer's multicast forwarding table. Without a ``snooper``, the peer needs every group."""

    def __init__(self, switch: Switch, sessions: SessionTable, snooper: Snooper | None) -> None:
        self.directory = GroupDirectory()
        self.snooper = snooper
        self._switch = switch
        self._sessions = sessions
        self._cache: dict[bytes, Recipients | None] = switch.epoch.create_cache()
        self._version = 0
        self._expires_at = 0.0
        self._peers: AbstractSet[PeerName] = frozenset()
        self._incomplete: AbstractSet[PeerName] = frozenset()

    def find_recipients(self, frame: bytes, now: float) -> Recipients | None:
        """Return the recipients of a local frame, or None if it is flooded like a broadcast."""
        if (group := find_group(frame)) is None or self._may_be_looping(frame, now):
            return None
        if (
            self.directory.version != self._version
            or now >= self._expires_at
            or not 0 < len(self._cache) < MAX_CACHED_FLOWS
        ):
            self._version, self._expires_at = self.directory.version, now + FORWARDING_CACHE_TTL_S
            self._cache.clear()
            reachable = self._switch.owners.reachable
            routed = reachable if self._sessions.is_partial_mesh else ()
            self._peers = self._sessions.by_peer.keys() | routed
            # A punched session outlives its peer's route, but no gossip updates that peer's list.
            self._incomplete = self._peers - self.directory.complete.intersection(reachable)
        if group not in self._cache:
            self._cache[group] = self._compute_recipients(group)
        return self._cache[group]

    def is_subscribed(self, frame: bytes, now: float) -> bool:
        """Return True if a peer's frame is data for a group with a local subscriber or router."""
        snooper = self.snooper
        return (
            snooper is not None
            and (group := find_group(frame)) is not None
            and (group in snooper.members or snooper.has_router)
            and not self._may_be_looping(frame, now)
        )

    def _may_be_looping(self, frame: bytes, now: float) -> bool:
        if self.snooper is not None and now < self.snooper.looped_until:
            return True
        return self._switch.has_moved_repeatedly(frame[MAC_BYTES : 2 * MAC_BYTES], now)

    def _compute_recipients(self, group: bytes) -> Recipients | None:
        directory, sessions = self.directory, self._sessions
        subscribed = directory.routers.union(directory.subscribers.get(group, ())) & self._peers
        if not subscribed and len(self._incomplete) == len(self._peers):
            return None
        everyone = subscribed | self._incomplete
        if sessions.on_demand:
            # Storm control charges each flooded copy, and a broadcast at most one per neighbour.
            floods_more = len(everyone) - len(subscribed) > len(sessions.neighbours)
            if floods_more or len(everyone) > MAX_ON_DEMAND_RECIPIENTS:
                return None
        elif not everyone <= sessions.by_peer.keys():
            return None  # The mesh is becoming a full one, and still lacks sessions.
        return Recipients(tuple(sorted(subscribed)), tuple(sorted(everyone - subscribed)))
