"""The group lists that peers announce, indexed by group (wire.md section 6.15)."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from meshnet.core.multicast.packets import is_snooped
from meshnet.ids import PeerName
from meshnet.wire.cursor import Cursor, MalformedError

# From wire.md section 6.15. A full list of IPv6 groups takes 8.5 KiB, so it is split into shards,
# and a join or a leave gossips only one of them.
SHARD_KEYS = tuple(bytes((1, number)) for number in range(32))
MAX_GROUPS = 512
_IS_COMPLETE, _HAS_ROUTER = 1, 2


class GroupList(NamedTuple):
    """The groups with subscribers at one peer. The default describes a peer that does not snoop."""

    groups: tuple[bytes, ...] = ()
    is_complete: bool = False
    """False if the peer may have other subscribers, so that other groups are flooded to it."""
    has_router: bool = False
    """True if a multicast router or querier at the peer subscribes to every group."""


def pack_group_list(announced: GroupList) -> list[bytes | None]:
    """Encode a group list as the value for each of `SHARD_KEYS`, which is None if it is empty."""
    shards: list[list[bytes]] = [[] for _ in SHARD_KEYS]
    for group in announced.groups:
        shards[sum(group) % len(shards)].append(bytes((len(group),)) + group)
    flags = _IS_COMPLETE * announced.is_complete | _HAS_ROUTER * announced.has_router
    others = [_pack_shard(0, shard) if shard else None for shard in shards[1:]]
    return [_pack_shard(flags, shards[0]), *others]


def _pack_shard(flags: int, groups: list[bytes]) -> bytes:
    return bytes((flags,)) + len(groups).to_bytes(2) + b"".join(groups)


def parse_group_list(shards: Iterable[bytes | None]) -> GroupList:
    """Parse the shards of a peer's group list, where None is absent. Raises MalformedError."""
    flags, groups = 0, list[bytes]()
    for cursor in (Cursor(shard) for shard in shards if shard is not None):
        flags |= cursor.read_u8()
        if len(groups) + (count := cursor.read_u16()) > MAX_GROUPS:
            raise MalformedError(f"more than {MAX_GROUPS} groups")
        groups += [cursor.read_bytes(cursor.read_u8()) for _ in range(count)]
    known = tuple(sorted(filter(is_snooped, set(groups))))
    return GroupList(known, bool(flags & _IS_COMPLETE), bool(flags & _HAS_ROUTER))


class GroupDirectory:
    """The subscriptions of all other peers, reachable or not. Callers only read its attributes."""

    def __init__(self) -> None:
        self.subscribers: dict[bytes, set[PeerName]] = {}
        self.routers: set[PeerName] = set()
        self.complete: set[PeerName] = set()
        """The peers that need no group other than those that they list."""
        self.version = 0
        self._groups: dict[PeerName, tuple[bytes, ...]] = {}

    def update(self, peer: PeerName, announced: GroupList) -> None:
        """Replace the group list of ``peer``."""
        self.version += 1
        for group in self._groups.pop(peer, ()):
            self.subscribers[group].remove(peer)
            if not self.subscribers[group]:
                del self.subscribers[group]
        if announced.groups:
            self._groups[peer] = announced.groups
        for group in announced.groups:
            self.subscribers.setdefault(group, set()).add(peer)
        (self.routers.add if announced.has_router else self.routers.discard)(peer)
        (self.complete.add if announced.is_complete else self.complete.discard)(peer)
