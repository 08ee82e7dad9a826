"""This peer's replica: every writer's state in all channels, and a Merkle index of its versions."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping

from meshnet.core.gossip.state.codec import compute_short_id, pack_index_entry
from meshnet.core.gossip.state.fragments import (
    MAX_FRAGMENT_BYTES,
    Fragment,
    Head,
    has_adoption_mark,
)
from meshnet.core.gossip.state.merkle import EMPTY, MerkleTree
from meshnet.ids import ChannelId, PeerName, is_application_channel

# Limits on what all members together can make this peer store. Excess is rejected and counted.
# Nothing is evicted, because two full peers would then exchange fragments forever.
# The limits apply to the channels of applications and to those of built-in features separately.
MAX_FRAGMENTS = 32768
MAX_TOTAL_BYTES = 128 * 1024 * 1024
"""Measured like `MerkleTree.size_bytes`. Small entries take about six times that in memory."""
# Only removals may use this last share of the limit, because they make room.
_RESERVED_SHARE = 1 / 64
TIGHT_SHARE = 3 / 4
"""Above this share of a limit, garbage is collected at once, and a trouble warns of the limit."""
# System channels have separate limits, so that a member that fills the user channels cannot keep
# new peers out. The record of a peer with 10,000 links fits in MAX_SYSTEM_FRAGMENT_BYTES.
MAX_SYSTEM_FRAGMENTS = 32768
MAX_SYSTEM_FRAGMENT_BYTES = 1024 * 1024
MAX_SYSTEM_TOTAL_BYTES = 64 * 1024 * 1024
# Limits on what members can make this peer store by restarting. The oldest is evicted first.
MAX_SUPERSEDED = 1024
MAX_SUPERSEDED_BYTES = 32 * 1024 * 1024

FragmentId = tuple[ChannelId, PeerName]

_NO_FRAGMENTS: Mapping[PeerName, Fragment] = {}


class _Usage:
    """The number and total size of the stored state fragments that share a quota."""

    __slots__ = ("fragments", "size_bytes")

    def __init__(self) -> None:
        self.fragments = self.size_bytes = 0


class Replica:
    """Stores every writer's newest state fragment in every channel, whether open here or not.

    ``system_channels`` are the channels that the mesh itself uses. The shared limits do not apply
    to a fragment for which ``is_exempt(channel, writer)`` is true.
    """

    def __init__(
        self,
        system_channels: Collection[ChannelId] = (),
        is_exempt: Callable[[ChannelId, PeerName], bool] = lambda _channel, _writer: False,
    ) -> None:
        self.adopters: set[FragmentId] = set()
        """The fragments that have adopted entries."""
        self._is_exempt = is_exempt
        self._system_channels = system_channels
        self._channels: dict[ChannelId, dict[PeerName, Fragment]] = {}
        self._index = EMPTY
        # Updating the index costs hashes, so it is done lazily.
        self._unindexed: dict[FragmentId, Head] = {}
        self._by_short_id: dict[bytes, FragmentId] = {}
        self._short_ids: dict[FragmentId, bytes] = {}
        self._system_usage, self._feature_usage, self._user_usage = _Usage(), _Usage(), _Usage()
        self._usages = self._system_usage, self._feature_usage, self._user_usage

    def get(self, channel: ChannelId, writer: PeerName) -> Fragment | None:
        return self._channels.get(channel, _NO_FRAGMENTS).get(writer)

    def find_by_short_id(self, short_id: bytes) -> FragmentId | None:
        """Return the channel and writer of the stored state fragment with this short ID, if any."""
        return self._by_short_id.get(short_id)

    def get_short_id(self, key: FragmentId) -> bytes:
        """Return the short ID by which gossip announces a stored state fragment."""
        return self._short_ids[key]

    def channel(self, channel: ChannelId) -> Mapping[PeerName, Fragment]:
        """Return the signed state fragments of a replicated channel, keyed by the writing peer."""
        return self._channels.get(channel, _NO_FRAGMENTS)

    def channels(self) -> list[ChannelId]:
        return sorted(self._channels)

    def __iter__(self) -> Iterator[tuple[FragmentId, Fragment]]:
        for channel, fragments in self._channels.items():
            for writer, fragment in fragments.items():
                yield (channel, writer), fragment

    @property
    def fragments(self) -> int:
        """The number of per-writer state fragments stored in all replicated channels."""
        return sum(usage.fragments for usage in self._usages)

    @property
    def size_bytes(self) -> int:
        return sum(usage.size_bytes for usage in self._usages)

    @property
    def reserved_bytes(self) -> int:
        """The part of the applications' limit that no update which adds data may use."""
        return int(MAX_TOTAL_BYTES * _RESERVED_SHARE)

    @property
    def used_share(self) -> float:
        """The share of the applications' limits that is in use, in bytes or in fragments."""
        usage = self._user_usage
        return max(usage.size_bytes / MAX_TOTAL_BYTES, usage.fragments / MAX_FRAGMENTS)

    def measure_channel(self, channel: ChannelId) -> int:
        """Return the total size of a channel's fragments."""
        return sum(fragment.head.size_bytes for fragment in self.channel(channel).values())

    def may_grow(self, size_bytes: int, fragments: int) -> bool:
        """Return True if the applications' channels have room for this net growth."""
        usage = self._user_usage
        has_bytes = size_bytes <= max(0, MAX_TOTAL_BYTES - usage.size_bytes)
        return has_bytes and fragments <= max(0, MAX_FRAGMENTS - usage.fragments)

    def may_hold_back(self, size_bytes: int, fragments: int) -> bool:
        """Return True if this much may wait beside the replica: no more than it could store."""
        return size_bytes <= MAX_TOTAL_BYTES and fragments <= MAX_FRAGMENTS

    def _get_usage(self, channel: ChannelId) -> _Usage:
        if channel in self._system_channels:
            return self._system_usage
        return self._user_usage if is_application_channel(channel) else self._feature_usage

    def get_free_bytes(
        self, channel: ChannelId, pending_bytes: int = 0, writer: PeerName | None = None
    ) -> int:
        """Return how many bytes a writer's state in ``channel`` may grow; negative if too big."""
        if writer is not None and self._is_exempt(channel, writer):
            return MAX_FRAGMENT_BYTES
        if channel not in self._system_channels:
            return MAX_TOTAL_BYTES - self._get_usage(channel).size_bytes - pending_bytes
        # Fetches in progress are charged to the user channels' capacity first.
        used_bytes = self._system_usage.size_bytes + self._user_usage.size_bytes
        left_bytes = MAX_SYSTEM_TOTAL_BYTES + MAX_TOTAL_BYTES - used_bytes - pending_bytes
        return min(MAX_SYSTEM_TOTAL_BYTES - self._system_usage.size_bytes, left_bytes)

    def has_capacity_for(
        self, channel: ChannelId, head: Head, *, pending: int = 0, pending_bytes: int = 0
    ) -> bool:
        """Return True if a writer's new or grown state fragment fits within the replica's limits.

        ``pending`` counts the other fetches in progress, and ``pending_bytes`` their data so far.
        """
        known = self.get(channel, head.writer)
        before = known.head.size_bytes if known is not None else 0
        is_system = channel in self._system_channels
        free_bytes = self.get_free_bytes(channel, pending_bytes, head.writer)
        return (
            self.has_slot_for(channel, head.writer, pending)
            and (not is_system or head.size_bytes <= MAX_SYSTEM_FRAGMENT_BYTES)
            and head.size_bytes <= before + max(0, free_bytes)
        )

    def has_slot_for(self, channel: ChannelId, writer: PeerName, pending: int = 0) -> bool:
        """Return True if the replica's count limits let ``writer`` store state in ``channel``."""
        if self.get(channel, writer) is not None or self._is_exempt(channel, writer):
            return True
        if channel in self._system_channels:
            return self._system_usage.fragments + pending < MAX_SYSTEM_FRAGMENTS
        return self._get_usage(channel).fragments + pending < MAX_FRAGMENTS

    def put(self, channel: ChannelId, fragment: Fragment) -> MerkleTree:
        """Store a writer's state fragment in place of its previous one; return the old entries."""
        writer = fragment.head.writer
        before = self._channels.setdefault(channel, {}).get(writer)
        self._channels[channel][writer] = fragment
        self._unindexed[channel, writer] = fragment.head
        if has_adoption_mark(channel, fragment):
            self.adopters.add((channel, writer))
        else:
            self.adopters.discard((channel, writer))
        usage = self._get_usage(channel)
        usage.size_bytes += fragment.tree.size_bytes
        if before is None:
            key = (channel, writer)
            short_id = self._short_ids[key] = compute_short_id(channel, writer)
            self._by_short_id[short_id] = key
            usage.fragments += 1
            return EMPTY
        usage.size_bytes -= before.tree.size_bytes
        return before.tree

    def remove(self, channel: ChannelId, writer: PeerName) -> None:
        """Remove a writer's state fragment from the replica if it is stored."""
        fragment = self._channels.get(channel, {}).pop(writer, None)
        if fragment is not None:
            usage = self._get_usage(channel)
            usage.fragments -= 1
            usage.size_bytes -= fragment.tree.size_bytes
            self.adopters.discard((channel, writer))
            self._unindexed.pop((channel, writer), None)
            self._by_short_id.pop(self._short_ids.pop((channel, writer)), None)
            entry, _ = pack_index_entry(channel, fragment.head)
            self._index = self._index.updated([(entry, None)])
            if not self._channels[channel]:
                del self._channels[channel]

    @property
    def index(self) -> MerkleTree:
        """The Merkle tree of all signed fragment heads. Equal roots imply equal replicas."""
        if self._unindexed:
            unindexed = self._unindexed.items()
            entries = [pack_index_entry(channel, head) for (channel, _), head in unindexed]
            self._unindexed.clear()
            self._index = self._index.updated(entries)
        return self._index

    def digest(self, channel: ChannelId) -> bytes:
        """Return a digest of one channel's replicated state, equal on peers that have converged."""
        heads = self.channel(channel).values()
        return MerkleTree.from_entries(pack_index_entry(channel, f.head) for f in heads).digest


class SupersededFragments:
    """A bounded store of each writer's last state fragment from before it restarted.

    If the writer's state was rolled back, that fragment may be the only copy of its earlier writes.
    """

    def __init__(self) -> None:
        self._fragments: dict[FragmentId, Fragment] = {}
        self._size_bytes = 0

    def __len__(self) -> int:
        return len(self._fragments)

    def get(self, key: FragmentId) -> Fragment | None:
        return self._fragments.get(key)

    def find_by_writer(self, writer: PeerName) -> list[FragmentId]:
        """Return the IDs of the state fragments retained from before one writer restarted."""
        return [key for key in self._fragments if key[1] == writer]

    def add(self, key: FragmentId, fragment: Fragment) -> None:
        """Retain a restarted writer's old state fragment, replacing any for the same channel."""
        self.discard(key)
        self._fragments[key] = fragment
        self._size_bytes += fragment.tree.size_bytes
        while len(self._fragments) > MAX_SUPERSEDED or self._size_bytes > MAX_SUPERSEDED_BYTES:
            self.discard(next(iter(self._fragments)))

    def discard(self, key: FragmentId) -> None:
        """Drop the state fragment retained from before a writer's restart, if there is one."""
        fragment = self._fragments.pop(key, None)
        if fragment is not None:
            self._size_bytes -= fragment.tree.size_bytes
