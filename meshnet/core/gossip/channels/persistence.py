"""Serialisation of the replicated state into journal records.

The disk is treated like a neighbour: each record is the gossip delta from the persisted version of
a fragment to the newest one. A removal is recorded as a bare head. Replaying the records in order
restores the fragments.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator
from itertools import islice

from meshnet.core.gossip.state.codec import (
    iter_delta_chunks,
    pack_announcement,
    pack_delta,
    parse_delta,
)
from meshnet.core.gossip.state.fragments import Fragment, build_fragment, verify_head
from meshnet.core.gossip.state.merkle import EMPTY, MerkleTree
from meshnet.core.gossip.state.replica import FragmentId
from meshnet.errors import AuthenticationError, StateError
from meshnet.ids import ChannelId, PeerName
from meshnet.ports import MAX_JOURNAL_RECORD_BYTES
from meshnet.wire.cursor import MalformedError


class _RecordBuilder:
    """Incrementally serialises the delta between two state fragment versions for the journal."""

    def __init__(self, channel: ChannelId, fragment: Fragment, base: MerkleTree) -> None:
        self.fragment = fragment
        self.base = base
        self.record: bytes | None = None
        self._chunks = iter_delta_chunks(channel, fragment, base)
        self._packed: list[bytes] = []

    def step(self, limit: int) -> int:
        """Serialise up to ``limit`` entry changes into a journal record; return their number."""
        batch = list(islice(self._chunks, limit))
        # Concatenate per batch, because joining 100,000 chunks in one step would block.
        self._packed.append(b"".join(batch))
        if len(batch) < limit:
            self.record, self._packed = b"".join(self._packed), []
        return len(batch)


class ReplicaPersister:
    """Converts writers' state fragments to and from journal records; tracks persisted versions."""

    def __init__(self) -> None:
        self._persisted: dict[FragmentId, Fragment] = {}
        self._undo_log: dict[FragmentId, Fragment | None] = {}
        self._builders: dict[FragmentId, _RecordBuilder] = {}

    def get(self, channel: ChannelId, writer: PeerName) -> Fragment | None:
        """Return the version of a writer's state fragment that is on disk or being written."""
        return self._persisted.get((channel, writer))

    def build_record(self, channel: ChannelId, fragment: Fragment) -> bytes:
        """Return a state fragment's journal record. Later records build on it until a rollback."""
        key = (channel, fragment.head.writer)
        prepared = self.get_prepared(*key)
        builder = self._builders.pop(key, None)
        record = builder.record if builder is not None and prepared is fragment else None
        known = self._persisted.get(key)
        self._undo_log.setdefault(key, known)
        self._persisted[key] = fragment
        base = known.tree if known is not None else EMPTY
        if record is None:
            record = pack_delta(channel, fragment, base, limit_bytes=None)
        if len(record) > MAX_JOURNAL_RECORD_BYTES:
            # The delta lists the entries of both large versions, so write the new one in full.
            record = pack_delta(channel, fragment, EMPTY, limit_bytes=None)
        return record

    def prepare(self, channel: ChannelId, fragment: Fragment, limit: int) -> int:
        """Serialise up to ``limit`` state fragment changes for the journal; return their number.

        A result below ``limit`` means that the record is ready (`get_prepared`). Serialisation
        stays with its initial version, or a constantly changing fragment would never finish.
        """
        key = (channel, fragment.head.writer)
        known = self._persisted.get(key)
        base = known.tree if known is not None else EMPTY
        builder = self._builders.get(key)
        if builder is None or builder.base is not base:
            builder = self._builders[key] = _RecordBuilder(channel, fragment, base)
        return builder.step(limit) if builder.record is None else 0

    def get_prepared(self, channel: ChannelId, writer: PeerName) -> Fragment | None:
        """Return the version of a state fragment whose journal record is serialised, if any."""
        builder = self._builders.get((channel, writer))
        known = self._persisted.get((channel, writer))
        base = known.tree if known is not None else EMPTY
        ready = builder is not None and builder.record is not None and builder.base is base
        return builder.fragment if builder is not None and ready else None

    def build_removal_record(self, channel: ChannelId, writer: PeerName) -> bytes | None:
        """Return the journal record that deletes a state fragment; None if it is not persisted."""
        key = (channel, writer)
        self._builders.pop(key, None)
        known = self._persisted.pop(key, None)
        if known is None:
            return None
        self._undo_log.setdefault(key, known)
        return pack_announcement(channel, known.head)

    def commit(self) -> None:
        """Mark all state journal records built so far as durable."""
        self._undo_log.clear()

    def undo(self) -> None:
        """Revert the tracked on-disk versions to the last commit, after a failed journal write."""
        for key, fragment in self._undo_log.items():
            if fragment is None:
                self._persisted.pop(key, None)
            else:
                self._persisted[key] = fragment
        self._undo_log.clear()

    def snapshot(self) -> list[bytes]:
        """Return one full journal record for each persisted state fragment."""
        return [
            pack_delta(channel, fragment, EMPTY, limit_bytes=None)
            for (channel, _), fragment in self._persisted.items()
        ]

    def load(
        self,
        records: Iterable[bytes],
        network_id: bytes,
        our_name: PeerName,
        ephemeral: Container[ChannelId] = (),
    ) -> Iterator[tuple[ChannelId, Fragment]]:
        """Replay journal records and yield the resulting per-writer state fragments.

        Raises StateError for invalid records, and for local fragments signed for another network,
        which would be overwritten. Other peers' fragments from another network are skipped, as are
        local ones in ``ephemeral`` channels.
        """
        for record in records:
            try:
                delta = parse_delta(record, limit=None)
            except MalformedError as error:
                raise StateError(f"the journal contains a malformed record: {error}") from None
            key = (delta.channel, delta.head.writer)
            if delta.base is None:
                self._persisted.pop(key, None)
                continue
            known = self._persisted.get(key)
            base = known.tree if known is not None and delta.base == known.tree.digest else EMPTY
            fragment = build_fragment(delta.head, base.updated(delta.changes))
            if fragment is None:
                raise StateError("the journal contains a record inconsistent with earlier ones")
            self._persisted[key] = fragment
        for (channel, writer), fragment in list(self._persisted.items()):
            try:
                verify_head(fragment.head, network_id, channel)
            except AuthenticationError:
                if writer == our_name and channel not in ephemeral:
                    raise StateError(
                        f"the state directory contains channel {channel.name!r} of another "
                        "network; use a different --state-dir, or select it with --network"
                    ) from None
                del self._persisted[channel, writer]
            else:
                yield channel, fragment
