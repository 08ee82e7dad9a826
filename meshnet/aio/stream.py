"""The bounded async iterator behind `Mesh.events` and `Channel.changes`."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Iterable

from meshnet.aio.loop_check import Loop, check_loop
from meshnet.errors import LocalProtocolError
from meshnet.events import ChannelChanged

# A reader that lags by more items than this must resynchronise.
MAX_BEHIND = 65536
# An item counts once more for each of these bytes in its values, which bounds the memory.
_BYTES_PER_ITEM = 1024


class Stream[T](AsyncIterator[T]):
    """A bounded queue of events for one subscriber. ``advice`` goes into the overflow error."""

    def __init__(self, advice: str, loop: Loop | None = None) -> None:
        self._loop = loop
        self._advice = advice
        self._unread: deque[T] = deque()
        self._weight = self._largest_burst = 0
        self._arrived = asyncio.Event()
        self._ended = self._overflowed = False

    def add(self, items: Iterable[T]) -> None:
        lag = self._weight
        for item in () if self._overflowed else items:
            self._unread.append(item)
            self._weight += _weigh(item)
        # Items that arrive together are no sign of a slow reader, however many they are.
        burst = self._weight - lag
        self._largest_burst = max(burst, self._largest_burst) if lag else burst
        if self._weight - self._largest_burst >= MAX_BEHIND:
            self._unread.clear()
            self._overflowed = True
        self._arrived.set()

    def end(self) -> None:
        """End the subscriber's async iteration once it has read the queued events."""
        self._ended, self._loop = True, None
        self._arrived.set()

    async def __anext__(self) -> T:
        """Return the subscriber's next event. Raises LocalProtocolError after queue overflow."""
        check_loop(self, "`async for`")
        while not self._unread:
            if self._overflowed:
                raise LocalProtocolError(f"this reader fell too far behind: {self._advice}")
            if self._ended:
                raise StopAsyncIteration
            self._arrived.clear()
            await self._arrived.wait()
        self._weight -= _weigh(item := self._unread.popleft())
        return item


def _weigh(item: object) -> int:
    changes = item.changes if isinstance(item, ChannelChanged) else (item,)
    values = (getattr(each, side, None) for each in changes for side in ("before", "after"))
    return 1 + sum(len(value) for value in values if isinstance(value, bytes)) // _BYTES_PER_ITEM
