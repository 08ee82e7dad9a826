"""Reports the addresses of forwarded names to the node, whose policy may have to admit them."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Iterable, Sequence
from typing import NoReturn

from msgspec.structs import asdict

from meshnet._util.hostnames import is_valid_name, list_patterns
from meshnet.aio.tasks import Tasks
from meshnet.errors import ApiError
from meshnet.features.dns import Lookup
from meshnet.features.dns.server.addresses import read_addresses
from meshnet.features.dns.server.listener import Forwarded
from meshnet.features.dns.server.messages import parse_question

# A client's repetition of a look-up within this time waits for nothing, and is not reported.
_CACHE_S = 30
_MAX_CACHED = 4096
# As many as may wait, so only a flood of look-ups that wait for nothing loses reports.
_MAX_QUEUED = 512
# With the most addresses in each look-up, this fits in an API request.
_MAX_BATCH = 128
# Batches the look-ups that nothing waits for, because each request delays the node's frames.
_BACKGROUND_PAUSE_S = 0.2
# These outlast a node that is briefly busy. After them, the next look-up is reported again.
_MAX_ATTEMPTS, _RETRY_S = 25, 0.2

_Queue = asyncio.Queue[tuple[Lookup, int, asyncio.Event]]


class LookupReporter:
    """Sends look-ups to the node with ``post``, which blocks, and raises ApiError."""

    def __init__(self, post: Callable[[dict[str, object]], object]) -> None:
        self._post = post
        self._patterns: frozenset[str] = frozenset()
        self._reported: dict[int, asyncio.Event] = {}
        self._clear_at = 0.0
        # A look-up that a client waits for must not queue behind the others.
        self._awaited, self._background = _Queue(_MAX_QUEUED), _Queue(_MAX_QUEUED)
        self._tasks = Tasks("dns")
        self._tasks.spawn(self._send_batches(self._awaited))
        self._tasks.spawn(self._send_batches(self._background))

    def configure(self, version: int, patterns: Iterable[str], recent: Iterable[Forwarded]) -> None:
        """Replace the names whose responses wait, and confirm that with the ``recent`` look-ups."""
        self._patterns, self._reported = frozenset(patterns), {}
        lookups = list(filter(None, map(_parse_lookup, recent)))
        self._tasks.spawn(self._send(lookups, {}, version=version))

    async def report(self, forwarded: Forwarded, timeout_s: float) -> None:
        """Report a response. If its name is in a rule, wait until the node has admitted it."""
        if (lookup := _parse_lookup(forwarded)) is None:
            return
        if time.monotonic() >= self._clear_at or len(self._reported) >= _MAX_CACHED:
            self._reported, self._clear_at = {}, time.monotonic() + _CACHE_S
        # A flooding client gets no time, and so cannot fill the queue that the others wait on.
        is_awaited = timeout_s > 0 and not self._patterns.isdisjoint(list_patterns(lookup.name))
        key = hash((lookup.client, lookup.name, lookup.addresses, lookup.is_forwarded, is_awaited))
        with contextlib.suppress(
            asyncio.QueueFull, TimeoutError
        ):  # The response is never withheld.
            if (done := self._reported.get(key)) is None:
                queue, done = self._awaited if is_awaited else self._background, asyncio.Event()
                queue.put_nowait((lookup, key, done))
                self._reported[key] = done
            if is_awaited:
                await asyncio.wait_for(done.wait(), timeout_s)

    async def _send_batches(self, queue: _Queue) -> NoReturn:
        while True:
            batch = [await queue.get()]
            batch += [queue.get_nowait() for _ in range(min(queue.qsize(), _MAX_BATCH - 1))]
            lookups = [lookup for lookup, _, _ in batch]
            events = {key: done for _, key, done in batch}
            await self._send(lookups, events, is_awaited=queue is self._awaited)
            if queue is self._background:
                await asyncio.sleep(_BACKGROUND_PAUSE_S)

    async def _send(
        self, lookups: Sequence[Lookup], events: dict[int, asyncio.Event], **fields: object
    ) -> None:
        rows = list(map(asdict, lookups))
        # After a failure the responses wait on, because a stopping node is about to end this
        # process. A client would otherwise cache an address that the next node does not know.
        for _ in range(_MAX_ATTEMPTS):
            with contextlib.suppress(ApiError):
                await asyncio.to_thread(self._post, {"lookups": rows, **fields})
                for event in events.values():
                    event.set()
                return
            await asyncio.sleep(_RETRY_S)
        for key in events:
            self._reported.pop(key, None)


def _parse_lookup(forwarded: Forwarded) -> Lookup | None:
    """Return the look-up that a response answers, or None if it has no address or no valid name."""
    client, response, is_forwarded, resolved_at = forwarded
    labels = parse_question(response)[0]
    name = b".".join(labels).decode("latin-1")
    addresses, ttl_s = read_addresses(response)
    # A label may contain a dot, with which a name in any zone would pose as that of a rule.
    if not (addresses and is_valid_name(name) and name.count(".") == len(labels) - 1):
        return None
    text = " ".join(sorted(each.hex() for each in addresses))
    return Lookup(client, name, text, ttl_s + _CACHE_S, is_forwarded, resolved_at)
