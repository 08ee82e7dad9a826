"""Membership: which peers are alive, which are unreachable, and their removal.

A live peer is unaffected by a removal (wire.md section 6.7). Having it republish its record would
not be enough, because a malicious peer could remove each new record as it appears.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping

from meshnet._util.signals import Signal
from meshnet.core.gossip.state.removals import PERMANENT_CHANNELS
from meshnet.core.gossip.state.replica import Replica
from meshnet.core.gossip.sync.exchange import Gossip
from meshnet.core.links.link import Link
from meshnet.core.links.manager import LinkManager
from meshnet.core.membership.leases import Leases
from meshnet.core.switch.mac_owners import MACS
from meshnet.core.topology.records import TOPOLOGY, PeerRecord
from meshnet.core.topology.routes import find_present_peers
from meshnet.errors import LocalProtocolError
from meshnet.ids import ChannelId, PeerName
from meshnet.wire.messages import (
    MAX_ABSENCE_S,
    MAX_ABSENCES_PER_MESSAGE,
    AbsenceReport,
    MessageType,
    pack_absences,
    parse_absences,
)

BUILTIN_CHANNELS = (TOPOLOGY, MACS)
"""The built-in channels, which each peer rewrites at every start. All others hold user data."""


class AbsenceExchange:
    """Push-pull gossip of absences (wire.md section 6.16), silent while all peers agree."""

    def __init__(
        self,
        leases: Leases,
        links: LinkManager,
        replica: Replica,
        expects_links: Callable[[float], bool],
    ) -> None:
        self._expects_links = expects_links
        self._leases = leases
        self._links = links
        self._replica = replica

    def send_all(self, link: Link, now: float) -> None:
        """Report all absences to a neighbour that was unreachable until now."""
        self._send((peer for peer in self._leases if peer != link.peer), [link], now)

    def send_changes(self, now: float) -> None:
        """Report the guessed and the changed absences to all neighbours."""
        if self._expects_links(now):
            return  # In a cold start, records precede their routes.
        if peers := self._leases.pop_unreported():
            self._send(peers, self._links.by_peer.values(), now)

    def receive(self, link: Link, body: bytes, now: float) -> None:
        """Merge a neighbour's reports, and correct the worse ones. Raises MalformedError."""
        outdated = []
        for peer, sequence, age_s, is_witnessed in parse_absences(body):
            fragment = self._replica.get(TOPOLOGY, peer)
            if fragment is None or fragment.head.sequence != sequence:
                continue  # One end has missed a part of that peer's life.
            if self._leases.merge(peer, now - age_s, now, is_witnessed=is_witnessed):
                outdated.append(peer)
        self._send(outdated, [link], now)
        self.send_changes(now)

    def _send(self, peers: Iterable[PeerName], links: Collection[Link], now: float) -> None:
        reports = []
        for peer in peers:
            absence, fragment = self._leases.get(peer), self._replica.get(TOPOLOGY, peer)
            if absence is not None and fragment is not None:
                age_s = min(max(0, round(now - absence.since)), MAX_ABSENCE_S)
                sequence = fragment.head.sequence
                reports.append(AbsenceReport(peer, sequence, age_s, absence.is_witnessed))
        for start in range(0, len(reports), MAX_ABSENCES_PER_MESSAGE):
            body = pack_absences(reports[start : start + MAX_ABSENCES_PER_MESSAGE])
            for link in links:
                self._links.send_on(link, MessageType.ABSENCES, body)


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
