"""Mutable state shared by the components of `Gossip`."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection
from typing import NamedTuple

from meshnet.core.gossip.state.events import GossipEvent, Ignored
from meshnet.core.gossip.state.fragments import Fragment, Head
from meshnet.core.gossip.state.parked import ParkedFragments
from meshnet.core.gossip.state.removals import Removals
from meshnet.core.gossip.state.replica import MAX_FRAGMENTS, Replica, SupersededFragments
from meshnet.core.gossip.sync.fetch_table import FetchTable
from meshnet.core.gossip.sync.neighbour import Neighbour
from meshnet.errors import DropReason
from meshnet.ids import ChannelId, PeerName


class WriterRules(NamedTuple):
    """Decides whose fragments and removals count. The defaults describe a mesh without a lock."""

    may_write: Callable[[ChannelId, PeerName], bool] = lambda _channel, _writer: True
    """True if new heads and removals that the peer signs count."""
    is_exempt: Callable[[ChannelId, PeerName], bool] = lambda _channel, _writer: False
    """True for a fragment to which the replica's shared limits do not apply."""
    is_sealed: Callable[[ChannelId, Head], bool] = lambda _channel, _head: False
    """True if its writer's eviction keeps this very version."""
    is_evicted: Callable[[PeerName], bool] = lambda _writer: False
    reads_adopted: Callable[[PeerName], bool] = lambda _peer: True
    """False for a peer of release 0.5, which takes adopted entries for their holder's own."""


class SyncContext:
    """The replica, neighbours, fetches and event queue shared by the gossip components."""

    def __init__(
        self, network_id: bytes, ephemeral_channels: Collection[ChannelId], rules: WriterRules
    ) -> None:
        self.network_id = network_id
        self.rules = rules
        self.may_write = rules.may_write
        self.has_refused = False
        """True if a head was ignored for its writer, which a later roster may permit."""
        self.rejected: dict[bytes, None] = {}
        """Correctly signed heads that describe no valid fragment."""
        self.recovering: set[ChannelId] = set()
        """The channels whose stored local fragment lacks a version that a neighbour has sent."""
        self.overfull: set[ChannelId] = set()
        """The channels with a version that has not fitted, whose parked ones no sync awaits."""
        self.replica = Replica(ephemeral_channels, rules.is_exempt)
        self.parked = ParkedFragments()
        self.removals = Removals()
        self.superseded = SupersededFragments()
        self.neighbours: dict[PeerName, Neighbour] = {}
        self.fetches = FetchTable(self.neighbours)
        self.fetched_batches = 0
        self.events: deque[GossipEvent] = deque()

    def accepts(self, channel: ChannelId, head: Head) -> bool:
        """Return True if a head's writer may write, or its eviction keeps this very version."""
        return self.may_write(channel, head.writer) or self.rules.is_sealed(channel, head)

    def is_awaited(self, channel: ChannelId, head: Head) -> bool:
        """Return False if a processed head is either stored already or rejected."""
        return (channel, head.writer) in self.fetches or bool(self.parked.find(channel, head))

    def get_valid(self, channel: ChannelId, writer: PeerName) -> Fragment | None:
        """Return the stored version, unless it only stands in for one that an eviction keeps."""
        stored = self.replica.get(channel, writer)
        return stored if stored is not None and self.accepts(channel, stored.head) else None

    def sync_with_others(self, excluded: PeerName | None) -> None:
        """Start anti-entropy with all neighbours except ``excluded``.

        They may have announced fragments that were requested only from ``excluded``.
        """
        for neighbour in self.neighbours.values():
            if neighbour.peer != excluded:
                neighbour.walk.start()

    def ignore(self, sender: Neighbour, reason: DropReason, text: str) -> None:
        """Emit an event for rejected gossip content that ``sender`` relayed."""
        self.events.append(Ignored(sender.peer, reason, text))

    def report_full(self, sender: Neighbour, channel: ChannelId, head: Head) -> None:
        """Emit an event for a writer's state fragment that was rejected as the replica is full."""
        if len(self.overfull) < MAX_FRAGMENTS:
            self.overfull.add(channel)
        text = f"no capacity for the fragment of {head.writer.short} in channel {channel.name}"
        self.ignore(sender, DropReason.STATE_FULL, text)
