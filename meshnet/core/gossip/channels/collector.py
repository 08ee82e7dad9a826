"""Garbage collection of the fragments of departed writers (wire.md section 6.7).

Only a writer can compact its fragment, so a departed writer's would never shrink. The channel's
next writer removes it, once the copy of its tombstones is on disk. The collector always signs a new
head first, so two peers can never remove each other's copy of a tombstone.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from math import inf
from typing import Any

from meshnet.core.gossip.channels.open_channel import OpenChannel
from meshnet.core.gossip.state.merkle import MerkleTree, get_entry_size
from meshnet.crdt.base import Lattice, ignore_bad_entry
from meshnet.ids import PeerName

SelectDeparted = Callable[[Collection[PeerName]], Collection[PeerName]]
"""Given all writers of a channel, returns those whose fragments may be collected."""

# A pass takes time in proportion to the channel's size.
COLLECTION_INTERVAL_S = 10.0
# These bound the time for which one pass blocks the data path.
MAX_COLLECTED_FRAGMENTS = 64
MAX_COPIED_BYTES = 512 * 1024
# A fragment's head and its slot are worth as much as this much garbage.
_FRAGMENT_BYTES = 4096
# Every reader recomputes its value after a removal, so a pass must free this share of the channel.
_MIN_FREED_SHARE = 1 / 8


class Collector:
    """Selects the superseded fragments of one channel, after this peer has written to it."""

    def __init__(self, opened: OpenChannel[Any], select_departed: SelectDeparted) -> None:
        self._opened = opened
        self._select_departed = select_departed
        self._next_pass_at = -inf
        self._selected: dict[PeerName, MerkleTree] = {}
        self._kept: set[bytes] = set()
        """The digests of the fragments whose tombstones outweigh their garbage."""
        self.ticket = 0
        """The ticket of the update with the selected fragments' tombstones."""
        self._is_requested = self._is_urgent = False

    def request_pass(self, *, is_urgent: bool = False) -> None:
        """Schedule a pass. If it ``is_urgent``, it collects however little it finds."""
        self._is_requested = True
        self._is_urgent |= is_urgent

    def next_pass_at(self, now: float) -> float | None:
        """Return when `select` is due, or None if it awaits an update or a merge."""
        if not self._is_requested or self._opened.is_behind or self._selected:
            return None
        return max(now, self._next_pass_at)

    def select(self, now: float, free_bytes: int) -> Lattice[Any] | None:
        """Return the tombstones of the fragments to remove, for the caller to write."""
        opened = self._opened
        is_urgent, self._is_urgent, self._is_requested = self._is_urgent, False, False
        self._next_pass_at = now + COLLECTION_INTERVAL_S
        departed = self._select_departed(opened.trees.keys())
        if not departed or (live := opened.value.list_live_writers()) is None:
            return None
        delta: Lattice[Any] = opened.kind()
        budget_bytes, total_freed_bytes = min(MAX_COPIED_BYTES, free_bytes), 0
        for writer in departed:
            if len(self._selected) == MAX_COLLECTED_FRAGMENTS:
                self.request_pass()
                return delta
            tree = opened.trees[writer]
            if writer in live or tree.digest in self._kept:
                continue
            tombstones = {key: value for key, value in tree if opened.kind.is_tombstone(key)}
            copied_bytes = sum(map(get_entry_size, tombstones.items()))
            freed_bytes = tree.size_bytes - copied_bytes + _FRAGMENT_BYTES
            if copied_bytes > min(freed_bytes, MAX_COPIED_BYTES):
                self._kept.add(tree.digest)  # Otherwise each writer would copy all history.
                continue
            if copied_bytes > budget_bytes:
                break
            total_freed_bytes += freed_bytes
            delta.apply(opened.kind.from_entries(tombstones, writer, ignore_bad_entry))
            budget_bytes -= copied_bytes
            self._selected[writer] = tree
        channel_bytes = sum(tree.size_bytes for tree in opened.trees.values())
        if total_freed_bytes < _MIN_FREED_SHARE * channel_bytes and not is_urgent:
            self.cancel()
        return delta if self._selected else None

    def cancel(self) -> None:
        """Keep the selected fragments."""
        self._selected = {}

    def pop_removable(self) -> list[PeerName]:
        """Return the selected writers, once their tombstones are published, unless they changed."""
        trees = self._opened.trees
        if not self._selected or self._opened.kept < self.ticket:
            return []
        selected, self._selected = self._selected, {}
        departed = self._select_departed(trees.keys())
        return [writer for writer in departed if selected.get(writer) is trees[writer]]
