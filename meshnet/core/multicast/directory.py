"""The group lists that peers announce, indexed by group (wire.md section 6.15)."""

from __future__ import annotations

from typing import NamedTuple

from meshnet.core.multicast.packets import is_snooped
from meshnet.ids import PeerName
from meshnet.wire.cursor import Cursor, MalformedError

# From wire.md section 6.15. A full list of IPv6 groups takes 8.5 KiB.
GROUP_LIST_KEY = b"\x01"
MAX_GROUPS = 512
_IS_COMPLETE, _HAS_ROUTER = 1, 2


class GroupList(NamedTuple):
    """The groups with subscribers at one peer. The default describes a peer that does not snoop."""

    groups: tuple[bytes, ...] = ()
    is_complete: bool = False
    """False if the peer may have other subscribers, so that other groups are flooded to it."""
    has_router: bool = False
    """True if a multicast router or querier at the peer subscribes to every group."""


def pack_group_list(announced: GroupList) -> bytes:
    """Encode the value of a peer's group list entry."""
    flags = _IS_COMPLETE * announced.is_complete | _HAS_ROUTER * announced.has_router
    groups = b"".join(bytes((len(group),)) + group for group in announced.groups)
    return bytes((flags,)) + len(announced.groups).to_bytes(2) + groups


def parse_group_list(value: bytes | None) -> GroupList:
    """Parse a peer's group list entry, which is None if it has none. Raises MalformedError."""
    if value is None:
        return GroupList()
    cursor = Cursor(value)
    flags, count = cursor.read_u8(), cursor.read_u16()
    if count > MAX_GROUPS:
        raise MalformedError(f"too many groups: {count}")
    groups = {cursor.read_bytes(cursor.read_u8()) for _ in range(count)}
    known = tuple(sorted(filter(is_snooped, groups)))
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
