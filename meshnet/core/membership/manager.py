"""Membership: which peers are alive, which are unreachable, and their removal.

A live peer is unaffected by a removal (wire.md section 6.7). Having it republish its record would
not be enough, because a malicious peer could remove each new record as it appears.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping

from meshnet._util.signals import Signal
from meshnet.core.gossip.state.removals import PERMANENT_CHANNELS
from meshnet.core.gossip.sync.exchange import Gossip
from meshnet.core.membership.leases import Leases
from meshnet.core.switch.mac_owners import MACS
from meshnet.core.topology.records import TOPOLOGY, PeerRecord
from meshnet.core.topology.routes import find_present_peers
from meshnet.errors import LocalProtocolError
from meshnet.ids import ChannelId, PeerName

BUILTIN_CHANNELS = (TOPOLOGY, MACS)
"""The built-in channels, which each peer rewrites at every start. All others hold user data."""


class Membership:
    """Decides which peers are alive, and removes those that are not.

    ``records`` and ``linked`` are live views of the peer records and of our own links.
    ``permits`` returns False for a peer that a locked mesh excludes.
    """

    def __init__(
        self,
        our_name: PeerName,
        records: Mapping[PeerName, PeerRecord],
        linked: Collection[PeerName],
        gossip: Gossip,
        leases: Leases,
        permits: Callable[[PeerName], bool],
    ) -> None:
        self.leases = leases
        self.on_lease_expired: Signal[[PeerName], None] = Signal()
        """Repeatedly emits each peer with an expired lease, until a subscriber calls `remove`.

        Without a subscriber, such peers are removed immediately.
        """
        self._our_name = our_name
        self._records = records
        self._linked = linked
        self._gossip = gossip
        self._permits = permits
        # Computed lazily: links change often, and removals are rare.
        self._present: frozenset[PeerName] | None = None
        self._may_have_revived = False

    def links_changed(self) -> None:
        """Invalidate the cached set of live peers after a local link changed."""
        self._present = None
        self._may_have_revived = True

    def record_changed(self, writer: PeerName) -> None:
        """Invalidate the cached set of live peers, unless the changed links are a dead peer's."""
        if self._present is None or writer in self._present:
            self.links_changed()

    def is_alive(self, peer: PeerName) -> bool:
        """Return True if this node or any reachable peer announces a link to ``peer``."""
        if self._present is None:
            announced = {name: record.costs for name, record in self._records.items()}
            self._present = find_present_peers(self._our_name, self._linked, announced)
        return peer in self._present and (peer == self._our_name or self._permits(peer))

    def update_reachable(self, reachable: Collection[PeerName], now: float) -> None:
        """Update membership leases and pending peer removals from the peers that have a route."""
        others = (name for name in self._records if name != self._our_name)
        self.leases.update(others, reachable, now)
        if self._gossip.removals and self._may_have_revived:
            self._may_have_revived = False
            self._gossip.revive()

    def count_entries(self, peer: PeerName, channels: Collection[ChannelId]) -> int:
        """Count a dead peer's replicated channel entries. Raises LocalProtocolError if alive."""
        if self.is_alive(peer):
            raise LocalProtocolError(
                f"cannot remove peer {peer.short}: it is still reachable; stop it first"
            )
        removable = (channel for channel in channels if channel not in PERMANENT_CHANNELS)
        fragments = (self._gossip.replica.get(channel, peer) for channel in removable)
        return sum(len(fragment.tree) for fragment in fragments if fragment is not None)

    def remove(self, peer: PeerName, channels: Collection[ChannelId], now: float) -> int:
        """Remove a dead peer's entries from these replicated channels; return their count.

        Raises LocalProtocolError if the peer is alive.
        """
        entries = self.count_entries(peer, channels)
        for channel in channels:
            self._gossip.remove(channel, peer, now)
        return entries

    def expire_leases(self, now: float) -> None:
        """Remove the records of peers whose leases have expired, but not their user data."""
        self._gossip.removals.expire(now)
        for peer in self.leases.list_expired(now):
            if self.is_alive(peer):
                continue
            if any(self.on_lease_expired):
                self.on_lease_expired.emit(peer)
            else:
                self.remove(peer, BUILTIN_CHANNELS, now)
