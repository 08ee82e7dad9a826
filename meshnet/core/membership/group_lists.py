"""Replicates multicast group lists, each of which is part of its peer's MAC table fragment."""

from __future__ import annotations

import math

from meshnet.core.datapath.multicast import MulticastTable
from meshnet.core.gossip.state.merkle import MerkleTree
from meshnet.core.multicast.directory import (
    SHARD_KEYS,
    GroupList,
    pack_group_list,
    parse_group_list,
)
from meshnet.ids import PeerName

# Churn is batched, but the first change is not delayed.
GROUP_PUBLISH_INTERVAL_S = 0.25


def read_shards(tree: MerkleTree) -> list[bytes | None]:
    """Return the shards of the group list in a fragment, or none if it lacks the first."""
    return list(map(tree.get, SHARD_KEYS)) if tree.get(SHARD_KEYS[0]) is not None else []


class GroupLists:
    """Connects one peer's multicast table to the group list entries in the channel `macs`."""

    def __init__(self, table: MulticastTable) -> None:
        self._table = table
        self._published_at = -math.inf

    @property
    def due_at(self) -> float:
        """When our changed list should be published, or infinity if it has not changed."""
        snooper = self._table.snooper
        has_changed = snooper is not None and snooper.has_changed
        return self._published_at + GROUP_PUBLISH_INTERVAL_S if has_changed else math.inf

    def write_entry(self, tree: MerkleTree, now: float) -> MerkleTree:
        """Return our fragment with the current group list if that is due, and else unchanged."""
        if (snooper := self._table.snooper) is None or now < self.due_at:
            return tree
        snooper.has_changed, self._published_at = False, now
        return tree.updated(zip(SHARD_KEYS, pack_group_list(snooper.group_list), strict=True))

    def inherit(self, tree: MerkleTree) -> None:
        """Adopt the list in our persisted fragment at start-up. Raises MalformedError."""
        if self._table.snooper is not None and self._published_at == -math.inf:
            self._table.snooper.inherit(parse_group_list(read_shards(tree)))

    def read_entry(self, peer: PeerName, before: MerkleTree, tree: MerkleTree) -> None:
        """Apply a peer's changed fragment. Raises MalformedError, and then floods to the peer."""
        if (shards := read_shards(tree)) != read_shards(before):
            self.remove_peer(peer)
            self._table.directory.update(peer, parse_group_list(shards))

    def remove_peer(self, peer: PeerName) -> None:
        """Discard the group list of ``peer``."""
        self._table.directory.update(peer, GroupList())
