"""Non-blocking host name resolution, which is repeated because a name may gain and lose hosts.

getaddrinfo blocks and cannot be cancelled. In the loop's executor, a few unanswered names would
block all others and delay exit, so each lookup runs in its own daemon thread, one per name. A
result that arrives after all callers have timed out is kept for the next caller.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import threading
from collections.abc import Callable
from itertools import count
from typing import cast

from meshnet._util.backoff import compute_backoff_s
from meshnet._util.hostnames import is_ip_address
from meshnet.aio import clock
from meshnet.aio.net.sockaddr import SocketAddress, from_sockaddr
from meshnet.core.engine.dialer import Dial
from meshnet.core.engine.engine import Engine
from meshnet.ids import Endpoint

# Long enough for two DNS servers, at the default timeout of 5 s each (resolv.conf(5)).
_TIMEOUT_S = 11.0

# Hosts that start together may precede each other's DNS records. getaddrinfo reports no TTL.
MIN_REFRESH_S, MAX_REFRESH_S = 1.0, 10.0
# A long list of names is refreshed less often.
MAX_LOOKUPS_PER_S = 2.0


class ResolveError(OSError):
    """A host name has no address, or its lookup timed out. The message is user-facing."""


class Resolver:
    """Resolves host names in daemon threads, sharing one lookup among concurrent callers."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._lookups: dict[str, asyncio.Future[list[str]]] = {}

    async def resolve(self, host: str, port: int) -> list[Endpoint]:
        """Resolve ``host`` to socket addresses, in the system's order. Raises ResolveError."""
        with contextlib.suppress(ValueError):
            return [Endpoint.of(host, port)]
        lookup = self._lookups.get(host)
        if lookup is None:
            lookup = self._lookups[host] = self._loop.create_future()
            threading.Thread(target=self._look_up, args=(host, lookup), daemon=True).start()
        try:
            async with asyncio.timeout(_TIMEOUT_S):
                addresses = await asyncio.shield(lookup)
        except TimeoutError:
            raise ResolveError(f"the DNS lookup of {host} timed out") from None
        self._forget(host, lookup)
        return [Endpoint.of(address, port) for address in addresses]

    def _look_up(self, host: str, lookup: asyncio.Future[list[str]]) -> None:
        addresses: list[str] = []
        problem = "the name has no address"
        try:
            infos = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
            found = (cast(SocketAddress, address) for *_, address in infos)
            addresses = list(dict.fromkeys(from_sockaddr(address).host for address in found))
        except OSError as error:
            problem = error.strerror or str(error)
        except UnicodeError:
            problem = "not a valid host name"
        with contextlib.suppress(RuntimeError):  # The loop has been closed.
            self._loop.call_soon_threadsafe(self._on_result, host, lookup, addresses, problem)

    def _on_result(
        self, host: str, lookup: asyncio.Future[list[str]], addresses: list[str], problem: str
    ) -> None:
        if addresses:
            lookup.set_result(addresses)
        else:
            self._forget(host, lookup)
            lookup.set_exception(ResolveError(f"{host}: {problem}"))
            lookup.exception()  # Mark it as retrieved: all callers may have timed out.

    def _forget(self, host: str, lookup: asyncio.Future[list[str]]) -> None:
        """Discard a finished host name lookup, unless a newer one has already replaced it."""
        if self._lookups.get(host) is lookup:
            del self._lookups[host]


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
