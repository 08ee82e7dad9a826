"""Resolves the configured names periodically, because a name may gain and lose hosts."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from itertools import count

from meshnet._util.backoff import compute_backoff_s
from meshnet._util.hostnames import is_ip_address
from meshnet.aio import clock
from meshnet.aio.net.resolver import ResolveError, Resolver
from meshnet.core.engine.dialer import Dial
from meshnet.core.engine.engine import Engine
from meshnet.ids import Endpoint

# Hosts that start together may precede each other's DNS records. getaddrinfo reports no TTL.
MIN_REFRESH_S, MAX_REFRESH_S = 1.0, 10.0
# A long list of names is refreshed less often.
MAX_LOOKUPS_PER_S = 2.0


class NameWatcher:
    """Resolves the hosts of dials, and keeps the engine informed of each name's addresses."""

    def __init__(self, engine: Engine, drain: Callable[[], None]) -> None:
        self._engine = engine
        self._drain = drain
        self._resolver = Resolver()
        self._tasks: dict[int, asyncio.Task[None]] = {}

    async def resolve(self, dial: Dial) -> list[Endpoint]:
        """Return the addresses of a dial's host. Raises ResolveError."""
        if is_ip_address(dial.host):
            return await self._resolver.resolve(dial.host, dial.port)
        if dial.target_id not in self._tasks:
            self._tasks[dial.target_id] = asyncio.create_task(self._refresh(dial))
        return await self._look_up(dial)

    async def stop(self) -> None:
        for task in self._tasks.values():
            task.cancel()
        await asyncio.gather(*self._tasks.values(), return_exceptions=True)

    async def _look_up(self, dial: Dial) -> list[Endpoint]:
        addresses = await self._resolver.resolve(dial.host, dial.port)
        self._engine.name_resolved(dial.target_id, addresses, clock.now())
        self._drain()
        return addresses

    async def _refresh(self, dial: Dial) -> None:
        for lookups in count():
            delay_s = compute_backoff_s(lookups, min_s=MIN_REFRESH_S, max_s=MAX_REFRESH_S)
            await asyncio.sleep(max(delay_s, len(self._tasks) / MAX_LOOKUPS_PER_S))
            if self._engine.parts.targets.get(dial.target_id) is None:
                del self._tasks[dial.target_id]
                return
            with contextlib.suppress(ResolveError):  # The name keeps its last addresses.
                await self._look_up(dial)
