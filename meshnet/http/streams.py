"""Resumable server-sent event streams (HTML standard, section 9.2: html.spec.whatwg.org).

```python
with Feed() as feed:    # Typically for the lifetime of a feature.
    feed.tell("notice_added", {"text": "hello"})

    async def events(request: Request) -> object:
        return feed.follow(request.last_event_id)
```

Subscribe with ``new EventSource("/v1/notices/events")`` in a browser, or `Client.follow` in Python.
"""

from __future__ import annotations

import asyncio
import json
import os
import time
from collections import deque
from collections.abc import AsyncGenerator, Callable
from itertools import islice
from typing import Self

from meshnet.http.messages import Stream

EVENT_STREAM = "text/event-stream"
"""The media type of server-sent events."""
ANEW = "anew"
"""The event that tells a client to read the full state: sent first, and after any gap."""

HEARTBEAT = b":\n\n"
"""An SSE comment, sent as a keepalive so that each end can detect a dead connection."""
HEARTBEAT_S = 5.0
"""The default interval of `HEARTBEAT` on an idle stream."""
_REPLAY_BYTES = 256 * 1024
_CHUNK_BYTES = 16 * 1024
# The reconnection delay. Browsers default to 3 s.
_RETRY_MS = 1000


def pack_event(name: str, value: object) -> bytes:
    """Serialise a server-sent event without an id, for a `Stream` that cannot be resumed."""
    return f"event: {name}\ndata: {json.dumps(value, separators=(',', ':'))}\n\n".encode()


class Feed:
    """Broadcasts numbered events to any number of clients, with a replay buffer for reconnects.

    A new client first receives ``anew``, reads the full state, and then applies the events. A
    reconnecting client resumes where it left off. It receives ``anew`` again only if the buffer no
    longer covers the gap, or the node has restarted.

    There are no per-client queues, so a slow client never blocks the publisher.
    """

    def __init__(
        self,
        *,
        kept_bytes: int = _REPLAY_BYTES,
        heartbeat_s: float = HEARTBEAT_S,
        anew: Callable[[], tuple[str, object]] = lambda: (ANEW, None),
    ) -> None:
        """Create a server-sent event feed. ``anew`` returns the resync event's name and value."""
        self._anew = anew
        self._replay_bytes = kept_bytes
        self._heartbeat_s = heartbeat_s
        # Every feed numbers its events from 0, so event ids include a random feed name.
        self._name = os.urandom(4).hex()
        self._events: deque[bytes] = deque()
        self._size = 0
        self._next = 0
        self._published = asyncio.Event()
        self._has_ended = False
        self._subscribers = 0
        self._idle_since = time.monotonic()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.end()

    def tell(self, name: str, value: object) -> None:
        """Publish a server-sent event with the identifier ``name`` and a JSON ``value``."""
        event = self._pack_numbered(name, value, self._next + 1)
        self._events.append(event)
        self._next += 1
        self._size += len(event)
        while self._size > self._replay_bytes and len(self._events) > 1:
            self._size -= len(self._events.popleft())
        self._wake()

    def end(self) -> None:
        """End all server-sent event streams. Clients reconnect and resync from the next feed."""
        self._has_ended = True
        self._wake()

    def follow(self, last_event_id: str = "") -> Stream:
        """Stream the server-sent events after ``last_event_id``; an unknown id causes a resync."""
        return Stream(self._parts(last_event_id), EVENT_STREAM)

    @property
    def left_alone_s(self) -> float:
        """The number of seconds for which the server-sent event feed has had no subscribers."""
        return 0.0 if self._subscribers else time.monotonic() - self._idle_since

    async def _parts(self, last_event_id: str) -> AsyncGenerator[bytes]:
        self._subscribers += 1
        try:
            position = self._parse_position(last_event_id)
            yield b"retry: %d\n\n" % _RETRY_MS
            while not self._has_ended:
                published = self._published
                if position is None or position < self._next - len(self._events):
                    position = self._next
                    yield self._pack_numbered(*self._anew(), position)
                elif position < self._next:
                    part, position = self._read_chunk(position)
                    yield part
                elif not await self._wait_for_event(published):
                    yield HEARTBEAT
        finally:
            self._subscribers -= 1
            self._idle_since = time.monotonic()

    async def _wait_for_event(self, published: asyncio.Event) -> bool:
        """Wait for a new server-sent event. Return False if a heartbeat is due first."""
        try:
            async with asyncio.timeout(self._heartbeat_s):
                return await published.wait()
        except TimeoutError:
            return False

    def _parse_position(self, last_event_id: str) -> int | None:
        """Return a server-sent event id's position in this feed, or None for a foreign id."""
        name, _, number = last_event_id.partition("-")
        if name != self._name or not (number.isascii() and number.isdecimal()):
            return None
        position = int(number[:20])
        return position if position <= self._next else None

    def _read_chunk(self, position: int) -> tuple[bytes, int]:
        """Return one chunk of the server-sent events after ``position``, and the next position."""
        part = bytearray()
        for event in islice(self._events, position - self._next + len(self._events), None):
            part += event
            position += 1
            if len(part) >= _CHUNK_BYTES:
                break
        return bytes(part), position

    def _pack_numbered(self, name: str, value: object, number: int) -> bytes:
        return f"id: {self._name}-{number}\n".encode() + pack_event(name, value)

    def _wake(self) -> None:
        self._published.set()
        self._published = asyncio.Event()
