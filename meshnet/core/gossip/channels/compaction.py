"""Incremental scan of this peer's entries in a replicated channel, for compaction.

Compacting 100,000 entries takes seconds and must not block the data path, so it runs in batches.
The scan is in key order, so that entries which can be combined fall into the same batch.
"""

from __future__ import annotations

from collections.abc import Iterator
from heapq import heappop, heappush
from itertools import islice

from meshnet.core.gossip.state.digests import Entry
from meshnet.core.gossip.state.merkle import MerkleTree


class CompactionScan:
    """Compaction pass over a Merkle tree's initial keys, tolerant of concurrent updates."""

    def __init__(self, tree: MerkleTree) -> None:
        self._unsorted: Iterator[Entry] | None = iter(tree)
        self._keys: list[bytes] = []
        """A `heapq` heap, because sorting all keys in one step would block for too long."""

    def next_entries(self, tree: MerkleTree, limit: int) -> dict[bytes, bytes] | None:
        """Return the next batch of channel entries to compact, read from ``tree``; None at the end.

        The batch is empty while the keys are still being sorted.
        """
        if self._unsorted is not None:
            entries = list(islice(self._unsorted, limit))
            for key, _ in entries:
                heappush(self._keys, key)
            if len(entries) < limit:
                self._unsorted = None
            return {}
        if not self._keys:
            return None
        keys = [heappop(self._keys) for _ in range(min(limit, len(self._keys)))]
        return {key: value for key in keys if (value := tree.get(key)) is not None}
