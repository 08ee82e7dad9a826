"""Recovery of replicated channel entries that this peer wrote earlier and has lost.

After a state rollback, the mesh has a newer version of the local fragment. Merging 100,000 entries
takes seconds and must not block the data path, so they are replayed in batches as local updates.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from itertools import islice
from typing import Any

from meshnet.core.gossip.state.merkle import Difference, MerkleTree
from meshnet.crdt.base import Lattice, ignore_bad_entry
from meshnet.ids import PeerName


class Recovery[LatticeT: Lattice[Any]]:
    """Queue of channel entries that this peer lost and must still recover; falsy when empty."""

    def __init__(self, kind: type[LatticeT], writer: PeerName) -> None:
        self._kind = kind
        self._writer = writer
        self._trees: deque[MerkleTree] = deque()
        self._differences: Iterator[Difference] | None = None
        """The difference between the first of ``_trees`` and the local entries."""
        self._delta: LatticeT | None = None
        """The most recently decoded batch, until it is fully merged."""
        self._was_last = False

    def __bool__(self) -> bool:
        return bool(self._trees)

    def add(self, tree: MerkleTree) -> None:
        self._trees.append(tree)

    def restart(self) -> None:
        """Restart the diff of lost against local channel entries, after some were rolled back."""
        self._differences = self._delta = None

    def next_delta(
        self, local_tree: MerkleTree, value: LatticeT, mine: LatticeT, limit: int
    ) -> LatticeT:
        """Return the next CRDT delta that recovers up to ``limit`` lost additions or removals.

        ``local_tree`` has the local entries, ``mine`` is their merge and ``value`` the channel's.
        """
        if self._differences is None:
            self._differences = self._trees[0].changes_since(local_tree)
        if self._delta is None:
            batch = list(islice(self._differences, limit))
            present = {key: now for key, _, now in batch if now is not None}
            self._delta = self._kind.from_entries(present, self._writer, ignore_bad_entry)
            self._was_last = len(batch) < limit
        part = mine.part_of(value.part_of(self._delta, limit), limit)
        if part is self._delta:
            self._delta = None
            if self._was_last:
                self._trees.popleft()
                self._differences = None
        return part
