"""`KeyFeed`: the queue behind `Map.watch`."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Iterable
from typing import Any

from meshnet.aio.loop_check import Loop, check_loop
from meshnet.core.gossip.channels.open_channel import OpenChannel
from meshnet.crdt.base import KeyChange
from meshnet.events import ChannelChanged, ChannelEvent, UpdatesLost

# A reader that lags by less than this gets each change of a key, and a slower one only the last.
MIN_COMBINED_BYTES = 4 * 1024 * 1024
_CHANGE_OVERHEAD_BYTES = 256


class KeyFeed(AsyncIterator[KeyChange]):
    """Yields the entries of a map whose keys start with ``prefix``, and then their changes.

    A change waits until the local updates before it are committed, because the disk may refuse
    them. The queue holds at most a small multiple of those entries, however slow its reader is.
    """

    def __init__(
        self, opened: OpenChannel[Any], prefix: str, loop: Loop | None, *, with_entries: bool = True
    ) -> None:
        self._loop = loop
        self._opened = opened
        self._prefix = prefix
        self._unread: deque[tuple[int, KeyChange]] = deque()
        """Each change, with the ticket of the update that must be committed first."""
        self._size_bytes = 0
        self._is_reverting = opened.is_undoing
        """True while the queue has refused changes, and not yet those that revert them."""
        self._has_ended = False
        self._arrived = asyncio.Event()
        entries = (item for item in opened.value.items() if item[0].startswith(prefix))
        if with_entries:
            self._queue(KeyChange(key, None, value) for key, value in entries)
        self._max_bytes = MIN_COMBINED_BYTES + 2 * self._size_bytes

    def receive(self, event: ChannelEvent) -> None:
        """Handle an event of the map's channel."""
        self._is_reverting |= isinstance(event, UpdatesLost)
        self.add(event.changes if isinstance(event, ChannelChanged) else ())

    def add(self, changes: Iterable[KeyChange]) -> None:
        """Queue those changes that concern this feed's keys."""
        self._queue(each for each in changes if each.key.startswith(self._prefix))
        if self._is_reverting and not self._opened.is_undoing:
            self._is_reverting = False
            self._combine(ticket=0)
        elif self._size_bytes > self._max_bytes:
            self._combine(self._opened.ticket)
        if self._unread:
            self._arrived.set()

    def end(self) -> None:
        """End the iteration after the committed changes."""
        self._has_ended, self._loop = True, None
        self._arrived.set()

    async def __anext__(self) -> KeyChange:
        check_loop(self, "`async for`")
        while self._is_reverting or not self._unread or self._unread[0][0] > self._opened.kept:
            if self._has_ended:
                raise StopAsyncIteration
            self._arrived.clear()
            await self._arrived.wait()
        _, change = self._unread.popleft()
        self._size_bytes -= _measure(change)
        return change

    def _queue(self, changes: Iterable[KeyChange], ticket: int | None = None) -> None:
        ticket = self._opened.ticket if ticket is None else ticket
        for change in changes:
            self._unread.append((ticket, change))
            self._size_bytes += _measure(change)

    def _combine(self, ticket: int) -> None:
        """Replace the changes of each key by their net effect, in the place of the last one."""
        net: dict[str, KeyChange] = {}
        for _, change in self._unread:
            first = net.pop(change.key, None)
            net[change.key] = KeyChange(change.key, first.before, change.after) if first else change
        self._unread, self._size_bytes = deque(), 0
        self._queue((each for each in net.values() if each.before != each.after), ticket)
        self._max_bytes = MIN_COMBINED_BYTES + 2 * self._size_bytes


def _measure(change: KeyChange) -> int:
    return _CHANGE_OVERHEAD_BYTES + len(change.before or b"") + len(change.after or b"")
