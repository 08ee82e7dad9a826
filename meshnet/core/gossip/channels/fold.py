"""Incremental merge of all writers' state fragments into a replicated channel's CRDT value.

Merging 100,000 entries takes a second and must not block the data path, so the value catches up in
batches, tracking the merged version of each writer's fragment. An entry that removes 100,000 others
is split into batches too.

If a writer retracts state that is already merged, a successor fold recomputes the value, and
concurrent changes go into both. Waiting for a quiet period would not work: a writer may never stop,
and the old value would grow without limit.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Mapping
from itertools import islice
from typing import Any, Generic, TypeVar

from meshnet.core.gossip.state.merkle import EMPTY, Difference, MerkleTree
from meshnet.crdt.base import Lattice, ignore_bad_entry
from meshnet.ids import PeerName
from meshnet.wire.cursor import MalformedError

LatticeT = TypeVar("LatticeT", bound=Lattice[Any])
OnBad = Callable[[PeerName, bytes, MalformedError], None]


class Fold(Generic[LatticeT]):
    """Incrementally merges all writers' entries in a replicated channel into one CRDT value.

    ``trees`` is a live view of each writer's entries. ``on_bad`` is called for entries that are
    invalid for the CRDT type; pass None if they have already been reported.
    """

    def __init__(
        self, kind: type[LatticeT], trees: Mapping[PeerName, MerkleTree], on_bad: OnBad | None
    ) -> None:
        self.value = kind()
        self._kind = kind
        self._trees = trees
        self.on_bad = on_bad
        self._merged: dict[PeerName, MerkleTree] = {}
        self._behind: dict[PeerName, None] = dict.fromkeys(trees)
        self._in_progress: tuple[PeerName, MerkleTree, Iterator[Difference]] | None = None
        self._unmerged: deque[tuple[LatticeT, int]] = deque()
        """Decoded deltas that are waiting to be merged, each with its number of entries."""
        self._successor: Fold[LatticeT] | None = None
        self._successor_covers_it = False
        """True while the successor reads all entries of ``_in_progress`` on its own."""
        self.is_monotonic = True
        """False once a writer has retracted state that the value may still contain."""

    @property
    def is_behind(self) -> bool:
        return bool(self._behind) or self._in_progress is not None or bool(self._unmerged)

    def mark_changed(self, writer: PeerName) -> None:
        """Record that ``writer`` has changed entries that must be merged into the CRDT value."""
        self._behind[writer] = None

    def write(
        self, writer: PeerName, delta: LatticeT, before: MerkleTree, after: MerkleTree
    ) -> list[Any]:
        """Merge an update into the channel's CRDT value now, and return the user-visible changes.

        The update changes ``writer``'s entries from ``before`` to ``after``.
        """
        in_progress = self._in_progress is not None and self._in_progress[0] == writer
        if self._merged.get(writer, EMPTY) is before and not in_progress:
            self._merged[writer] = after
            self._behind.pop(writer, None)
        else:
            # Some entries from before this update are not merged yet.
            self._behind[writer] = None
        if self._successor is not None:
            self._successor._unmerged.append((delta, 1))
        return self.value.apply(delta)

    def roll_back(self, writer: PeerName, tree: MerkleTree) -> None:
        """Roll a writer's entries back to ``tree``; the CRDT value is stale until recomputed."""
        self._merged[writer] = tree
        self._behind.pop(writer, None)
        if self._in_progress is not None and self._in_progress[0] == writer:
            self._in_progress, self._successor_covers_it = None, False

    def start_recompute(self) -> Fold[LatticeT]:
        """Return a new merger to recompute the CRDT value; call its `take_over` once caught up."""
        trees = dict(self._merged)
        if self._in_progress is not None:
            writer, tree, _ = self._in_progress
            trees[writer] = tree
        self._successor_covers_it = self._in_progress is not None
        # Invalid entries have already been reported.
        self._successor = Fold(self._kind, trees, None)
        return self._successor

    def take_over(self, predecessor: Fold[LatticeT]) -> None:
        """Replace the CRDT merger that started this recomputation, and resume at its position."""
        self.on_bad, self._trees = predecessor.on_bad, predecessor._trees
        self._merged, self._behind = predecessor._merged, predecessor._behind
        if predecessor._in_progress is not None and predecessor._successor_covers_it:
            writer, tree, _ = predecessor._in_progress
            self._merged[writer] = tree
        else:
            self._in_progress = predecessor._in_progress

    def catch_up(self, limit: int) -> list[Any]:
        """Merge up to ``limit`` entry changes into the CRDT value; return user-visible changes."""
        changes: list[Any] = []
        while limit > 0 and self.is_behind:
            if not self._unmerged:
                self._read(limit)
            if self._unmerged:
                delta, entries = self._unmerged[0]
                part = self.value.part_of(delta, limit)
                changes += self.value.apply(part)
                if part is not delta:
                    break
                self._unmerged.popleft()
                limit -= entries
        return changes

    def _read(self, limit: int) -> None:
        if self._in_progress is None:
            writer = next(iter(self._behind))
            del self._behind[writer]
            tree = self._trees.get(writer, EMPTY)
            self._in_progress = writer, tree, tree.changes_since(self._merged.get(writer, EMPTY))
        writer, tree, differences = self._in_progress
        successor = self._successor if not self._successor_covers_it else None
        batch = list(islice(differences, limit))
        if len(batch) < limit:
            self._merged[writer] = tree
            if writer not in self._trees and tree is EMPTY:  # The writer has been removed.
                del self._merged[writer]
            self._in_progress, self._successor_covers_it = None, False
        if batch:
            read = self._decode_delta(writer, batch, successor or self), len(batch)
            self._unmerged.append(read)
            if successor is not None:
                successor._unmerged.append(read)

    def _decode_delta(
        self, writer: PeerName, batch: list[Difference], newest: Fold[LatticeT]
    ) -> LatticeT:
        """Decode changes to a writer's channel entries into a CRDT delta.

        Clear ``newest.is_monotonic`` if the writer has retracted state.
        """

        def report_bad(key: bytes, error: MalformedError) -> None:
            if self.on_bad is not None:
                self.on_bad(writer, key, error)

        present = {key: now for key, _, now in batch if now is not None}
        delta = self._kind.from_entries(present, writer, report_bad)
        before = {key: old for key, old, _ in batch if old is not None}
        if before:
            deleted = self._kind.from_entries(
                {key: now for key, _, now in batch if now is None}, writer, ignore_bad_entry
            )
            with_deletions = delta.copy()
            with_deletions.apply(deleted)
            if newest.is_monotonic:
                # The new entries must subsume the old ones, because a peer that joins later sees
                # nothing else. A change that spans batches can fail this check spuriously, which
                # only costs one extra recomputation.
                with_previous = with_deletions.copy()
                with_previous.apply(self._kind.from_entries(before, writer, ignore_bad_entry))
                newest.is_monotonic = with_previous == delta
            delta = with_deletions
        return delta
