"""Decides whose fragments count in a locked mesh's permanent channels (wire.md section 8.6).

A disqualified fragment is *frozen* until an admin has *adopted* it, rather than deleted, because an
absent policy fails open.
"""

from __future__ import annotations

from collections.abc import Collection

from meshnet.core.gossip.state.removals import PERMANENT_CHANNELS
from meshnet.core.gossip.sync.exchange import Gossip
from meshnet.core.roster.gate import RosterGate
from meshnet.crdt.record_map import MARKER_AUTHOR, pack_marker_key
from meshnet.ids import COMMANDED_SERVICES, POLICIES, SERVICES, ChannelId, PeerName
from meshnet.wire.roster import Eviction, Lock, Record

ADOPTED, CLAIMED = "/adopted/", "/adopting/"
"""The names of the markers, to which a record's ID is appended in hexadecimal."""


class ChannelAuthority:
    """Applies the roster to the replica's fragments."""

    def __init__(self, gate: RosterGate, gossip: Gossip) -> None:
        self._gate = gate
        self._roster = gate.roster
        self._gossip = gossip
        self._replica = gossip.replica

    def may_write(self, channel: ChannelId, writer: PeerName) -> bool:
        """Return True if new versions of a writer's fragment count."""
        if channel not in PERMANENT_CHANNELS:
            return self._gate.permits(writer)
        if channel == SERVICES and self.has_commanded_services:
            return self._gate.permits(writer)
        return writer in self._roster.admins or not self._gate.is_enforcing

    def is_exempt(self, channel: ChannelId, writer: PeerName) -> bool:
        """Return True for a fragment that members must not be able to crowd out."""
        return channel in PERMANENT_CHANNELS and writer in self._roster.admins

    @property
    def has_commanded_services(self) -> bool:
        """True once `SERVICES` no longer holds the commanded services, so members may write it."""
        return bool(self._replica.channel(COMMANDED_SERVICES))

    def is_unused(self, channel: ChannelId) -> bool:
        """Return True if a channel has only markers, which must not start its feature."""
        keys = (key for each in self._replica.channel(channel).values() for key, _ in each.tree)
        return channel in (POLICIES, SERVICES) and all(k.startswith(MARKER_AUTHOR) for k in keys)

    def list_disqualified(self, channel: ChannelId) -> list[PeerName]:
        """Return the writers whose fragments of a permanent channel await their adoption."""
        roster = self._roster
        qualified = roster.members if channel == SERVICES else roster.admins
        writers = self._replica.channel(channel) if roster.is_locked else ()
        return [writer for writer in writers if writer not in qualified]

    def list_unadopted(self, channel: ChannelId) -> list[Record]:
        """Return the records that may disqualify a fragment, and that no admin has marked."""
        roster = self._roster
        return [
            record
            for record in roster.records.values()
            if isinstance(record.body, Lock | Eviction)
            # Only the owner evicts an admin.
            and (channel == SERVICES or record.signer == roster.owner_name)
            and not self._list_markers(channel, ADOPTED, record)
        ]

    def list_adopters(self, record: Record) -> Collection[PeerName]:
        """Return the admins that issued a record. Only they are sure to hold what it froze."""
        if record.signer in self._roster.admins:
            return (record.signer,)
        return self._list_markers(POLICIES, CLAIMED, record)

    def _list_markers(self, channel: ChannelId, prefix: str, record: Record) -> list[PeerName]:
        """Return the admins whose fragments have a marker."""
        key, fragments = pack_marker_key(prefix + record.id.hex()), self._replica.channel(channel)
        admins = filter(fragments.__contains__, self._roster.admins)
        return [admin for admin in admins if fragments[admin].tree.get(key) is not None]

    def drop_adopted(self, channel: ChannelId) -> None:
        """Delete a channel's frozen fragments, including this host's own, once they are adopted."""
        writers = self.list_disqualified(channel)
        if writers and not self.list_unadopted(channel):
            for writer in writers:
                self._gossip.discard(channel, writer)
