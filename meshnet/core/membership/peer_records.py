"""The parsed peer records: each peer's identity, addresses and links."""

from __future__ import annotations

from collections.abc import Callable

from meshnet.core.gossip.state.events import Changed
from meshnet.core.gossip.state.replica import Replica
from meshnet.core.topology.records import (
    MAX_RECORD_ENTRIES,
    TOPOLOGY,
    PeerRecord,
    read_record,
    update_record,
)
from meshnet.ids import PeerName, is_node
from meshnet.wire.crypto import convert_public_to_x25519
from meshnet.wire.cursor import MalformedError

# Minimum length of an abbreviated peer name.
MIN_NAME_DIGITS = 8


class KnownRecords(dict[PeerName, PeerRecord]):
    """The newest valid peer record (identity, addresses, links) of each peer, including ours.

    ``has_adoptions`` returns True while the replica has adopted entries.
    """

    def __init__(self, has_adoptions: Callable[[], bool]) -> None:
        super().__init__()
        self._has_adoptions = has_adoptions
        self.starting: set[PeerName] = set()
        """Peers that have linked to us since their start, and have not published a link yet."""
        self.refused_at: dict[PeerName, float] = {}
        """When this peer last refused a link because the other end's release is too old."""

    def is_too_old(self, record: PeerRecord) -> bool:
        """Return True for a peer that gets neither a link nor a session (wire.md section 3.11)."""
        if record.predates_last_release:
            return True
        is_program = not is_node(record.description.capabilities)
        return not record.reads_adopted and is_program and self._has_adoptions()

    def has_shut_down(self, peer: PeerName) -> bool:
        """Return True if ``peer`` has announced a shutdown, or has left the mesh.

        The announcement is a peer record without links, which is also a peer's first record.
        """
        record = self.get(peer)
        return record is None or not (record.costs or peer in self.starting)

    def apply_change(self, change: Changed, replica: Replica) -> PeerRecord:
        """Apply a replicated topology change, and return the writer's updated peer record.

        Raises MalformedError for an invalid record, and AuthenticationError for an unusable key.
        """
        if len(change.now) > MAX_RECORD_ENTRIES:
            raise MalformedError(f"{len(change.now)} entries")
        known = self.get(change.writer)
        if known is not None:
            record = update_record(known, change.now.changes_since(change.before))
        else:
            fragment = replica.get(TOPOLOGY, change.writer)
            assert fragment is not None, "a changed fragment exists"
            convert_public_to_x25519(fragment.head.public_key)
            record = read_record(change.writer, fragment.head.public_key, dict(change.now))
        self[change.writer] = record
        if record.links:
            self.starting.discard(change.writer)
        return record

    def announces_link(self, writer: PeerName, peer: PeerName) -> bool:
        """Return True if the peer record of ``writer`` lists a link to ``peer``."""
        record = self.get(writer)
        return record is not None and peer in record.links

    def have_tcp_fallback(self, *peers: PeerName) -> bool:
        """Return True if all of ``peers`` announce the TCP fallback."""
        records = map(self.get, peers)
        return all(record is not None and record.has_tcp_fallback for record in records)

    def find(self, text: str) -> list[PeerName]:
        """Return the peers matching a nickname or, failing that, a name prefix of 8+ digits."""
        found = [record.name for record in self.values() if record.nickname == text]
        if not found and len(text) >= MIN_NAME_DIGITS:
            found = [name for name in self if str(name).startswith(text)]
        return found
